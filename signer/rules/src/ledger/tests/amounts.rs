//! How the outputs of a commitment or close become our balance. The fees are worked out by hand from BOLT 3's weights.

use std::cell::Cell;

use bitcoin::{Txid, hashes::Hash, secp256k1::Secp256k1};
use holdfast_proto::lightning::{CommitmentFields, CommitmentNumber};
use lightning::{
    chain::transaction::OutPoint,
    ln::chan_utils::{CommitmentTransaction, CounterpartyChannelTransactionParameters, HTLCOutputInCommitment},
    types::payment::{PaymentHash, PaymentPreimage},
};

use super::*;
use crate::{
    Refusal, Rule, RulesConfig,
    channel::relay,
    pass::{Pass, Passes},
};

/// A commitment of a channel of 1,000,000 sat. Its broadcaster offers the HTLCs. All amounts are in satoshi.
#[derive(Clone, Copy, Debug)]
struct Case {
    side: Side,
    we_fund: bool,
    anchors: bool,
    sat_per_kw: u32,
    /// The broadcaster's output comes first.
    outputs: [u64; 2],
    htlcs: &'static [u64],
    trimmed: &'static [u64],
}

const PLAIN: Case = Case {
    side: Side::Holder,
    we_fund: false,
    anchors: false,
    sat_per_kw: 2000,
    outputs: [0; 2],
    htlcs: &[],
    trimmed: &[],
};
const FUNDED: Case = Case { we_fund: true, ..PLAIN };
const ANCHORS: Case = Case { anchors: true, ..PLAIN };

fn limits() -> RulesConfig {
    RulesConfig {
        dust_exposure_sat: 10_000,
        onchain_max_fee_rate_sat_per_vb: 40,
        onchain_max_fee_sat: 14_060,
        ..RulesConfig::default()
    }
}

fn offered(sat: &u64) -> HTLCOutputInCommitment {
    HTLCOutputInCommitment {
        offered: true,
        amount_msat: sat * 1000,
        cltv_expiry: 1100,
        payment_hash: PaymentHash([0; 32]),
        transaction_output_index: None,
    }
}

impl Case {
    fn request(&self) -> (ChannelTransactionParameters, CommitmentFields) {
        let mut parameters = parameters(self.we_fund, self.anchors);
        let pubkeys = parameters.holder_pubkeys.clone();
        parameters.counterparty_parameters =
            Some(CounterpartyChannelTransactionParameters { pubkeys, selected_contest_delay: 144 });
        parameters.funding_outpoint = Some(OutPoint { txid: Txid::all_zeros(), index: 0 });
        let fields = CommitmentFields {
            number: CommitmentNumber::ZERO,
            per_commitment_point: parameters.holder_pubkeys.funding_pubkey,
            to_broadcaster_sat: self.outputs[0],
            to_countersignatory_sat: self.outputs[1],
            feerate_sat_per_kw: self.sat_per_kw,
            htlcs: self.htlcs.iter().map(offered).collect(),
        };
        (parameters, fields)
    }

    fn money(&self, passes: Passes<'_>) -> Result<Money, Refusal> {
        let (parameters, fields) = self.request();
        let trimmed: Vec<_> = self.trimmed.iter().map(offered).collect();
        Money::of(&limits(), passes, self.side, &parameters, &fields, &trimmed, &[PaymentPreimage([0; 32])])
    }

    fn check_relay(&self, passes: Passes<'_>) -> Result<(), Refusal> {
        let (parameters, CommitmentFields { per_commitment_point: point, htlcs, .. }) = self.request();
        let [ours, theirs] = self.outputs;
        let directed = parameters.as_holder_broadcastable();
        let built =
            CommitmentTransaction::new(0, &point, ours, theirs, self.sat_per_kw, htlcs, &directed, &Secp256k1::new());
        relay::check(passes, &parameters, &built)
    }
}

/// Returns the rule that refuses, and the amount of the pass that would help.
fn refusal<T>(check: impl FnOnce(Passes<'_>) -> Result<T, Refusal>) -> Option<(Rule, Option<u64>)> {
    let asked_msat = Cell::new(None);
    let result = check(&|pass: &Pass| {
        asked_msat.set(Some(pass.msat));
        false
    });
    result.err().map(|refusal| (refusal.rule, asked_msat.get()))
}

#[test]
fn our_balance_is_our_output_and_the_fee_that_we_pay() {
    for (case, balance_msat, fee_sat) in [
        (Case { outputs: [600_000, 398_552], ..PLAIN }, 600_000_000, 1448),
        (Case { outputs: [600_000, 398_552], side: Side::Counterparty, ..PLAIN }, 398_552_000, 1448),
        (Case { outputs: [600_000, 398_552], ..FUNDED }, 601_448_000, 1448),
        // A fee above the stated rate is lost.
        (Case { outputs: [600_000, 300_000], ..FUNDED }, 601_448_000, 100_000),
        (Case { outputs: [600_000, 300_000], anchors: true, ..FUNDED }, 602_908_000, 100_000),
        (Case { outputs: [600_000, 300_000], htlcs: &[5000; 3], trimmed: &[500], ..FUNDED }, 602_480_000, 84_500),
        // A balance without an output counts up to the dust limit, less the rounding of the peer's balance.
        (Case { outputs: [0, 998_252], ..PLAIN }, 299_001, 1748),
        (Case { outputs: [0, 900_000], ..PLAIN }, 600_000, 100_000),
    ] {
        let money = case.money(&|_| false).unwrap();
        assert_eq!((money.balance_msat, money.fee_sat), (balance_msat, fee_sat), "{case:?}");
    }
}

#[test]
fn an_htlc_is_outgoing_if_we_offer_it_and_a_preimage_proves_only_its_hash() {
    for (side, outgoing) in [(Side::Holder, true), (Side::Counterparty, false)] {
        let money = Case { side, htlcs: &[1000], trimmed: &[1000], ..PLAIN }.money(&|_| false).unwrap();
        assert_eq!(money.htlcs, [htlc(outgoing, 1100); 2]);
        let sha256_of_zeros = "66687aadf862bd776c8fc18b8e9f8e20089714856ee233b3902a591d0d5f2925";
        assert_eq!(hex::encode(money.preimages[0].0.0), sha256_of_zeros);
    }
}

#[test]
fn dust_and_the_fee_rates_that_we_pay_have_limits() {
    let dust = |pass_msat| Some((Rule::DustExposure, pass_msat));
    let rate = |pass_msat| Some((Rule::CommitmentFeerate, Some(pass_msat)));
    for (case, expected) in [
        (Case { trimmed: &[2000; 5], ..PLAIN }, None),
        (Case { trimmed: &[2001; 5], ..PLAIN }, dust(Some(10_005_000))),
        (Case { trimmed: &[2005], ..PLAIN }, None),
        (Case { trimmed: &[2006], ..PLAIN }, dust(None)),
        (Case { outputs: [500_000; 2], trimmed: &[1], ..PLAIN }, dust(None)),
        (Case { sat_per_kw: 10_000, ..FUNDED }, None),
        (Case { sat_per_kw: 10_001, htlcs: &[50_000], ..FUNDED }, rate(15_990_000)),
        // In the peer's channel, we pay only for the claims of our own commitment.
        (Case { sat_per_kw: 20_000, htlcs: &[50_000], ..PLAIN }, None),
        (Case { sat_per_kw: 20_002, htlcs: &[50_000], ..PLAIN }, rate(14_061_000)),
        (Case { sat_per_kw: 20_002, htlcs: &[50_000], side: Side::Counterparty, ..PLAIN }, None),
    ] {
        assert_eq!(refusal(|passes| case.money(passes)), expected, "{case:?}");
    }
}

#[test]
fn our_commitment_must_be_one_that_bitcoin_nodes_relay() {
    let invalid = Some((Rule::CommitmentRelay, None));
    let cheap = Some((Rule::CommitmentRelay, Some(1_000_000_000)));
    for (case, expected) in [
        (Case { outputs: [500_000, 500_001], ..PLAIN }, invalid),
        (Case { outputs: [500_000, 330], ..PLAIN }, None),
        (Case { outputs: [500_000, 329], ..PLAIN }, invalid),
        (Case { htlcs: &[1656], ..PLAIN }, None),
        (Case { htlcs: &[1655], ..PLAIN }, invalid),
        (Case { htlcs: &[330], ..ANCHORS }, None),
        (Case { outputs: [500_000, 499_819], sat_per_kw: 250, ..PLAIN }, None),
        (Case { outputs: [500_000, 499_820], sat_per_kw: 250, ..PLAIN }, cheap),
        (Case { outputs: [500_000, 499_819], sat_per_kw: 249, ..PLAIN }, cheap),
        (Case { outputs: [500_000, 499_061], ..ANCHORS }, None),
        (Case { outputs: [500_000, 499_062], ..ANCHORS }, cheap),
        // If the funder has nothing left, our anchor can add nine tenths of the fee.
        (Case { outputs: [999_650, 0], ..ANCHORS }, None),
        (Case { outputs: [999_651, 0], ..ANCHORS }, cheap),
        (Case { outputs: [999_650, 0], we_fund: true, ..ANCHORS }, cheap),
        (Case { outputs: [999_980, 0], ..PLAIN }, cheap),
    ] {
        assert_eq!(refusal(|passes| case.check_relay(passes)), expected, "{case:?}");
    }
}

#[test]
fn a_close_counts_a_limited_fee_and_dust_as_ours() {
    for (we_fund, ours_sat, fee_sat, balance_sat) in [
        (true, 100_000, 28_240, 128_240),
        (true, 100_000, 28_241, 128_240),
        (true, 0, 28_540, 28_540),
        (false, 100_000, 700, 100_000),
        (false, 0, 700, 600),
    ] {
        let money = Money::of_close(&limits(), we_fund, ours_sat, fee_sat);
        assert_eq!((money.balance_msat, money.fee_sat), (balance_sat * 1000, fee_sat));
    }
}
