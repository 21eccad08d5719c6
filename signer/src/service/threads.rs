//! Answers the calls that come over the network, on threads that may block.

use std::sync::Arc;

use holdfast_ops::trace;
use holdfast_proto::{error::Error, identity::Identity, tls};
use tokio::{sync::Semaphore, task};
use tonic::{Request, Response, Status};
use tracing::Span;

use super::{method::Kind, signer::SignerCore};

/// How many calls are answered at once. Each occupies a thread while it waits for the disk.
const CALLS_AT_ONCE: usize = 64;
/// Like [`CALLS_AT_ONCE`], for calls that need the token, so that channels still move when it hangs.
const TOKEN_CALLS_AT_ONCE: usize = 32;

pub(super) struct Threads {
    core: Arc<SignerCore>,
    calls: Arc<Semaphore>,
    token_calls: Arc<Semaphore>,
}

impl Threads {
    pub(super) fn new(core: Arc<SignerCore>) -> Self {
        let [calls, token_calls] = [CALLS_AT_ONCE, TOKEN_CALLS_AT_ONCE].map(|most| Arc::new(Semaphore::new(most)));
        Self { core, calls, token_calls }
    }

    pub(super) async fn answer<Q, A>(
        &self,
        name: &'static str,
        kind: Kind,
        request: Request<Q>,
        answer: fn(&SignerCore, &Identity, Q) -> Result<A, Error>,
    ) -> Result<Response<A>, Status>
    where
        Q: Send + 'static,
        A: Send + 'static,
    {
        let caller = tls::peer_identity(&request)?;
        let span = span_of(name, &request);
        let places = if kind == Kind::Token { &self.token_calls } else { &self.calls };
        // The semaphore is never closed.
        let permit = Arc::clone(places).acquire_owned().await.map_err(|_| Status::unavailable("shutting down"))?;
        let core = Arc::clone(&self.core);
        let answered = task::spawn_blocking(move || {
            // The thread holds it, so that a client that gives up does not free the place of a call that still runs.
            let _permit = permit;
            span.in_scope(|| answer(&core, &caller, request.into_inner()))
        });
        match answered.await {
            Ok(result) => Ok(Response::new(result?)),
            Err(_) => Err(Error::Internal("the call panicked".into()).into()),
        }
    }
}

/// Only calls that belong to their caller's trace get a span. The others would be traces of one span each.
fn span_of<Q>(name: &'static str, request: &Request<Q>) -> Span {
    trace::parent(request).map_or_else(Span::none, |_parent| {
        let span = tracing::info_span!(target: trace::TARGET, "answer", otel.name = name, otel.kind = "server");
        #[cfg(feature = "telemetry")]
        holdfast_ops::telemetry::continue_trace(&span, _parent);
        span
    })
}
