//! Finds out what a replacement (RBF) must outbid in a mempool.

use std::collections::BTreeSet;

use bitcoin::{Amount, FeeRate, Txid};
use holdfast_bitcoind::{Failure, Method, NOT_FOUND, Rpc};
use serde::Deserialize;
use serde_json::json;

/// Ends the search if a bitcoind invents descendants. No mempool connects that many transactions.
const MAX_TRANSACTIONS: usize = 1000;

/// The fees of the transactions that a replacement would evict.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Evicted {
    /// What the descendants pay together, without the replaced transactions themselves.
    pub descendant_fees: Amount,
    /// The highest rate at which a miner would take any of them. It is zero before Bitcoin Core 31, which ignores it.
    pub chunk_rate: FeeRate,
}

pub(crate) async fn evicted(rpc: Rpc, replaced: &[Txid]) -> Result<Evicted, Failure> {
    let amount = |btc: f64| Amount::from_btc(btc).unwrap_or_default().min(Amount::MAX_MONEY);
    let mut all = Evicted { descendant_fees: Amount::ZERO, chunk_rate: FeeRate::ZERO };
    let mut seen: BTreeSet<Txid> = replaced.iter().copied().collect();
    let mut next = replaced.to_vec();
    while !next.is_empty() && seen.len() <= MAX_TRANSACTIONS {
        let asked = std::mem::take(&mut next);
        let params = asked.iter().map(|txid| json!([txid])).collect();
        let answers = rpc.batch::<Entry>(Method::GetMempoolEntry, params).await?;
        for (txid, answer) in asked.iter().zip(answers) {
            let entry = match answer {
                Err(Failure::Refused { code: NOT_FOUND, .. }) => continue,
                other => other?,
            };
            if !replaced.contains(txid) {
                all.descendant_fees += amount(entry.fees.modified);
            }
            let sat_per_kwu = (amount(entry.fees.chunk).to_sat() * 1000).checked_div(entry.chunkweight);
            all.chunk_rate = all.chunk_rate.max(FeeRate::from_sat_per_kwu(sat_per_kwu.unwrap_or(0)));
            next.extend(entry.spentby.into_iter().filter(|child| seen.insert(*child)));
        }
    }
    Ok(all)
}

#[derive(Deserialize)]
struct Entry {
    fees: Fees,
    #[serde(default)]
    chunkweight: u64,
    spentby: Vec<Txid>,
}

/// The fees of a mempool's entry, in BTC.
#[derive(Deserialize)]
struct Fees {
    modified: f64,
    #[serde(default)]
    chunk: f64,
}
