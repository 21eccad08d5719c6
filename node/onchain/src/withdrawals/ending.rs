//! Lists and ends the withdrawals that have waited for approval.
//!
//! Each ends once, under the commit queue's mutex. So one commit has its last state, its token's charge and, if it was
//! sent, its transaction. A cancellation needs no turn: it stops a withdrawal until that is pending at the signers.
//!
//! A client may refund a failure, and an older copy of the database would still send it. So a failure has three steps,
//! which any leader continues:
//!
//! 1. The record gets its rule, which stops it. Clients still see it open.
//! 2. The signers record the database's progress. Only then does the state change, with its event.
//! 3. The signers drop its orders, and its request is deleted.

use std::{sync::Arc, time::Duration};

use holdfast_commit::queue::CommitLock;
use holdfast_proto::{error::Error, node::v1, rule::Rule};
use holdfast_requests::{
    calls::{key_use::Stored, pending::PendingSend},
    clock::unix_now,
};
use tokio::{task::block_in_place, time::sleep};

use super::{
    batch::show_all,
    record::{Status, WaitingWithdrawal, Withdrawal},
    request::order,
};
use crate::Onchain;

/// Every replica holds the records in memory.
const KEPT_S: u64 = 90 * 24 * 3600;

impl Onchain {
    pub async fn withdrawals(&self, only_open: bool) -> Result<Vec<v1::Withdrawal>, Error> {
        let all = block_in_place(|| if only_open { Withdrawal::open(&self.kv) } else { Withdrawal::all(&self.kv) })?;
        self.calls.committed().await?;
        Ok(all.into_iter().map(Into::into).collect())
    }

    pub async fn cancel_withdrawal(
        self: &Arc<Self>,
        request: v1::CancelWithdrawalRequest,
    ) -> Result<v1::Withdrawal, Error> {
        self.calls.must_run()?;
        let key = &request.idempotency_key;
        // A leader of version 0.3 sends a repeated request, and leaves its record open.
        if !matches!(self.calls.use_of(key).await?.stored, Stored::Done(_)) {
            self.change_withdrawal(key, |it| it.fail(Rule::Cancelled, "the withdrawal was cancelled"))?;
        }
        let used = self.calls.use_of(key).await?;
        if let Stored::Pending(pending) = &used.stored
            && !pending.is_signed
        {
            return Err(pending.error());
        }
        self.publish_failure(key).await?;
        let found = Withdrawal::get(&self.kv, key)?;
        self.calls.committed().await?;
        let ended: v1::Withdrawal = match found {
            Some(it) if it.state == Status::Unknown => return Err(it.error()),
            Some(it) if it.is_open() => {
                return Err(Error::unavailable("the withdrawal has just changed: repeat the call"));
            }
            Some(it) => it.into(),
            // A client may refund after "not found", so this needs all the checks of a lookup.
            None => Box::pin(self.get_withdrawal(v1::GetWithdrawalRequest { idempotency_key: key.clone() })).await?,
        };
        match ended.state() {
            v1::WithdrawalState::Failed => used.must_allow_refund().map(|()| ended),
            v1::WithdrawalState::Sent => {
                Err(Error::refused(Rule::AlreadySent, "it is too late: repeat the request to see its transaction"))
            }
            _ => Err(Error::unavailable("the withdrawal has no outcome yet: look it up by its key")),
        }
    }

    /// Step 2. Does nothing unless the withdrawal is failing.
    pub(super) async fn publish_failure(&self, key: &str) -> Result<(), Error> {
        let failing = || Withdrawal::get(&self.kv, key).map(|found| found.filter(Withdrawal::is_failing));
        if failing()?.is_none() {
            return Ok(());
        }
        self.calls.committed().await?;
        self.restore.failed();
        self.restore.final_failure(self.must_have_searched()).await?;
        // Only a leader of version 0.3 can have used the key of an open record.
        let used_for = self.calls.reader().payment_key(key).await?.map(|known| hex::encode(known.request));
        block_in_place(|| {
            self.calls.queue().with_state(|locked| {
                let Some(it) = failing()? else { return Ok(()) };
                if used_for.is_none() {
                    self.calls.queue().effect(it.close_key());
                }
                self.store_withdrawal(
                    locked,
                    &if used_for.as_ref() == Some(&it.request) {
                        let reason = "an earlier release has sent it: repeat the request to see its transaction".into();
                        Withdrawal { state: Status::Unknown, rule: String::new(), reason, ..it }
                    } else {
                        Withdrawal { state: Status::Failed, ..it }
                    },
                );
                Ok(())
            })
        })
    }

    /// Step 3.
    pub(super) async fn drop_orders(&self, key: &str) -> Result<(), Error> {
        let Some(WaitingWithdrawal { request, .. }) = WaitingWithdrawal::get(&self.kv, key)? else { return Ok(()) };
        self.calls.must_sign()?;
        let payees = request.more_payouts.len() as u32 + 1;
        show_all(0..payees, |index| self.calls.drop_order(order(&request, index))).await?;
        block_in_place(|| self.calls.queue().with_state(|locked| WaitingWithdrawal::delete(locked, &self.kv, key)));
        Ok(())
    }

    /// Runs until dropped.
    pub async fn keep_pruning_withdrawals(self: Arc<Self>) {
        loop {
            sleep(Duration::from_secs(3600)).await;
            if let Err(error) = self.prune_withdrawals().await {
                tracing::warn!(%error, "cannot delete the records of old withdrawals");
            }
        }
    }

    /// Deletes the old records whose key answers a repeated request without them.
    pub async fn prune_withdrawals(&self) -> Result<(), Error> {
        for it in block_in_place(|| Withdrawal::all(&self.kv))? {
            if matches!(it.state, Status::Sent | Status::Failed)
                && it.created_ms / 1000 + KEPT_S < unix_now()
                && self.calls.reader().payment_key(&it.key).await?.is_some()
            {
                block_in_place(|| self.calls.queue().with_state(|locked| it.prune(locked, &self.kv)));
            }
        }
        Ok(())
    }

    /// Sends none of those that wait, because lost commits may have ended them. An old image has run before anybody
    /// noticed the loss, so it may also have stopped one that those commits have sent.
    pub fn give_up_withdrawals(&self, locked: &CommitLock<'_>, open: Vec<Withdrawal>, was_old_image: bool) {
        let reason = "the database has lost commits that may have sent it: see `holdfast-signer journal`";
        for it in open.into_iter().filter(|it| it.may_be_sent() || was_old_image) {
            let unknown = Withdrawal { state: Status::Unknown, rule: String::new(), reason: reason.into(), ..it };
            self.store_withdrawal(locked, &unknown);
        }
    }

    /// Ends the wait of the withdrawal under this key, if there is one.
    pub(crate) fn mark_sent(
        &self,
        locked: &CommitLock<'_>,
        key: &str,
        txid: String,
        amount_sat: i64,
        fee_sat: i64,
    ) -> Result<(), Error> {
        let Some(it) = Withdrawal::get(&self.kv, key)?.filter(Withdrawal::may_be_sent) else { return Ok(()) };
        self.store_withdrawal(
            locked,
            &Withdrawal { state: Status::Sent, reason: String::new(), txid, amount_sat, fee_sat, ..it },
        );
        Ok(())
    }

    /// Does nothing unless a withdrawal waits under the key, and is not pending at the signers.
    pub(super) fn change_withdrawal(&self, key: &str, change: impl FnOnce(&mut Withdrawal)) -> Result<(), Error> {
        block_in_place(|| {
            self.calls.queue().with_state(|locked| {
                if let Some(mut it) = Withdrawal::get(&self.kv, key)?.filter(Withdrawal::may_be_sent)
                    && !PendingSend::exists(&self.kv, key)
                {
                    change(&mut it);
                    self.store_withdrawal(locked, &it);
                }
                Ok(())
            })
        })
    }

    fn store_withdrawal(&self, locked: &CommitLock<'_>, it: &Withdrawal) {
        it.put(locked, &self.kv);
        if it.is_open() {
            return;
        }
        tracing::info!(key = ?it.key, state = ?it.state, reason = it.reason, "a withdrawal has ended its wait");
        if it.state != Status::Failed {
            WaitingWithdrawal::delete(locked, &self.kv, &it.key);
        }
        let cost_sat = if it.state == Status::Failed { 0 } else { it.amount_sat + it.fee_sat };
        self.gateways.charge_withdrawal(it.token.as_deref(), &it.key, cost_sat);
        // An older copy of the database would send it.
        self.restore.changed();
    }
}
