//! Rehearses the longest call, a search of the UTXO set. On the main network it outlasts a proxy's usual timeout.
//!
//! bitcoind runs one search at a time, and the signers need it too. So the rehearsals are rare.

use std::time::{Duration, Instant};

use holdfast_bitcoind::{Failure, Method, Rpc};
use serde_json::{Value, json};
use tokio::{
    sync::{Notify, watch},
    time::sleep,
};

/// A scan reads the whole set of unspent outputs, which takes minutes on the main network.
pub const SCAN: Duration = Duration::from_secs(30 * 60);
const AFTER_SUCCESS: Duration = Duration::from_secs(24 * 3600);
const AFTER_FAILURE: Duration = Duration::from_secs(3600);
/// A bitcoind that is searching for another client says so sooner than this.
const PROMPT_REFUSAL: Duration = Duration::from_secs(10);

/// The rehearsals with one bitcoind.
#[derive(Default)]
pub(super) struct SearchRehearsal {
    requested: Notify,
    failure: watch::Sender<Option<String>>,
}

impl SearchRehearsal {
    /// Starts a rehearsal in the background as soon as one is due.
    pub(super) fn request(&self) {
        self.requested.notify_one();
    }

    /// Why the last search was cut off, although short calls succeeded.
    pub(super) fn failure(&self) -> Option<String> {
        self.failure.borrow().clone()
    }

    pub(super) async fn run(&self, rpc: &Rpc) {
        // The set never has an output with this script, OP_RETURN.
        let params = [json!("start"), json!(["raw(6a)"])];
        loop {
            self.requested.notified().await;
            let began = Instant::now();
            let Err(failure) = rpc.call_within::<Value>(SCAN, Method::ScanTxOutSet, &params).await else {
                self.failure.send_replace(None);
                sleep(AFTER_SUCCESS).await;
                continue;
            };
            let took = began.elapsed();
            if is_cut_off(&failure, took) && rpc.call::<Value>(Method::GetBlockchainInfo, &[]).await.is_ok() {
                self.failure.send_replace(Some(format!("{failure}, after {} s", took.as_secs())));
            }
            sleep(AFTER_FAILURE).await;
        }
    }
}

fn is_cut_off(failure: &Failure, took: Duration) -> bool {
    match failure {
        // If a proxy only closes the connection, the client repeats the call, and meets its own search.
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
    fn a_search_in_progress_blames_the_proxy_only_after_a_long_wait() {
        let busy = Failure::Refused { code: -8, message: "Scan already in progress".into() };
        assert_eq!([0, 60].map(|seconds| is_cut_off(&busy, Duration::from_secs(seconds))), [false, true]);
    }
}
