//! Asks each bitcoind whether it is what the replica assumes. Most rights are only needed on a bad day.

use std::time::{Duration, Instant};

use bitcoin::consensus::encode::serialize_hex;
use futures::future::join_all;
use holdfast_bitcoind::{Failure, Method, anchor_probe, strict_options};
use serde_json::{Value, json};
use tokio::{sync::OwnedMutexGuard, time::timeout};

use super::{Fleet, Member, NO_SUCH_METHOD};

const PATIENCE: Duration = Duration::from_secs(3);

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Audit {
    pub name: String,
    /// The calls that the replica needs, and that it or its proxy refuses.
    pub forbidden: Vec<&'static str>,
    pub is_before_30: bool,
    /// It refuses to estimate fees, as with `blocksonly`.
    pub has_no_estimator: bool,
    /// The options with which it would refuse some of our transactions.
    pub strict_options: Vec<&'static str>,
    /// Why a request with the size of a full block fails, although small ones succeed.
    pub large_request_failure: Option<String>,
    /// Why the last rehearsal of a scan of the UTXO set was cut off.
    pub scan_failure: Option<String>,
}

impl Fleet {
    /// A slow audit goes on in the background, and the last result stands in for it. Leaves out a bitcoind that has none.
    pub async fn audit(&self) -> Vec<Audit> {
        let sources = self.view().sources(None, Instant::now());
        let audits = self.members(&sources).into_iter().map(|member| async move {
            let fresh = async {
                let turn = member.auditing.clone().lock_owned().await;
                tokio::spawn(renew(member.clone(), turn)).await
            };
            let _ = timeout(PATIENCE, fresh).await;
            member.last_audit()
        });
        join_all(audits).await.into_iter().flatten().collect()
    }
}

async fn renew(member: Member, _turn: OwnedMutexGuard<()>) {
    let Some(audit) = audit(&member).await else { return };
    let takes_blocks = !audit.forbidden.contains(&Method::SubmitBlock.name());
    // A slow link must not delay the other findings.
    member.rehearsed().audit = Some(audit);
    let failure = if takes_blocks { member.large_request_failure().await } else { None };
    member.rehearsed().large_request_failure = failure;
}

/// Returns `None` if the bitcoind goes down, which its status reports.
async fn audit(member: &Member) -> Option<Audit> {
    let mut forbidden = Vec::new();
    for &method in Method::ALL.iter() {
        if !allows(member, method).await? {
            forbidden.push(method.name());
        }
    }
    // The version itself would need a further right. This field came with version 30.
    let mempool = member.rpc.call::<Value>(Method::GetMempoolInfo, &[]).await;
    let is_before_30 = mempool.as_ref().is_ok_and(|info| info.get("maxdatacarriersize").is_none());
    let probed = member.rpc.call::<Value>(Method::TestMempoolAccept, &[json!([serialize_hex(&anchor_probe())])]).await;
    let probed = probed.unwrap_or_default();
    let estimate = member.rpc.call::<Value>(Method::EstimateSmartFee, &[6.into()]).await;
    Some(Audit {
        name: member.name.clone(),
        forbidden,
        is_before_30,
        has_no_estimator: matches!(estimate, Err(Failure::Refused { code, .. }) if code != NO_SUCH_METHOD),
        strict_options: strict_options(
            &mempool.unwrap_or_default(),
            probed[0]["reject-reason"].as_str().unwrap_or_default(),
        ),
        ..Audit::default()
    })
}

async fn allows(member: &Member, method: Method) -> Option<bool> {
    // bitcoind checks its whitelist first. No call takes so many arguments, so it then does nothing.
    let too_many = vec![Value::Null; 16];
    // A proxy may refuse with any status, but a single failure may be a restart.
    for _ in 0..2 {
        match member.rpc.call::<Value>(method, &too_many).await {
            Err(Failure::Forbidden(_) | Failure::Refused { code: NO_SUCH_METHOD, .. }) => return Some(false),
            Ok(_) | Err(Failure::Refused { .. }) => return Some(true),
            Err(_) => {}
        }
        if !member.is_up().await {
            return None;
        }
    }
    Some(false)
}
