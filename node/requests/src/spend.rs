//! The one place that can refuse a request that spends.
//!
//! A client refunds its customer after a refusal, so a refusal must mean that nothing has left and nothing can. The code
//! for payments, withdrawals and fundings cannot know that. For example, the wallet of a restored database may lack the
//! coins precisely because the request was paid. So its errors only *propose* a refusal, and [`Requests::spend`] decides:
//!
//! 1. It admits the request, unless the node is [held](crate::restore) or the request is in [quarantine](crate::quarantine).
//! 2. It runs the work with a [`Permit`]. Each function that begins to spend for a caller takes one, and nothing else makes one.
//! 3. If records may be lost, it turns a refusal into an [`Error::MayBeDone`].
//!
//! A gateway's call also waits until its failure is [final](Restore::final_failure), and so do lookups and withdrawals that
//! fail without a caller. An operator's failed Lightning payment does not wait.
//!
//! The work itself must [stop the other copies](crate::gateways::Gateways::deny) of a call that it declines, because only
//! it holds the key's turn or the commit queue's mutex. `tests/answers.rs` has each answer for each caller.

use std::sync::Arc;

use holdfast_commit::queue::CommitQueue;
use holdfast_proto::{error::Error, node::v1, rule::Rule};

use crate::{
    calls::committed,
    quarantine::{Quarantine, Suspect, trail::blamed},
    restore::{Restore, may_be_done},
};

/// Admits the requests whose result the caller books, and decides what the caller hears.
pub struct Requests {
    queue: Arc<CommitQueue>,
    restore: Arc<Restore>,
    quarantine: Arc<Quarantine>,
}

impl Requests {
    pub fn new(queue: Arc<CommitQueue>, restore: Arc<Restore>, quarantine: Arc<Quarantine>) -> Self {
        Self { queue, restore, quarantine }
    }

    /// Runs a request that spends. Its caller hears a refusal only if no lost record can have carried it out.
    pub async fn spend<T, F>(&self, request: Suspect, work: impl FnOnce(Permit) -> F) -> Result<T, Error>
    where
        F: Future<Output = Result<T, Error>>,
    {
        // Each layer copies the future that it wraps, and so a debug build would overflow its stack.
        let work = Box::pin(async move { work(Permit(())).await });
        self.record(request, work).await.map_err(|error| self.restore.doubt_refusal(error))
    }

    /// Runs [`Self::spend`] for a gateway's `Submit`. A failure waits until it is final, and a refusal by a rule is part of
    /// the answer.
    pub async fn spend_for_gateway<F>(
        &self,
        request: Suspect,
        work: impl FnOnce(Permit) -> F,
    ) -> Result<v1::SubmitResponse, Error>
    where
        F: Future<Output = Result<v1::SubmitResponse, Error>>,
    {
        let submitted = move |permit| async move {
            let outcome = work(permit).await.map_err(|error| self.restore.doubt_refusal(error));
            if outcome.as_ref().map_or_else(is_denial, has_failed) {
                self.restore.final_failure(async { Ok(()) }).await?;
            }
            match outcome {
                Err(Error::Refused { rule, why: reason }) => {
                    Ok(v1::SubmitResponse { refusal: Some(v1::SubmitRefusal::new(rule, reason)), ..Default::default() })
                }
                answer => answer,
            }
        };
        self.spend(request, submitted).await
    }

    /// Runs a lookup of a request that spends. A client refunds after its "not found" too.
    pub async fn look_up<T>(&self, work: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
        let doubt = |error| self.restore.doubt_refusal(error);
        self.admit().await.map_err(doubt)?;
        work.await.map_err(doubt)
    }

    /// Runs a request whose result the caller books. An old copy of the database would do it a second time, so it refuses.
    pub async fn record<T>(&self, request: Suspect, work: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
        self.admit().await?;
        self.quarantine.must_admit(&request)?;
        blamed(request, work).await.inspect(|_| self.restore.changed())
    }

    /// Fails while the node is held, or still listens to its peers after a moment.
    pub async fn admit(&self) -> Result<(), Error> {
        let admitted = self.restore.admit_soon().await;
        if self.restore.has_only_unknown_payment() {
            // A deposed leader does not know the payments of the next one. It must send its caller there.
            committed(&self.queue).await?;
        }
        admitted
    }
}

/// Proves that [`Requests::spend`] has admitted the request, and will check its answer.
pub struct Permit(());

#[cfg(feature = "testing")]
impl Permit {
    /// For tests that call one part of the node directly.
    pub fn for_test() -> Self {
        Self(())
    }
}

impl Restore {
    /// Waits until a client may refund the failures that were [noted](Self::failed) so far.
    ///
    /// The signers must first record the database's progress, because an older copy of it could still pay. Their answer
    /// may tell that this node is such a copy itself, and so may a `search` for lost payments. A hold then gives a doubt.
    pub async fn final_failure(&self, search: impl Future<Output = Result<(), Error>>) -> Result<(), Error> {
        self.confirm_failures(search).await.map_err(|error| self.doubt_refusal(error))
    }

    /// Like [`Self::final_failure`], but a hold stays a refusal. Only `Fence` answers so, because it spends nothing.
    pub async fn confirm_failures(&self, search: impl Future<Output = Result<(), Error>>) -> Result<(), Error> {
        self.failures_witnessed().await?;
        search.await?;
        self.admit()
    }

    /// Turns a proposed refusal into a doubt if records may be lost. Only work that has no caller, and so no
    /// [`Requests::spend`] around it, must call this itself.
    ///
    /// Signers that have lost records cannot tell whether the database has too, and they may learn of an old image
    /// before the leader does. The node may also have become held during the work.
    pub fn doubt_refusal(&self, error: Error) -> Error {
        match error {
            // A request in quarantine may have been committed before it crashed the node.
            Error::Refused { rule: rule @ (Rule::DatabaseBehind | Rule::Quarantine), why } => {
                Error::MayBeDone { rule, why }
            }
            Error::Refused { rule: rule @ Rule::GuardBehind, why } => {
                Error::may_be_done(rule, format!("the signers cannot tell whether this was carried out before: {why}"))
            }
            error if error.is_refusal() => self.why_held().map_or(error, may_be_done),
            error => error,
        }
    }
}

/// Whether the client will conclude from this error that its call pays nothing.
pub fn is_denial(error: &Error) -> bool {
    // Only the gateway hears of a late call, and may find that it came in time.
    error.is_refusal() && !matches!(error, Error::Refused { rule: Rule::Late, .. })
}

fn has_failed(answer: &v1::SubmitResponse) -> bool {
    answer.failed_part.is_some() || answer.payment.as_ref().is_some_and(|it| it.status() == v1::PaymentStatus::Failed)
}
