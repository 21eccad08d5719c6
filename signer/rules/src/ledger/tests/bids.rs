//! The fees that the watchtower may pay, and how they use its budget.

use bitcoin::{Amount, FeeRate, OutPoint, Weight};

use super::node::Node;
use crate::{
    RulesConfig,
    bound::bids::{Fee, Input, Reservation, Spend},
    notes::Tally,
    spending::budget::noted_msat,
};

const HEIGHT: u32 = 1000;
/// Its usual fee is 15,000 sat.
const WEIGHT: Weight = Weight::from_wu(600);
const BUDGET_SAT: u64 = 1_250_000;

#[test]
fn each_input_adds_its_own_usual_fee_and_no_more_than_its_value() {
    let large = input(5_000_000, None);
    assert_limit(sweep(vec![large]), 5, 15_000);
    assert_limit(sweep(vec![large, large]), 300, 90_000);
    assert_limit(sweep([vec![large], vec![input(999, None); 399]].concat()), 5, 15_000 + 399 * 999);
}

#[test]
fn a_revoked_balance_adds_only_itself_from_the_last_six_blocks_of_its_delay_on() {
    // Blocks 1001 to 1006 are the last six if the peer can spend it in block 1007.
    for (matures_at, sat) in [(1072, 15_000), (1008, 15_000), (1007, 51_056), (900, 51_056)] {
        let others = [input(5_000_000, None), input(5_000_000, Some(1100))];
        assert_limit(sweep(vec![others[0], input(51_056, Some(matures_at)), others[1]]), 5, 30_000 + sat);
    }
}

#[test]
fn the_reserve_pays_the_usual_fee_as_far_as_the_transaction_saves_that_much() {
    let sat = Amount::from_sat;
    // The later sweep can cost 12,800 sat.
    assert_limit(Spend::Close { weight: WEIGHT, ours: sat(1_000_000), own_fee: sat(300) }, 5, 15_000);
    assert_limit(Spend::Close { weight: WEIGHT, ours: sat(20_000), own_fee: sat(300) }, 5, 7_500);
    assert_limit(Spend::SecondLevel { value: sat(1_000_000) }, 5, 37_700);
    assert_limit(Spend::SecondLevel { value: sat(20_000) }, 5, 7_200);
    assert_limit(Spend::Split { weight: WEIGHT }, 5, 15_000);
}

#[test]
fn an_input_joins_others_only_if_it_pays_for_itself() {
    assert_eq!([1_499, 1_500].map(|sat| input(sat, None).may_join(FeeRate::from_sat_per_vb_u32(10))), [false, true]);
}

#[test]
fn a_reservation_keeps_other_bids_out_until_it_is_released() {
    let mut node = Node::new(&[]);
    let first = reserve(&mut node, 1, BUDGET_SAT).unwrap();
    assert!(reserve(&mut node, 1, 1).is_none() && reserve(&mut node, 2, 1).is_none());
    first.release(&mut node);
    assert_eq!(used_sat(&node), 0);
    assert!(reserve(&mut node, 1, BUDGET_SAT + 1).is_none(), "a refused bid leaves no credit");
}

#[test]
fn bids_for_one_output_cost_only_the_highest_that_was_published() {
    let mut node = Node::new(&[]);
    let [low, high, refused] = [100_000, 200_000, 300_000].map(|sat| reserve(&mut node, 1, sat).unwrap());
    high.charge(&mut node);
    low.charge(&mut node);
    refused.release(&mut node);
    assert_eq!(used_sat(&node), 200_000);
    assert!(reserve(&mut node, 2, BUDGET_SAT).is_none());
    reserve(&mut node, 1, BUDGET_SAT).unwrap().charge(&mut node);
    assert_eq!(used_sat(&node), BUDGET_SAT);
}

#[test]
fn the_budget_renews_90_days_after_its_last_charge() {
    let mut node = Node::new(&[]);
    reserve(&mut node, 1, 100).unwrap().charge(&mut node);
    node.day = 10;
    reserve(&mut node, 2, 100).unwrap().charge(&mut node);
    node.day = 15;
    reserve(&mut node, 2, 100).unwrap().charge(&mut node);
    node.day = 99;
    reserve(&mut node, 3, 100).unwrap().release(&mut node);
    assert_eq!(used_sat(&node), 200);
    node.day = 100;
    assert_eq!(used_sat(&node), 0);
}

/// Asserts that exactly `free_sat` need no budget at this estimate.
#[track_caller]
fn assert_limit(spend: Spend, sat_per_vb: u32, free_sat: u64) {
    let mut fee = Fee { amount: Amount::ZERO, estimate: FeeRate::from_sat_per_vb_u32(sat_per_vb), spend };
    let taken = [0, free_sat, free_sat + 500, free_sat + 501].map(|sat| {
        fee.amount = Amount::from_sat(sat);
        fee.check(&rules(), Amount::from_sat(500)).map(Amount::to_sat)
    });
    assert_eq!(taken, [Some(0), Some(0), Some(500), None]);
}

fn reserve(node: &mut Node, vout: u32, excess_sat: u64) -> Option<Reservation> {
    let amount = Amount::from_sat(15_000 + excess_sat);
    let fee = Fee { amount, estimate: FeeRate::BROADCAST_MIN, spend: Spend::Split { weight: WEIGHT } };
    Reservation::new(node, &rules(), &fee, OutPoint { vout, ..OutPoint::null() })
}

fn used_sat(node: &Node) -> u64 {
    noted_msat(node, &Tally::extra_fees()) / 1000
}

fn rules() -> RulesConfig {
    RulesConfig::default()
}

fn sweep(inputs: Vec<Input>) -> Spend {
    Spend::Sweep { inputs, height: HEIGHT }
}

fn input(sat: u64, matures_at: Option<u32>) -> Input {
    Input { value: Amount::from_sat(sat), weight: WEIGHT, matures_at }
}
