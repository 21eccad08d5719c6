//! Rivals for the watchtower's sweeps that are expensive to replace, and the outputs that they can spend.
//!
//! A pin is a cheap rival, one large child, and many grandchildren. Each grandchild pays too little for its ancestors, but
//! a replacement must exceed the fees of all of them. The thief pays nothing unless they confirm.

use bitcoin::{
    Amount, OutPoint, ScriptBuf, Sequence, Transaction, TxIn, TxOut, Witness, absolute::LockTime, consensus::serialize,
    ecdsa,
};
use holdfast_proto::{error::Error, lightning::htlc_to_wire, signer::v1};
use lightning::ln::chan_utils::{
    HTLCOutputInCommitment, build_keyed_anchor_input_witness, get_htlc_redeemscript, get_keyed_anchor_redeemscript,
};

use super::{THEIRS, World, ask, input, signature};
use crate::thefts::{chain::spend, channel::nth};

/// Bitcoin Core accepts a family of 25 transactions and 101 kvB.
const GRANDCHILDREN: u64 = 23;
const MOST_PADDING: u64 = 95_000;

/// An unspent output of a peer's close, for which the replica can ask for a signature.
#[derive(Clone)]
pub struct Claimable {
    of: usize,
    pub outpoint: OutPoint,
    pub value: Amount,
    /// A revoked balance has none.
    htlc: Option<HTLCOutputInCommitment>,
}

impl World {
    /// Returns our expired HTLCs in the peer's commitment, or all outputs that its breach has left.
    pub fn claimable(&self, of: usize) -> Vec<Claimable> {
        let Some((THEIRS, number, _)) = self.closed(of) else { return vec![] };
        let txid = self.channels[of].signed[THEIRS as usize][number].built.trust().txid();
        let revoked = self.breach(of).map(|(_, script)| script.to_p2wsh());
        let mut found = vec![];
        for htlc in self.unspent_htlcs(of) {
            if revoked.is_some() || !htlc.offered && htlc.cltv_expiry <= self.height() {
                let outpoint = OutPoint::new(txid, htlc.transaction_output_index.unwrap());
                found.push(Claimable { of, outpoint, value: htlc.to_bitcoin_amount(), htlc: Some(htlc) });
            }
        }
        for (_, parent) in &self.mined {
            let txid = parent.compute_txid();
            for (vout, output) in (0..).zip(&parent.output) {
                let outpoint = OutPoint::new(txid, vout);
                if revoked.as_ref() == Some(&output.script_pubkey) && self.spender(outpoint).is_none() {
                    found.push(Claimable { of, outpoint, value: output.value, htlc: None });
                }
            }
        }
        found
    }

    /// Has one [`rival`] signed that sweeps all these outputs to the wallet.
    pub fn signed_rival(&self, claims: &[Claimable]) -> Result<Transaction, Error> {
        let coins: Vec<_> = claims.iter().map(|claim| (claim.outpoint, claim.value)).collect();
        let mut unsigned = rival(&coins, self.keys.wallet().first_change_script());
        unsigned.lock_time = LockTime::from_consensus(self.height());
        let mut signed = unsigned.clone();
        for (index, claim) in claims.iter().enumerate() {
            signed.input[index].witness = self.witness_of(claim, serialize(&unsigned), index as u32)?;
        }
        Ok(signed)
    }

    fn witness_of(&self, claim: &Claimable, transaction: Vec<u8>, input_index: u32) -> Result<Witness, Error> {
        let (_, number, _) = self.closed(claim.of).expect("the channel is closed");
        let open = &self.channels[claim.of];
        let built = &open.signed[THEIRS as usize][number].built;
        let trusted = built.trust();
        let kind = &open.channel.ours.channel_type_features;
        let htlc_script = claim.htlc.as_ref().map(|htlc| get_htlc_redeemscript(htlc, kind, trusted.keys()));
        let channel = Some(open.channel.reference());
        let htlc = claim.htlc.as_ref().map(htlc_to_wire);
        let amount_sat = claim.value.to_sat();
        let (answer, proof, script) = if let Some((_, delayed)) = self.breach(claim.of) {
            let per_commitment_secret = open.channel.peer.per_commitment_secret(nth(number as u64)).to_vec();
            let request = v1::SignJusticeRequest {
                term: 1,
                channel,
                per_commitment_secret,
                amount_sat,
                htlc,
                transaction,
                input_index,
            };
            let key = trusted.keys().revocation_key.to_public_key().serialize().to_vec();
            let proof = if claim.htlc.is_some() { key } else { vec![1] };
            (ask!(self, sign_justice, request)?, proof, htlc_script.unwrap_or(delayed))
        } else {
            let per_commitment_point = built.per_commitment_point().serialize().to_vec();
            let request = v1::SignCounterpartyHtlcRequest {
                term: 1,
                channel,
                per_commitment_point,
                htlc,
                amount_sat,
                transaction,
                input_index,
            };
            (ask!(self, sign_counterparty_htlc, request)?, vec![], htlc_script.expect("it is an HTLC"))
        };
        let ours = ecdsa::Signature::sighash_all(signature(&answer.signature)).to_vec();
        Ok(Witness::from_slice(&[ours, proof, script.into_bytes()]))
    }

    /// Spends the peer's anchor of a breach and a coin of its own into outputs that look like revoked balances.
    pub fn fake_balances(&self, of: usize, coin: OutPoint, count: usize, sat: u64) -> Option<Transaction> {
        let (number, script) = self.breach(of)?;
        let channel = &self.channels[of].channel;
        let closing = self.channels[of].signed[THEIRS as usize][number].transaction();
        let key = &channel.theirs.holder_pubkeys.funding_pubkey;
        let anchor = get_keyed_anchor_redeemscript(key).to_p2wsh();
        let vout = closing.output.iter().position(|output| output.script_pubkey == anchor)?;
        let balance = TxOut { value: Amount::from_sat(sat), script_pubkey: script.to_p2wsh() };
        let mut faking = spend(input(OutPoint::new(closing.compute_txid(), vout as u32)), vec![balance; count]);
        faking.input.push(input(coin));
        let signature = channel.peer.sign_anchor(&channel.theirs, &faking, 0).unwrap();
        faking.input[0].witness = build_keyed_anchor_input_witness(key, &signature);
        Some(faking)
    }
}

/// Returns an unsigned sweep at the lowest rate.
///
/// Its second output is empty, and anybody can spend it. Where nodes relay no dust, a replica attaches its descendants to
/// outputs of the wallet instead.
pub fn rival(coins: &[(OutPoint, Amount)], script_pubkey: ScriptBuf) -> Transaction {
    let mut rival = spend(TxIn::default(), vec![TxOut { value: Amount::ZERO, script_pubkey }, to_anybody(0)]);
    rival.input.clear();
    for &(previous_output, value) in coins {
        rival.input.push(TxIn { previous_output, sequence: Sequence(1), ..TxIn::default() });
        rival.output[0].value += value - Amount::from_sat(if coins.len() > 2 { 130 } else { 200 });
    }
    rival
}

/// Returns the rival and its descendants. They pay up to `fee_sat` out of [`his_coin`], at 70 % of the market's rate.
pub fn pin(rival: Transaction, coin: OutPoint, fee_sat: u64, market_sat_per_vb: u64) -> Vec<Transaction> {
    // The child itself pays 1 sat/vB.
    let sat_per_10_vb = 7 * market_sat_per_vb.max(2) - 10;
    let size = (10 * fee_sat / GRANDCHILDREN / sat_per_10_vb).min(MOST_PADDING);
    let each_sat = size * sat_per_10_vb / 10;
    let mut outputs = vec![to_anybody(each_sat); GRANDCHILDREN as usize];
    outputs.push(to_anybody(his_coin().value.to_sat() - GRANDCHILDREN * each_sat - size - 1_200));
    outputs.push(padding(size as usize));
    let mut child = spend(input(OutPoint::new(rival.compute_txid(), 1)), outputs);
    child.input.push(input(coin));
    let txid = child.compute_txid();
    let grandchildren = (0..GRANDCHILDREN as u32).map(|vout| spend(input(OutPoint::new(txid, vout)), vec![padding(8)]));
    [rival, child].into_iter().chain(grandchildren).collect()
}

/// The thief pays with coins like those of [`super::Core::coins`].
pub fn his_coin() -> TxOut {
    to_anybody(5_000_000_000)
}

/// Returns an `OP_RETURN` output with so many zeros.
pub fn padding(bytes: usize) -> TxOut {
    TxOut { value: Amount::ZERO, script_pubkey: ScriptBuf::from_bytes([vec![0x6a], vec![0; bytes]].concat()) }
}

fn to_anybody(sat: u64) -> TxOut {
    TxOut { value: Amount::from_sat(sat), script_pubkey: ScriptBuf::from_bytes(vec![0x51]).to_p2wsh() }
}
