//! Remembers the coins of withdrawals that the signers may have signed, and that were not sent.
//!
//! A signature uses up the order, and the signers then sign the same payment again only from the same coins. So the coins
//! are committed before the signers are asked. If the leader dies or bitcoind rejects the transaction, a repeated request
//! takes them again. Nobody may ever repeat it, so other payments only avoid those coins, and take them if they must.

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use bitcoin::OutPoint;
use holdfast_wallet::Wallet;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use crate::{
    calls::idempotency::{Key, fingerprint},
    clock::unix_now,
    commit::kv::BufferedKv,
};

const NAMESPACE: &str = "unsent-withdrawals";
const KEPT_S: u64 = 24 * 3600;
/// The caller of a younger attempt may still be looking for the new leader.
const RECENT_S: u64 = 600;
/// Gateways and the command repeat a call within this time after a takeover.
const HEAD_START: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

pub struct UnsentWithdrawals {
    kv: Arc<BufferedKv>,
    wallet: Arc<Wallet>,
    /// The names of the recent records that earlier leaders have left.
    inherited: Vec<String>,
    first_withdrawal: OnceLock<Instant>,
}

/// The coins from which the wallet has built a transaction.
#[derive(Serialize, Deserialize)]
pub(super) struct Attempt {
    pub coins: Vec<OutPoint>,
    pub at_s: u64,
}

impl UnsentWithdrawals {
    pub fn load(kv: Arc<BufferedKv>, wallet: Arc<Wallet>) -> Self {
        let mut this = Self { kv, wallet, inherited: Vec::new(), first_withdrawal: OnceLock::new() };
        for name in this.kv.names(NAMESPACE) {
            let Some(attempt) = this.read(&name) else { continue };
            if attempt.at_s + RECENT_S > unix_now() {
                this.inherited.push(name.clone());
            }
            this.wallet.avoid_coins(name, attempt.coins);
        }
        this
    }

    pub(super) fn get(&self, key: &Key) -> Option<Attempt> {
        self.read(&name(key))
    }

    /// Stores or deletes a request's attempt with the next commit.
    pub(super) fn set(&self, key: &Key, attempt: Option<Attempt>) {
        self.write(name(key), attempt);
    }

    /// Lets the withdrawals that a takeover has interrupted go first, because the wallet may have no other coins.
    pub(super) async fn wait_for_repeats(&self, key: Option<&Key>) {
        if key.is_some_and(|key| self.inherited.contains(&name(key))) {
            return;
        }
        let since = self.first_withdrawal.get_or_init(Instant::now);
        while since.elapsed() < HEAD_START && self.inherited.iter().any(|name| self.read(name).is_some()) {
            sleep(POLL_INTERVAL).await;
        }
    }

    pub(super) fn prune(&self) {
        for name in self.kv.names(NAMESPACE) {
            if self.read(&name).is_none_or(|attempt| attempt.at_s + KEPT_S < unix_now()) {
                self.write(name, None);
            }
        }
    }

    /// A damaged record counts as absent: it is the signers who keep an order from paying twice.
    fn read(&self, name: &str) -> Option<Attempt> {
        serde_json::from_slice(&self.kv.get(NAMESPACE, name)?).ok()
    }

    fn write(&self, name: String, attempt: Option<Attempt>) {
        match &attempt {
            // Cannot fail: it has only texts and numbers.
            Some(attempt) => self.kv.put(NAMESPACE, &name, serde_json::to_vec(attempt).expect("it is valid JSON")),
            None => self.kv.delete(NAMESPACE, &name),
        }
        self.wallet.avoid_coins(name, attempt.map(|attempt| attempt.coins).unwrap_or_default());
    }
}

fn name(key: &Key) -> String {
    hex::encode(fingerprint(&[key.key.as_bytes(), &key.request]))
}
