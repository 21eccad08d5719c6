//! Single thefts, each beside an honest case that is free.

use holdfast_proto::{
    error::Error,
    lightning::{CommitmentFields, CommitmentNumber},
};
use lightning::{ln::chan_utils::HTLCOutputInCommitment, types::payment::PaymentHash};

use super::*;
use crate::{Refusal, Rule, RulesConfig, pass::Pass};

const THEIRS: Side = Side::Counterparty;

fn money(balance_msat: u64, htlcs: &[Listed]) -> Money {
    Money { balance_msat, htlcs: htlcs.to_vec(), ..Money::default() }
}

/// A channel whose commitments all say the same.
fn with(balance_msat: u64, htlcs: &[Listed]) -> Ledger {
    let worth = htlcs.iter().filter(|htlc| htlc.outgoing).map(|htlc| htlc.amount_msat).sum::<u64>() + balance_msat;
    let mut ledger = opened(worth);
    for side in [Side::Holder, THEIRS] {
        commit_next(&mut ledger, side, &money(balance_msat, htlcs));
        ledger.revoke(side, OLDER);
    }
    ledger
}

/// A node with an incoming HTLC in its first channel, and an outgoing one in its second.
fn forwarding(incoming_expiry: u32, outgoing_expiry: u32) -> Node {
    let ledgers = vec![with(0, &[htlc(false, incoming_expiry)]), with(0, &[htlc(true, outgoing_expiry)])];
    Node::with(ledgers)
}

/// What it costs to let the incoming HTLC fail.
fn cost_of_failing(node: &Node) -> u64 {
    cost(node, 0, &money(0, &[])).1
}

/// The rule that refuses the peer's next commitment without an allowance, and what an allowance pays for it.
fn cost(node: &Node, of: usize, money: &Money) -> (Option<Rule>, u64) {
    let after = |allowance_msat| node.clone().allowing(allowance_msat).after(of, |it| commit_next(it, THEIRS, money));
    let refuses = |by: &Rule| matches!(after(0), Err(Error::Refused { rule, .. }) if rule == *by);
    (Rule::OF_SIGNER.iter().copied().find(refuses), after(u64::MAX).unwrap().spent_msat())
}

/// Replaces one side's commitment in the first channel, and returns the use of the allowance.
fn update(node: &mut Node, side: Side, money: &Money) -> u64 {
    node.change(0, |ledger| commit_next(ledger, side, money)).unwrap();
    node.change(0, |ledger| ledger.revoke(side, OLDER)).unwrap();
    node.spent_msat()
}

/// LDK does that to save its channel. Until then, the peer could still claim the outgoing one.
#[test]
fn an_incoming_htlc_may_fail_when_it_expires() {
    assert_eq!(cost_of_failing(&forwarding(HEIGHT + 7, HEIGHT - 41)), UNIT);
    assert_eq!(cost_of_failing(&forwarding(HEIGHT + 6, HEIGHT - 42)), 0);
}

#[test]
fn income_cannot_be_passed_on() {
    let mut node = Node::with(vec![with(0, &[htlc(false, 1140)]), opened(UNIT)]);
    let forward = money(0, &[htlc(true, 1100)]);
    assert_eq!(cost(&node, 1, &forward), (None, 0));
    node.invoice(hash(0));
    assert_eq!(cost(&node, 1, &forward), (Some(Rule::PaymentCovered), UNIT));
}

#[test]
fn a_channel_that_nobody_funded_covers_nothing() {
    let mut node = Node::with(vec![with(0, &[htlc(false, 1140)]), opened(UNIT)]);
    node.ledger_mut(0).backed = false;
    assert_eq!(cost(&node, 1, &money(0, &[htlc(true, 1100)])), (Some(Rule::PaymentCovered), UNIT));
}

#[test]
fn each_cost_names_its_rule() {
    let node = forwarding(1140, 1100);
    // The peer has taken the outgoing HTLC without its preimage.
    assert_eq!(cost(&node, 1, &money(0, &[])), (Some(Rule::PaymentPreimage), UNIT));
    assert_eq!(cost(&node, 0, &money(0, &[])), (Some(Rule::PaymentCovered), UNIT));
    assert_eq!(cost(&node, 0, &money(0, &[htlc(false, 1139)])), (Some(Rule::PaymentExpiry), UNIT));
    assert_eq!(cost(&Node::new(&[UNIT]), 0, &money(0, &[])), (Some(Rule::Balance), UNIT));
}

/// Two payments of one hash leave in one commitment. One fails, the other does not.
#[test]
fn the_allowance_gets_back_only_what_has_failed() {
    for days in [0, 1] {
        let mut node = Node::new(&[2 * UNIT]).allowing(2 * UNIT);
        assert_eq!(update(&mut node, THEIRS, &money(0, &[htlc(true, 1100); 2])), 2 * UNIT);
        node.day += days;
        assert_eq!(update(&mut node, THEIRS, &money(UNIT, &[htlc(true, 1100)])), UNIT);
        let preimages = vec![(hash(0), hash(0))];
        assert_eq!(update(&mut node, THEIRS, &Money { preimages, ..money(UNIT, &[]) }), UNIT);
        node.day += 1;
        assert_eq!(node.spent_msat(), 0);
    }
}

/// A thief gives the allowance to a peer. Then a customer pays us, and the thief keeps the preimage from the signer.
#[test]
fn income_does_not_refill_the_allowance() {
    let mut node = Node::with(vec![with(UNIT, &[htlc(false, 1140)])]).allowing(UNIT);
    for money in [money(0, &[htlc(false, 1140)]), money(UNIT, &[])] {
        assert_eq!([THEIRS, Side::Holder].map(|side| update(&mut node, side, &money)), [UNIT; 2]);
    }
}

/// The peer broadcasts its commitment, and reveals its secret afterwards. It can still claim the outgoing HTLC.
#[test]
fn what_is_on_the_chain_is_not_revoked() {
    let mut node = forwarding(1140, 1100);
    let ledger = node.ledger_mut(1);
    ledger.keep_only(FundingSpend::Commitment(THEIRS, NEWER));
    ledger.revoke(THEIRS, NEWER);
    commit_next(ledger, Side::Holder, &money(UNIT, &[]));
    assert_eq!(cost_of_failing(&node), UNIT);
}

#[test]
fn what_was_claimed_on_the_chain_was_paid() {
    let closed = |reclaimed: bool| {
        let mut node = forwarding(1140, 1100);
        let ledger = node.ledger_mut(1);
        ledger.keep_only(FundingSpend::Commitment(THEIRS, NEWER));
        ledger.resolve_on_chain(FundingSpend::Commitment(THEIRS, NEWER), &htlc(true, 1100), !reclaimed);
        node
    };
    assert_eq!(cost_of_failing(&closed(true)), 0);
    assert_eq!(cost_of_failing(&closed(false)), UNIT);

    // We claim the incoming HTLC. Then the payment is over, in both channels.
    let mut node = closed(false);
    let claimed = Money { preimages: vec![(hash(0), hash(0))], ..money(UNIT, &[]) };
    assert_eq!([THEIRS, Side::Holder].map(|side| update(&mut node, side, &claimed)), [0; 2]);
    let left = node.channels.iter().map(|of| (of.ledger.htlcs.len(), of.ledger.book_msat()));
    assert_eq!(left.collect::<Vec<_>>(), [(0, UNIT as i64), (0, 0)]);
}

/// Two equal HTLCs, of which one has timed out on the chain. The peer may have claimed the other.
#[test]
fn one_timeout_brings_back_one_htlc() {
    let mut ledger = with(0, &[htlc(true, 1100); 2]);
    let on_chain = FundingSpend::Commitment(THEIRS, NEWER);
    ledger.keep_only(on_chain);
    ledger.resolve_on_chain(on_chain, &htlc(true, 1100), false);
    assert_eq!(ledger.pending(on_chain), [htlc(true, 1100)]);
}

#[test]
fn rounding_does_not_add_up() {
    let mut node = Node::new(&[UNIT]).allowing(UNIT);
    for lost_msat in (999..100_000).step_by(999) {
        let paid_msat = update(&mut node, THEIRS, &money(UNIT - lost_msat, &[]));
        assert!(paid_msat + 999 >= lost_msat, "{lost_msat}msat are gone, and {paid_msat} were paid");
    }
}

/// The parts of a payment can be equal. Then nobody can tell which of them has failed.
#[test]
fn equal_parts_of_a_payment_end_in_any_order() {
    let part = htlc(false, 1140);
    let mut node = Node::with(vec![with(0, &[part; 3])]);
    let claimed = |balance, parts: &[Listed]| Money { preimages: vec![(hash(0), hash(0))], ..money(balance, parts) };
    // Two are claimed, and one fails.
    let ends = [
        (THEIRS, claimed(UNIT, &[part])),
        (Side::Holder, claimed(0, &[part; 2])),
        (Side::Holder, claimed(2 * UNIT, &[])),
        (THEIRS, claimed(2 * UNIT, &[])),
    ];
    for (side, money) in ends {
        assert!(!node.channels[0].ledger.is_settled());
        assert_eq!(update(&mut node, side, &money), 0);
    }
    assert!(node.channels[0].ledger.is_settled());
    assert_eq!((node.channels[0].ledger.book_msat(), node.channels[0].ledger.htlcs.len()), (2 * UNIT as i64, 0));
}

/// Each commitment claims as many HTLCs as there can be, and its balance fits none of them. This must not take long, nor
/// overflow.
#[test]
fn hostile_amounts_do_no_harm() {
    let coins = 21_000_000 * 100_000_000 * 1000;
    let listed = |i: u64| Listed {
        hash: hash(i % 3),
        outgoing: i.is_multiple_of(2),
        expiry: 1100,
        amount_msat: coins - i * i * 10_007,
    };
    let htlcs: Vec<_> = (0..966).map(listed).collect();
    let preimages: Vec<_> = (0..3).map(|i| (hash(i), hash(i))).collect();
    let mut node = Node::new(&[coins, coins]).allowing(u64::MAX);
    for _ in 0..2 {
        for (of, balance) in [(0, coins), (1, 0)] {
            for money in [money(balance, &htlcs), Money { preimages: preimages.clone(), ..money(coins / 2 + 1, &[]) }] {
                node = node.after(of, |ledger| commit_next(ledger, THEIRS, &money)).unwrap_or(node);
            }
        }
    }
}

fn money_of(
    ours_sat: u64,
    theirs_sat: u64,
    feerate: u32,
    trimmed: &[HTLCOutputInCommitment],
) -> Result<Money, Refusal> {
    // An operator has allowed this much dust.
    let passes = |pass: &Pass| pass.msat == 599_000_000;
    let limits = RulesConfig { dust_exposure_sat: 500_000, ..RulesConfig::default() };
    let parameters = parameters(true, true);
    let fields = CommitmentFields {
        number: CommitmentNumber::ZERO,
        per_commitment_point: parameters.holder_pubkeys.funding_pubkey,
        to_broadcaster_sat: ours_sat,
        to_countersignatory_sat: theirs_sat,
        feerate_sat_per_kw: feerate,
        htlcs: vec![],
    };
    Money::of(&limits, &passes, Side::Holder, &parameters, &fields, trimmed, &[])
}

/// The fee is ours, because we pay it. A request could name a high fee rate, and pay the peer instead of the miners.
#[test]
fn a_fee_that_nobody_pays_is_not_ours() {
    let fee_sat = 660 + 250_000 * 1124 / 1000;
    let ours_sat = VALUE_SAT - fee_sat;
    assert_eq!(money_of(ours_sat, 0, 250_000, &[]).unwrap().balance_msat, VALUE_SAT * 1000);
    assert_eq!(money_of(ours_sat, fee_sat, 250_000, &[]).unwrap().balance_msat, ours_sat * 1000);
    assert_eq!(money_of(ours_sat, 0, 250_001, &[]).unwrap_err().rule, Rule::CommitmentFeerate);
}

/// Nobody can claim them on the chain. So a large one would cover a payment with nothing.
#[test]
fn htlcs_without_an_output_are_small() {
    let trimmed = |sat: u64, count: usize| {
        let payment_hash = PaymentHash([1; 32]);
        let htlc = HTLCOutputInCommitment {
            offered: false,
            amount_msat: sat * 1000,
            cltv_expiry: 1140,
            payment_hash,
            transaction_output_index: None,
        };
        money_of(0, 0, 1000, &vec![htlc; count]).map(|money| money.htlcs.len())
    };
    assert_eq!(trimmed(545, 900), Ok(900));
    assert_eq!(trimmed(600, 1).unwrap_err().rule, Rule::DustExposure);
    assert_eq!(trimmed(599, 835).unwrap_err().rule, Rule::DustExposure);
    assert_eq!(trimmed(599, 1_000), Ok(1_000));
}
