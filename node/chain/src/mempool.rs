//! Questions about the mempool of one bitcoind.

use std::collections::BTreeSet;

use bitcoin::{OutPoint, Transaction, Txid, consensus::encode::deserialize_hex};
use holdfast_bitcoind::{Failure, Method, NOT_FOUND, Rpc};
use serde::Deserialize;
use serde_json::{Value, json};

pub const LOADING: &str = "it is still loading its mempool";
/// How many coins [`spenders`] names in one request.
const COINS_AT_ONCE: usize = 1000;

/// After a start, bitcoind answers calls for minutes while it puts its saved transactions back into the mempool.
pub async fn is_loaded(rpc: &Rpc) -> Result<bool, Failure> {
    match rpc.call::<Value>(Method::GetMempoolInfo, &[]).await {
        Ok(info) => Ok(info["loaded"] != false),
        // It will never tell, and the audit reports the missing right.
        Err(Failure::Refused { .. } | Failure::Forbidden(_)) => Ok(true),
        Err(failure) => Err(failure),
    }
}

pub async fn must_be_loaded(rpc: &Rpc) -> Result<(), Failure> {
    if is_loaded(rpc).await? { Ok(()) } else { Err(Failure::Away(LOADING.into())) }
}

/// The transactions in the mempool that spend any of these coins.
pub async fn spenders(rpc: &Rpc, coins: &[OutPoint]) -> Result<Vec<Transaction>, Failure> {
    #[derive(Deserialize)]
    struct Coin {
        spendingtxid: Option<Txid>,
    }
    let mut txids = BTreeSet::new();
    for some in coins.chunks(COINS_AT_ONCE) {
        let coins: Value = some.iter().map(|coin| json!({ "txid": coin.txid, "vout": coin.vout })).collect();
        // With `txospenderindex`, bitcoind would also search the blocks, and fail while it builds that index.
        let params = [coins, json!({ "mempool_only": true })];
        let answers: Vec<Coin> = match rpc.call(Method::GetTxSpendingPrevout, &params).await {
            // Versions before 31 have neither the index nor the option.
            Err(Failure::Refused { .. }) => rpc.call(Method::GetTxSpendingPrevout, &params[..1]).await?,
            answers => answers?,
        };
        txids.extend(answers.into_iter().filter_map(|coin| coin.spendingtxid));
    }
    if txids.is_empty() { Ok(Vec::new()) } else { transactions(rpc, &Vec::from_iter(txids)).await }
}

/// Those of the transactions that bitcoind has.
pub async fn transactions(rpc: &Rpc, txids: &[Txid]) -> Result<Vec<Transaction>, Failure> {
    let (mut parts, mut raw) = (vec![txids], Vec::new());
    while let Some(part) = parts.pop() {
        match rpc.batch::<String>(Method::GetRawTransaction, part.iter().map(|txid| json!([txid])).collect()).await {
            Ok(answers) => {
                for answer in answers {
                    raw.extend(found(answer)?);
                }
            }
            Err(Failure::TooLarge(_)) if part.len() > 1 => parts.extend(part.chunks(part.len().div_ceil(8))),
            Err(failure) => return Err(failure),
        }
    }
    let parse = |raw: &String| deserialize_hex(raw).map_err(|_| Failure::Lie("sent a malformed transaction".into()));
    rpc.compute(move || raw.iter().map(parse).collect()).await
}

pub fn found<T>(answer: Result<T, Failure>) -> Result<Option<T>, Failure> {
    match answer {
        Err(Failure::Refused { code: NOT_FOUND, .. }) => Ok(None),
        other => other.map(Some),
    }
}
