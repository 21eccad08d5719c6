//! Remembers the lost withdrawals that the node cannot rebuild, so that the doctor can name them.
//!
//! The order of such a withdrawal is tied to the change of a transaction that the wallet lacks. Each repeat hears "may be
//! sent", and only an operator can end that. The node cannot see that they have, so it forgets a key that nobody repeats.

use bitcoin::OutPoint;
use serde::{Deserialize, Serialize};

use crate::{calls::idempotency::fingerprint, commit::kv::BufferedKv};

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

impl StrandedWithdrawal {
    pub(super) fn put(&self, kv: &BufferedKv) {
        // Cannot fail: it has only texts and a number.
        kv.stage(NAMESPACE, &name(&self.key), serde_json::to_vec(self).expect("it is valid JSON"));
    }

    pub(super) fn delete(kv: &BufferedKv, key: &str) {
        kv.stage_delete(NAMESPACE, &name(key));
    }

    /// Returns those that a client still repeats, and deletes the other records. No answer depends on them.
    pub(super) fn prune(kv: &BufferedKv, now_s: u64) -> Vec<Self> {
        let mut recent = Vec::new();
        for name in kv.names(NAMESPACE) {
            match kv.get(NAMESPACE, &name).and_then(|bytes| serde_json::from_slice::<Self>(&bytes).ok()) {
                Some(it) if now_s.saturating_sub(it.asked_s) < NAMED_S => recent.push(it),
                _ => kv.stage_delete(NAMESPACE, &name),
            }
        }
        recent
    }
}

fn name(key: &str) -> String {
    hex::encode(fingerprint(&[key.as_bytes()]))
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
