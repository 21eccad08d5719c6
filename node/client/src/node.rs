//! Makes calls on whichever replica leads.

use std::{sync::Arc, time::Duration};

use holdfast_orders::{LIFETIME, What, terms};
use holdfast_proto::{
    error::Error,
    node::{self, v1},
};
use tokio::{
    sync::{Mutex, OnceCell},
    time::{Instant, sleep},
};
use tonic::{Response, Status};

use crate::{
    failure::{Cause, Failure, Problem},
    replicas::{Answer, Client, Replicas, Seen},
};

const LOOK_AGAIN_AFTER: Duration = Duration::from_millis(100);

/// A node, whichever of its replicas leads. All calls share one connection.
#[derive(Debug)]
pub struct Node {
    replicas: Replicas,
    patience: Duration,
    /// The result of the last search, and when it ended.
    found: Mutex<Option<(Instant, Found)>>,
    node_id: OnceCell<Vec<u8>>,
}

type Found = Result<Arc<Answer>, Cause>;

/// How long to look for a leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Patience {
    /// For the time that [`Node::new`] was given.
    Limited,
    /// The same, but for ever once the call may have been carried out.
    UntilCertain,
}

impl Node {
    /// A call gives up if it finds no leader for `patience`.
    pub fn new(replicas: Replicas, patience: Duration) -> Self {
        Self { replicas, patience, found: Mutex::default(), node_id: OnceCell::new() }
    }

    pub fn replicas(&self) -> &Replicas {
        &self.replicas
    }

    /// Sends `request` to the leader, and to the next one if the answer is lost. A request that creates something or
    /// moves money must have an idempotency key.
    pub async fn call<Q: Clone, A, F>(&self, request: &Q, call: impl Fn(Client, Q) -> F) -> Result<A, Failure>
    where
        F: Future<Output = Result<Response<A>, Status>>,
    {
        let answer = self.on_leader(Patience::Limited, |leader| call(leader.client(), request.clone())).await?;
        Ok(answer.into_inner())
    }

    /// Like [`Self::call`], for any work.
    pub async fn on_leader<A, F>(&self, patience: Patience, work: impl Fn(Arc<Answer>) -> F) -> Result<A, Failure>
    where
        F: Future<Output = Result<A, Status>>,
    {
        let mut ends = Instant::now() + self.patience;
        let (mut may_be_done, mut failed) = (false, None);
        loop {
            let cause = match self.leader(failed.take()).await {
                Ok(leader) => {
                    let sent = Instant::now();
                    let status = match work(leader.clone()).await {
                        Ok(answer) => return Ok(answer),
                        Err(status) => status,
                    };
                    let endpoint = leader.endpoint.clone();
                    let cause = Cause::Replica { problem: Problem::of_call(status.clone(), &endpoint), endpoint };
                    match Error::from(status.clone()) {
                        // The leader has waited already, and the peer may be away for hours.
                        Error::Unavailable { retry_after_ms, .. } if retry_after_ms >= node::LONG_RETRY_MS => {
                            return Err(Failure { cause, may_be_done: true });
                        }
                        // A retry may succeed, at another replica or at this one.
                        Error::Unavailable { .. } | Error::StaleTerm { .. } => {}
                        Error::MayBeDone { .. } | Error::Internal(_) => {
                            return Err(Failure { cause, may_be_done: true });
                        }
                        Error::Refused { .. } => return Err(Failure { cause, may_be_done }),
                        Error::Misuse { .. } | Error::NotFound(_) | Error::AlreadyExists(_) => return Err(cause.into()),
                    }
                    // Even a replica that has answered may have lost the lead or the database after the work.
                    may_be_done = true;
                    if status.details().is_empty() {
                        // The connection broke. The time is for finding a leader, and we had one until now.
                        ends += sent.elapsed();
                    }
                    failed = Some(leader);
                    cause
                }
                Err(cause) => cause,
            };
            let is_late = Instant::now() >= ends && !(may_be_done && patience == Patience::UntilCertain);
            if is_late || waiting_is_useless(&cause, failed.is_some()) {
                return Err(Failure { cause, may_be_done });
            }
            sleep(LOOK_AGAIN_AFTER).await;
        }
    }

    /// Describes the node as its leader knows it.
    pub async fn info(&self) -> Result<v1::GetInfoResponse, Failure> {
        let ask = |leader: Arc<Answer>| async move {
            let info = leader.client().get_info(v1::GetInfoRequest {}).await?.into_inner();
            if info.leading { Ok(info) } else { Err(node::status(Error::unavailable("it no longer leads"))) }
        };
        self.on_leader(Patience::Limited, ask).await.map_err(|failure| failure.cause.into())
    }

    /// Returns the field `order` of a request. Build `what` from what your payee has sent you, and never from an answer
    /// of the node.
    pub async fn sign_order(&self, what: What) -> Result<Vec<u8>, Status> {
        let signed = holdfast_orders::sign(&self.replicas.credentials, self.node_id().await?, LIFETIME, what);
        signed.map_err(node::status)
    }

    /// Like [`Self::sign_order`], for a channel, a fee or a message.
    pub async fn sign_terms(&self, order: terms::Order) -> Result<Vec<u8>, Status> {
        terms::sign(&self.replicas.credentials, self.node_id().await?, LIFETIME, order).map_err(node::status)
    }

    /// Orders are then for the pinned node, whichever one a replica names.
    pub fn pinned(self, pins: Option<&crate::Pins>) -> Self {
        Self { node_id: OnceCell::new_with(pins.map(|pins| pins.node_id().serialize().to_vec())), ..self }
    }

    /// Asks the leader only the first time.
    pub async fn node_id(&self) -> Result<&[u8], Status> {
        if let Some(node_id) = self.node_id.get() {
            return Ok(node_id);
        }
        let node_id = hex::decode(self.info().await.map_err(|failure| failure.status())?.node_id);
        let node_id = node_id.map_err(|error| node::status(Error::Internal(format!("the node's id: {error}"))))?;
        Ok(self.node_id.get_or_init(|| std::future::ready(node_id)).await)
    }

    /// The replica that has led at the last search, unless a search is under way.
    pub fn last_leader(&self) -> Option<Arc<Answer>> {
        self.found.try_lock().ok()?.as_ref()?.1.as_ref().ok().cloned()
    }

    /// The known leader, unless that is the one that has `failed`. All waiting calls share one search.
    async fn leader(&self, failed: Option<Arc<Answer>>) -> Found {
        let mut found = self.found.lock().await;
        match &*found {
            Some((_, Ok(leader))) if !failed.is_some_and(|failed| Arc::ptr_eq(&failed, leader)) => {
                return Ok(leader.clone());
            }
            Some((at, Err(cause))) if at.elapsed() < LOOK_AGAIN_AFTER => return Err(cause.clone()),
            _ => *found = None,
        }
        let result = self.replicas.look(true).await.and_then(|seen| match seen.last() {
            Some(Seen { answer: Ok(answer), .. }) if answer.leader.leading => Ok(Arc::new(answer.clone())),
            _ => Err(Cause::NoLeader(seen)),
        });
        *found = Some((Instant::now(), result.clone()));
        result
    }
}

/// Waiting does not repair a certificate, nor a role.
fn waiting_is_useless(cause: &Cause, is_of_call: bool) -> bool {
    match cause {
        Cause::Replica { problem, .. } => !is_of_call || matches!(problem, Problem::Certificate(_)),
        Cause::NoLeader(seen) => {
            let mut answers =
                seen.iter().map(|seen| &seen.answer).filter(|it| it.as_ref().err().is_none_or(Problem::is_answer));
            answers.clone().next().is_some() && answers.all(|answer| matches!(answer, Err(Problem::Certificate(_))))
        }
    }
}
