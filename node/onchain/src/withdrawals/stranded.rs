//! Remembers the lost withdrawals that the node cannot rebuild, so that the doctor can name them.
//!
//! The order of such a withdrawal is tied to the change of a transaction that the wallet lacks. Each repeat hears "may be
//! sent", and only an operator can end that. The node cannot see that they have, so it forgets a key that nobody repeats.

use bitcoin::OutPoint;
use holdfast_commit::{kv::BufferedKv, stored};
use holdfast_requests::{calls::key_use::record_name, clock::unix_now};
use serde::{Deserialize, Serialize};

use crate::Onchain;

const NAMESPACE: &str = "stranded-withdrawals";
/// How long the doctor names a withdrawal after its last repeat.
const NAMED_S: u64 = 24 * 3600;

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StrandedWithdrawal {
    pub key: String,
    /// The coin to which the signers have tied its order.
    pub coin: OutPoint,
    /// The Unix time of its last repeat.
    pub asked_s: u64,
}

impl Onchain {
    /// The lost withdrawals whose repeats the node can neither answer nor send.
    pub fn stranded_withdrawals(&self) -> Vec<StrandedWithdrawal> {
        StrandedWithdrawal::prune(&self.kv, unix_now())
    }

    /// Call it after each request. `tied` is the coin of its order, if it has got no transaction.
    pub(super) fn note_stranded(&self, key: &str, tied: Option<OutPoint>) {
        match tied.filter(|coin| !self.wallet.knows(coin.txid)) {
            Some(coin) => StrandedWithdrawal { key: key.to_owned(), coin, asked_s: unix_now() }.put(&self.kv),
            None => StrandedWithdrawal::delete(&self.kv, key),
        }
    }
}

impl StrandedWithdrawal {
    fn put(&self, kv: &BufferedKv) {
        // Cannot fail: it has only texts and a number.
        kv.stage(NAMESPACE, &record_name(&self.key), serde_json::to_vec(self).expect("it is valid JSON"));
    }

    fn delete(kv: &BufferedKv, key: &str) {
        kv.stage_delete(NAMESPACE, &record_name(key));
    }

    /// Returns those that a client still repeats, and deletes the other records. No answer depends on them.
    fn prune(kv: &BufferedKv, now_s: u64) -> Vec<Self> {
        let mut recent = Vec::new();
        for name in kv.names(NAMESPACE) {
            match stored::read_or_skip(kv, NAMESPACE, &name, stored::json::<Self>) {
                Some(it) if now_s.saturating_sub(it.asked_s) < NAMED_S => recent.push(it),
                _ => kv.stage_delete(NAMESPACE, &name),
            }
        }
        recent
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[test]
    fn a_withdrawal_is_named_until_it_is_sent_or_nobody_has_repeated_it_for_a_day() {
        let kv = BufferedKv::new(Arc::default(), []);
        let asked = |key: &str, asked_s| StrandedWithdrawal { key: key.into(), coin: OutPoint::null(), asked_s };
        for it in [asked("abandoned", 0), asked("repeated", 0), asked("repeated", 1), asked("sent", 1)] {
            it.put(&kv);
        }
        StrandedWithdrawal::delete(&kv, "sent");
        assert_eq!(StrandedWithdrawal::prune(&kv, 86_400), [asked("repeated", 1)]);
        assert_eq!(kv.names(NAMESPACE).len(), 1);
    }
}
