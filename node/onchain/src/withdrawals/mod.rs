//! Withdrawals on chain. Each is either refused before anything is signed, or paid exactly once, and no answer says
//! "failed" while it can still be paid.
//!
//! Every request, new or repeated, takes the same way while it holds its idempotency key:
//!
//! 1. `load` gathers the facts.
//! 2. `state` decides on the withdrawal's state. **Start reading there:** its table has each state and its answer.
//! 3. `attempt` sends one that nothing has paid. Any other gets the answer of its state.
//!
//! One whose order waits for approval gets a [`record`]. `approval` then continues it without its caller, and `ending`
//! cancels or fails it. After the broadcast, `fate` follows the transaction through its replacements.
//!
//! Clients follow a withdrawal by its key: `lookup` answers them, and [`events`] reports each step of its transaction.

mod approval;
mod attempt;
mod batch;
mod ending;
pub mod events;
pub mod fate;
mod load;
mod lookup;
pub(super) mod origins;
mod progress;
pub mod record;
pub(super) mod request;
mod state;
pub mod stranded;
pub mod unknown;

use std::sync::Arc;

use bitcoin::{Txid, hashes::Hash};
use holdfast_proto::{error::Error, node::v1};
use holdfast_requests::{
    calls::key_use::Stored,
    gateways::Submission,
    spend::{Permit, is_denial},
};
use lightning::chain::chaininterface::BroadcasterInterface;

use self::{
    fate::Versions,
    record::Withdrawal,
    request::{Request, response},
    state::{State, decide, no_denial},
};
use super::Onchain;

impl Onchain {
    /// Answers an operator's request.
    pub async fn send(
        self: &Arc<Self>,
        permit: Permit,
        request: v1::SendCoinsRequest,
    ) -> Result<v1::SendCoinsResponse, Error> {
        self.clone().withdraw(permit, request, None).await
    }

    /// Answers a request that a gateway has submitted, and charges its token.
    pub async fn submit(
        self: &Arc<Self>,
        permit: Permit,
        request: v1::SendCoinsRequest,
        submission: Submission,
    ) -> Result<v1::SendCoinsResponse, Error> {
        let submission = Arc::new(submission);
        // Each layer copies the future that it wraps, and so a debug build would overflow its stack.
        let withdraw = Box::pin(self.clone().withdraw(permit, request, Some(submission.clone())));
        self.gateways.withdraw(submission, withdraw).await
    }

    async fn withdraw(
        self: Arc<Self>,
        _: Permit,
        request: v1::SendCoinsRequest,
        submission: Option<Arc<Submission>>,
    ) -> Result<v1::SendCoinsResponse, Error> {
        self.calls.must_run()?;
        let request = self.parse_send(request)?;
        self.catch_up(&request.message.idempotency_key).await?;
        let (key, this) = (request.key.clone(), self.clone());
        let whole = Box::pin(async move {
            this.publish_failure(&request.message.idempotency_key).await?;
            let facts = this.load(&request).await?;
            let tied = facts.order.tie.as_ref().map(|tie| tie.coin);
            let answer = match decide(facts) {
                State::New => Box::pin(this.start(&request, submission.as_deref())).await,
                State::Lost { .. } => Box::pin(this.start(&request, submission.as_deref())).await.map_err(no_denial),
                state => this.answer(&request, state).await,
            };
            this.note_stranded(&request.message.idempotency_key, if answer.is_err() { tied } else { None });
            if answer.as_ref().is_err_and(is_denial) {
                this.note_refused(&request.message.idempotency_key);
            }
            answer
        });
        self.calls.holding_key(key.as_ref(), whole).await
    }

    /// Sends a withdrawal of which nothing is stored, or lets it wait for approval.
    async fn start(&self, request: &Request, submission: Option<&Submission>) -> Result<v1::SendCoinsResponse, Error> {
        if let Some(submission) = submission {
            // An old image must notice a lost withdrawal before a token's refusal tells its client to refund.
            self.must_have_searched().await?;
            self.gateways.admit_withdrawal(submission).await?;
        }
        let sent = self.send_now(request, submission.and_then(Submission::token), None).await;
        let key = &request.message.idempotency_key;
        if Withdrawal::get(&self.kv, key)?.is_none() {
            return sent;
        }
        self.publish_failure(key).await?;
        self.answer(request, decide(self.load_stored(request).await?)).await
    }

    /// Gives the answer of a state in which the request begins nothing.
    async fn answer(&self, request: &Request, state: State) -> Result<v1::SendCoinsResponse, Error> {
        let answer = match state {
            State::Sent { first, paying } => {
                let _held = self.settled.recall_versions(&[first, paying]).await?;
                self.note_found(request.key.as_ref(), first).await?;
                self.sent_before(request, first, paying)
            }
            State::Waiting(record) if request.message.send_when_approved => {
                Ok(v1::SendCoinsResponse { waiting: Some((*record).into()), ..Default::default() })
            }
            State::Waiting(record) => Err(record.error()),
            State::Failed(error) => match &request.key {
                Some(key) => self.calls.use_of(&key.key).await?.must_allow_refund().and(Err(error)),
                None => Err(error),
            },
            State::Pending(error) | State::Beaten(error) | State::Undecided(error) => return Err(error),
            State::Taken => Err(Box::pin(self.key_conflict(&request.message.idempotency_key)).await?),
            State::New | State::Lost { .. } | State::Failing => {
                return Err(Error::unavailable("the withdrawal has just changed: repeat the call"));
            }
        };
        // The facts may be newer than the last commit.
        self.calls.committed().await?;
        answer
    }

    /// Returns the error for a request whose key belongs to another.
    async fn key_conflict(&self, key: &str) -> Result<Error, Error> {
        let mut used = self.calls.use_of(key).await?;
        if let Stored::Done(row) = used.stored
            && let first = Txid::from_byte_array(row.payment_id)
            && self.is_send(first)
        {
            let _held = self.settled.recall_versions(&[first]).await?;
            if self.paying(first).is_err_and(|error| is_denial(&error)) {
                used.note_double_spent();
            }
        }
        Ok(used
            .conflict()
            .unwrap_or_else(|| Error::unavailable("the use of this key has just changed: repeat the call")))
    }

    /// Broadcasts the transaction again, in case it never reached the network.
    fn sent_before(&self, request: &Request, first: Txid, paying: Txid) -> Result<v1::SendCoinsResponse, Error> {
        let Versions { paying: tx, fee, own } = self.versions_up_to(first, paying)?;
        if !self.wallet.knows(paying) || self.wallet.is_unconfirmed(paying) {
            self.broadcaster.broadcast_transactions(&[&tx]);
        }
        let first_txid = if paying == first { String::new() } else { first.to_string() };
        Ok(v1::SendCoinsResponse { first_txid, ..response(&tx, fee, request.payees.paid_sat(&own)) })
    }
}
