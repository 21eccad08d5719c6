//! Calls over mutual TLS to one or several signers.
//!
//! - [`signers`]: sends a call, and asks the next signer if the first is unavailable or silent;
//! - [`choice`]: decides which signer comes first; [`call`]: what each call needs;
//! - [`connection`]: follows a signer's name when it moves.

mod call;
mod choice;
mod connection;
mod signers;

use std::{
    future::Future,
    sync::{Arc, LazyLock, mpsc},
    time::Duration,
};

use holdfast_ops::progress;
use holdfast_proto::{Message, error::Error, for_each_signer_call, signer::v1, tls::Credentials};
use tokio::runtime::{Builder, Handle, Runtime};

use self::{call::Call, signers::Signers};
use crate::transport::{Answer, Transport};

/// The name under which a hang of the client's own thread is reported.
const DUTY: &str = "the calls to the signers";

/// A transport over gRPC. Uses all signers of the node, so a call is unavailable only if none of them can answer.
///
/// Several signers must share one guard store. A call may reach two of them, which is safe, because calls are
/// idempotent.
pub struct Grpc {
    signers: Arc<Signers>,
    // `None` only during drop.
    runtime: Option<Runtime>,
    traceparent: fn() -> Option<String>,
}

impl Grpc {
    /// Connects at the first call, and again after a connection is lost. `endpoints` have the form `host:port`. The
    /// servers there must have a signer's certificate of our trust domain.
    pub fn new(endpoints: &[String], credentials: &Credentials) -> Result<Self, Error> {
        if endpoints.is_empty() {
            return Err(Error::misuse("endpoints", "there is none"));
        }
        let runtime = Builder::new_multi_thread()
            // It only moves bytes. With two, the tasks of each call keep waking the other thread.
            .worker_threads(1)
            .thread_name("signer-client")
            .enable_all()
            .build()
            .map_err(|e| Error::Internal(format!("starting the signer client's threads: {e}")))?;
        progress::watch_runtime(DUTY, runtime.handle());
        let entered = runtime.enter();
        let signers = Arc::new(Signers::new(endpoints, credentials));
        drop(entered);
        Ok(Self { signers, runtime: Some(runtime), traceparent: || None })
    }

    /// Sends a trace (W3C Trace Context) with LDK's calls. `traceparent` returns the current thread's trace.
    pub fn with_traceparent(mut self, traceparent: fn() -> Option<String>) -> Self {
        self.traceparent = traceparent;
        self
    }

    /// Each signer by itself, in the order of the configuration.
    pub fn signers(&self) -> impl Iterator<Item = OneSigner> + use<> {
        let (signers, runtime) = (self.signers.clone(), self.runtime().handle().clone());
        (0..signers.count()).map(move |number| OneSigner { signers: signers.clone(), number, runtime: runtime.clone() })
    }

    /// Returns the newest term that a signer knows. Does not retry.
    pub async fn newest_term(&self) -> Result<u64, Error> {
        Ok(self.node_info().await?.newest_term)
    }

    /// Returns the node's public data, and the state of the signer that answers. Does not retry.
    pub async fn node_info(&self) -> Result<v1::GetNodeInfoResponse, Error> {
        static CALL: LazyLock<Call> = LazyLock::new(|| Call::new("get_node_info"));
        self.spawn(&CALL, v1::GetNodeInfoRequest {}).await
    }

    /// Raises the signers' term to `term`. They refuse older terms from then on. Does not retry.
    pub async fn announce_term(&self, term: u64) -> Result<u64, Error> {
        static CALL: LazyLock<Call> = LazyLock::new(|| Call::new("announce_term"));
        let answer: v1::AnnounceTermResponse = self.spawn(&CALL, v1::AnnounceTermRequest { term }).await?;
        Ok(answer.newest_term)
    }

    fn runtime(&self) -> &Runtime {
        // Only drop takes it.
        self.runtime.as_ref().expect("the runtime is there until drop")
    }

    /// Runs a call for async callers.
    async fn spawn<Q, A>(&self, call: &'static Call, request: Q) -> Result<A, Error>
    where
        Q: Message + 'static,
        A: Message + Default + 'static,
    {
        let signers = self.signers.clone();
        on(self.runtime().handle(), async move { signers.ask(call, request, None).await }).await
    }

    /// Runs a call for LDK, and blocks its thread until the answer arrives.
    fn block<Q, A>(&self, call: &'static Call, request: Q) -> Result<A, Error>
    where
        Q: Message + 'static,
        A: Message + Default + 'static,
    {
        let (answer, answered) = mpsc::sync_channel(1);
        let (signers, traceparent) = (self.signers.clone(), (self.traceparent)());
        self.runtime().spawn(progress::waiting(DUTY, async move {
            let _ = answer.send(signers.ask(call, request, traceparent.as_deref()).await);
        }));
        answered.recv().unwrap_or_else(|_| Err(Error::Internal("the call's task ended without an answer".into())))
    }

    /// Runs a call that nobody waits for.
    fn ahead<Q, A>(&self, call: &'static Call, request: Q, answer: Answer<A>)
    where
        Q: Message + 'static,
        A: Message + Default + 'static,
    {
        let signers = self.signers.clone();
        self.runtime().spawn(progress::waiting(DUTY, async move { answer(signers.ask(call, request, None).await) }));
    }
}

impl Drop for Grpc {
    fn drop(&mut self) {
        // A plain drop would wait for the threads, which panics inside an async task.
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

/// One of the node's signers, for calls that each of them must get. They fail once the [`Grpc`] is dropped.
#[derive(Clone)]
pub struct OneSigner {
    signers: Arc<Signers>,
    number: usize,
    runtime: Handle,
}

impl OneSigner {
    /// `host:port`, as in the configuration.
    pub fn endpoint(&self) -> &str {
        self.signers.endpoint(self.number)
    }

    /// Returns the node's public data, and whether the signer is ready. The client stops using one that is not. Does not
    /// retry.
    pub async fn info(&self) -> Result<v1::GetNodeInfoResponse, Error> {
        let Self { signers, number, .. } = self.clone();
        on(&self.runtime, async move { signers.look(number).await }).await
    }

    /// How much later than the fastest signer this one answers, if the client avoids it for that. The client judges by
    /// the latest calls of [`Self::info`].
    pub fn slowness(&self) -> Option<Duration> {
        self.signers.slowness(self.number)
    }

    /// Reports that the leader of a term is alive. Does not retry.
    pub async fn keep_term(&self, request: v1::KeepTermRequest) -> Result<v1::KeepTermResponse, Error> {
        static CALL: LazyLock<Call> = LazyLock::new(|| Call::new("keep_term"));
        let Self { signers, number, .. } = self.clone();
        on(&self.runtime, async move { signers.ask_one(number, &CALL, request).await }).await
    }
}

/// Runs a call on the client's own threads, because the caller's may be waiting for a signer.
async fn on<A: Send + 'static>(
    runtime: &Handle,
    call: impl Future<Output = Result<A, Error>> + Send + 'static,
) -> Result<A, Error> {
    runtime.spawn(call).await.unwrap_or_else(|e| Err(Error::Internal(format!("the call's task ended: {e}"))))
}

macro_rules! grpc {
    ($($call:ident($request:ident) -> $response:ident;)*) => {
        impl Transport for Grpc {
            $(fn $call(&self, request: v1::$request) -> Result<v1::$response, Error> {
                static CALL: LazyLock<Call> = LazyLock::new(|| Call::new(stringify!($call)));
                self.block(&CALL, request)
            })*

            fn ecdh_ahead(&self, request: v1::EcdhRequest, answer: Answer<v1::EcdhResponse>) {
                static CALL: LazyLock<Call> = LazyLock::new(|| Call::new("ecdh"));
                self.ahead(&CALL, request, answer);
            }

            fn sign_gossip_ahead(&self, request: v1::SignGossipRequest, answer: Answer<v1::SignatureResponse>) {
                static CALL: LazyLock<Call> = LazyLock::new(|| Call::new("sign_gossip"));
                self.ahead(&CALL, request, answer);
            }
        }
    };
}

for_each_signer_call!(grpc);
