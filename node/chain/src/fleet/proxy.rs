//! Rehearses the largest request and the longest call. A proxy with its usual limits refuses both, but passes all others.
//!
//! Every hour, the replicas test that a request of 8 MB passes within 20 seconds. An hour after its start, each also
//! searches the UTXO set through every `https` address, and repeats that hourly until it succeeds. bitcoind refuses
//! other searches meanwhile.

use std::time::{Duration, Instant};

use holdfast_bitcoind::{Failure, Method};
use parking_lot::MutexGuard;
use serde_json::{Value, json};

use super::{Audit, Fleet, Member};

/// A scan reads the whole set of unspent outputs, which takes minutes on the main network.
pub const SCAN: Duration = Duration::from_secs(30 * 60);
/// A bitcoind that is scanning for another client says so sooner than this.
const PROMPT_REFUSAL: Duration = Duration::from_secs(10);
/// The length of the largest block in hex.
const LARGEST_BLOCK: usize = 8_000_000;
/// Each audit would otherwise send that much, which is 11 GB a day.
const LARGE_REQUEST_INTERVAL: Duration = Duration::from_secs(3600);

/// The results of the rehearsals with one bitcoind.
#[derive(Default)]
pub(super) struct Rehearsed {
    pub(super) audit: Option<Audit>,
    pub(super) large_request_failure: Option<String>,
    large_request_passed: Option<Instant>,
    scan: Option<Result<(), String>>,
}

impl Fleet {
    /// Scans each bitcoind behind TLS that has not completed a scan for us yet. bitcoind runs one scan at a time, and the
    /// signers need it too, so a success is never repeated.
    pub async fn rehearse_scans(&self) {
        let sources = self.view().sources(None, Instant::now());
        for member in self.members(&sources) {
            let is_due = member.is_tls && member.rehearsed().scan != Some(Ok(()));
            if is_due && let Some(result) = member.scan().await {
                member.rehearsed().scan = Some(result);
            }
        }
    }
}

impl Member {
    /// Returns why the request has not reached bitcoind. If it does, bitcoind refuses it because it is no block.
    pub(super) async fn large_request_failure(&self) -> Option<String> {
        let passed = self.rehearsed().large_request_passed;
        if passed.is_some_and(|at| at.elapsed() < LARGE_REQUEST_INTERVAL) {
            return None;
        }
        let answer = self.rpc.call::<Value>(Method::SubmitBlock, &["x".repeat(LARGEST_BLOCK).into()]).await;
        if let Err(why @ (Failure::Away(_) | Failure::Lie(_) | Failure::Forbidden(_))) = answer {
            return self.is_up().await.then(|| why.to_string());
        }
        self.rehearsed().large_request_passed = Some(Instant::now());
        None
    }

    pub(super) fn last_audit(&self) -> Option<Audit> {
        let rehearsed = self.rehearsed();
        let audit = rehearsed.audit.clone()?;
        let scan_failure = rehearsed.scan.clone().and_then(Result::err);
        Some(Audit { large_request_failure: rehearsed.large_request_failure.clone(), scan_failure, ..audit })
    }

    /// Returns `None` if the attempt says nothing about the proxy.
    async fn scan(&self) -> Option<Result<(), String>> {
        // The set never has an output with this script, OP_RETURN.
        let params = [json!("start"), json!(["raw(6a)"])];
        let began = Instant::now();
        let Err(failure) = self.rpc.call_within::<Value>(SCAN, Method::ScanTxOutSet, &params).await else {
            return Some(Ok(()));
        };
        let took = began.elapsed();
        (is_cut_off(&failure, took) && self.is_up().await)
            .then(|| Err(format!("{failure}, after {} s", took.as_secs())))
    }

    pub(super) async fn is_up(&self) -> bool {
        self.rpc.call::<Value>(Method::GetBlockchainInfo, &[]).await.is_ok()
    }

    pub(super) fn rehearsed(&self) -> MutexGuard<'_, Rehearsed> {
        self.rehearsed.lock()
    }
}

fn is_cut_off(failure: &Failure, took: Duration) -> bool {
    match failure {
        // If a proxy only closes the connection, the client repeats the call, and meets its own scan.
        Failure::Refused { .. } => took >= PROMPT_REFUSAL,
        // The audit reports the missing right.
        Failure::Forbidden(_) => false,
        Failure::Away(_) | Failure::Lie(_) | Failure::TooLarge(_) => true,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_scan_in_progress_blames_the_proxy_only_after_a_long_wait() {
        let busy = Failure::Refused { code: -8, message: "Scan already in progress".into() };
        assert_eq!([0, 60].map(|seconds| is_cut_off(&busy, Duration::from_secs(seconds))), [false, true]);
    }
}
