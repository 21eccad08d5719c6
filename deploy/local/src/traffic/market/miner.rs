//! Mines a block with only those transactions that pay the price, alone or together with their ancestors.

use std::collections::BTreeMap;

use anyhow::Result;
use bitcoin::{Address, Network, ScriptBuf, Transaction, Txid, consensus::encode::serialize_hex};
use serde_json::{Value, json};

use crate::Bitcoind;

/// A block's virtual size, less room for its header and its coinbase.
const ROOM_VB: u64 = 998_000;

/// Returns the transactions that it took from the mempool.
pub async fn mine(bitcoind: &Bitcoind, sat_per_vb: u64, favoured: &[Transaction]) -> Result<Vec<Txid>> {
    loop {
        let mempool = serde_json::from_value(bitcoind.rpc("getrawmempool", &[json!(true)]).await?)?;
        let taken = select(mempool, sat_per_vb);
        let favoured = favoured.iter().filter(|tx| !taken.contains(&tx.compute_txid())).map(serialize_hex);
        let all: Vec<String> = favoured.chain(taken.iter().map(Txid::to_string)).collect();
        match mine_only(bitcoind, &all).await {
            // One of them was replaced meanwhile.
            Err(error) if format!("{error:#}").contains("not in mempool") => {}
            mined => return mined.map(|()| taken),
        }
    }
}

/// `transactions` are ids from the mempool, or whole transactions in hex.
pub async fn mine_only(bitcoind: &Bitcoind, transactions: &[String]) -> Result<()> {
    let nobody = Address::p2wsh(&ScriptBuf::new_op_return([]), Network::Regtest).to_string();
    bitcoind.rpc("generateblock", &[json!(nobody), json!(transactions)]).await.map(drop)
}

/// Takes the best-paying package again and again. Parents come before their children.
fn select(mut mempool: BTreeMap<Txid, Value>, sat_per_vb: u64) -> Vec<Txid> {
    let (mut taken, mut room) = (Vec::new(), ROOM_VB);
    loop {
        let packages = mempool.keys().map(|txid| {
            let mut package = Vec::new();
            with_ancestors(&mempool, *txid, &mut package);
            let size: u64 = package.iter().filter_map(|txid| mempool[txid]["vsize"].as_u64()).sum();
            let fee: f64 = package.iter().filter_map(|txid| mempool[txid]["fees"]["base"].as_f64()).sum();
            ((fee * 1e8).round() as u64 * 1000 / size, size, package)
        });
        let best = packages.filter(|(rate, size, _)| *rate >= sat_per_vb * 1000 && *size <= room).max();
        let Some((_, size, package)) = best else { return taken };
        mempool.retain(|txid, _| !package.contains(txid));
        taken.extend(package);
        room -= size;
    }
}

fn with_ancestors(mempool: &BTreeMap<Txid, Value>, txid: Txid, package: &mut Vec<Txid>) {
    let Some(entry) = mempool.get(&txid).filter(|_| !package.contains(&txid)) else { return };
    for parent in entry["depends"].as_array().into_iter().flatten().filter_map(|id| id.as_str()?.parse().ok()) {
        with_ancestors(mempool, parent, package);
    }
    package.push(txid);
}
