//! Measures clusters: the transactions in a mempool that are connected by spending each other's outputs.

use std::collections::BTreeSet;

use bitcoin::{Transaction, Txid};
use holdfast_bitcoind::{Failure, Method, NOT_FOUND, Rpc};
use serde::Deserialize;
use serde_json::{Value, json};

/// Bitcoin Core before 31 reports no limits, and has these by default.
pub(crate) const DEFAULT_COUNT: usize = 25;
const DEFAULT_VBYTES: u64 = 101_000;
/// Later versions allow no higher limit. It also ends the search if a bitcoind invents relatives.
const MAX_COUNT: u64 = 64;

/// Whether the cluster that this transaction would join has no room for it.
pub(crate) async fn is_full(rpc: Rpc, tx: &Transaction) -> Result<bool, Failure> {
    let info = rpc.call::<Value>(Method::GetMempoolInfo, &[]).await?;
    let max_count = info["limitclustercount"].as_u64().map_or(DEFAULT_COUNT, |count| count.min(MAX_COUNT) as usize);
    let max_vbytes = info["limitclustersize"].as_u64().unwrap_or(DEFAULT_VBYTES);
    let mut count = 1;
    let mut vbytes = tx.weight().to_vbytes_ceil();
    let mut asked = BTreeSet::new();
    let mut next: Vec<Txid> = tx.input.iter().map(|input| input.previous_output.txid).collect();
    while !next.is_empty() {
        let params: Vec<Value> = next.drain(..).filter(|txid| asked.insert(*txid)).map(|txid| json!([txid])).collect();
        for answer in rpc.batch::<Entry>(Method::GetMempoolEntry, params).await? {
            let entry = match answer {
                Err(Failure::Refused { code: NOT_FOUND, .. }) => continue,
                other => other?,
            };
            count += 1;
            vbytes = vbytes.saturating_add(entry.vsize);
            if count > max_count || vbytes > max_vbytes {
                return Ok(true);
            }
            next.extend(entry.depends.into_iter().chain(entry.spentby).take(max_count));
        }
    }
    Ok(false)
}

#[derive(Deserialize)]
struct Entry {
    vsize: u64,
    depends: Vec<Txid>,
    spentby: Vec<Txid>,
}
