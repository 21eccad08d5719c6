//! What a ledger tells the kernel and the other rules.

use holdfast_signer_kernel::Funding;

use super::{sketch::*, *};

/// Checks that a question is true of the first ledgers, and false of the others.
#[track_caller]
fn holds(question: impl Fn(&Ledger) -> bool, of: &[&str], not_of: &[&str]) {
    let found: Vec<_> = of.iter().chain(not_of).copied().filter(|htlcs| question(&sketch(htlcs))).collect();
    assert_eq!(found, of);
}

#[test]
fn the_kernel_sees_our_htlcs_at_once_and_the_peers_when_they_have_ended() {
    // Each commitment has its offered, paid and settled units.
    for (htlcs, expected, drawn) in [
        ("out -.p.", [[0, 0, 0], [1, 0, 0]], 1),
        ("out s.p., out p.p., out p.p. other", [[1, 1, 0], [2, 0, 0]], 2),
        ("out p.-., out -.p.", [[1, 0, 0], [1, 0, 0]], 1),
        ("out p.p. forfeited", [[0; 3]; 2], 0),
        ("in p.s.", [[0; 3]; 2], 0),
        ("in s.s., in -.s.", [[0, 0, 1], [0, 0, 2]], 0),
    ] {
        let mut ledger = sketch(htlcs);
        let sums = ledger.part([1; 32], &HASH, Funding::Confirmed, HEIGHT).transactions.into_iter();
        let units = sums.map(|sums| [sums.offered_msat, sums.paid_msat, sums.settled_msat].map(|msat| msat / UNIT));
        assert_eq!(Vec::from_iter(units), expected, "{htlcs}");
        assert_eq!((ledger.offered_msat(&HASH), ledger.given_away_msat()), (drawn * UNIT, 0), "{htlcs}");
    }
}

#[test]
fn the_kernel_waits_for_an_htlc_until_it_ends_or_a_close_has_abandoned_it() {
    for (ledger, tip, sends_and_receives) in [
        (sketch("out s.p., in s.s."), EXPIRY + 145, (true, false)),
        (sketch("out s.s., in p.p. untimely"), EXPIRY + 145, (false, true)),
        (sketch("out p.p. forfeited"), HEIGHT, (false, false)),
        (closed("out p..., in p..."), EXPIRY + 144, (true, true)),
        (closed("out p..., in p..."), EXPIRY + 145, (false, false)),
        (closed("in p... untimely"), HEIGHT, (false, false)),
    ] {
        let part = ledger.part([1; 32], &HASH, Funding::Confirmed, tip);
        assert_eq!((part.is_sending, part.is_receiving), sends_and_receives, "{} at {tip}", shown(&ledger));
    }
}

#[test]
fn a_channel_is_enforceable_with_its_funding_and_our_commitment_or_a_close() {
    holds(Ledger::is_enforceable, &["in p...", "in .p.."], &["in ..pp"]);
    assert!(closed("in ..p.").is_enforceable());
    assert!(!Ledger { backed: false, ..closed("in pp..") }.is_enforceable());
}

#[test]
fn a_step_skips_only_payments_on_which_all_commitments_agree_as_before() {
    let skips = |before: &str, next: &Ledger| next.changed_since(&sketch(before)).is_empty();
    let changed = ["in p.ps", "in s.s.", "in -.-.", "in ..p.", "in p.p., in p.p. other"];
    holds(|next| skips("in p.p.", next), &["in p.p.", "in pppp"], &changed);
    assert!(!skips("in p.-.", &sketch("in p.s.")));
}

#[test]
fn an_outgoing_htlc_is_new_if_some_commitment_has_more_of_them_than_any_before() {
    for (before, next, new) in [
        ("out -.-.", "in -.-p, out -.-p", 1),
        ("out -.p.", "out -pp.", 0),
        ("out p.p.", "out psp.", 0),
        ("out p.p.", "out p.p-, out -.-p", 0),
        ("out p.p.", "out p.pp, out -.-p, out -.-p", 2),
        ("out p.p.", "out p.ps, out -.-p", 1),
        ("out s.s.", "out s.s-, out -.-p", 1),
        ("out p.p., out p.p.", "out p.pp, out p.p-", 0),
        ("out p.p., out p.p.", "out p.pp, out p.pp, out -.-p other", 1),
    ] {
        assert_eq!(sketch(next).new_outgoing(&sketch(before)).count(), new, "from {before} to {next}");
    }
}

#[test]
fn htlcs_of_different_commitments_are_new_when_one_joins_them() {
    let later = Listed { expiry: EXPIRY + 1, ..OUT };
    let [before, next] = ["in p.p., out p.-., out -.p.", "in p.pp, out p.-p, out -.pp"].map(|htlcs| {
        let mut ledger = sketch(htlcs);
        ledger.htlcs[2].listed = later;
        ledger
    });
    assert_eq!(Vec::from_iter(next.new_outgoing(&before)), [OUT, later]);
}

#[test]
fn the_balance_has_a_worst_and_a_best_case() {
    for (htlcs, least_owned_most) in
        [("in p.p.", [10, 10, 11]), ("in s.s.", [10, 11, 11]), ("out s.p.", [9, 10, 10]), ("out s.s.", [9, 9, 9])]
    {
        let ledger = sketch(htlcs);
        let found = [ledger.least_msat().unwrap(), ledger.owned_msat(), ledger.most_msat()];
        assert_eq!(found, least_owned_most.map(|units| units * UNIT), "{htlcs}");
    }
}

#[test]
fn an_incoming_payment_is_added_then_claimed_then_settled() {
    let may_be_claiming = |tip| move |ledger: &Ledger| ledger.may_be_claiming(&HASH, tip);
    holds(may_be_claiming(EXPIRY - 1), &["in p.p.", "in p.s."], &["in p.-.", "in s.s.", "out p.p."]);
    holds(may_be_claiming(EXPIRY), &["in p.s."], &["in p.p."]);
    assert!(!closed("in p...").may_be_claiming(&HASH, HEIGHT));
    holds(|it| it.is_settling(&HASH), &["in p.s."], &["in p.p.", "in s.s.", "out p.s."]);
    holds(|it| it.settled_msat(&HASH) == UNIT, &["in s.s."], &["in p.s.", "out s.s."]);
    holds(|it| it.settled_incoming() == 1, &["in p.s."], &["in p.p.", "out s.s."]);
    holds(|it| it.pending_incoming().eq([&IN]), &["in p.s."], &["in s.s.", "out p.p."]);
    holds(|it| it.claimable_until(&HASH) == Some(EXPIRY), &["in p.s."], &["in s.s.", "out p.p."]);
    holds(|it| it.lacks_preimage(&HASH), &["in p.p."], &["in p.p. known", "out p.p."]);
    holds(|it| it.has_payment(&HASH), &["in p.p."], &["in p.p. other"]);
}

#[test]
fn an_outgoing_htlc_is_overdue_after_its_expiry_or_a_claim_on_the_chain() {
    let is_overdue = |height| move |ledger: &Ledger| ledger.overdue(height).eq([HASH]);
    holds(is_overdue(EXPIRY), &["out s..."], &["out p...", "out s... known"]);
    holds(is_overdue(EXPIRY + 1), &["out p..."], &["out s... known", "in p..."]);
}

#[test]
fn the_cover_rules_see_no_stray_or_forfeited_htlc() {
    let ledger = sketch("in p..., in s..., in p... stray, out p..., out s..., out p... forfeited, in s... other");
    let parts = ledger.parts().map(|part| (part.hash, part.incoming, part.outgoing));
    assert_eq!(Vec::from_iter(parts), [(HASH, vec![IN], vec![OUT; 2]), (OTHER_HASH, vec![], vec![])]);
    assert_eq!(Ledger::offering(vec![OUT]).offered_msat(&HASH), UNIT);
}
