//! Asks each bitcoind whether it is what the replica assumes. Most rights are only needed on a bad day.

use std::time::{Duration, Instant};

use futures::future::join_all;
use holdfast_bitcoind::{Failure, Method};
use serde_json::Value;
use tokio::time::{self, timeout_at};

use super::{Fleet, Member};

const PATIENCE: Duration = Duration::from_secs(3);
/// JSON-RPC's code for an internal error.
const INTERNAL: i64 = -32603;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Audit {
    pub name: String,
    /// The calls that the replica needs, and that its `rpcwhitelist` lacks.
    pub forbidden: Vec<&'static str>,
    pub is_before_30: bool,
    /// It refuses to estimate fees, as with `blocksonly`.
    pub has_no_estimator: bool,
    /// Why a request with the size of a full block fails, although small ones succeed.
    pub large_request_failure: Option<String>,
    /// Why the last rehearsal of a scan of the UTXO set was cut off.
    pub scan_failure: Option<String>,
}

impl Fleet {
    /// Leaves out the bitcoinds that do not answer in time.
    pub async fn audit(&self) -> Vec<Audit> {
        let sources = self.view().sources(None, Instant::now());
        let deadline = time::Instant::now() + PATIENCE;
        let audits = self.members(&sources).into_iter().map(|member| async move {
            let audit = timeout_at(deadline, audit(member.clone())).await.ok()?;
            // A slow link must not hide the other findings.
            let large_request_failure = timeout_at(deadline, member.large_request_failure()).await.ok().flatten();
            Some(Audit { large_request_failure, scan_failure: member.scan_failure(), ..audit })
        });
        join_all(audits).await.into_iter().flatten().collect()
    }
}

async fn audit(Member { name, rpc, .. }: Member) -> Audit {
    // bitcoind checks its whitelist first. No call takes so many arguments, so it then does nothing.
    let too_many = vec![Value::Null; 16];
    let mut forbidden = Vec::new();
    // Only signers make that one.
    for &method in Method::ALL.iter().filter(|method| **method != Method::GetTxSpendingPrevout) {
        if let Err(Failure::Forbidden(_)) = rpc.call::<Value>(method, &too_many).await {
            forbidden.push(method.name());
        }
    }
    // The version itself would need a further right. This field came with version 30.
    let mempool = rpc.call::<Value>(Method::GetMempoolInfo, &[]).await;
    let is_before_30 = mempool.is_ok_and(|info| info.get("maxdatacarriersize").is_none());
    let estimate = rpc.call::<Value>(Method::EstimateSmartFee, &[6.into()]).await;
    Audit {
        name,
        forbidden,
        is_before_30,
        has_no_estimator: matches!(estimate, Err(Failure::Refused { code: INTERNAL, .. })),
        ..Audit::default()
    }
}
