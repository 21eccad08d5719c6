//! How the kernel gets its facts from the guard's records, and when grants and receipts follow from them.

use std::sync::Arc;

use holdfast_proto::signer::v1::OrderState;
use holdfast_signer_kernel::{Funding, World};

use super::{sketch::*, *};
use crate::{
    chain::ChainView,
    notes::{Msat, Tally},
    orders::Purpose,
    preimages,
    purses::{self, Draws, Limit, PaidFrom, Payer, with_kernel},
    spending::{
        Books,
        approval::DAY_MS,
        budget::noted_msat,
        life::{self, Payee},
    },
};

/// A node with these ledgers, and a grant that it holds for a day.
fn granted(ledgers: &[Ledger], purse: PaidFrom, units: u64) -> Node {
    let mut node = Node::without_grants(ledgers).allowing(BOOK);
    node.admit(Payee::Hash(HASH), BOOK);
    purses::raise(&mut node, &HASH, purse, units * UNIT, Payer::Purse).unwrap();
    purses::hold(&mut node, &HASH, DAY_MS);
    node
}

/// Books the first hash, and returns the units of its grant and its receipt.
fn booked(node: &mut Node) -> (u64, u64) {
    purses::book(node, [HASH]);
    (
        purses::grant(node, &HASH).map_or(0, |grant| grant.msat()) / UNIT,
        noted_msat(node, &Tally::received(&HASH)) / UNIT,
    )
}

#[test]
fn arrivals_wait_only_while_their_channel_can_still_confirm() {
    let unconfirmed = |arrivals| Ledger { backed: false, ..sketch(&vec!["in s.s."; arrivals].join(", ")) };
    for (ledger, lost, tip, expected) in [
        (sketch("in s.s."), false, HEIGHT, Funding::Confirmed),
        (unconfirmed(1000), false, HEIGHT, Funding::Awaited),
        (unconfirmed(1001), false, HEIGHT, Funding::Unknown),
        (unconfirmed(1), true, HEIGHT, Funding::Unknown),
        (unconfirmed(1), false, 0, Funding::Unknown),
        (Ledger { ended: true, ..unconfirmed(1) }, false, HEIGHT, Funding::Unknown),
    ] {
        let mut node = Node::without_grants(&[ledger]);
        Arc::make_mut(&mut node.channels[0]).lost = lost;
        node.chain = ChainView::of_height(tip);
        assert_eq!(with_kernel(&mut node, |kernel| kernel.0.parts(&HASH.0))[0].funding, expected);
    }
}

#[test]
fn a_deposit_is_booked_once_and_as_a_whole() {
    for (htlcs, units) in [("in s.s., in p.p.", 0), ("in s.s., in s.s.", 2)] {
        let mut node = Node::without_grants(&[sketch(htlcs)]);
        assert_eq!([booked(&mut node), booked(&mut node)], [(0, units); 2], "{htlcs}");
        assert_eq!(node.channels[0].ledger.book, Book::funded_with(BOOK + units * UNIT));
    }
}

#[test]
fn a_forward_keeps_what_it_has_drawn_and_may_still_send() {
    for (incoming, outgoing, purse, grant_and_receipt) in [
        (sketch("in p.p."), "out p.p.", PaidFrom::Forwards, (2, 0)),
        (sketch("in -.-."), "out -.-.", PaidFrom::Forwards, (0, 0)),
        (sketch("in s.s., in s.s."), "out s.s.", PaidFrom::Forwards, (0, 0)),
        // A part that we have claimed on the chain may still be waiting for the next peer.
        (closed("in s..., in s..."), "out s.s.", PaidFrom::Forwards, (3, 0)),
        (closed("in s..., in s..., in s..."), "out s.s., out s.s., out s.s.", PaidFrom::Forwards, (0, 0)),
        (closed("in s..., in s..."), "out s.s.", PaidFrom::Allowance, (2, 1)),
    ] {
        let mut node = granted(&[incoming.clone(), sketch(outgoing)], purse, 3);
        Tally::lapsed(&HASH).keep(&mut node, Msat(1), DAY_MS);
        assert_eq!(booked(&mut node), grant_and_receipt, "{} and {outgoing}", shown(&incoming));
        assert_eq!(Tally::lapsed(&HASH).get(&node).is_some(), grant_and_receipt.0 > 0);
    }
}

#[test]
fn an_undrawn_grant_returns_when_its_first_hold_ends() {
    let mut node = granted(&[sketch("out p.p.")], PaidFrom::Allowance, 3);
    node.day = 1;
    for (day, units) in [(30, 3), (31, 1)] {
        purses::hold(&mut node, &HASH, purses::QUEUED_MS);
        node.day = day;
        assert_eq!(booked(&mut node).0, units, "day {day}");
    }
}

#[test]
fn the_leader_releases_only_our_own_payments() {
    for (purse, units, ordered_units) in
        [(PaidFrom::Order, 1, 9), (PaidFrom::Allowance, 1, 10), (PaidFrom::Forwards, 2, 10)]
    {
        let mut node = granted(&[sketch("in p.p., out p.p.")], purse, 2);
        purses::release(&mut node, &HASH);
        assert_eq!((booked(&mut node).0, life::room_msat(&node, &HASH)), (units, ordered_units * UNIT), "{purse:?}");
    }
}

#[test]
fn an_order_learns_what_has_left_under_its_hash() {
    for (htlcs, purse, state, paid_msat) in [
        ("out s.s. known", PaidFrom::Order, OrderState::CarriedOut, UNIT),
        ("out s.s. known", PaidFrom::Allowance, OrderState::Uncertain, 0),
        ("in s.s. known", PaidFrom::Order, OrderState::Unpaid, 0),
    ] {
        let mut node = granted(&[sketch(htlcs)], purse, 1);
        purses::release(&mut node, &HASH);
        let outcome = life::outcome::of_hash(&node, &HASH);
        assert_eq!((outcome.state(), outcome.paid_msat), (state, paid_msat), "{htlcs}, {purse:?}");
    }
}

#[test]
fn a_ledger_offers_only_pending_outgoing_htlcs() {
    for (htlcs, is_offering) in [("out p.p.", true), ("out s.s. known", false), ("in p.p.", false)] {
        let ledger = sketch(htlcs);
        assert_eq!([HASH, OTHER_HASH].map(|hash| ledger.is_offering(&hash)), [is_offering, false], "{htlcs}");
    }
}

#[test]
fn an_order_whose_htlc_has_failed_is_unpaid() {
    let mut node = granted(&[sketch("out p.p.")], PaidFrom::Order, 1);
    purses::release(&mut node, &HASH);
    node.change(0, |ledger| *ledger = opened(BOOK)).unwrap();
    assert_eq!(life::outcome::of_hash(&node, &HASH).state(), OrderState::Unpaid);
}

#[test]
fn the_order_for_an_offer_serves_another_invoice_after_a_failure() {
    let offer = Purpose::offer(b"coffee");
    let mut node = Node::new(&[]);
    node.admit(Payee::Offer(offer), UNIT);
    for hash in [HASH, OTHER_HASH] {
        life::OfferInvoice { offer, msat: UNIT, expires_ms: DAY_MS }.take_order(&mut node, &hash, UNIT, UNIT).unwrap();
        assert_eq!(Vec::from_iter(purses::open_grants(&node).map(|(hash, _)| hash)), [hash]);
        purses::release(&mut node, &hash);
    }
}

#[test]
fn an_ordered_rebalance_refills_the_allowance() {
    let mut node = granted(&[sketch("in s.s."), sketch("out s.s.")], PaidFrom::Allowance, 1);
    node.invoice(HASH);
    node.admit(Payee::Hash(HASH), UNIT);
    assert_eq!((booked(&mut node), node.spent_msat()), ((0, 0), 0));
}

#[test]
fn blocks_confirm_deposits_and_give_draws_back() {
    let deposit = Ledger { backed: false, ..sketch("in s.s. other") };
    let mut node = granted(&[deposit, closed("out p...")], PaidFrom::Forwards, 1);
    let draws = Draws::before_blocks(&mut node);
    node.ledger_mut(0).backed = true;
    node.ledger_mut(1).resolve_on_chain(OURS[0], &OUT, false);
    draws.after_blocks(&mut node);
    assert_eq!(noted_msat(&node, &Tally::received(&OTHER_HASH)), UNIT);
    assert_eq!([Limit::Forwards, Limit::Repayments].map(|limit| purses::today(&node).used_msat(limit)), [0, UNIT]);
}

#[test]
fn grants_and_spending_share_the_allowance() {
    let mut node = Node::new(&[]).allowing(3 * UNIT);
    for number in [1, 2] {
        purses::raise(&mut node, &hash(number), PaidFrom::Allowance, UNIT, Payer::Purse).unwrap();
    }
    assert_eq!(node.grants(0).unwrap().count(), 2);
    for (msat, fits) in [(UNIT + 1, false), (UNIT, true), (1, false)] {
        assert_eq!(purses::check(&node, Limit::Allowance, msat).is_ok(), fits);
        assert_eq!(purses::spend(&mut node, Limit::Allowance, msat).is_ok(), fits);
    }
}

#[test]
fn the_signer_wants_the_preimages_of_htlcs_that_it_could_claim() {
    for (listed, is_wanted) in [
        (Listed { expiry: HEIGHT + 1, amount_msat: 600_000, ..IN }, true),
        (Listed { expiry: HEIGHT, ..IN }, false),
        (Listed { amount_msat: 599_999, ..IN }, false),
        (OUT, false),
    ] {
        let mut node = Node::without_grants(&[Ledger::offering(vec![listed])]);
        assert_eq!(preimages::learn(&mut node, &[]), Vec::from_iter(is_wanted.then_some(HASH)), "{listed:?}");
        assert!(preimages::learn(&mut node, &[(HASH, PREIMAGE)]).is_empty());
        assert_eq!(node.channels[0].ledger.preimage(&HASH), (!listed.outgoing).then_some(PREIMAGE));
    }
}
