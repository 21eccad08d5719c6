//! Who pays for a channel's next record.

use std::sync::Arc;

use holdfast_proto::{error::Error, signer::v1};
use prost::Message;

use super::{sketch::*, *};
use crate::{
    channel::{ChannelState, Funding, FundingOutpoint, Parameters},
    orders::Purpose,
    pass::Pass,
    purses::{self, PaidFrom, probes},
    spending::{approval::DAY_MS, budget::give_pass, life::Payee, settle::settle},
};

const KEYS_ID: [u8; 32] = [1; 32];

/// A node with one channel, whose capacity of [`BOOK`] we have funded.
fn funded(ledger: Ledger) -> Node {
    let mut node = Node::without_grants(&[ledger]);
    let parameters =
        v1::ChannelParameters { is_outbound_from_holder: true, channel_value_sat: BOOK / 1000, ..Default::default() };
    channel(&mut node).fundings.push(Funding {
        outpoint: FundingOutpoint { txid: HASH, vout: 0 },
        parameters: Parameters { encoded: parameters.encode_to_vec(), lasting: HASH, parent: None },
        counterparty: BTreeMap::new(),
        holder: BTreeMap::new(),
    });
    node
}

fn channel(node: &mut Node) -> &mut ChannelState {
    Arc::make_mut(&mut node.channels[0])
}

fn step(node: &Node, more_to_come: bool, change: impl FnOnce(&mut ChannelState)) -> Result<Node, Error> {
    let mut node = node.clone();
    let mut next = channel(&mut node).clone();
    change(&mut next);
    settle(&mut node, &KEYS_ID, next, more_to_come).map(|()| node)
}

fn balance(balance_msat: u64) -> Money {
    Money { balance_msat, ..Money::default() }
}

#[test]
fn a_new_htlc_draws_on_the_allowance_only_if_nothing_else_can_still_pay() {
    for (is_probe, ordered_msat, incoming, purse) in [
        (true, 0, "in -.-.", PaidFrom::Probe),
        (false, UNIT, "in p.p.", PaidFrom::Order),
        (false, UNIT + 1, "in -.-.", PaidFrom::Order),
        (false, UNIT - 1, "in p.p.", PaidFrom::Forwards),
        (false, UNIT - 1, "in -.-.", PaidFrom::Allowance),
    ] {
        let mut node = Node::without_grants(&[opened(UNIT), sketch(incoming)]).allowing(UNIT);
        match is_probe {
            true => probes::record(&mut node, &HASH).unwrap(),
            false => node.admit(Payee::Hash(HASH), ordered_msat),
        }
        let money = Money { htlcs: vec![Listed { expiry: EXPIRY - 40, ..OUT }], ..balance(0) };
        let offer = |more_to_come| step(&node, more_to_come, |next| next.ledger.commit(THEIRS[1], &money));
        let grant = purses::grant(&offer(false).unwrap(), &HASH).unwrap();
        assert_eq!((grant.purse(), grant.msat()), (purse, UNIT));
        assert_eq!(matches!(offer(true), Err(Error::Unavailable { .. })), purse == PaidFrom::Allowance, "{purse:?}");
    }
}

#[test]
fn a_payment_exceeds_its_order_only_with_a_pass() {
    let mut node = funded(sketch("out p.p.")).allowing(BOOK);
    node.grant(HASH, UNIT);
    let add_part = |ledger: &mut Ledger| *ledger = sketch("out p.pp, out -.-p");
    assert!(node.after(0, add_part).is_err());
    give_pass(&mut node, &Pass { purpose: Purpose::loss(&KEYS_ID, [Some(HASH)].into_iter()), msat: UNIT }, DAY_MS);
    assert_eq!(node.after(0, add_part).unwrap().spent_msat(), 0);
}

#[test]
fn an_htlc_whose_grant_was_lost_can_still_fail() {
    assert_eq!(funded(sketch("out p.p.")).change(0, |ledger| *ledger = sketch("out p.p-")), Ok(()));
}

#[test]
fn an_ordered_push_pays_only_for_the_first_commitment() {
    for (ledger, newest, unordered_msat) in [(Ledger::default(), None, 2 * UNIT), (opened(BOOK), Some(1), 3 * UNIT)] {
        let mut node = funded(ledger).allowing(BOOK);
        channel(&mut node).holder.newest = newest;
        channel(&mut node).counterparty.newest = newest;
        node.admit(Payee::Push, UNIT);
        node.change(0, |ledger| ledger.commit(THEIRS[0], &balance(BOOK - 3 * UNIT))).unwrap();
        assert_eq!(node.spent_msat(), unordered_msat);
    }
}

#[test]
fn each_new_commitment_is_judged_even_with_the_same_amounts() {
    let is_judged = |ledger, change: fn(&mut ChannelState)| {
        let mut node = funded(ledger);
        node.day = 7;
        step(&node, false, change).unwrap().channels[0].ledger.changed_on == 7
    };
    assert!(is_judged(opened(BOOK), |next| next.counterparty.newest = Some(2)));
    assert!(is_judged(opened(BOOK), |next| next.endorsements = [(2, Default::default())].into()));
    assert!(!is_judged(opened(BOOK), |next| next.holder.signed = Some(1)));
    assert!(!is_judged(closed("in -..."), |next| next.counterparty.newest = Some(2)));
}

#[test]
fn an_operator_confirms_each_lower_balance_until_the_ledger_is_complete() {
    let mut node = funded(Ledger::default());
    node.set_complete(0, false);
    let purpose = Purpose::share(&node.channels[0].fundings[0].output());
    for (place, units, pass_msat) in
        [(OURS[0], 10, Some(1000)), (THEIRS[0], 7, Some(3 * UNIT)), (OURS[1], 7, None), (THEIRS[1], 8, None)]
    {
        assert!(!node.channels[0].ledger.backed);
        let commit = |ledger: &mut Ledger| ledger.commit(place, &balance(units * UNIT));
        if let Some(msat) = pass_msat {
            give_pass(&mut node, &Pass { purpose, msat: msat - 1 }, DAY_MS);
            assert!(node.after(0, commit).is_err(), "{place:?}");
            give_pass(&mut node, &Pass { purpose, msat }, DAY_MS);
        }
        node.change(0, commit).unwrap();
        // The pass expires.
        node.day += 1;
    }
    assert_eq!((node.channels[0].ledger.backed, node.channels[0].ledger.book), (true, Book::funded_with(7 * UNIT)));
}
