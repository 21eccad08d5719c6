//! Confirms the reason of a refusal from the facts. A reason that is not listed here is a finding.
//!
//! The thresholds are those of `node/wallet/src/spending/spend.rs`, and the sizes are upper bounds.

use std::collections::BTreeSet;

use bitcoin::{OutPoint, Txid};

use super::{
    clients::Request,
    facts::{CAP, FEE_BUDGET, FINAL, Facts},
    network::CLUSTER_FULL,
    steps::Payment,
};

const INPUT_VB: u64 = 69;
const OUTPUT_VB: u64 = 43;
/// A transaction with change, but without inputs and payments.
const BASE_VB: u64 = 13 + OUTPUT_VB;
/// The default of `rules.onchain_max_fee_rate_sat_per_vb`.
const HIGHEST_RATE: u64 = 1000;
/// What our commitments pay before a spike, in sat/vB.
const CALM_COMMITMENT_RATE: f64 = 10.0;
/// The default reserve of one channel.
const RESERVE_SAT: u64 = 329_400;
/// By `docs/reference/fees.md`, smaller coins do not count towards the reserve.
const LEAST_RESERVE_COIN_SAT: u64 = 41_400;

pub fn is_true(facts: &Facts, request: &Request, why: &str) -> bool {
    let (Request::Withdraw { rate, .. }
    | Request::Bump { rate, .. }
    | Request::Consolidate { rate }
    | Request::Open { rate, .. }) = *request;
    if why.contains("fee not met") && (rate as f64) < facts.floor {
        return true;
    }
    if why.contains("onchain-fee") {
        return facts.refused.iter().any(|tx| {
            let fee_sat = facts.fee_sat(tx);
            fee_sat > left_sat(facts, FEE_BUDGET) || fee_sat > HIGHEST_RATE * tx.vsize() as u64
        });
    }
    match request {
        Request::Withdraw { payments, .. } => is_true_of_withdrawal(facts, payments, rate, why),
        Request::Bump { txid, chain, .. } => is_true_of_bump(facts, *txid, *chain, rate, why),
        Request::Consolidate { .. } => false,
        Request::Open { sat, .. } => is_true_of_open(facts, *sat, rate, why),
    }
}

/// An open may be told to wait for a block if the confirmed coins cannot pay for it and for its reserve, or only wastefully.
fn is_true_of_open(facts: &Facts, sat: u64, rate: u64, why: &str) -> bool {
    // The peer declines a commitment below the mempool's floor.
    if why.contains("commitment-rate-low") {
        return facts.floor > CALM_COMMITMENT_RATE;
    }
    let (confirmed, change): (Vec<_>, Vec<_>) = spare_coins(facts).partition(|(coin, _)| facts.is_confirmed(coin.txid));
    let values = || confirmed.iter().map(|(_, sat)| *sat).collect();
    let needed_sat = sat + rate * (BASE_VB + 2 * OUTPUT_VB);
    if why.contains("small UTXOs for a fee") {
        let inputs = inputs_for(values(), needed_sat, rate);
        return !change.is_empty() && inputs.is_none_or(|inputs| is_wasteful(inputs, rate, sat));
    }
    let is_about_coins = why.contains("-unconfirmed") || why.contains("the wallet can spend only");
    is_about_coins && inputs_for(values(), needed_sat + RESERVE_SAT, rate).is_none()
}

/// Whether one large coin would save over three inputs and 1 % of the amount.
fn is_wasteful(inputs: u64, rate: u64, amount_sat: u64) -> bool {
    inputs > 4 && inputs * INPUT_VB * rate > amount_sat / 100
}

fn is_true_of_withdrawal(facts: &Facts, payments: &[Payment], rate: u64, why: &str) -> bool {
    let amount_sat: u64 = payments.iter().map(|payment| payment.sat).sum();
    if why.contains("daily_orders_sat") || why.contains("may still order today") {
        return amount_sat > left_sat(facts, CAP);
    }
    let inputs = fewest_inputs(facts, amount_sat + rate * (BASE_VB + OUTPUT_VB * payments.len() as u64), rate);
    if why.contains("change-unconfirmed") {
        let has_change = facts.signed.iter().any(|txid| facts.is_open(*txid));
        let has_replacement = facts.signed.iter().any(|txid| facts.is_open(*txid) && is_contested(facts, *txid));
        return has_change && inputs.is_none_or(|inputs| has_replacement && is_wasteful(inputs, rate, amount_sat));
    }
    if why.contains("reserve") {
        return !facts.fundings.is_empty() && inputs.is_none_or(|inputs| inputs > 20);
    }
    lacks_money(why) && inputs.is_none()
}

fn is_true_of_bump(facts: &Facts, txid: Txid, chain: bool, rate: u64, why: &str) -> bool {
    let is_ours = |txid: &Txid| facts.signed.contains(txid);
    let cluster =
        facts.cluster(txid, |other| facts.mempool.contains(&other) || is_ours(&other) && facts.is_open(other));
    if !chain && why.contains("--chain") && cluster.len() > 1 {
        return true;
    }
    if why.contains("has replaced it") || why.contains("was replaced") {
        return facts.enemies(txid).any(|enemy| facts.is_public(enemy));
    }
    let needs_child = is_lost_merge(facts, txid);
    if needs_child && is_cluster_full(why) {
        return cluster.len() >= facts.cluster_limit;
    }
    // The cluster also has the earlier versions of its members, whose fees and change no longer count.
    let is_current = |member: &Txid| is_ours(member) && !facts.enemies(*member).any(|enemy| facts.is_public(enemy));
    let mut replaced = BTreeSet::from([txid]);
    if chain || needs_child {
        replaced.extend(cluster.iter().copied().filter(is_current));
    }
    if why.contains("must be at least") || why.contains("already pays") {
        // The node cannot merge what both the database and the mempool have lost, unless a repeat has rebuilt it.
        let is_findable =
            |member: &Txid| *member == txid || facts.is_public(*member) || !facts.forgotten.contains(member);
        let findable = replaced.iter().copied().filter(is_findable).collect();
        // BIP 125 demands 1 sat/vB more.
        let is_too_low = |old| fees_sat(facts, old) + size_vb(facts, old) >= rate * size_vb(facts, old);
        return is_too_low(&replaced) || is_too_low(&findable);
    }
    let is_kept = |coin: &OutPoint| !facts.spenders(*coin).iter().any(|spender| replaced.contains(spender));
    let change = facts.coins.iter().filter(|(coin, _)| replaced.contains(&coin.txid) && is_kept(coin));
    let further = spare_coins(facts).filter(|(coin, _)| facts.is_confirmed(coin.txid));
    let money_sat = change.map(|(_, sat)| *sat).chain(further.map(|(_, sat)| sat.saturating_sub(2 * rate * INPUT_VB)));
    lacks_money(why) && money_sat.sum::<u64>() < rate * size_vb(facts, &cluster) + fees_sat(facts, &cluster)
}

/// Whether a bump's refusal, if it is true, is an exception to "one command always speeds it up".
pub fn is_exception(why: &str) -> bool {
    lacks_money(why) || is_cluster_full(why)
}

/// Whether a restore has lost a merge together with an original. The signer would need that to sign a replacement.
fn is_lost_merge(facts: &Facts, txid: Txid) -> bool {
    let is_original = |old: &Txid| {
        let payouts = facts.payouts(*old).count();
        facts.is_open(*old) && facts.conflict(*old, txid) && payouts < facts.payouts(txid).count()
    };
    facts.forgotten.contains(&txid) && facts.forgotten.iter().any(is_original)
}

fn is_cluster_full(why: &str) -> bool {
    CLUSTER_FULL.iter().any(|reason| why.contains(reason))
}

fn lacks_money(why: &str) -> bool {
    why.contains("the coins that may be spent have only")
}

/// How many coins pay `sat` in a transaction that bitcoind would surely take. Returns `None` if the wallet lacks them.
fn fewest_inputs(facts: &Facts, sat: u64, rate: u64) -> Option<u64> {
    let (confirmed, change): (Vec<_>, Vec<_>) = spare_coins(facts).partition(|(coin, _)| facts.is_confirmed(coin.txid));
    let after_ancestors = |(coin, sat): (OutPoint, u64)| {
        let cluster = facts.cluster(coin.txid, |other| facts.mempool.contains(&other));
        let is_usable = cluster.len() < facts.cluster_limit && !is_contested(facts, coin.txid);
        is_usable.then(|| sat.saturating_sub(rate * size_vb(facts, &facts.package(coin.txid))))
    };
    // Only one unconfirmed coin counts, because two would join their clusters.
    let mut change: Vec<u64> = change.into_iter().filter_map(after_ancestors).collect();
    change.sort_unstable();
    // What the confirmed coins lack of the reserve must stay as change.
    let all_confirmed: u64 =
        free_coins(facts).filter(|(coin, _)| facts.is_confirmed(coin.txid)).map(|(_, sat)| sat).sum();
    let best_change = change
        .pop()
        .map(|best| best.saturating_sub(reserve_sat(facts).saturating_sub(all_confirmed + change.iter().sum::<u64>())));
    inputs_for(confirmed.into_iter().map(|(_, sat)| sat).chain(best_change).collect(), sat, rate)
}

/// How many coins with these values pay `sat` and their own fees.
fn inputs_for(mut values: Vec<u64>, sat: u64, rate: u64) -> Option<u64> {
    values.sort_unstable();
    let mut sum = 0;
    (1..).zip(values.iter().rev()).find_map(|(count, value)| {
        sum += value.saturating_sub(rate * INPUT_VB);
        (sum >= sat).then_some(count)
    })
}

/// The free coins, without the confirmed ones that hold the channels' reserve: the smallest that suffices, or else the
/// largest ones.
fn spare_coins(facts: &Facts) -> impl Iterator<Item = (OutPoint, u64)> {
    let (mut confirmed, others): (Vec<_>, Vec<_>) =
        free_coins(facts).partition(|(coin, sat)| facts.is_confirmed(coin.txid) && *sat >= LEAST_RESERVE_COIN_SAT);
    confirmed.sort_by_key(|(_, sat)| *sat);
    let mut missing_sat = reserve_sat(facts);
    while missing_sat > 0 && !confirmed.is_empty() {
        let place = confirmed.partition_point(|(_, sat)| *sat < missing_sat).min(confirmed.len() - 1);
        missing_sat = missing_sat.saturating_sub(confirmed.remove(place).1);
    }
    confirmed.into_iter().chain(others)
}

fn reserve_sat(facts: &Facts) -> u64 {
    RESERVE_SAT * facts.fundings.len() as u64
}

/// The largest free coins, to explain a finding.
pub fn largest_coins(facts: &Facts) -> String {
    let mut coins: Vec<_> = free_coins(facts).map(|(coin, sat)| (sat, facts.is_confirmed(coin.txid))).collect();
    coins.sort_unstable();
    let shown =
        coins.iter().rev().take(40).map(|(sat, is_confirmed)| format!("{sat}{}", if *is_confirmed { "" } else { "?" }));
    format!("the largest of {} coins, with ? if unconfirmed: {}", coins.len(), shown.collect::<Vec<_>>().join(" "))
}

/// The coins that bitcoind knows, and that no signed transaction can spend any more.
fn free_coins(facts: &Facts) -> impl Iterator<Item = (OutPoint, u64)> {
    facts.coins.iter().map(|(coin, sat)| (*coin, *sat)).filter(|(coin, _)| {
        facts.is_public(coin.txid) && facts.spenders(*coin).iter().all(|spender| facts.dead_for(*spender) > 0)
    })
}

/// Whether another version of the transaction, or of an unconfirmed ancestor, may yet confirm. A restored node cannot
/// rule that out for those that it has forgotten.
fn is_contested(facts: &Facts, txid: Txid) -> bool {
    facts.package(txid).into_iter().any(|member| {
        facts.forgotten.contains(&member) || facts.rivals(member).any(|rival| facts.dead_for(rival) < FINAL)
    })
}

fn left_sat(facts: &Facts, name: &str) -> u64 {
    facts.limit(name).limit_sat.saturating_sub(facts.limit(name).used_sat)
}

fn size_vb<'a>(facts: &Facts, txids: impl IntoIterator<Item = &'a Txid>) -> u64 {
    txids.into_iter().map(|txid| facts.tx(*txid).vsize() as u64).sum()
}

fn fees_sat(facts: &Facts, txids: &BTreeSet<Txid>) -> u64 {
    txids.iter().map(|txid| facts.fee_sat(facts.tx(*txid))).sum()
}
