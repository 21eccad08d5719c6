//! The figures of docs/explanation/signer.md. They show that the kernel counts no more than it has to.

use holdfast_signer_kernel::{
    Arrival, Change, Channel, Closed, Funding, Gap, Payment, Prices, Sat, Value, sat, sat_up,
};

use crate::{A, DEFENDED, idle};

const OWNED: Sat = 10_000_000;

fn at_risk(channel: &Channel) -> Sat {
    channel.value(DEFENDED).at_risk_sat()
}

fn paying(sat: u64, ordered_sat: u64) -> Channel {
    let mut channel = idle(OWNED);
    channel.commitments[0].balance_sat -= Sat::from(sat);
    channel.commitments[0].outgoing.push((A, sat * 1000));
    let payment = Payment { ordered_msat: ordered_sat * 1000, ..Payment::default() };
    channel.payments.insert(A, payment);
    channel
}

#[test]
fn an_idle_channel_costs_only_what_its_close_could_take() {
    let own_rate = Some(Prices { sat_per_kw: 2500 });
    assert_eq!(at_risk(&idle(OWNED)), 0);
    assert_eq!([600, 601].map(|sat| at_risk(&idle(sat))), [600, 0]);
    assert_eq!(at_risk(&Channel { own_rate, peers_htlcs: 64, ..idle(OWNED) }), 3470);
    assert_eq!(
        at_risk(&Channel { own_rate: Some(Prices { sat_per_kw: 31_250 }), peers_htlcs: 64, ..idle(OWNED) }),
        104_585
    );
    assert_eq!(at_risk(&Channel { peers_htlcs: 65, ..idle(OWNED) }), 4300);
    assert_eq!(at_risk(&Channel { penalty_sat: Some(OWNED - 7), ..idle(OWNED) }), 7);
    assert_eq!(at_risk(&Channel { has_anchors: false, ..idle(OWNED) }), OWNED);
}

#[test]
fn only_an_htlc_without_an_operators_order_costs_anything() {
    assert_eq!(at_risk(&paying(2_000_000, 2_000_000)), 0);
    assert_eq!(at_risk(&paying(2_000_000, 1_999_999)), 54_701);
    assert_eq!(at_risk(&paying(2_000_000, 0)), 2_054_700);
    assert_eq!([1000, 0].map(|ordered_sat| at_risk(&paying(1000, ordered_sat))), [0, 6300]);
    assert_eq!([0, 1].map(|ordered_sat| at_risk(&paying(0, ordered_sat))), [4300; 2]);
    let own_rate = Some(Prices { sat_per_kw: 2500 });
    assert_eq!(at_risk(&Channel { own_rate, peers_htlcs: 64, ..paying(1000, 1000) }), 3470);
    assert_eq!(at_risk(&Channel { own_rate, peers_htlcs: 64, ..paying(1000, 0) }), 6300);
    let dear =
        |channel| at_risk(&Channel { own_rate: Some(Prices { sat_per_kw: 31_250 }), peers_htlcs: 64, ..channel });
    assert_eq!(dear(paying(1000, 1000)) - dear(idle(OWNED)), 25 * 43, "what its output pays above the defended rate");
    assert_eq!(dear(paying(1000, 0)) - dear(idle(OWNED)), 2000 + 125 * 43);
    let payments = [(A, Payment { ordered_msat: u64::MAX, elsewhere_msat: 0, is_probe: true })].into();
    assert_eq!(at_risk(&Channel { payments, ..paying(2_000_000, 0) }), 54_700);
}

#[test]
fn a_channel_counts_from_when_our_money_can_be_in_it() {
    let weak = |funding| Channel { funding, has_anchors: false, ..paying(1000, 0) };
    assert_eq!(weak(Funding::Promised).value(DEFENDED), Value::default());
    assert_eq!(
        Channel { book_sat: -5, ..weak(Funding::Promised) }.value(DEFENDED),
        Value { book_sat: -5, worth_sat: -5 }
    );
    assert_eq!(at_risk(&Channel { penalty_sat: Some(0), ..weak(Funding::Planned) }), 1000);
    assert_eq!(at_risk(&weak(Funding::Paid)), OWNED);
}

#[test]
fn a_commitments_fee_can_take_a_deposit_that_is_not_booked_yet() {
    let mut channel = Channel { own_rate: Some(Prices { sat_per_kw: 2500 }), book_sat: 1000, ..idle(500_000) };
    channel.commitments[0].unbooked_sat = 499_000;
    assert_eq!(at_risk(&channel), 3470);
    assert_eq!(at_risk(&Channel { own_rate: None, peers_htlcs: 70, ..channel }), 1000);
}

#[test]
fn a_penalty_pays_for_each_output_that_it_takes() {
    assert_eq!(DEFENDED.penalty_sat(5, [1_000_000, 18_301, 18_300, 7].into_iter(), vec![]), 5 + 981_700 + 1);
}

#[test]
fn a_penalty_gets_our_largest_64_htlcs_for_nothing() {
    let penalty_sat = |outgoing: &[&[(Sat, Sat)]]| DEFENDED.penalty_sat(5, [].into_iter(), outgoing.concat());
    assert_eq!(penalty_sat(&[&[(30_000, 430); 63], &[(7, 0)]]), 5 + 63 * 30_430 + 7);
    assert_eq!(penalty_sat(&[&[(30_000, 430); 64], &[(20_000, 430), (7, 0)]]), 5 + 64 * 30_430 + 1700);
}

#[test]
fn a_closed_channel_counts_until_midnight_and_pays_what_its_fees_have_left() {
    assert_eq!([6, 7, 8].map(|today| Closed { day: 7, at_risk_sat: 5 }.counted_sat(today)), [5, 5, 0]);
    let kept = |msat| Arrival { msat, fixed_fees_sat: 230 }.kept_sat();
    assert_eq!([1_000_999, 229_000].map(kept), [770, 0]);
    assert_eq!([sat(-1), sat(1999), sat_up(1001)], [-1, 1, 2]);
}

#[test]
fn the_last_satoshi_of_the_limit_can_be_used() {
    let gap = Gap { lost_sat: 3, at_risk_sat: 4 };
    assert_eq!(gap.admit(Change::debit(3), 10), Ok(Gap { lost_sat: 6, ..gap }));
    assert_eq!(gap.admit(Change::debit(4), 10), Err(Gap { lost_sat: 7, ..gap }));
    assert_eq!(gap.admit(Change::credit(4), 0), Ok(gap));
    assert_eq!([6, 7].map(|limit_sat| gap.fit(Change::credit(4), limit_sat)), [Err(gap), Ok(gap)]);
}

#[test]
fn a_forward_that_has_ended_loses_only_what_has_not_come_in() {
    let value = |book_sat, worth_sat| Value { book_sat, worth_sat };
    let (outgoing, incoming) = (Change::of(value(100, 70), value(70, 70)), Change::of(value(10, 10), value(35, 35)));
    let after = Gap { lost_sat: 1, at_risk_sat: 30 }.after([outgoing, incoming].into_iter().sum());
    assert_eq!(after, Gap { lost_sat: 6, at_risk_sat: 0 });
}
