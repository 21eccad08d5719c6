//! A withdrawal is either refused before anything is signed, and then uses nothing, or it is paid exactly once. One
//! command always speeds it up.
//!
//! A history is a list of [`steps`], random or scripted. The [`player`] takes them on a real deployment, and the [`judge`]
//! checks every answer. A seed fixes the steps, but not the timing of the programs.
//!
//! `make histories ONLY=withdrawals` plays more and longer histories. Keep each finding as a script here.

pub mod clients;
mod copies;
pub mod facts;
mod judge;
pub mod network;
mod player;
mod reasons;
pub mod steps;
pub mod tap;

use std::{collections::BTreeMap, sync::Mutex};

use holdfast_softhsm_tests::seeds::for_each_seed;

use self::{
    player::play,
    steps::{BTC, Call, Fault, Moment, Payment, Rate, Step},
};

#[test]
fn p2_random_withdrawals_are_refused_at_no_cost_or_paid_once() {
    let met = Mutex::new(BTreeMap::<String, usize>::new());
    for_each_seed("withdrawals", async |seed, rounds| {
        let (coins, steps) = steps::generate(seed, rounds);
        for event in play(&coins, &steps).await {
            *met.lock().unwrap().entry(event).or_default() += 1;
        }
        steps.len()
    });
    println!("withdrawals: so many histories met each event: {:#?}", met.lock().unwrap());
}

#[tokio::test(flavor = "multi_thread")]
async fn withdrawals_below_the_mempools_floor_use_none_of_the_cap() {
    let too_cheap = Call::Withdraw(vec![Payment { payee: 0, sat: BTC / 5 }], Rate::Lowest);
    let mut steps = vec![Step::Spike(10)];
    steps.extend(vec![Step::Ask(vec![too_cheap], None); 5]);
    steps.push(withdraw(1, BTC / 2));
    play(&[BTC; 8], &steps).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_withdrawal_takes_other_coins_than_the_change_of_a_dropped_one() {
    let coins = [vec![2 * BTC], vec![BTC / 100; 20]].concat();
    play(&coins, &[withdraw(0, BTC / 10), Step::Spike(10), withdraw(1, BTC / 10)]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn one_bump_pays_a_dropped_chain_and_the_doctor_names_it() {
    let chain = [0, 1, 0].map(|payee| withdraw(payee, BTC / 100));
    let steps = [&chain[..], &[Step::Spike(10), Step::Rescue], &chain, &[Step::Spike(40), Step::Doctor]].concat();
    play(&[5 * BTC], &steps).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn no_withdrawal_gets_stuck_behind_a_payees_full_cluster() {
    let fill = Step::PayeeSpends { pick: 0, count: usize::MAX, rate: Rate::Floor };
    play(&[5 * BTC], &[withdraw(0, BTC / 100), fill, Step::Price(50), withdraw(1, BTC / 2)]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn p2_a_withdrawal_that_the_database_and_the_mempool_have_lost_is_paid_once() {
    play(&[BTC; 8], &[Step::BackUp, withdraw(0, BTC / 2), Step::Spike(10), Step::Restore]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn p2_no_withdrawal_builds_on_a_merge_whose_originals_a_restore_has_lost() {
    let [first, second, third] = [0, 1, 2].map(|payee| withdraw(payee, BTC / 100));
    play(&[BTC], &[Step::BackUp, first, second, merge(), Step::Restore, third, Step::MineOld { pick: 0 }]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_chain_resumes_and_grows_after_its_first_withdrawal_has_beaten_the_merge() {
    // The second needs both coins, and so shares an input with the merge.
    let [first, second, third] = [6, 12, 1].map(|size| withdraw(0, size * BTC / 100));
    let steps = [first, second, merge(), Step::MineOld { pick: 0 }, Step::Price(20), Step::Mine(6), third];
    play(&[BTC / 10; 2], &steps).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn one_bump_pays_a_chain_after_a_restore_has_lost_the_replacement_of_its_last_withdrawal() {
    let [first, second] = [0, 1].map(|payee| withdraw(payee, BTC / 100));
    let bump = Step::Ask(vec![Call::Bump { pick: 1, chain: false, rate: Rate::Price(5) }], None);
    play(&[BTC], &[first, second, Step::BackUp, bump, Step::Price(30), Step::Restore]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn p6_a_withdrawal_is_paid_once_if_a_lagging_standby_is_promoted_after_its_signature() {
    let call = Call::Withdraw(vec![Payment { payee: 0, sat: BTC / 100 }], Rate::Price(0));
    let met = play(&[BTC; 8], &[Step::Lag, Step::Ask(vec![call], Some((Moment::Signed, Fault::Promote)))]).await;
    assert!(met.contains("a promotion after the signature"));
}

#[tokio::test(flavor = "multi_thread")]
async fn p6_an_unmarked_image_does_not_pay_a_mined_withdrawal_again() {
    let met = play(&[BTC; 8], &[Step::Image, withdraw(0, BTC / 2), Step::Mine(1), Step::Boot]).await;
    assert!(met.contains("an image that must notice a withdrawal"));
}

fn merge() -> Step {
    Step::Ask(vec![Call::Bump { pick: 0, chain: true, rate: Rate::Price(5) }], None)
}

fn withdraw(payee: u32, sat: u64) -> Step {
    Step::Ask(vec![Call::Withdraw(vec![Payment { payee, sat }], Rate::Price(0))], None)
}
