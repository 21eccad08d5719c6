//! Shares the wallet's coins among the claims. Plain functions over plain data.
//!
//! A claim holds a whole coin until it confirms, and the nearest deadline chooses first. If the coins do not suffice, a
//! claim bids all but 330 sat of them. Without any coin, the commitment goes out alone.

use std::{cmp::Reverse, collections::HashMap};

use bitcoin::{FeeRate, OutPoint};
use holdfast_wallet::{Bid, ClaimCoin};
use lightning::chain::ClaimId;

use super::{
    rates::{Claim, MAX_FEE_SAT, REPLACEMENT_RATE, fee_of, fee_to_replace, rate_of},
    weights,
};

/// Even a bid of all coins keeps this much change. LDK would otherwise give an anchor's child an `OP_RETURN` as its only
/// output, which Bitcoin Knots refuses by default, and Bitcoin Core with `datacarrier=0`.
const LEAST_CHANGE_SAT: u64 = 330;
/// Keeps a child within the 10,000 vB up to which mempools make room for it.
const MOST_COINS: usize = 100;

/// A claim, and the rate that it wants to bid.
#[derive(Clone, Debug)]
pub struct Request {
    pub id: ClaimId,
    pub claim: Claim,
    pub rate: u32,
    /// Whether the claim is worth too little for today's fees. It then gives way to all others.
    pub is_outbid: bool,
    /// Whether it spends the anchor of an unconfirmed commitment.
    pub is_child: bool,
    pub last: Option<Bid>,
}

#[derive(Clone, Debug, Default)]
pub struct Allotment {
    pub bid: Option<Bid>,
    /// Whether the coins do not pay for the rate that the claim wants, or a full mempool may refuse them.
    pub is_short: bool,
}

/// Gives each request its coins, the nearest deadline first.
pub fn allot(requests: &[Request], coins: &[ClaimCoin], height: u32) -> Vec<Allotment> {
    let whole = Round::new(requests, coins, height, 0).run();
    // Two claims cannot share a coin. So those that have one divide their change, and the others follow a block later.
    match whole.iter().filter(|allotment| allotment.is_short).count() as u64 {
        0 => whole,
        waiting => Round::new(requests, coins, height, waiting).run(),
    }
}

struct Round<'a> {
    requests: &'a [Request],
    by_id: HashMap<ClaimId, &'a Request>,
    /// The coins that no request has got in this round.
    coins: Vec<&'a ClaimCoin>,
    height: u32,
    /// How many more coins the wallet needs.
    wanted: u64,
}

/// How willingly a claim takes a coin, best first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Tier {
    Own,
    Free,
    /// Taking it replaces a child whose commitment has confirmed without it.
    Stale,
    /// Taking it replaces the transaction of a claim that can wait longer.
    Taken,
    /// Nodes before Bitcoin Core 30 relay its child only if the commitment pays enough by itself.
    Unconfirmed,
    /// Unconfirmed, and its ancestors pay less than the claim bids.
    Stuck,
}

impl<'a> Round<'a> {
    fn new(requests: &'a [Request], coins: &'a [ClaimCoin], height: u32, wanted: u64) -> Self {
        let by_id = requests.iter().map(|request| (request.id, request)).collect();
        Self { requests, by_id, coins: coins.iter().collect(), height, wanted }
    }

    fn run(mut self) -> Vec<Allotment> {
        let requests = self.requests;
        let mut order: Vec<usize> = (0..requests.len()).collect();
        order.sort_by_key(|at| (requests[*at].rank(), requests[*at].last.is_none(), requests[*at].id.0));
        let mut allotments = vec![Allotment::default(); requests.len()];
        for at in order {
            allotments[at] = self.serve(&requests[at]);
            if let Some(bid) = &allotments[at].bid {
                self.coins.retain(|coin| !bid.coins.contains(&coin.utxo.outpoint));
                self.wanted = self.wanted.saturating_sub(bid.pieces.saturating_sub(1));
            }
        }
        allotments
    }

    fn serve(&self, request: &Request) -> Allotment {
        let is_ours = |outpoint: &OutPoint| self.coins.iter().any(|coin| coin.utxo.outpoint == *outpoint);
        let standing =
            request.last.as_ref().filter(|last| last.weight == request.claim.weight && last.coins.iter().all(is_ours));
        let is_better = |last: &Bid, bid: &Bid| bid.rate >= last.rate + REPLACEMENT_RATE || bid.pieces > last.pieces;
        // Before Bitcoin Core 31, a replacement may add no unconfirmed coin. So the others go as far as they can first.
        let relayed = standing.and_then(|last| {
            let is_allowed = |coin: &ClaimCoin| coin.parent.is_none() || last.coins.contains(&coin.utxo.outpoint);
            self.fund(request, is_allowed).filter(|bid| bid.rate == request.rate || is_better(last, bid))
        });
        let fresh = relayed.or_else(|| self.fund(request, |_| true));
        let is_short = fresh.as_ref().is_none_or(|bid| bid.rate < request.rate || !self.is_relayed(request, bid));
        let bid = match standing {
            Some(last) if !fresh.as_ref().is_some_and(|bid| is_better(last, bid)) => Some(last.clone()),
            _ => fresh,
        };
        Allotment { bid, is_short }
    }

    /// Whether full mempools take the bid. They take one unconfirmed parent together with its child, but no more ancestors,
    /// and before Bitcoin Core 31 no replacement that adds such a parent.
    fn is_relayed(&self, request: &Request, bid: &Bid) -> bool {
        let is_chosen = |coin: &ClaimCoin| bid.coins.contains(&coin.utxo.outpoint);
        let involved = self.coins.iter().filter(|coin| is_chosen(coin) || coin.holder == Some(request.id));
        let may_have_parent = !request.is_child && involved.count() == 1;
        self.coins.iter().filter(|coin| is_chosen(coin)).all(|coin| {
            coin.parent.as_ref().is_none_or(|parent| may_have_parent && coin.ancestors.weight <= parent.weight())
        })
    }

    fn fund(&self, request: &Request, is_allowed: impl Fn(&ClaimCoin) -> bool) -> Option<Bid> {
        let allowed = self.coins.iter().filter(|coin| is_allowed(coin));
        let mut coins: Vec<_> = allowed.filter_map(|coin| Some((self.tier(request, coin)?, *coin))).collect();
        coins.sort_by_key(|(_, coin)| (Reverse(value(coin)), coin.utxo.outpoint));
        let suffices = |coins: &[&ClaimCoin]| spendable(coins) >= self.fee_sat(request, coins, 1);
        for tier in [Tier::Own, Tier::Free, Tier::Stale, Tier::Taken, Tier::Unconfirmed, Tier::Stuck] {
            let coins: Vec<&ClaimCoin> = coins.iter().filter(|(its, _)| *its <= tier).map(|(_, coin)| *coin).collect();
            let smallest = coins.rchunks(1).find(|coin| suffices(coin));
            let largest =
                || (2..=coins.len().min(MOST_COINS)).map(|count| &coins[..count]).find(|coins| suffices(coins));
            if let Some(chosen) = smallest.or_else(largest) {
                return Some(self.full_bid(request, chosen));
            }
        }
        // Bid what we can, with as many coins as raise the rate.
        let coins: Vec<&ClaimCoin> = coins.into_iter().map(|(_, coin)| coin).collect();
        let choices = (1..=coins.len().min(MOST_COINS)).map(|count| &coins[..count]);
        let (rate, chosen) = choices.map(|coins| (request.rate_with(coins), coins)).max_by_key(|(rate, _)| *rate)?;
        let by_itself = rate_of(request.claim.paid_sat, request.claim.weight);
        (rate >= by_itself + REPLACEMENT_RATE)
            .then(|| self.bid(request, rate.min(request.rate), chosen, spendable(chosen), 1))
    }

    fn tier(&self, request: &Request, coin: &ClaimCoin) -> Option<Tier> {
        let tier = match coin.holder.and_then(|holder| self.by_id.get(&holder)) {
            Some(holder) if holder.id == request.id => Tier::Own,
            Some(holder) if request.rank() < holder.rank() => Tier::Taken,
            // One that is served already has chosen other coins, but its old transaction may still be in the mempool.
            Some(_) => return None,
            None if coin.stale_bid.is_some() => Tier::Stale,
            None => Tier::Free,
        };
        Some(match coin.ancestors.shortfall(FeeRate::from_sat_per_kwu(request.rate.into())).to_sat() {
            _ if coin.parent.is_none() => tier,
            0 => Tier::Unconfirmed,
            _ => Tier::Stuck,
        })
    }

    fn full_bid(&self, request: &Request, coins: &[&ClaimCoin]) -> Bid {
        let fee_sat = self.fee_sat(request, coins, 1);
        // Each piece should pay for a claim like this one.
        let each_sat = fee_sat + fee_of(request.rate, weights::CHANGE) + LEAST_CHANGE_SAT;
        let pieces = ((total(coins) - fee_sat) / each_sat).clamp(1, 1 + self.wanted.min(MOST_COINS as u64));
        self.bid(request, request.rate, coins, self.fee_sat(request, coins, pieces), pieces)
    }

    /// What the wallet pays so that the claim reaches its rate, and replaces the transactions that it conflicts with.
    fn fee_sat(&self, request: &Request, coins: &[&ClaimCoin], pieces: u64) -> u64 {
        let Request { claim, rate, .. } = request;
        let weight = request.weight_with(coins, pieces);
        let for_ancestors = |coin: &&ClaimCoin| coin.ancestors.shortfall(FeeRate::from_sat_per_kwu((*rate).into()));
        let at_rate = fee_of(*rate, weight).saturating_sub(claim.paid_sat)
            + coins.iter().map(|coin| for_ancestors(coin).to_sat()).sum::<u64>();
        let mut rivals: Vec<ClaimId> = coins.iter().filter_map(|coin| coin.holder).chain([request.id]).collect();
        rivals.sort_by_key(|id| id.0);
        rivals.dedup();
        let bids = rivals.iter().filter_map(|id| self.by_id.get(id)?.last.as_ref());
        let replaced: u64 = bids.map(|bid| bid.fee_sat + fee_of(REPLACEMENT_RATE, weight)).sum();
        let stale: HashMap<_, _> = coins.iter().filter_map(|coin| coin.holder.zip(coin.stale_bid.as_ref())).collect();
        let replaced = replaced + stale.values().map(|child| fee_to_replace(child, weight)).sum::<u64>();
        let for_pieces = fee_of(*rate, weights::CHANGE * (pieces - 1));
        at_rate.max(replaced).min(claim.budget_sat() + for_pieces).min(MAX_FEE_SAT)
    }

    fn bid(&self, request: &Request, rate: u32, coins: &[&ClaimCoin], fee_sat: u64, pieces: u64) -> Bid {
        let Claim { weight, deadline, .. } = request.claim;
        let coins = coins.iter().map(|coin| coin.utxo.outpoint).collect();
        Bid { rate, height: self.height, deadline, weight, coins, fee_sat, pieces }
    }
}

impl Request {
    fn rank(&self) -> (bool, u32) {
        (self.is_outbid, self.claim.deadline.unwrap_or(u32::MAX))
    }

    fn weight_with(&self, coins: &[&ClaimCoin], pieces: u64) -> u64 {
        self.claim.weight + weights::COIN * coins.len() as u64 + weights::CHANGE * pieces
    }

    /// The rate if these coins pay all that they can.
    fn rate_with(&self, coins: &[&ClaimCoin]) -> u32 {
        let fee_sat = spendable(coins) + self.claim.paid_sat;
        let weight = self.weight_with(coins, 1);
        let ancestors_sat: u64 = coins.iter().map(|coin| coin.ancestors.fee.to_sat()).sum();
        let ancestors: u64 = coins.iter().map(|coin| coin.ancestors.weight.to_wu()).sum();
        // An ancestor that pays more is mined by itself, and does not help.
        rate_of(fee_sat + ancestors_sat, weight + ancestors).min(rate_of(fee_sat, weight))
    }
}

fn value(coin: &ClaimCoin) -> u64 {
    coin.utxo.output.value.to_sat()
}

/// Returns the highest fee that these coins can pay.
fn spendable(coins: &[&ClaimCoin]) -> u64 {
    total(coins).saturating_sub(LEAST_CHANGE_SAT)
}

pub fn total(coins: &[&ClaimCoin]) -> u64 {
    coins.iter().map(|coin| value(coin)).sum()
}

#[cfg(test)]
mod tests;
