//! Which claim gets which coins.

use std::{collections::HashSet, sync::Arc};

use bitcoin::{Amount, Transaction, Txid, WPubkeyHash, Weight, absolute::LockTime, hashes::Hash, transaction::Version};
use holdfast_wallet::Ancestors;
use lightning::events::bump_transaction::Utxo;
use proptest::{collection::vec, prelude::*, test_runner::RngSeed};

use super::{
    super::{recall::recalls, split::split},
    *,
};

const HEIGHT: u32 = 1000;
const WEIGHT: u64 = weights::COMMITMENT + weights::FRAME + weights::ANCHOR;

fn request(number: u8, sat_per_vb: u32, blocks_left: u32) -> Request {
    let claim = Claim { weight: WEIGHT, paid_sat: 900, worth_sat: 2_000_000, deadline: Some(HEIGHT + blocks_left) };
    Request { id: ClaimId([number; 32]), claim, rate: sat_per_vb * 250, is_outbid: false, is_child: true, last: None }
}

fn timeout(number: u8, sat_per_vb: u32, blocks_left: u32) -> Request {
    let child = request(number, sat_per_vb, blocks_left);
    let claim = Claim { weight: weights::FRAME + weights::htlc(false), paid_sat: 0, ..child.claim };
    Request { claim, is_child: false, ..child }
}

fn coin(vout: u32, sat: u64) -> ClaimCoin {
    let outpoint = OutPoint { txid: Txid::all_zeros(), vout };
    let utxo = Utxo::new_v0_p2wpkh(outpoint, Amount::from_sat(sat), &WPubkeyHash::all_zeros());
    ClaimCoin { utxo, holder: None, stale_bid: None, parent: None, ancestors: Ancestors::NONE }
}

fn unconfirmed(vout: u32, sat: u64, fee_sat: u64) -> ClaimCoin {
    let parent = Transaction { version: Version::TWO, lock_time: LockTime::ZERO, input: vec![], output: vec![] };
    let ancestors = Ancestors { weight: Weight::from_wu(600), fee: Amount::from_sat(fee_sat) };
    ClaimCoin { parent: Some(Arc::new(parent)), ancestors, ..coin(vout, sat) }
}

fn only(request: &Request, coins: &[ClaimCoin]) -> Allotment {
    allot(std::slice::from_ref(request), coins, HEIGHT).remove(0)
}

fn vouts(bid: &Bid) -> Vec<u32> {
    bid.coins.iter().map(|coin| coin.vout).collect()
}

#[test]
fn a_claim_takes_the_smallest_coin_that_pays_for_it() {
    let coins = [coin(0, 5_000), coin(1, 50_000), coin(2, 5_000_000)];
    let bid = only(&request(1, 20, 30), &coins).bid.unwrap();
    assert_eq!((vouts(&bid), bid.fee_sat, bid.pieces), (vec![1], 9_205 - 900, 1));
}

#[test]
fn with_too_little_a_claim_bids_all_that_raises_its_rate() {
    let Allotment { bid, is_short } = only(&request(1, 60, 30), &[coin(0, 10_000), coin(1, 400)]);
    let bid = bid.unwrap();
    assert_eq!((is_short, vouts(&bid), bid.fee_sat, bid.rate / 250), (true, vec![0], 10_000 - 330, 22));
    let without_coins = only(&request(1, 60, 30), &[]);
    assert!(without_coins.is_short && without_coins.bid.is_none());
}

#[test]
fn an_unconfirmed_coin_is_the_last_resort_and_pays_for_its_parent() {
    let change = unconfirmed(0, 20_000, 150);
    let Allotment { bid, is_short } = only(&request(1, 20, 30), std::slice::from_ref(&change));
    assert_eq!((bid.unwrap().fee_sat, is_short), (9_205 - 900 + 3_000 - 150, true));
    assert_eq!(vouts(&only(&request(1, 20, 30), &[change, coin(1, 900_000)]).bid.unwrap()), [1]);
}

#[test]
fn the_nearest_deadline_gets_the_only_coin_and_divides_it_for_the_others() {
    let requests: Vec<_> = (0..10).map(|number| request(number, 300, 40 - u32::from(number))).collect();
    let allotments = allot(&requests, &[coin(0, 5_000_000)], HEIGHT);
    assert!(allotments[..9].iter().all(|allotment| allotment.is_short && allotment.bid.is_none()));
    assert_eq!(allotments[9].bid.as_ref().unwrap().pieces, 10);
}

#[test]
fn a_more_urgent_claim_takes_a_coin_and_outbids_its_holder() {
    let (mut patient, urgent) = (request(1, 200, 100), request(2, 50, 10));
    patient.last = only(&patient, &[coin(0, 5_000_000)]).bid;
    let held = [ClaimCoin { holder: Some(patient.id), ..coin(0, 5_000_000) }];
    let allotments = allot(&[patient.clone(), urgent], &held, HEIGHT);
    assert!(allotments[0].bid.is_none());
    assert!(allotments[1].bid.as_ref().unwrap().fee_sat > patient.last.as_ref().unwrap().fee_sat);
    // Equals do not take coins from each other, or neither would ever confirm.
    let allotments = allot(&[request(0, 900, 100), patient], &held, HEIGHT);
    assert!(allotments[0].bid.is_none() && allotments[1].bid.is_some());
}

#[test]
fn a_bid_stands_until_a_replacement_would_be_relayed() {
    let mut request = request(1, 20, 30);
    request.last = only(&request, &[coin(0, 500_000)]).bid;
    let held = [ClaimCoin { holder: Some(request.id), ..coin(0, 500_000) }];
    request.rate += 200;
    assert_eq!(only(&request, &held).bid, request.last);
    request.rate += 100;
    assert!(only(&request, &held).bid.unwrap().fee_sat > request.last.unwrap().fee_sat + 400);
}

#[test]
fn a_child_gets_the_coin_of_another_claim_through_a_recall() {
    let (mut patient, urgent) = (request(1, 20, 100), request(2, 50, 10));
    patient.last = only(&patient, &[coin(0, 500_000)]).bid;
    let held = [ClaimCoin { holder: Some(patient.id), ..coin(0, 500_000) }];
    let needed = |requests: &[Request], coins: &[ClaimCoin]| recalls(requests, &allot(requests, coins, HEIGHT), coins);
    let mut requests = [patient, urgent];
    let recall = needed(&requests, &held).remove(0);
    assert_eq!((recall.coins, recall.fee_sat), (vec![held[0].utxo.outpoint], 8_305 + 330 + 112));

    let returned = [unconfirmed(1, 500_000 - recall.fee_sat, recall.fee_sat), unconfirmed(2, 90_000, 150)];
    assert_eq!(vouts(allot(&requests, &returned, HEIGHT)[1].bid.as_ref().unwrap()), [1]);
    assert!(needed(&requests, &returned).is_empty());
    requests[1].is_child = false;
    assert!(needed(&requests, &held).is_empty(), "an HTLC's output is confirmed");
}

#[test]
fn a_replacement_adds_an_unconfirmed_coin_only_when_the_others_are_used_up() {
    let mut request = request(1, 20, 30);
    request.last = only(&request, &[coin(0, 30_000)]).bid;
    let coins = [ClaimCoin { holder: Some(request.id), ..coin(0, 30_000) }, unconfirmed(1, 900_000, 150)];
    request.rate = 100 * 250;
    for expected in [(vec![0], 66), (vec![1], 100)] {
        request.last = only(&request, &coins).bid;
        assert_eq!(request.last.as_ref().map(|bid| (vouts(bid), bid.rate / 250)), Some(expected));
    }
}

#[test]
fn a_claim_avoids_the_coin_of_a_stale_child_or_beats_its_fee_and_its_rate() {
    let close = request(1, 100, 30);
    let child = only(&close, &[coin(0, 500_000)]).bid.unwrap();
    let stale = ClaimCoin { holder: Some(close.id), stale_bid: Some(child.clone()), ..coin(0, 500_000) };
    let htlc = timeout(2, 100, 30);
    assert_eq!(vouts(&only(&htlc, &[stale.clone(), coin(1, 900_000)]).bid.unwrap()), [1]);
    let bid = only(&htlc, &[stale]).bid.unwrap();
    // The child has 179 vB, and the claim 266.
    assert!(bid.fee_sat / 266 > (child.fee_sat + 330) / 179 && bid.fee_sat < 2 * child.fee_sat, "{bid:?}");
}

#[test]
fn the_last_large_coin_is_split_for_the_claims_that_lack_one() {
    let planned = |requests: &[Request], coins: &[ClaimCoin]| {
        split(requests, &allot(requests, coins, HEIGHT), coins, 2, HEIGHT).map(|split| split.pieces)
    };
    let requests: Vec<_> = (0..12).map(|number| timeout(number, 5, 24 + u32::from(number))).collect();
    let coins: Vec<_> = (0..8).map(|vout| coin(vout, 100_000_000)).collect();
    assert_eq!([7, 8, 12].map(|claims| planned(&requests[..claims], &coins)), [None, Some(3), Some(7)]);

    assert_eq!(planned(&requests[..1], &coins[..1]), Some(3), "a single claim");
    assert_eq!(planned(&requests, &[coin(0, 1_000_000)]), None, "a small coin");
    assert_eq!(planned(&requests, &[unconfirmed(0, 100_000_000, 1000)]), None, "the rest of a split");
    assert_eq!(planned(&[timeout(0, 5, 10), timeout(1, 5, 30)], &coins[..1]), None, "an urgent claim");
    assert_eq!(planned(&[request(0, 5, 24), timeout(1, 5, 30)], &coins[..1]), None, "an anchor's child");
}

#[test]
fn small_claims_do_not_hold_the_whole_coin_of_a_modest_wallet() {
    let mut requests: Vec<_> = (0..12).map(|number| timeout(number, 5, 24 + u32::from(number))).collect();
    requests.iter_mut().for_each(|request| request.claim.worth_sat = 50_000);
    let coins = [coin(0, 10_000_000)];
    let split = split(&requests, &allot(&requests, &coins, HEIGHT), &coins, 0, HEIGHT).unwrap();
    assert!(split.pieces == 12 && split.piece_sat >= 50_000, "{split:?}");
    assert!(12 * split.piece_sat + split.fee_sat <= 5_000_000, "{split:?}");
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..Default::default() })]

    #[test]
    fn no_coin_pays_twice_and_no_bid_is_below_its_rate_or_above_its_coins(
        claims in vec((3u32..1000, 0u32..50), 1..8),
        values in vec(prop_oneof![330u64..30_000, 330u64..9_000_000], 0..12),
    ) {
        let requests: Vec<_> = (0..).zip(claims).map(|(number, (rate, left))| request(number, rate, left)).collect();
        let coins: Vec<_> = (0..).zip(&values).map(|(vout, sat)| coin(vout, *sat)).collect();
        let mut used = HashSet::new();
        for (request, Allotment { bid, is_short }) in requests.iter().zip(allot(&requests, &coins, HEIGHT)) {
            let Some(bid) = bid else { continue };
            prop_assert!(bid.coins.iter().all(|coin| used.insert(*coin)));
            let spent: u64 = bid.coins.iter().map(|coin| values[coin.vout as usize]).sum();
            prop_assert!(spent >= bid.fee_sat + bid.pieces * 330 && bid.pieces > 0);
            let weight = WEIGHT + 273 * bid.coins.len() as u64 + 124 * bid.pieces;
            prop_assert!((bid.fee_sat + 900) * 1000 >= u64::from(bid.rate) * weight);
            prop_assert!(is_short || bid.rate == request.rate);
        }
    }
}
