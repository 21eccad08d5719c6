//! A proxy between the replicas and the real signer. It records every transaction that the wallet's keys sign, even if the
//! node discards it, and can hold a call at a chosen moment.

use std::{
    convert::Infallible,
    fs,
    path::Path,
    sync::{Arc, Mutex},
    task::{self, Poll},
    time::Duration,
};

use anyhow::{Context, Result, bail, ensure};
use bitcoin::{Psbt, Transaction, Witness};
use futures::future::{BoxFuture, ready};
use holdfast_local::Deployment;
use holdfast_proto::{
    Message,
    identity::Role,
    signer::v1::{SignWalletPsbtRequest, SignWalletPsbtResponse},
    tls::{self, Credentials},
};
use http_body_util::{BodyExt, Full};
use hyper::{Request, Response};
use tokio::{net::TcpListener, sync::oneshot, time::sleep};
use tonic::{Status, body::Body, server::NamedService, transport::Channel};
use tower::{Service, ServiceExt};

use super::steps::Moment;

/// The bytes before each message of gRPC.
const FRAME_HEADER: usize = 5;

/// A call that the tap holds. Dropping this fails the call, as a broken connection would.
pub type HeldCall = oneshot::Sender<()>;

#[derive(Clone, Default)]
pub struct Tap(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    signed: Vec<Psbt>,
    refused: Vec<Transaction>,
    trap: Option<(Moment, oneshot::Sender<HeldCall>)>,
}

impl Tap {
    /// Call it before the replicas start.
    pub async fn install(deployment: &Deployment) -> Result<Self> {
        let tap = Self::default();
        let endpoint = deployment.signer().endpoint();
        for replica in deployment.replicas() {
            let listener = TcpListener::bind("127.0.0.1:0").await?;
            let file = replica.configuration();
            let content = fs::read_to_string(file)?;
            ensure!(content.contains(&endpoint), "{} does not name the signer", file.display());
            fs::write(file, content.replace(&endpoint, &listener.local_addr()?.to_string()))?;
            let signer = tls::connect_lazy(&endpoint, &credentials(file)?, Role::Signer);
            let incoming = tls::incoming(listener, credentials(deployment.signer().configuration())?);
            tokio::spawn(tls::server().add_service(Proxy { tap: tap.clone(), signer }).serve_with_incoming(incoming));
        }
        Ok(tap)
    }

    /// Returns the transactions that were signed since the last call, oldest first.
    pub fn take_signed(&self) -> Result<Vec<Transaction>> {
        self.0.lock().unwrap().signed.drain(..).map(with_witnesses).collect()
    }

    /// Returns the transactions that the signer has refused since the last call.
    pub fn take_refused(&self) -> Vec<Transaction> {
        std::mem::take(&mut self.0.lock().unwrap().refused)
    }

    /// Holds the next call that reaches this moment, unless the receiver is dropped first.
    pub fn trap(&self, moment: Moment) -> oneshot::Receiver<HeldCall> {
        let (sender, receiver) = oneshot::channel();
        self.0.lock().unwrap().trap = Some((moment, sender));
        receiver
    }

    async fn pass(self, is_now: fn(Moment) -> bool) -> Result<()> {
        let trap = self.0.lock().unwrap().trap.take_if(|(moment, _)| is_now(*moment));
        let Some((moment, trap)) = trap else { return Ok(()) };
        if let Moment::Delivered(ms) = moment {
            sleep(Duration::from_millis(ms)).await;
        }
        let (held, released) = oneshot::channel();
        if trap.send(held).is_ok() {
            released.await?;
        }
        Ok(())
    }
}

#[derive(Clone)]
struct Proxy {
    tap: Tap,
    signer: Channel,
}

impl Proxy {
    async fn forward(self, request: Request<Body>) -> Result<Response<Body>> {
        if request.uri().path().ends_with("/SignWalletPsbt") {
            // A task of its own records the signature even if the leader dies meanwhile.
            return tokio::spawn(self.sign(request)).await?;
        }
        let shows_order = request.uri().path().ends_with("/Approve");
        let response = self.signer.oneshot(request).await?;
        if shows_order {
            self.tap.pass(|moment| moment == Moment::Admitted).await?;
        }
        Ok(response)
    }

    async fn sign(self, request: Request<Body>) -> Result<Response<Body>> {
        let Self { tap, signer } = self;
        let (head, body) = request.into_parts();
        let question = body.collect().await?.to_bytes();
        tap.clone().pass(|moment| moment == Moment::Requested).await?;

        let request = Request::from_parts(head, Body::new(Full::new(question.clone())));
        let (head, body) = signer.oneshot(request).await?.into_parts();
        if head.headers.contains_key("grpc-status") {
            let psbt = Psbt::deserialize(&SignWalletPsbtRequest::decode(&question[FRAME_HEADER..])?.psbt)?;
            tap.0.lock().unwrap().refused.push(psbt.unsigned_tx);
            return Ok(Response::from_parts(head, body));
        }
        let body = body.collect().await?;
        let trailers = body.trailers().cloned();
        let answer = body.to_bytes();
        let psbt = Psbt::deserialize(&SignWalletPsbtResponse::decode(&answer[FRAME_HEADER..])?.psbt)?;
        tap.0.lock().unwrap().signed.push(psbt);

        tap.clone().pass(|moment| moment == Moment::Signed).await?;
        tokio::spawn(tap.pass(|moment| matches!(moment, Moment::Delivered(_))));
        Ok(Response::from_parts(head, Body::new(Full::new(answer).with_trailers(ready(trailers.map(Ok))))))
    }
}

impl NamedService for Proxy {
    const NAME: &'static str = "holdfast.signer.v1.Signer";
}

impl Service<Request<Body>> for Proxy {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Response<Body>, Infallible>>;

    fn poll_ready(&mut self, _: &mut task::Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let answer = self.clone().forward(request);
        Box::pin(async { Ok(answer.await.unwrap_or_else(|error| Status::unavailable(error.to_string()).into_http())) })
    }
}

fn credentials(configuration: &Path) -> Result<Credentials> {
    let keys: toml::Table = fs::read_to_string(configuration)?.parse()?;
    let file = |name: &str| keys["tls"][name].as_str().map(Path::new).context("a path in [tls]");
    Ok(Credentials::load(file("certificate")?, file("key")?, file("ca")?)?)
}

fn with_witnesses(psbt: Psbt) -> Result<Transaction> {
    let mut tx = psbt.unsigned_tx;
    for (input, signed) in tx.input.iter_mut().zip(&psbt.inputs) {
        input.witness = match (&signed.tap_key_sig, signed.partial_sigs.first_key_value()) {
            (Some(signature), _) => Witness::p2tr_key_spend(signature),
            (None, Some((key, signature))) => Witness::p2wpkh(signature, &key.inner),
            (None, None) => bail!("the signer has not signed {}", input.previous_output),
        };
    }
    Ok(tx)
}
