//! Sends a call in one of the ways that users have. The clock stops before the answer is parsed, because this client is a
//! debug build, and would take longer for a list than the node does.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use holdfast_proto::{
    encoded::Raw,
    identity::Role,
    node::v1::node_server::SERVICE_NAME,
    pki::Issued,
    tls::{self, Credentials},
};
use holdfast_softhsm_tests::{Scene, rest::Rest};
use hyper::body::Bytes;
use tokio::{process::Command, time::timeout};
use tonic::{Request, client, transport::Channel};

use super::{
    nodes::Nodes,
    table::{Call, Check, Grpc, Http},
};
use crate::{comparison::contest::Build, peer::json::first, stage::SOON};

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Way {
    /// The whole run of `holdfast --json`, with its start and its TLS handshake.
    Command,
    LeaderGrpc,
    GatewayGrpc,
    Rest,
    /// LND's REST API at our gateway.
    LndApi,
    /// The same request at the real LND.
    Lnd,
}

impl Way {
    /// LND comes last.
    pub const ALL: [Self; 6] =
        [Self::Command, Self::LeaderGrpc, Self::GatewayGrpc, Self::Rest, Self::LndApi, Self::Lnd];

    pub fn title(self) -> &'static str {
        match self {
            Self::Command => "command",
            Self::LeaderGrpc => "gRPC, leader",
            Self::GatewayGrpc => "gRPC, gateway",
            Self::Rest => "REST",
            Self::LndApi => "LND's API",
            Self::Lnd => "LND",
        }
    }

    pub fn has(self, call: &Call<'_>) -> bool {
        match self {
            Self::LndApi | Self::Lnd => call.lnd.is_some(),
            _ => call.native.is_some(),
        }
    }
}

/// All but the command keep their connections open.
pub struct Clients<'a> {
    scene: &'a Scene,
    leader: Channel,
    gateway: Channel,
    macaroon: String,
    ours: &'a Rest,
    lnd: &'a Rest,
}

impl<'a> Clients<'a> {
    pub async fn new(build: &'a Build, nodes: &'a Nodes<'_>) -> Result<Self> {
        let scene: &Scene = &build.stage;
        let Issued { certificate, key, ca, .. } = scene.operator().credentials();
        let operator = Credentials::load(certificate, key, ca)?;
        Ok(Self {
            scene,
            leader: tls::connect_lazy(&scene.leader().await?.0.api(), &operator, Role::Replica),
            gateway: build.gateway.connect().await?,
            macaroon: build.gateway.token("spend", &[])?,
            ours: &nodes.ours.rest,
            lnd: &nodes.lnd.rest,
        })
    }

    /// Makes the call, checks its answer, and returns how long that took to arrive.
    pub async fn time(&self, way: Way, call: &Call<'_>) -> Result<Duration> {
        let native = || call.native.as_ref().context("Holdfast's own API lacks the call");
        let lnd = || call.lnd.as_ref().context("LND's API lacks the call");
        let timed = async {
            match way {
                Way::Command => self.command(&native()?.command, &native()?.rest.check).await,
                Way::LeaderGrpc => grpc(&self.leader, None, &native()?.grpc).await,
                Way::GatewayGrpc => grpc(&self.gateway, Some(&self.macaroon), &native()?.grpc).await,
                Way::Rest => http(self.ours, &native()?.rest).await,
                Way::LndApi => http(self.ours, lnd()?).await,
                Way::Lnd => http(self.lnd, lnd()?).await,
            }
        };
        timeout(SOON, timed).await.context("no answer")?
    }

    async fn command(&self, line: &str, check: &Check) -> Result<Duration> {
        let mut command = Command::from(self.scene.holdfast(&["--json", "--timeout", "60s"]));
        command.args(line.split(' ')).kill_on_drop(true);
        let began = Instant::now();
        let output = command.output().await?;
        let time = began.elapsed();
        ensure!(output.status.success(), "{}: {}", output.status, String::from_utf8_lossy(&output.stderr));
        check.verify(&first(&output.stdout[..])?)?;
        Ok(time)
    }
}

async fn grpc(channel: &Channel, macaroon: Option<&str>, call: &Grpc<'_>) -> Result<Duration> {
    let mut request = Request::new(Bytes::from(call.request.clone()));
    if let Some(macaroon) = macaroon {
        request.metadata_mut().insert("macaroon", macaroon.parse()?);
    }
    let path = format!("/{SERVICE_NAME}/{}", call.method).parse()?;
    let mut client = client::Grpc::new(channel.clone());
    let began = Instant::now();
    client.ready().await?;
    let answer: Bytes = client.unary(request, path, Raw).await?.into_inner();
    let time = began.elapsed();
    (call.check)(&answer)?;
    Ok(time)
}

async fn http(rest: &Rest, call: &Http) -> Result<Duration> {
    let mut request = rest.request(&call.route)?;
    if let Some(body) = &call.body {
        request = request.json(body);
    }
    let began = Instant::now();
    let response = request.send().await?;
    let status = response.status();
    let answer = response.bytes().await?;
    let time = began.elapsed();
    ensure!(status.is_success(), "{status}: {}", String::from_utf8_lossy(&answer));
    call.check.verify(&first(&answer[..])?)?;
    Ok(time)
}
