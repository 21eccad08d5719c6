//! Has a transaction signed, and sends it. The signers count every signature for good, so the signature decides:
//!
//! 1. The caller takes the turn, builds the transaction, and [asks bitcoind](holdfast_requests::calls::mempool).
//! 2. The unsigned transaction is committed. After that, no cancellation or revocation stops it.
//! 3. The signers record that commit's [count](holdfast_requests::restore), so that no database can lose it unnoticed. Then they sign.
//!    After an error or a takeover, the leader asks for the same signature again.
//! 4. The signed transaction is committed, and then broadcast at each block, whatever bitcoind says.
//!
//! The node gives up after step 2 only if the signers refuse and have never signed it, or if it has lost a coin.

use std::{borrow::Borrow, sync::Arc, time::Duration};

use bitcoin::{OutPoint, Psbt, Transaction, hashes::Hash};
use holdfast_commit::queue::CommitLock;
use holdfast_model::{Effect, KeyKind};
use holdfast_ops::tick;
use holdfast_proto::{error::Error, rule::Rule};
use holdfast_requests::calls::{
    mempool::Mempool,
    pending::{PendingSend, SendDetails},
};
use holdfast_wallet::Wallet;
use lightning::{chain::chaininterface::BroadcasterInterface, sign::EntropySource};
use tokio::{sync::MutexGuard, task::block_in_place};

use super::{
    Onchain,
    labels::{self, Kind},
    withdrawals::{origins, record::Withdrawal},
};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The namespace in which version 0.6 kept the coins of its attempts. The signers know them too.
const FORMER_ATTEMPTS: &str = "unsent-withdrawals";

/// The right to build and sign the wallet's next transaction.
pub(super) type Turn<'a> = MutexGuard<'a, ()>;

impl Onchain {
    /// Runs until dropped.
    pub async fn finish_pending(self: Arc<Self>) {
        self.kv.names(FORMER_ATTEMPTS).iter().for_each(|name| self.kv.delete(FORMER_ATTEMPTS, name));
        loop {
            if !block_in_place(|| PendingSend::all(&self.kv)).is_empty() {
                drop(self.turn().await);
                for signed in PendingSend::all(&self.kv).into_iter().filter(|it| it.is_signed) {
                    // This fails only if the replica no longer leads.
                    let _ = self.commit_sent(&signed).await;
                }
            }
            PendingSend::until_any(&self.kv).await;
            tick::next(POLL_INTERVAL).await;
        }
    }

    pub(super) fn mempool(&self) -> Mempool<'_> {
        Mempool { calls: &self.calls, wallet: &self.wallet, bitcoind: &self.bitcoind }
    }

    /// Step 1. Pending transactions go first, because the next one may need their change.
    pub(super) async fn turn(&self) -> Turn<'_> {
        let turn = self.calls.turn_to_pay_out().await;
        let unsigned: Vec<_> = PendingSend::all(&self.kv).into_iter().filter(|it| !it.is_signed).collect();
        let may_sign = !unsigned.is_empty() && self.restore.may_sign_sends().await;
        for mut pending in unsigned {
            if may_sign && let Err(error) = self.resume_pending(&mut pending).await {
                tracing::debug!(%error, txid = %pending.tx.compute_txid(), "cannot send a pending transaction");
            }
            if !pending.is_signed && pending.is_stored(&self.kv) {
                self.wallet.offer_to_claims(&pending.coins);
            }
        }
        turn
    }

    /// Tries to send the transaction that is pending under this key, so that a repeated request gets its outcome.
    pub(super) async fn catch_up(&self, key: &str) -> Result<(), Error> {
        if PendingSend::exists(&self.kv, key) {
            drop(self.turn().await);
            self.calls.committed().await?;
            self.restore.witnessed().await;
        }
        Ok(())
    }

    /// Steps 2 to 4. Returns once the signed transaction is durable.
    pub(super) async fn publish(
        &self,
        turn: Turn<'_>,
        coins: ReservedCoins<'_>,
        details: SendDetails,
    ) -> Result<Transaction, Error> {
        let mut pending =
            block_in_place(|| self.calls.queue().with_state(|locked| self.begin(locked, coins, details)))?;
        self.calls.committed().await?;
        // An operator may accept a loss during the wait, which ends it.
        if !self.restore.may_sign_sends().await || !pending.is_stored(&self.kv) {
            tracing::warn!(txid = %pending.tx.compute_txid(), "a transaction waits for the signers to record its commit");
            return Err(pending.error());
        }
        let tx = self.sign(&mut pending, false).await?;
        // Only now, or the next withdrawal would find neither these coins nor their change.
        drop(turn);
        self.commit_sent(&pending).await?;
        Ok(tx)
    }

    /// Sends none of the pending transactions of a restored database, because lost commits may have ended them.
    pub fn give_up_pending(&self, locked: &CommitLock<'_>) {
        PendingSend::all(&self.kv).iter().filter(|it| !it.is_signed).for_each(|it| self.forget(locked, it));
    }

    /// Step 2.
    fn begin(
        &self,
        locked: &CommitLock<'_>,
        mut reserved: ReservedCoins<'_>,
        details: SendDetails,
    ) -> Result<PendingSend, Error> {
        self.calls.must_run()?;
        let tx = reserved.psbt.unsigned_tx.clone();
        let pending = PendingSend { tx, coins: reserved.coins.clone(), details, is_signed: false };
        if let Some(withdrawal) = &pending.details.withdrawal {
            self.gateways.must_not_be_revoked(withdrawal.token.as_deref())?;
            if let Some(ended) = Withdrawal::get(&self.kv, pending.key())?.filter(|it| !it.may_be_sent()) {
                return Err(ended.error());
            }
        }
        pending.put(locked, &self.kv);
        self.restore.renew_witness();
        reserved.kept = true;
        Ok(pending)
    }

    async fn resume_pending(&self, pending: &mut PendingSend) -> Result<(), Error> {
        self.calls.must_run()?;
        self.restore.admit()?;
        // An operator may just have accepted a loss, which ends it.
        if !block_in_place(|| self.calls.queue().with_state(|_| pending.is_stored(&self.kv))) {
            return Ok(());
        }
        // Version 0.6 knows no such record, and may have led in between.
        if self.calls.reader().payment_key(pending.key()).await?.is_some() {
            return self.give_up(pending, "its idempotency key was used").await;
        }
        // Commits that the database has lost unnoticed may have broadcast it.
        if let Some(tx) = self.wallet.transaction(pending.tx.compute_txid()) {
            return self.enqueue(pending, &tx);
        }
        let can_replace = pending.details.replaces.iter().all(|txid| self.wallet.is_unconfirmed(*txid));
        if !self.wallet.renew_promise(&pending.coins) || !can_replace {
            return self.give_up(pending, "a claim or a block has taken one of its UTXOs").await;
        }
        self.sign(pending, true).await.map(drop)
    }

    /// Step 3.
    async fn sign(&self, pending: &mut PendingSend, is_repeated: bool) -> Result<Transaction, Error> {
        let error = match block_in_place(|| self.signing_wallet.sign_send(&pending.tx)) {
            Ok(tx) => return self.enqueue(pending, &tx).map(|()| tx),
            Err(error) => error,
        };
        let is_unsigned = match &error {
            Error::Refused { rule: Rule::GuardBehind, .. } if !is_repeated => true,
            Error::Refused { .. } | Error::Misuse { .. } => !self.may_be_signed(pending).await,
            _ => false,
        };
        if !is_unsigned {
            tracing::warn!(%error, txid = %pending.tx.compute_txid(), "a transaction waits for its signature");
            return Err(pending.error());
        }
        self.give_up(pending, &error.to_string()).await?;
        Err(error)
    }

    /// Whether an order may have paid for this transaction. A refusal, such as a pause, can follow a lost answer.
    async fn may_be_signed(&self, pending: &PendingSend) -> bool {
        let Some(withdrawal) = &pending.details.withdrawal else { return false };
        match self.calls.outcome_of_order(&hex::decode(&withdrawal.order).unwrap_or_default()).await {
            Ok(outcome) => outcome.txid == pending.tx.compute_txid().to_byte_array(),
            Err(_) => true,
        }
    }

    /// Step 4: puts the transaction into the wallet, and into the next commit.
    fn enqueue(&self, pending: &mut PendingSend, tx: &Transaction) -> Result<(), Error> {
        let txid = tx.compute_txid();
        let store = |locked: &CommitLock<'_>| {
            let SendDetails { key, label, parent, replaces, owners, drains, withdrawal } = &pending.details;
            labels::set(&*self.kv, Kind::Transaction, &txid.to_string(), label)?;
            if let Some(it) = withdrawal {
                self.mark_sent(locked, pending.key(), txid.to_string(), it.amount_sat, it.fee_sat)?;
                self.gateways.charge_withdrawal(it.token.as_deref(), pending.key(), it.amount_sat + it.fee_sat);
                if it.has_rival {
                    self.wallet.mark_contested(txid);
                }
            }
            self.record_send(txid, drains.as_deref(), replaces);
            origins::record(&self.kv, txid, &pending.details);
            self.wallet.saw_unconfirmed(tx);
            self.wallet.release_coins(&pending.coins);
            if let Some(key) = key.clone() {
                if withdrawal.is_some() {
                    self.report_broadcast(&key.key, txid);
                }
                self.calls.queue().effect(key.stands_for(KeyKind::Transaction, txid.to_byte_array()));
            }
            for prefix in owners {
                // Random, because a key that a client has taken would fail the commit.
                let request = self.keys.get_secure_random_bytes();
                let key = format!("{prefix}bumped:{}", hex::encode(request));
                self.calls.queue().effect(Effect::PaymentKey {
                    key,
                    request,
                    payment_id: txid.to_byte_array(),
                    kind: KeyKind::Owner,
                });
            }
            let parent = parent.and_then(|parent| self.wallet.transaction(parent));
            self.broadcaster.broadcast_transactions(&Vec::from_iter(parent.iter().chain([tx])));
            pending.is_signed = true;
            pending.put(locked, &self.kv);
            Ok(())
        };
        block_in_place(|| self.calls.queue().with_state(store))
    }

    async fn commit_sent(&self, signed: &PendingSend) -> Result<(), Error> {
        self.calls.committed().await?;
        signed.delete(&self.kv);
        self.restore.witnessed().await;
        Ok(())
    }

    async fn give_up(&self, pending: &PendingSend, why: &str) -> Result<(), Error> {
        tracing::info!(txid = %pending.tx.compute_txid(), why, "gave up a transaction that was never sent");
        block_in_place(|| self.calls.queue().with_state(|locked| self.forget(locked, pending)));
        if pending.details.withdrawal.is_some() {
            // A client may refund it now, and an older copy of the database would still send it.
            self.restore.failed();
            // Under a hold, its caller hears a doubt instead of the refusal.
            self.restore.failures_witnessed().await?;
        }
        self.calls.committed().await
    }

    fn forget(&self, _: &CommitLock<'_>, pending: &PendingSend) {
        // One that has waited for approval keeps its reservation until its own record ends.
        if let (Some(it), Ok(None)) = (&pending.details.withdrawal, Withdrawal::get(&self.kv, pending.key())) {
            self.gateways.charge_withdrawal(it.token.as_deref(), pending.key(), 0);
        }
        self.wallet.abandon(&pending.tx, &pending.coins);
        pending.delete(&self.kv);
    }
}

/// A PSBT with reserved coins. Dropping this releases them, unless the transaction has become pending.
pub struct ReservedCoins<'a> {
    wallet: &'a Wallet,
    pub psbt: Psbt,
    coins: Vec<OutPoint>,
    kept: bool,
}

impl<'a> ReservedCoins<'a> {
    pub fn new(wallet: &'a Wallet, psbt: Psbt) -> Self {
        Self { wallet, coins: wallet.promised_to(&psbt.unsigned_tx), psbt, kept: false }
    }
}

impl Borrow<Psbt> for ReservedCoins<'_> {
    fn borrow(&self) -> &Psbt {
        &self.psbt
    }
}

impl Drop for ReservedCoins<'_> {
    fn drop(&mut self) {
        if !self.kept {
            self.wallet.abandon(&self.psbt.unsigned_tx, &self.coins);
        }
    }
}
