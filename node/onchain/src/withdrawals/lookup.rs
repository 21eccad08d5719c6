//! Answers `GetWithdrawal`: what has become of the withdrawal under an idempotency key.
//!
//! A client refunds after "failed" or "not found". Before either answer, the leader therefore:
//!
//! 1. stops or awaits the calls that gateways have taken in,
//! 2. searches the mempool for payments that its database lacks,
//! 3. waits until the signers would notice a database that lacks the failure.
//!
//! After a loss of commits, a missing key proves nothing, and the signers find an order only by its key and its payee. So
//! the lookup knows only what a repeated request has found out.

use std::{sync::Arc, time::Duration};

use bitcoin::{Txid, hashes::Hash};
use holdfast_commit::stored;
use holdfast_model::{KeyKind, KeyRow};
use holdfast_proto::{client_key::Rail, error::Error, node::v1};
use holdfast_requests::{
    calls::{
        idempotency::Key,
        key_use::{FOUND_WITHDRAWALS, FoundWithdrawal, Stored, record_name},
    },
    gateways::Spending,
};
use tokio::time::timeout;

use super::record::Withdrawal;
use crate::Onchain;

/// The namespace of the keys whose request was refused after a loss. The value is the time at which that was accepted.
const REFUSED: &str = "refused-withdrawals";
/// How long a lookup waits for a request that holds its key.
const PATIENCE: Duration = Duration::from_secs(10);

impl Onchain {
    pub async fn get_withdrawal(self: &Arc<Self>, request: v1::GetWithdrawalRequest) -> Result<v1::Withdrawal, Error> {
        self.calls.must_run()?;
        self.restore.admit()?;
        let key = Key::parse(&request.idempotency_key, &[])?;
        let key = key.ok_or_else(|| Error::misuse("idempotency_key", "is missing"))?;
        if let Some(found) = self.look_up(&key.key).await?.filter(|found| !is_failure(found)) {
            return Ok(found);
        }
        self.gateways.fence(Spending::Withdrawals, false).await?;
        self.must_have_searched().await?;
        let this = self.clone();
        let look_up = Box::pin(async move { this.look_up(&request.idempotency_key).await });
        let found = timeout(PATIENCE, self.calls.holding_key(Some(&key), look_up)).await.map_err(|_| busy())??;
        match found {
            Some(open) if !is_failure(&open) => Ok(open),
            failure => self.deny(&key.key, failure).await,
        }
    }

    /// Returns what is committed under the key.
    async fn look_up(&self, key: &str) -> Result<Option<v1::Withdrawal>, Error> {
        let used = self.calls.use_of(key).await?;
        let waited = Withdrawal::get(&self.kv, key)?.map(v1::Withdrawal::from);
        let with_state = |state: v1::WithdrawalState, rule: &str, reason: &str| v1::Withdrawal {
            idempotency_key: key.to_owned(),
            state: state.into(),
            rule: rule.to_owned(),
            reason: reason.to_owned(),
            ..waited.clone().unwrap_or_default()
        };
        let found = match used.stored {
            Stored::Done(row) => match row.kind {
                KeyKind::Transaction => {
                    Some(self.signed_withdrawal(key, Txid::from_byte_array(row.payment_id), waited).await?)
                }
                KeyKind::FailedWithdrawal if waited.is_none() => {
                    Some(with_state(v1::WithdrawalState::Failed, "denied", "it has failed more than 90 days ago"))
                }
                _ => waited,
            },
            Stored::Pending(_) => Some(with_state(v1::WithdrawalState::Pending, "", "it waits for the signers")),
            Stored::Found(found) => Some(self.signed_withdrawal(key, found.txid, waited).await?),
            Stored::Waited | Stored::Unused => waited,
        };
        self.calls.committed().await?;
        Ok(found)
    }

    async fn signed_withdrawal(
        &self,
        key: &str,
        first: Txid,
        waited: Option<v1::Withdrawal>,
    ) -> Result<v1::Withdrawal, Error> {
        let _held = self.settled.recall_versions(&[first]).await?;
        let v1::Withdrawal { token_id, create_time, sequence, .. } = waited.unwrap_or_default();
        Ok(v1::Withdrawal { token_id, create_time, sequence, ..self.progress(key, first)?.into() })
    }

    /// Answers with the key's `failure`, or that it is unknown, once a client may refund it.
    async fn deny(&self, key: &str, failure: Option<v1::Withdrawal>) -> Result<v1::Withdrawal, Error> {
        self.restore.final_failure(self.admit_withdrawal()).await?;
        let used = self.calls.use_of(key).await?;
        if let Some(failure) = failure {
            return self.restore.doubt_if_undecided().and(used.must_allow_refund()).map(|()| failure);
        }
        if matches!(
            used.stored,
            Stored::Waited | Stored::Pending(_) | Stored::Done(KeyRow { kind: KeyKind::Transaction, .. })
        ) {
            // A withdrawal has begun since the lookup.
            return Err(busy());
        }
        let mut view = self.restore.view();
        // A repeat that was refused since the loss has shown that the loss does not concern this key.
        let refused_after = stored::read_or_skip(&self.kv, REFUSED, &record_name(key), stored::be_u64);
        view.loss_accepted_ms.take_if(|loss| refused_after == Some(*loss));
        Err(used.not_found(Rail::Onchain, &view))
    }

    /// Remembers that a request was refused, and so that lost commits have not sent it.
    pub(super) fn note_refused(&self, key: &str) {
        if let Some(loss) = self.restore.loss_accepted_ms()
            && !key.is_empty()
        {
            self.kv.put(REFUSED, &record_name(key), loss.to_be_bytes().to_vec());
        }
    }

    /// Deletes the records of [`Self::note_refused`] once no loss is recent.
    pub(super) fn forget_refused(&self) {
        if self.restore.loss_accepted_ms().is_none() {
            self.kv.names(REFUSED).iter().for_each(|name| self.kv.stage_delete(REFUSED, name));
        }
    }

    /// Remembers the transaction that a repeated request has got, if the database has lost the request's key.
    ///
    /// The key gets no row. Only the signers know all versions of that transaction, so a repeat must still ask them.
    pub(super) async fn note_found(&self, key: Option<&Key>, txid: Txid) -> Result<(), Error> {
        let (Some(key), Some(_)) = (key, self.restore.loss_accepted_ms()) else { return Ok(()) };
        let found = FoundWithdrawal { request: key.request, txid };
        let is_new = match self.calls.use_of(&key.key).await?.stored {
            Stored::Unused | Stored::Waited => true,
            Stored::Found(before) => before != found,
            Stored::Pending(_) | Stored::Done(_) => false,
        };
        if is_new {
            // Cannot fail: it has only a text and numbers.
            self.kv.put(
                FOUND_WITHDRAWALS,
                &record_name(&key.key),
                serde_json::to_vec(&found).expect("it is valid JSON"),
            );
            self.report_broadcast(&key.key, txid);
        }
        Ok(())
    }
}

fn busy() -> Error {
    Error::unavailable("a request with this key is under way: ask again")
}

fn is_failure(withdrawal: &v1::Withdrawal) -> bool {
    withdrawal.state() == v1::WithdrawalState::Failed
}
