//! The amounts of one commitment, from our side.

use bitcoin::hashes::{Hash, sha256};
pub use holdfast_proto::closing::DUST_SAT;
use holdfast_proto::lightning::CommitmentFields;
use holdfast_signer_kernel::ROUNDING_MSAT;
use lightning::{
    ln::chan_utils::{ChannelTransactionParameters, HTLCOutputInCommitment},
    types::payment::PaymentPreimage,
};
use serde::{Deserialize, Serialize};

use super::{Fees, Listed};
use crate::{
    Refusal, Rule, RulesConfig,
    bytes::{Bytes, Digest},
    orders::Purpose,
    pass::{Pass, Passes},
};

/// The party that can broadcast a commitment.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Side {
    Holder,
    Counterparty,
}

/// The money of one commitment.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Money {
    /// Includes the fee and the anchors if we pay for them.
    pub balance_msat: u64,
    /// All that is in no balance and no HTLC: the fee, the anchors, and a balance that is too small for an output.
    pub fee_sat: u64,
    pub htlcs: Vec<Listed>,
    /// The hash and the preimage of payments that were claimed since the commitment before.
    pub preimages: Vec<(Digest, Digest)>,
    /// The HTLCs that were settled since then, if the request says so.
    pub settled: Option<Vec<Listed>>,
}

impl Listed {
    pub fn of(side: Side, htlc: &HTLCOutputInCommitment) -> Self {
        let (hash, outgoing) = (Bytes(htlc.payment_hash.0), htlc.offered == (side == Side::Holder));
        Self { hash, outgoing, expiry: htlc.cltv_expiry, amount_msat: htlc.amount_msat }
    }
}

impl Money {
    /// `trimmed` are the HTLCs that are too small for an output.
    pub fn of(
        limits: &RulesConfig,
        passes: Passes<'_>,
        side: Side,
        parameters: &ChannelTransactionParameters,
        commitment: &CommitmentFields,
        trimmed: &[HTLCOutputInCommitment],
        preimages: &[PaymentPreimage],
    ) -> Result<Self, Refusal> {
        let value_sat = parameters.channel_value_satoshis;
        let fees = Fees::of(parameters, commitment);
        let (costs_sat, claim_sat, claims_sat) = (fees.commitment_sat(), fees.claim_sat(), fees.claims_sat());

        // Only one commitment can confirm. So a pass covers all of the channel's, and still costs its amount once.
        let funding = parameters.funding_outpoint.map(|funding| funding.into_bitcoin_outpoint()).unwrap_or_default();
        let trimmed_sat = sum(trimmed.iter()) / 1000;
        if trimmed_sat > limits.dust_exposure_sat {
            let limit = limits.dust_exposure_sat;
            let why = format!("HTLCs without an output are worth {trimmed_sat}sat, rules.dust_exposure_sat is {limit}");
            let pass = Pass { purpose: Purpose::dust(&funding), msat: trimmed_sat * 1000 };
            pass.demand(passes, Rule::DustExposure, why)?;
        }
        // Without an output, nobody can claim it. So it must not cover anything large.
        if let Some(large) = trimmed.iter().find(|htlc| htlc.amount_msat / 1000 >= DUST_SAT + claim_sat) {
            return Rule::DustExposure
                .refuse(format!("an HTLC of {}sat is large enough for an output", large.amount_msat / 1000));
        }
        let we_fund = parameters.is_outbound_from_holder;
        let limit = limits.onchain_max_fee_rate_sat_per_vb.saturating_mul(250);
        // Without anchors, we pay this rate to claim the HTLCs of our commitment, even in a peer's channel. LDK counts
        // that as dust, so an honest node rarely reaches this limit.
        let we_pay = we_fund || side == Side::Holder && claims_sat > limits.onchain_max_fee_sat;
        if we_pay && u64::from(commitment.feerate_sat_per_kw) > limit {
            let (rate, limit) = (commitment.feerate_sat_per_kw.div_ceil(250), limits.onchain_max_fee_rate_sat_per_vb);
            let why = format!("the fee rate is {rate} sat/vB, rules.onchain_max_fee_rate_sat_per_vb allows {limit}");
            let fees_sat = claims_sat + if we_fund { costs_sat } else { 0 };
            let pass = Pass { purpose: Purpose::commitment_fee(&funding), msat: fees_sat * 1000 };
            pass.demand(passes, Rule::CommitmentFeerate, why)?;
        }

        let (ours_sat, theirs_sat) = match side {
            Side::Holder => (commitment.to_broadcaster_sat, commitment.to_countersignatory_sat),
            Side::Counterparty => (commitment.to_countersignatory_sat, commitment.to_broadcaster_sat),
        };
        let all = || commitment.htlcs.iter().chain(trimmed);
        let ours_msat = ours_sat * 1000;
        let paid_msat = sum(all()).saturating_add(ours_msat + theirs_sat * 1000);
        let Some(rest_msat) = (value_sat * 1000).checked_sub(paid_msat) else {
            return Rule::DustExposure.refuse("the commitment lists more than the channel holds");
        };
        // The request may name a higher fee rate than the transaction pays, and give the difference to the peer.
        let costs_msat = rest_msat.min(costs_sat * 1000);
        // Our balance may be too small for an output. Then it goes to the fee as well.
        let dust_msat = (rest_msat - costs_msat).saturating_sub(ROUNDING_MSAT).min(DUST_SAT * 1000);
        let paid_to_us_msat = if ours_sat == 0 { dust_msat } else { ours_msat };
        let balance_msat = paid_to_us_msat + if we_fund { costs_msat } else { 0 };
        let proof =
            |preimage: &PaymentPreimage| (Bytes(sha256::Hash::hash(&preimage.0).to_byte_array()), Bytes(preimage.0));
        let htlcs = all().map(|htlc| Listed::of(side, htlc)).collect();
        let fee_sat = rest_msat.div_ceil(1000);
        Ok(Self { balance_msat, fee_sat, htlcs, preimages: preimages.iter().map(proof).collect(), settled: None })
    }

    /// The money of a cooperative close that pays us `ours_sat`. `fee_sat` is what neither side gets.
    pub fn of_close(limits: &RulesConfig, we_fund: bool, ours_sat: u64, fee_sat: u64) -> Self {
        let own_fee_sat = Self::own_close_fee_sat(limits, we_fund, fee_sat);
        // Our balance may be too small for an output.
        let dust_sat = if ours_sat == 0 { (fee_sat - own_fee_sat).min(DUST_SAT) } else { 0 };
        Self { balance_msat: (ours_sat + own_fee_sat + dust_sat) * 1000, fee_sat, ..Self::default() }
    }

    /// The part of a cooperative close's fee that we may pay. The rest is the peer's money, or a loss of our balance.
    pub fn own_close_fee_sat(limits: &RulesConfig, we_fund: bool, fee_sat: u64) -> u64 {
        let most = limits.onchain_max_fee_rate_sat_per_vb.saturating_mul(FORCE_CLOSE) / 4 + DELAY_SAT;
        if we_fund { fee_sat.min(most) } else { 0 }
    }
}

/// A force-close would cost us our commitment, the child that pays for it, and a sweep (BOLT 3); and a delay. The node
/// accepts any fee below that for a cooperative close.
const FORCE_CLOSE: u64 = 1124 + 720 + 480;
const DELAY_SAT: u64 = 5000;

/// Amounts come from requests, so their sum may be too large.
fn sum<'a>(htlcs: impl Iterator<Item = &'a HTLCOutputInCommitment>) -> u64 {
    htlcs.fold(0, |sum, htlc| sum.saturating_add(htlc.amount_msat))
}

#[cfg(test)]
mod tests {
    use super::*;

    const CAPACITY_SAT: u64 = 1_000_000;

    /// The amounts that a close pays to us and to the peer, as LDK builds it: the funder pays the fee, and small
    /// outputs vanish.
    fn close(we_fund: bool, balance_msat: u64, fee_sat: u64) -> (u64, u64) {
        let pays = |msat: u64, funds: bool| {
            let sat = msat / 1000 - if funds { fee_sat } else { 0 };
            if sat > 354 { sat } else { 0 }
        };
        (pays(balance_msat, we_fund), pays(CAPACITY_SAT * 1000 - balance_msat, !we_fund))
    }

    fn balance_msat(we_fund: bool, (ours_sat, theirs_sat): (u64, u64)) -> u64 {
        let fee_sat = CAPACITY_SAT - ours_sat - theirs_sat;
        Money::of_close(&RulesConfig::default(), we_fund, ours_sat, fee_sat).balance_msat
    }

    #[test]
    fn an_honest_close_keeps_our_balance() {
        for (we_fund, balance, fee_sat, case) in [
            (true, 600_000_999, 2_000, "we pay the fee"),
            (true, 1_000_000_000, 2_000, "the peer has nothing"),
            (true, 999_700_000, 2_000, "the peer's output vanishes"),
            (true, 2_300_000, 2_000, "our output vanishes"),
            (true, 600_000_000, 237_000, "the peer wants what a force-close costs at 400 sat/vB"),
            (false, 600_000_999, 2_000, "the peer pays the fee"),
            (false, 0, 2_000, "we have nothing"),
            (false, 300_999, 2_000, "our output vanishes, and the peer pays the fee"),
            (false, 997_800_000, 2_000, "the peer's output vanishes, and it pays the fee"),
            (false, 400_000_000, 600_000, "the peer gives everything to miners"),
        ] {
            let kept = balance_msat(we_fund, close(we_fund, balance, fee_sat));
            assert!(kept + 999 >= balance, "{case}: {kept} of {balance}");
        }
    }

    #[test]
    fn a_close_that_gives_our_money_away_shows_it() {
        for we_fund in [true, false] {
            let (ours, theirs) = close(we_fund, 600_000_000, 2_000);
            assert_eq!(balance_msat(we_fund, (ours - 100_000, theirs + 100_000)), 500_000_000);
            assert!(balance_msat(we_fund, (0, ours + theirs)) <= 2_600_000);
        }
        // The peer pays the fee, so nothing of ours may go to miners. If we pay it, it is limited.
        let (ours, theirs) = close(false, 600_000_000, 2_000);
        assert_eq!(balance_msat(false, (ours - 100_000, theirs)), 500_000_000);
        let limits = RulesConfig { onchain_max_fee_rate_sat_per_vb: 10, ..RulesConfig::default() };
        assert_eq!(Money::of_close(&limits, true, 500_000, 100_000).balance_msat, 510_810_000);
    }
}
