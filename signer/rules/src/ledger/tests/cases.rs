//! Single thefts, each beside an honest case that is free.

use holdfast_proto::lightning::{CommitmentFields, CommitmentNumber};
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
    Node { ledgers, ..Node::default() }
}

/// What it costs to let the incoming HTLC fail.
fn cost_of_failing(node: &Node) -> u64 {
    node.judge(0, |ledger| commit_next(ledger, THEIRS, &money(0, &[]))).0.total_msat()
}

/// LDK does that to save its channel. Until then, the peer could still claim the outgoing one.
#[test]
fn an_incoming_htlc_may_fail_when_it_expires() {
    assert_eq!(cost_of_failing(&forwarding(HEIGHT + 7, HEIGHT - 41)), UNIT);
    assert_eq!(cost_of_failing(&forwarding(HEIGHT + 6, HEIGHT - 42)), 0);
}

#[test]
fn income_cannot_be_passed_on() {
    let mut node = Node { ledgers: vec![with(0, &[htlc(false, 1140)]), opened(UNIT)], ..Node::default() };
    let forward = |node: &Node| node.judge(1, |ledger| commit_next(ledger, THEIRS, &money(0, &[htlc(true, 1100)]))).0;
    assert_eq!(forward(&node).total_msat(), 0);
    node.income.insert(hash(0));
    assert_eq!(forward(&node).parts, [(Rule::PaymentCovered, Some(hash(0)), UNIT)]);
}

#[test]
fn a_channel_that_nobody_funded_covers_nothing() {
    let mut node = Node { ledgers: vec![with(0, &[htlc(false, 1140)]), opened(UNIT)], ..Node::default() };
    node.ledgers[0].backed = false;
    let (cost, _) = node.judge(1, |ledger| commit_next(ledger, THEIRS, &money(0, &[htlc(true, 1100)])));
    assert_eq!(cost.parts, [(Rule::PaymentCovered, Some(hash(0)), UNIT)]);
}

#[test]
fn each_cost_names_its_rule() {
    let node = forwarding(1140, 1100);
    let rule = |of, money: &Money| node.judge(of, |ledger| commit_next(ledger, THEIRS, money)).0.parts[0].0;
    // The peer has taken the outgoing HTLC without its preimage.
    assert_eq!(rule(1, &money(0, &[])), Rule::PaymentPreimage);
    assert_eq!(rule(0, &money(0, &[])), Rule::PaymentCovered);
    assert_eq!(rule(0, &money(0, &[htlc(false, 1139)])), Rule::PaymentExpiry);
    let node = Node::new(&[UNIT]);
    let (cost, _) = node.judge(0, |ledger| commit_next(ledger, THEIRS, &money(0, &[])));
    assert_eq!(cost.parts, [(Rule::Balance, None, UNIT)]);
}

/// Two payments of one hash leave in one commitment. One fails, the other does not.
#[test]
fn the_allowance_gets_back_only_what_it_has_paid_today() {
    let step = |node: &mut Node, day, money: &Money| {
        let (cost, after) = node.judge(0, |ledger| {
            ledger.begin_day(day);
            commit_next(ledger, THEIRS, money);
            ledger.revoke(THEIRS, OLDER);
        });
        node.accept(0, after, &cost);
        (cost.total_msat(), cost.returned_msat)
    };
    for (failed_on, returned) in [(1, UNIT), (2, 0)] {
        let mut node = Node::new(&[2 * UNIT]);
        assert_eq!(step(&mut node, 1, &money(0, &[htlc(true, 1100); 2])), (2 * UNIT, 0));
        assert_eq!(step(&mut node, failed_on, &money(UNIT, &[htlc(true, 1100)])), (0, returned));
        let preimages = vec![(hash(0), hash(0))];
        assert_eq!(step(&mut node, failed_on, &Money { preimages, ..money(UNIT, &[]) }), (0, 0));
        assert_eq!(node.ledgers[0].charges, BTreeMap::new());
    }
    // An order has paid for the first, and does not count any more.
    let mut node = Node { orders: BTreeMap::from([(hash(0), UNIT)]), ..Node::new(&[2 * UNIT]) };
    assert_eq!(step(&mut node, 1, &money(UNIT, &[htlc(true, 1100)])), (0, 0));
    node.orders.clear();
    assert_eq!(step(&mut node, 1, &money(0, &[htlc(true, 1100); 2])), (UNIT, 0));
    assert_eq!(step(&mut node, 1, &money(2 * UNIT, &[])), (0, UNIT));
}

/// A thief gives the allowance to a peer. Then a customer pays us, and the thief keeps the preimage from the signer.
#[test]
fn income_does_not_refill_the_allowance() {
    let mut node = Node { ledgers: vec![with(UNIT, &[htlc(false, 1140)])], ..Node::default() };
    let mut change = |money: Money| {
        let mut sum = (0, 0);
        for side in [THEIRS, Side::Holder] {
            let (cost, after) = node.judge(0, |ledger| {
                commit_next(ledger, side, &money);
                ledger.revoke(side, OLDER);
            });
            node.accept(0, after, &cost);
            sum = (sum.0 + cost.total_msat(), sum.1 + cost.returned_msat);
        }
        sum
    };
    assert_eq!(change(money(0, &[htlc(false, 1140)])), (UNIT, 0));
    assert_eq!(change(money(UNIT, &[])), (0, 0));
    // A peer that pays back what it got without a payment refills it.
    assert_eq!(change(money(2 * UNIT, &[])), (0, UNIT));
}

/// The peer broadcasts its commitment, and reveals its secret afterwards. It can still claim the outgoing HTLC.
#[test]
fn what_is_on_the_chain_is_not_revoked() {
    let mut node = forwarding(1140, 1100);
    let ledger = &mut node.ledgers[1];
    ledger.keep_only(Place::Commitment(THEIRS, NEWER));
    ledger.revoke(THEIRS, NEWER);
    commit_next(ledger, Side::Holder, &money(UNIT, &[]));
    assert_eq!(cost_of_failing(&node), UNIT);
}

#[test]
fn what_was_claimed_on_the_chain_was_paid() {
    let closed = |reclaimed: bool| {
        let mut node = forwarding(1140, 1100);
        let ledger = &mut node.ledgers[1];
        ledger.keep_only(Place::Commitment(THEIRS, NEWER));
        ledger.resolve_on_chain(Place::Commitment(THEIRS, NEWER), &htlc(true, 1100), !reclaimed);
        node
    };
    assert_eq!(cost_of_failing(&closed(true)), 0);
    assert_eq!(cost_of_failing(&closed(false)), UNIT);

    // We claim the incoming HTLC. Then the payment is over, in both channels.
    let mut node = closed(false);
    let claimed = Money { preimages: vec![(hash(0), hash(0))], ..money(UNIT, &[]) };
    for side in [THEIRS, Side::Holder] {
        let (cost, after) = node.judge(0, |ledger| {
            commit_next(ledger, side, &claimed);
            ledger.revoke(side, OLDER);
        });
        assert_eq!(cost.total_msat(), 0);
        node.accept(0, after, &cost);
    }
    assert_eq!(node.ledgers.iter().map(|ledger| ledger.hashes().len()).sum::<usize>(), 0);
    assert_eq!(node.ledgers.iter().map(|ledger| ledger.book_msat).collect::<Vec<_>>(), [UNIT as i64, 0]);
}

/// Two equal HTLCs, of which one has timed out on the chain. The peer may have claimed the other.
#[test]
fn one_timeout_brings_back_one_htlc() {
    let mut ledger = with(0, &[htlc(true, 1100); 2]);
    let on_chain = Place::Commitment(THEIRS, NEWER);
    ledger.keep_only(on_chain);
    ledger.resolve_on_chain(on_chain, &htlc(true, 1100), false);
    assert_eq!(ledger.pending(on_chain), [htlc(true, 1100)]);
}

#[test]
fn rounding_does_not_add_up() {
    let mut node = Node::new(&[UNIT]);
    let mut paid_msat = 0;
    for lost_msat in (999..100_000).step_by(999) {
        let (cost, after) = node.judge(0, |ledger| {
            commit_next(ledger, THEIRS, &money(UNIT - lost_msat, &[]));
            ledger.revoke(THEIRS, OLDER);
        });
        node.accept(0, after, &cost);
        paid_msat += cost.total_msat();
        assert!(paid_msat + 999 >= lost_msat, "{lost_msat}msat are gone, and {paid_msat} were paid");
    }
}

/// The parts of a payment can be equal. Then nobody can tell which of them has failed.
#[test]
fn equal_parts_of_a_payment_end_in_any_order() {
    let part = htlc(false, 1140);
    let mut node = Node { ledgers: vec![with(0, &[part; 3])], ..Node::default() };
    let claimed = |balance, parts: &[Listed]| Money { preimages: vec![(hash(0), hash(0))], ..money(balance, parts) };
    // Two are claimed, and one fails.
    let ends = [
        (THEIRS, claimed(UNIT, &[part])),
        (Side::Holder, claimed(0, &[part; 2])),
        (Side::Holder, claimed(2 * UNIT, &[])),
        (THEIRS, claimed(2 * UNIT, &[])),
    ];
    for (side, money) in ends {
        assert!(!node.ledgers[0].is_settled());
        let (cost, after) = node.judge(0, |ledger| {
            commit_next(ledger, side, &money);
            ledger.revoke(side, OLDER);
        });
        assert_eq!((cost.total_msat(), cost.returned_msat), (0, 0));
        node.accept(0, after, &cost);
    }
    assert!(node.ledgers[0].is_settled());
    assert_eq!((node.ledgers[0].book_msat, node.ledgers[0].htlcs.len()), (2 * UNIT as i64, 0));
}

/// Each commitment claims as many HTLCs as there can be, and its balance fits none of them. This must not take long, nor
/// overflow.
#[test]
fn hostile_amounts_do_no_harm() {
    let coins = 21_000_000 * 100_000_000 * 1000;
    let listed = |i: u64| Listed {
        hash: hash(i % 3),
        outgoing: i.is_multiple_of(2),
        expiry: 499_999_999,
        amount_msat: coins - i * i * 10_007,
    };
    let htlcs: Vec<_> = (0..966).map(listed).collect();
    let preimages: Vec<_> = (0..3).map(|i| (hash(i), hash(i))).collect();
    let mut node = Node::new(&[coins, coins]);
    for _ in 0..2 {
        for (of, balance) in [(0, coins), (1, 0)] {
            for money in [money(balance, &htlcs), Money { preimages: preimages.clone(), ..money(coins / 2 + 1, &[]) }] {
                let (cost, after) = node.judge(of, |ledger| commit_next(ledger, THEIRS, &money));
                node.accept(of, after, &cost);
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
