//! Checks on a quiet day that the guard's records would be enough to close each channel, and to claim our outputs.
//!
//! It does not sign a commitment, which could then never be revoked (P6). Nothing that it builds leaves this module.

use bitcoin::secp256k1::ecdsa::Signature;
use holdfast_signer_keys::{CommitmentSignatures, verify_holder_commitment};
use holdfast_signer_rules::channel::ChannelState;

use super::{
    Rescue,
    blocks::{Chain, Mined},
    channel::{Channel, HalfSigned},
    claims::{Key, Preimages, sweep},
};

impl Rescue<'_> {
    /// The error names a channel that the watchtower could not close, or the options of bitcoind that are in its way.
    pub fn rehearse(&self) -> Result<(), String> {
        let least = self.bitcoind.least_feerate().map_err(|error| error.to_string())?.to_sat_per_vb_ceil();
        if least > self.rules.onchain_max_fee_rate_sat_per_vb {
            return Err(format!(
                "its bitcoind relays nothing below {least} sat/vB, which is more than the rules let it pay"
            ));
        }
        for (id, state) in self.guard.known_states() {
            let may_be_open = state.sightings.spent.is_none() && !state.close_signed && !state.lost;
            // A channel that is only being opened may lack a commitment, and anybody can begin that.
            if may_be_open && state.holder.newest.is_some() && (state.ledger.backed || self.is_old_and_open(&state)?) {
                let channel = Channel::new(self.keys, id, state).map_err(|error| error.to_string());
                let checked = channel.and_then(|channel| {
                    let newest = channel.newest_commitment()?;
                    check_signatures(&channel, &newest)?;
                    self.check_claims(&channel, &newest)
                });
                checked.map_err(|why| format!("the channel with keys {}: {why}", hex::encode(id)))?;
            }
        }
        let options = self.bitcoind.strict_options().map_err(|error| error.to_string())?;
        if !options.is_empty() {
            return Err(format!("its bitcoind may refuse a close or a claim: {}", options.join(", ")));
        }
        Ok(())
    }

    /// An early release has recorded neither the peer's signatures nor the blocks, so only bitcoind knows.
    fn is_old_and_open(&self, state: &ChannelState) -> Result<bool, String> {
        let Some(funding) = state.fundings.last().filter(|_| state.endorsements.is_empty()) else { return Ok(false) };
        let found = self.bitcoind.unspent(&[funding.output()]).map_err(|error| error.to_string())?;
        Ok(found.iter().any(Option::is_some))
    }

    /// Finds our claims as if the commitment were in a block, and signs the sweep of our balance.
    fn check_claims(&self, channel: &Channel, newest: &HalfSigned) -> Result<(), String> {
        let closing = Mined { height: 0, transaction: newest.unsigned().clone() };
        let claims = channel.claims(&closing, &Chain::default(), &Preimages::new(), &|_| true).claims;
        let outgoing = newest.commitment.nondust_htlcs().iter().filter(|htlc| htlc.offered).count();
        let ours = outgoing + usize::from(newest.commitment.to_broadcaster_value_sat() > 0);
        if claims.len() != ours {
            return Err(format!("it could claim {} of our {ours} outputs", claims.len()));
        }
        for claim in &claims {
            if let Key::Balance(output) = &claim.key {
                let signed = self.keys.sign_spendable_output("balance", output, &sweep(&[claim], &self.home));
                signed.map_err(|error| error.to_string())?;
            }
        }
        Ok(())
    }
}

/// Verifies the peer's recorded signatures on our commitment, and on the claim of each of its HTLCs.
fn check_signatures(channel: &Channel, newest: &HalfSigned) -> Result<(), String> {
    let recorded = channel.state.endorsements.get(&newest.number.get()).into_iter().flat_map(|it| &it.signatures);
    let htlcs = recorded.skip(1).filter_map(|bytes| Signature::from_compact(&bytes.0).ok()).collect();
    let signatures = CommitmentSignatures { commitment: newest.signature, htlcs };
    verify_holder_commitment(&channel.parameters, &newest.commitment, &signatures).map_err(|error| error.to_string())?
}
