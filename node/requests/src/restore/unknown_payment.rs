//! Holds a node whose wallet has paid somebody without the database's knowledge.
//!
//! The node commits each transaction before it broadcasts it. So if a block or the mempool has a payment from the wallet
//! that the database lacks, commits are lost. If the signers have not noticed that, their guard is probably from the
//! same [image](super::image), and has lost the payment's order too.
//!
//! The wallet adopts the transaction, and so the next leader would not find it again. That is why this hold is stored.
//! The node never marks the guard itself, because that closes every channel.
//!
//! The check ignores transactions that a rescan finds, and those from before the node first ran it. It is off for 90
//! days after an operator accepts a loss.
//!
//! A new leader searches the mempools of all its bitcoinds first. A withdrawal gets `UNAVAILABLE` if the search takes
//! over five seconds, or while every bitcoind is still loading its mempool after a start.

use bitcoin::{Transaction, absolute::LockTime};
use holdfast_commit::{kv::BufferedKv, stored};

use super::{ACCEPTED_AT, Restore, State};

pub(super) const REMEDY: &str = "put back the machine's newest disk. Without one, run `holdfast database accept-loss`, \
    but first `holdfast-signer guard mark-restored` if the guard is from the same snapshot";
/// The txid of the payment that holds the node.
const PROOF: (&str, &str) = ("signer", "unknown-payment");
/// The wallet's height when a leader first looked for such payments. Earlier releases have broadcast transactions that
/// they did not keep, and another program may have used the seed before.
const WATCHED_SINCE: (&str, &str) = ("signer", "payments-watched-since");

impl Restore {
    /// Call it with the stored wallet's height, before the wallet catches up with the chain.
    pub fn watch_payments_after(&self, height: u32) {
        if self.watched_since().is_none() {
            self.kv.stage(WATCHED_SINCE.0, WATCHED_SINCE.1, height.to_be_bytes().to_vec());
        }
    }

    /// Holds the node for a payment from the wallet that is neither known nor pending, unless something else explains it.
    pub fn saw_unknown_payment(&self, tx: &Transaction) {
        // The wallet locks each transaction to the height at which it builds it.
        let is_new = match (tx.lock_time, self.watched_since()) {
            (LockTime::Blocks(built_at), Some(since)) => built_at.to_consensus_u32() > since,
            _ => false,
        };
        // The payments of a loss that the signers have noticed can appear long after an operator has accepted it.
        // A damaged record does not show that such a loss is recent.
        let has_time = stored::read(&self.kv, ACCEPTED_AT.0, ACCEPTED_AT.1, stored::be_u64).is_ok();
        if !is_new || self.behind().is_some() || has_time && self.loss_accepted_ms().is_some() {
            return;
        }
        let txid = tx.compute_txid().to_string();
        tracing::warn!(txid, "the database lacks a payment from the wallet: no money moves until an operator decides");
        self.kv.put(PROOF.0, PROOF.1, txid.clone().into_bytes());
        self.note_undecided();
        self.state().unknown_payment = Some(txid);
        self.alerts.send_replace(());
    }

    /// Whether such a payment holds the node, and the signers have no proof of their own.
    pub fn has_only_unknown_payment(&self) -> bool {
        let state = self.state();
        state.unknown_payment.is_some() && state.old_image.is_none() && state.ahead.is_none()
    }

    pub(super) fn accept_unknown_payment(&self, state: &mut State) {
        if state.unknown_payment.take().is_some() {
            self.kv.delete(PROOF.0, PROOF.1);
            self.note_orders_lost();
        }
    }

    fn watched_since(&self) -> Option<u32> {
        stored::read_or_assume(&self.kv, WATCHED_SINCE.0, WATCHED_SINCE.1, stored::be_u32, 0)
    }
}

/// Returns the txid of a stored hold. A damaged record holds the node too.
pub(super) fn stored_hold(kv: &BufferedKv) -> Option<String> {
    kv.get(PROOF.0, PROOF.1).map(|txid| String::from_utf8_lossy(&txid).into_owned())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use bitcoin::transaction::Version;
    use holdfast_commit::queue::CommitLock;
    use holdfast_proto::signer::v1::Progress;

    use super::*;
    use crate::restore::tests::empty;

    const UPGRADE_HEIGHT: u32 = 800;

    fn lead(kv: &Arc<BufferedKv>, signers_count: u64, height: u32) -> Restore {
        let restore = Restore::load(kv.clone(), Progress { count: signers_count, ..Default::default() });
        restore.watch_payments_after(height);
        restore
    }

    fn payment(lock_time: u32) -> Transaction {
        let lock_time = LockTime::from_consensus(lock_time);
        Transaction { version: Version::TWO, lock_time, input: vec![], output: vec![] }
    }

    #[test]
    fn p6_an_unknown_payment_holds_every_leader_until_an_operator_accepts_the_loss_of_its_order() {
        let kv = empty();
        lead(&kv, 0, UPGRADE_HEIGHT);
        lead(&kv, 0, UPGRADE_HEIGHT + 9).saw_unknown_payment(&payment(UPGRADE_HEIGHT + 1));
        let next = lead(&kv, 0, UPGRADE_HEIGHT + 9);
        assert!(next.admit().is_err() && next.is_old_image());
        next.changed();
        assert_eq!(next.advance([0, 0]), None, "a newer copy must not fall behind this one");
        assert!(next.accept(&CommitLock::for_test(), []));
        let last = lead(&kv, 0, UPGRADE_HEIGHT + 9);
        assert!(last.admit().is_ok() && last.view().may_lack_orders && last.view().may_lack_payments);
    }

    #[test]
    fn p7_a_payment_from_before_the_upgrade_or_of_a_rescue_is_no_proof() {
        let restore = lead(&empty(), 0, UPGRADE_HEIGHT);
        for lock_time in [UPGRADE_HEIGHT, 0, 1_700_000_000] {
            restore.saw_unknown_payment(&payment(lock_time));
            assert_eq!(restore.admit(), Ok(()), "{lock_time}");
        }
    }

    #[test]
    fn p6_a_payment_of_a_loss_that_the_signers_have_noticed_is_no_proof() {
        let restore = lead(&empty(), 1, UPGRADE_HEIGHT);
        restore.saw_unknown_payment(&payment(UPGRADE_HEIGHT + 1));
        assert!(restore.accept(&CommitLock::for_test(), []));
        assert!(!restore.view().may_lack_orders, "the signers still have them");
        restore.decide();
        restore.saw_unknown_payment(&payment(UPGRADE_HEIGHT + 2));
        assert_eq!(restore.admit(), Ok(()));
    }

    #[test]
    fn p6_no_damaged_record_excuses_an_unknown_payment() {
        for (namespace, name) in [WATCHED_SINCE, ACCEPTED_AT] {
            let kv = empty();
            lead(&kv, 0, UPGRADE_HEIGHT);
            kv.put(namespace, name, vec![1]);
            let next = lead(&kv, 0, UPGRADE_HEIGHT + 9);
            next.saw_unknown_payment(&payment(UPGRADE_HEIGHT + 1));
            assert!(next.admit().is_err(), "{name}");
        }
    }
}
