//! Decides when a claim cannot take another's coin directly. Plain functions over plain data.
//!
//! Before version 31, Bitcoin Core refuses a replacement that adds an unconfirmed input (rule 2 of BIP 125), such as an
//! anchor. So a *recall* replaces the other claim's transaction first. It only pays the coin back to the wallet, and the
//! urgent claim spends its output.

use std::collections::BTreeMap;

use bitcoin::OutPoint;
use holdfast_chain::MAX_FEE_RATE;
use holdfast_wallet::ClaimCoin;

use super::{
    allot::{Allotment, Request, total},
    rates::{ANCHOR_SAT, REPLACEMENT_RATE, fee_of, rate_of},
    weights,
};

#[derive(Debug, PartialEq, Eq)]
pub struct Recall {
    pub coins: Vec<OutPoint>,
    pub fee_sat: u64,
}

/// The recalls that these allotments need, at most one for each claim that loses coins.
pub fn recalls(requests: &[Request], allotments: &[Allotment], coins: &[ClaimCoin]) -> Vec<Recall> {
    let mut all = BTreeMap::new();
    for (taker, Allotment { bid, .. }) in requests.iter().zip(allotments) {
        let Some(bid) = bid else { continue };
        let chosen: Vec<_> = coins.iter().filter(|coin| bid.coins.contains(&coin.utxo.outpoint)).collect();
        // The anchor is no new input if the claim also replaces a child of its own.
        let adds_anchor = taker.is_child && taker.last.is_none();
        if !adds_anchor && !chosen.iter().any(|coin| coin.parent.is_some() && coin.holder.is_none()) {
            continue;
        }
        for holder in requests.iter().filter(|holder| holder.id != taker.id) {
            let taken: Vec<_> = chosen.iter().copied().filter(|coin| coin.holder == Some(holder.id)).collect();
            all.extend(recall(taker, holder, &taken).map(|recall| (holder.id.0, recall)));
        }
    }
    all.into_values().collect()
}

/// `None` if it would leave the taker too little for a bid, or if the signers would refuse its rate.
fn recall(taker: &Request, holder: &Request, coins: &[&ClaimCoin]) -> Option<Recall> {
    let weight = weights::FRAME + weights::COIN * coins.len() as u64 + weights::CHANGE;
    let replacing_sat = holder.last.as_ref()?.fee_sat + ANCHOR_SAT + fee_of(REPLACEMENT_RATE, weight);
    let fee_sat = replacing_sat.max(fee_of(taker.rate, weight));
    let is_affordable = fee_sat <= total(coins).min(taker.claim.budget_sat()) / 2;
    (is_affordable && rate_of(fee_sat, weight) < MAX_FEE_RATE / 100 * 99)
        .then(|| Recall { coins: coins.iter().map(|coin| coin.utxo.outpoint).collect(), fee_sat })
}
