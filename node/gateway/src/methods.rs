//! Admits a call and runs its handler. gRPC and REST both end here, with a request in protobuf's encoding.

use std::{
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use futures::{FutureExt, StreamExt, future::BoxFuture, stream::BoxStream};
use holdfast_client::Patience;
use holdfast_proto::roles::OperatorRole;
use hyper::{HeaderMap, body::Bytes, header::HeaderName};
use prost::Message;
use prost_reflect::MethodDescriptor;
use tokio::{
    sync::{OwnedSemaphorePermit, SemaphorePermit, mpsc},
    task::JoinSet,
};
use tonic::{Code, Status};

use crate::{
    gateway::{Call, Gateway},
    lnd::keys::refuse_key,
    pace::Queue,
    tickets::{Spending, Ticket},
};

/// In bytes, as protobuf or as JSON.
pub const LARGEST_REQUEST: usize = 1 << 20;
/// Roughly what it takes to write a message of a subscription as JSON, and to send it.
const MESSAGE_PRICE: Duration = Duration::from_micros(100);
/// The same for a whole call. Some never reach the leader, so nothing else paces them.
const CALL_PRICE: Duration = Duration::from_micros(500);

pub struct Method {
    pub api: Api,
    pub descriptor: MethodDescriptor,
    pub role: OperatorRole,
    /// A reader waits for such a call before they hear that a payment or a withdrawal has failed, or is unknown.
    pub spends: Option<Spending>,
    /// Such as `GET /v1/invoice/{r_hash_str}`.
    pub routes: &'static [&'static str],
    pub handler: Handler,
    /// Puts an error of the handler in the terms of this API.
    pub status: fn(Status) -> Status,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Api {
    Lnd,
    Holdfast,
}

pub type Handler = Box<dyn Fn(Call, Bytes, Answers) -> BoxFuture<'static, Result<(), Status>> + Send + Sync>;

/// What a client sends while the call runs.
pub type Replies = BoxStream<'static, Result<Bytes, Status>>;

/// Where a handler puts its answers.
pub struct Answers(mpsc::Sender<Result<Bytes, Status>>, Queue, Mutex<Option<Replies>>);

impl Answers {
    /// Runs a handler of a stream to its end, and returns its last answer.
    pub async fn last<A: Message + Default, F>(handle: impl FnOnce(Self) -> F) -> Result<A, Status>
    where
        F: Future<Output = Result<(), Status>>,
    {
        let (sender, mut receiver) = mpsc::channel(1);
        let read = async {
            let mut last = None;
            while let Some(answer) = receiver.recv().await {
                last = Some(answer);
            }
            last
        };
        let (ended, last): (_, Option<Result<Bytes, Status>>) =
            tokio::join!(handle(Self(sender, Queue::default(), Mutex::default())), read);
        ended?;
        let last = last.transpose()?.and_then(|last| A::decode(last).ok());
        last.ok_or_else(|| Status::internal("the call has ended without an answer"))
    }

    /// Waits while the client does not read. If it has gone, the handler is about to be dropped.
    pub async fn send(&self, answer: &impl Message) {
        self.send_encoded(answer.encode_to_vec().into()).await;
    }

    pub async fn send_encoded(&self, answer: Bytes) {
        self.1.pay(MESSAGE_PRICE).await;
        let _ = self.0.send(Ok(answer)).await;
    }
}

pub fn unary<Q, A, F>(handle: fn(Call, Q) -> F) -> Handler
where
    Q: Message + Default + 'static,
    A: Message + 'static,
    F: Future<Output = Result<A, Status>> + Send + 'static,
{
    Box::new(move |call, request, answers| {
        let answer = async move {
            answers.send(&handle(call, decode(request)?).await?).await;
            Ok(())
        };
        answer.boxed()
    })
}

pub fn streaming<Q, F>(handle: fn(Call, Q, Answers) -> F) -> Handler
where
    Q: Message + Default + 'static,
    F: Future<Output = Result<(), Status>> + Send + 'static,
{
    Box::new(move |call, request, answers| async move { handle(call, decode(request)?, answers).await }.boxed())
}

/// For a call that streams in both directions.
pub fn conversing<F>(handle: fn(Call, Replies, Answers) -> F) -> Handler
where
    F: Future<Output = Result<(), Status>> + Send + 'static,
{
    Box::new(move |call, _, mut answers| {
        let replies = answers.2.get_mut().ok().and_then(Option::take);
        let one_way = || Status::invalid_argument("this call needs gRPC or a WebSocket");
        async move { handle(call, replies.ok_or_else(one_way)?, answers).await }.boxed()
    })
}

pub fn decode<Q: Message + Default>(request: Bytes) -> Result<Q, Status> {
    Q::decode(request).map_err(|error| Status::invalid_argument(error.to_string()))
}

/// A call whose token is good. Its request is not read yet.
pub struct Admitted {
    method: &'static Method,
    call: Call,
    turn: Option<SemaphorePermit<'static>>,
    replies: Mutex<Option<Replies>>,
}

impl Method {
    /// The call counts against its token's limit until the permit is dropped.
    pub async fn admit(
        &'static self,
        gateway: &Arc<Gateway>,
        headers: &HeaderMap,
    ) -> Result<(Admitted, OwnedSemaphorePermit), Status> {
        let ticket = gateway.tickets.issue(self.spends);
        let now = Instant::now();
        let arrival = (now, gateway.clock.before(now, Default::default()));
        let admitted = gateway.access.admit(headers, self.descriptor.name(), self.role).await;
        let admitted =
            admitted.and_then(|admitted| refuse_key(self, headers.keys().map(HeaderName::as_str)).map(|()| admitted));
        let (token, open) =
            admitted.inspect_err(|status| gateway.metrics.answered(&self.descriptor, status.code(), None))?;
        // LND's clients have no idempotency key with which they could ask again.
        let patience = if self.api == Api::Lnd && self.role >= OperatorRole::Spend {
            Patience::UntilCertain
        } else {
            Patience::Limited
        };
        ticket.await_body();
        let is_subscription = self.is_subscription();
        let call = Call {
            gateway: gateway.clone(),
            token: Arc::new(token),
            patience,
            arrival,
            ticket,
            is_subscription,
            key_flaw: None,
        };
        Ok((Admitted { method: self, call, turn: self.turn().await?, replies: Mutex::default() }, open))
    }

    /// A stream that moves no money, and that its client can open again at another gateway.
    pub fn is_subscription(&self) -> bool {
        self.descriptor.is_client_streaming()
            || self.descriptor.is_server_streaming() && self.role < OperatorRole::Spend
    }
}

impl Admitted {
    pub fn with_replies(self, replies: Replies) -> Self {
        Self { replies: Mutex::new(Some(replies)), ..self }
    }

    pub fn ticket(&self) -> &Ticket {
        &self.call.ticket
    }

    /// Paces the writing of a large answer, which fills memory while it waits.
    pub fn writing(&self) -> Queue {
        self.call.gateway.pace.bulk.of(&self.call.token).apart()
    }

    /// Runs the handler until it ends, or the stream is dropped. So a request whose client has gone is not sent to the
    /// node later, when the client may have concluded that it was never made.
    ///
    /// The handler has a task of its own. Otherwise, a client that stops reading would freeze it with a lock in its hand.
    pub fn run(self, request: Bytes) -> BoxStream<'static, Result<Bytes, Status>> {
        let Self { method, call, turn, replies } = self;
        call.ticket.note_body();
        let (sender, mut receiver) = mpsc::channel(1);
        let mut task = JoinSet::new();
        task.spawn(async move {
            let (began, gateway, token) = (Instant::now(), call.gateway.clone(), call.token.clone());
            let _counted = gateway.metrics.open();
            let mut queue = gateway.pace.messages.of(&token);
            // A subscription must begin at once, or it could miss an event. It pays for each message instead.
            if !method.is_subscription() {
                std::mem::take(&mut queue).pay(CALL_PRICE).await;
            }
            let result = tokio::select! {
                result = (method.handler)(call, request, Answers(sender.clone(), queue, replies)) => result,
                () = gateway.access.ended(&token), if method.is_subscription() => {
                    Err(Status::unauthenticated("verification failed: the macaroon has expired or was revoked"))
                }
                () = gateway.stopping.cancelled(), if method.is_subscription() => {
                    Err(Status::unavailable("this gateway is shutting down: subscribe again"))
                }
            };
            let result = result.map_err(method.status);
            let (name, code) = (method.descriptor.name(), result.as_ref().map_or_else(Status::code, |()| Code::Ok));
            gateway.metrics.answered(&method.descriptor, code, (!method.is_subscription()).then(|| began.elapsed()));
            // Not the message, which can quote the request.
            match method.role >= OperatorRole::Spend {
                true => tracing::info!(method = name, token = token.id, ?code, "answered"),
                false => tracing::debug!(method = name, token = token.id, ?code, "answered"),
            }
            if let Err(status) = result {
                let _ = sender.send(Err(status)).await;
            }
        });
        let answers = futures::stream::poll_fn(move |context| {
            let _end_with_the_stream = (&task, &turn);
            receiver.poll_recv(context)
        });
        answers.boxed()
    }
}
