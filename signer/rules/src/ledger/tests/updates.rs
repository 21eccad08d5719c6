//! How commitments, revocations and closes change the state of each HTLC.

use holdfast_signer_kernel::Direction;

use super::{sketch::*, *};

const OTHER_IN: Listed = Listed { hash: OTHER_HASH, ..IN };

fn after(htlcs: &str, change: impl FnOnce(&mut Ledger)) -> String {
    let mut ledger = sketch(htlcs);
    change(&mut ledger);
    shown(&ledger)
}

/// Adds a side's commitment 1, in which our balance is `gained_msat` above that of its commitment 0.
fn next(htlcs: &str, side: [FundingSpend; 2], gained_msat: u64, money: Money) -> String {
    after(htlcs, |ledger| {
        let balance_msat = ledger.balances[side[0].index()].unwrap() + gained_msat;
        ledger.commit(side[1], &Money { balance_msat, ..money });
    })
}

fn stating(settled: &[Listed]) -> Money {
    Money { settled: Some(settled.to_vec()), ..Money::default() }
}

#[test]
fn the_preimage_and_the_balance_decide_how_an_htlc_ends_whatever_the_request_says() {
    for (before, gained_msat, expected) in [
        ("out p.p. known", 0, "out p.ps"),
        ("out p.p. known", UNIT, "out p.p-"),
        ("out p.p.", 0, "out p.p-"),
        ("in p.p. known", UNIT, "in p.ps"),
        ("in p.p. known", 1000, "in p.ps"),
        ("in p.p. known", 999, "in p.p-"),
        ("in p.p.", UNIT, "in p.p-"),
        ("in p.-. known", UNIT, "in p.--"),
        ("in p.s.", 0, "in p.ss"),
    ] {
        for money in [Money::default(), stating(&[]), stating(&[IN, OUT])] {
            assert_eq!(
                next(before, THEIRS, gained_msat, money.clone()),
                expected,
                "{before}, {gained_msat}, {money:?}"
            );
        }
    }
}

#[test]
fn the_request_decides_between_outcomes_with_the_same_balance() {
    let two = "in p.p. known, in p.p. other known";
    let claiming = |hash| Money { preimages: vec![(hash, PREIMAGE)], ..Money::default() };
    for (money, expected) in [
        (stating(&[IN]), "in p.ps, in p.p- other"),
        (stating(&[OTHER_IN]), "in p.p-, in p.ps other"),
        (claiming(HASH), "in p.ps, in p.p- other"),
        (claiming(OTHER_HASH), "in p.p-, in p.ps other"),
    ] {
        assert_eq!(next(two, THEIRS, UNIT, money), expected);
    }
    // Without a hint, a part of a larger payment is more likely to have failed.
    let three = format!("{two}, in p.p. other known");
    assert_eq!(next(&three, THEIRS, 2 * UNIT, Money::default()), "in p.ps, in p.p- other, in p.ps other");
}

#[test]
fn our_commitment_has_the_claims_that_the_peer_has_acknowledged() {
    for (before, expected) in [
        ("in p.s. known, in p.p. other known", "in pss., in p-p. other"),
        ("in p.p. known, in p.s. other known", "in p-p., in pss. other"),
        ("in p.ps known, in p.ss other known", "in p-ps, in psss other"),
        ("in s.s., in p.s. known, in p.p. other known", "in sss., in pss., in p-p. other"),
    ] {
        assert_eq!(next(before, OURS, UNIT, stating(&[])), expected, "{before}");
    }
}

#[test]
fn equal_htlcs_keep_their_identity() {
    for (before, settled, pending, expected) in [
        ("in s.p. known, in p.p. known", 1, 1, "in s.ps, in p.pp"),
        ("in p.p. known, in p.p. known stray", 1, 1, "in p.ps, in p.pp stray"),
        ("in p.p. known stray, in p.p. known", 1, 1, "in p.pp stray, in p.ps"),
        ("in p.-., in p.p.", 0, 1, "in p.--, in p.pp"),
        ("in p.-., in p.p.", 0, 3, "in p.-p, in p.pp, in -.-p"),
        ("in p.s.", 0, 1, "in p.ss, in -.-p"),
    ] {
        let money = Money { htlcs: vec![IN; pending], ..stating(&vec![IN; settled]) };
        assert_eq!(next(before, THEIRS, settled as u64 * UNIT, money), expected, "{before}");
    }
}

#[test]
fn the_search_for_unstated_failures_is_limited() {
    for (gone, failed, found) in [(6, 2, 2), (6, 4, 4), (6, 5, 0), (32, 4, 4), (33, 4, 0), (33, 3, 3)] {
        let before = vec!["in ..p. known"; gone].join(", ");
        let ends = next(&before, THEIRS, (gone - failed) as u64 * UNIT, Money::default());
        assert_eq!(ends.matches('-').count(), found, "{failed} of {gone}");
    }
}

#[test]
fn the_worst_signed_close_counts_but_only_the_last_version_of_a_commitment() {
    for (place, least_msat) in [(FundingSpend::Close, 3), (OURS[0], 4)] {
        let mut ledger = Ledger::default();
        for balance_msat in [5, 3, 4] {
            ledger.commit(place, &Money { balance_msat, ..Money::default() });
        }
        assert_eq!(ledger.least_msat(), Some(least_msat));
    }
    for htlc in ["out s...", "out ...s"] {
        let mut ledger = sketch(htlc);
        ledger.commit(FundingSpend::Close, &Money { balance_msat: BOOK - UNIT, ..Money::default() });
        assert_eq!(ledger.given_away_msat(), 0, "a close keeps what was paid");
    }
}

#[test]
fn an_htlc_is_forgotten_with_its_last_commitment() {
    for (before, expected) in
        [("in -.p- untimely stray, out -.p- forfeited", ""), ("in p.p-, out -.ps", "in p..-, out -..s")]
    {
        assert_eq!(after(before, |ledger| ledger.revoke(Side::Counterparty, 0)), expected);
    }
    assert_eq!(after("in pp-p, out ssps", |ledger| ledger.keep_only(THEIRS[0])), "out ..p.");
}

#[test]
fn the_chain_ends_one_htlc_at_a_time() {
    for (before, htlc, is_claimed, expected, balance) in [
        ("out p...", OUT, true, "out s...", 9),
        ("out p...", OUT, false, "", 10),
        ("in p...", IN, true, "in s...", 11),
        ("in p...", IN, false, "", 10),
        ("in p... stray", IN, true, "", 10),
        ("in p..., in p... stray", IN, true, "in s..., in p... stray", 11),
        ("in p..., in p... stray", IN, false, "in p...", 10),
        ("in s..., out p...", IN, false, "in s..., out p...", 10),
    ] {
        let mut ledger = closed(before);
        ledger.resolve_on_chain(OURS[0], &htlc, is_claimed);
        assert_eq!((&*shown(&ledger), ledger.balances[0]), (expected, Some(balance * UNIT)), "{before}, {is_claimed}");
    }
}

#[test]
fn a_breach_leaves_what_we_may_have_paid_and_what_we_have_surely_got() {
    for (before, when_final, when_punished) in [
        ("out p.p.", "out p.p. forfeited", ""),
        ("out s.p.", "out s.p.", "out s..."),
        ("in p.p.", "in p.p.", ""),
        ("in p.s.", "in p.s.", ""),
        ("in s.s.", "in s.s.", "in s..."),
    ] {
        assert_eq!(
            [after(before, Ledger::forfeit_outgoing), after(before, Ledger::clear)],
            [when_final, when_punished]
        );
    }
}

#[test]
fn booking_forgets_the_ended_htlcs_of_one_hash_and_direction() {
    for (before, direction, expected) in [
        ("in s..., in p..., out s..., in s... other", Direction::Incoming, "in p..., out s..., in s... other"),
        ("in s..., out s..., out s... other", Direction::Outgoing, "in s..., out s... other"),
        ("out p...", Direction::Outgoing, "out p... forfeited"),
        ("out s... forfeited", Direction::Outgoing, ""),
    ] {
        let mut ledger = closed(before);
        assert!(ledger.has_unbooked(&HASH, direction), "{before}");
        ledger.book(&HASH, direction, Book::funded_with(7));
        assert_eq!((&*shown(&ledger), ledger.book_msat()), (expected, 7));
        assert!(!ledger.has_unbooked(&HASH, direction), "{before}");
    }
}

#[test]
fn booking_can_raise_the_book_but_forgives_no_loss() {
    for (booked, expected) in [(10, 11), (11, 11), (12, 12)] {
        let mut ledger = sketch("in s.s.");
        ledger.book(&HASH, Direction::Incoming, Book::funded_with(booked * UNIT));
        assert_eq!(ledger.book, Book::funded_with(expected * UNIT));
    }
}

/// Guards have stored these bits.
#[test]
fn the_encoding_of_an_htlcs_state_stays() {
    let ledger = sketch("in ps-p, in p--- untimely, in p--- stray, out p--- forfeited");
    assert_eq!(Vec::from_iter(ledger.htlcs.iter().map(|htlc| htlc.states)), [0x49, 0x401, 0x801, 0x1001]);
}
