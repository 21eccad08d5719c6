//! Decides when to split the wallet's last large coin. Plain functions over plain data.
//!
//! A claim holds its whole coin until it confirms, and HTLCs with different expiries cannot share a transaction. So a few
//! claims can hold all coins, and leave nothing for further claims or for withdrawals. Before that happens, a *split* pays
//! the coin back to the wallet, as a small piece for each claim and a large rest. Unlike a claim, it is never replaced, so
//! its outputs can be spent at once.

use std::cmp::Reverse;

use bitcoin::OutPoint;
use holdfast_chain::MAX_FEE_RATE;
use holdfast_wallet::ClaimCoin;

use super::{
    allot::{Allotment, Request},
    rates::fee_of,
    weights,
};

/// Bitcoin Core before 31 relays at most 25 connected transactions, and withdrawals need some of them.
const MOST_PIECES: usize = 12;
/// A claim with less time keeps the confirmed coin, with which it is relayed more reliably.
const LEAST_BLOCKS_LEFT: u32 = 18;

#[derive(Debug, PartialEq, Eq)]
pub struct Split {
    pub coin: OutPoint,
    pub pieces: usize,
    pub piece_sat: u64,
    pub fee_sat: u64,
}

/// The split that these allotments call for. `upcoming` is the number of HTLCs that will need a claim when they expire.
pub fn split(
    requests: &[Request],
    allotments: &[Allotment],
    coins: &[ClaimCoin],
    upcoming: usize,
    height: u32,
) -> Option<Split> {
    // Claims take the smallest coin that suffices, so this one goes last.
    let largest = coins
        .iter()
        .filter(|coin| coin.holder.is_none())
        .max_by_key(|coin| (coin.utxo.output.value, Reverse(coin.utxo.outpoint)))?;
    let coin = largest.utxo.outpoint;
    let takes_it = |allotment: &Allotment| allotment.bid.as_ref().is_some_and(|bid| bid.coins == [coin]);
    let taker = &requests[allotments.iter().position(takes_it)?];
    // Neither an anchor's child nor a replacement is relayed everywhere with a new unconfirmed coin.
    let can_use_piece = !taker.is_child && taker.last.is_none() && taker.claim.deadline? >= height + LEAST_BLOCKS_LEFT;
    if largest.parent.is_some() || !can_use_piece || taker.is_outbid {
        return None;
    }
    let unserved = allotments.iter().filter(|allotment| allotment.bid.is_none()).count();
    let pieces = (1 + unserved + upcoming).min(MOST_PIECES);
    let weight = weights::FRAME + weights::COIN + weights::CHANGE * (pieces as u64 + 1);
    let fee_sat = fee_of(taker.rate, weight);
    // A piece pays for its claim and for the split at the highest rate. Less will do if no claim may spend that much.
    let ample_sat = fee_of(MAX_FEE_RATE, taker.claim.weight + weights::COIN + weights::CHANGE + weight);
    let half_sat = largest.utxo.output.value.to_sat() / 2;
    let piece_sat = ample_sat.min(half_sat.saturating_sub(fee_sat) / pieces as u64);
    let suffices = requests.iter().all(|request| piece_sat >= ample_sat.min(request.claim.budget_sat()));
    let is_affordable = fee_sat <= taker.claim.budget_sat() / 2 && taker.rate <= MAX_FEE_RATE / 2;
    (suffices && is_affordable).then_some(Split { coin, pieces, piece_sat, fee_sat })
}
