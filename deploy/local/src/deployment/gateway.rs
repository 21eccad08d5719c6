//! A gateway process. All gateways of a deployment share their certificate for clients and their key for tokens.

use std::{
    fs,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use holdfast_proto::pki::Issued;
use hyper_util::rt::TokioIo;
use rustix::process::Signal;
use rustls::{
    ClientConfig, RootCertStore,
    pki_types::{CertificateDer, pem::PemObject},
};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tonic::transport::{Channel, Endpoint};

use crate::{
    deployment::Deployment,
    files::{add_to_configuration, quoted},
    ports::Port,
    process::{Launch, Process},
    replica::Replica,
    web,
};

const START: Duration = Duration::from_secs(60);

#[derive(Debug)]
pub struct Gateway {
    process: Process,
    program: PathBuf,
    configuration: PathBuf,
    api: Port,
    health: Port,
}

impl Deployment {
    /// Starts a gateway, and adds the TOML `keys` to its configuration. `name` names only its files: to the node, every
    /// gateway is the operator `gateway`.
    pub async fn start_gateway(&self, name: &str, keys: &str) -> Result<Gateway> {
        let (Issued { certificate, key, ca, .. }, protections) = self.equip_gateway(name)?;
        let [certificate, key, ca] = [&certificate, &key, &ca].map(|file| quoted(file));
        let replicas: Vec<_> = self.replicas().iter().map(Replica::api).collect();
        let (api, health, configuration) = (Port::lease()?, Port::lease()?, self.folder().join(format!("{name}.toml")));
        let content = format!(
            "{protections}[tls]\ncertificate = {certificate}\nkey = {key}\nca = {ca}\n[replicas]\nendpoints = {replicas:?}\n\
             [api]\nlisten = \"{}\"\n[health]\nlisten = \"{}\"\n",
            api.address(),
            health.address(),
        );
        fs::write(&configuration, content)?;
        add_to_configuration(&configuration, keys)?;
        let program = self.programs().gateway.clone();
        ensure!(program.is_file(), "{} is missing: run 'make build' first", program.display());
        let launch = Launch::new(&program, ["run", "--config", &configuration.display().to_string()]);
        let gateway = Gateway { process: Process::new(name, launch, self.logs()), program, configuration, api, health };
        gateway.command(&["init"]).run()?;
        self.explain(gateway.start().await)?;
        Ok(gateway)
    }
}

impl Gateway {
    /// `host:port` for clients.
    pub fn address(&self) -> String {
        self.api.address().to_string()
    }

    /// `host:port` of its health and metrics.
    pub fn health(&self) -> String {
        self.health.address().to_string()
    }

    /// The certificate that clients check.
    pub fn certificate(&self) -> PathBuf {
        self.configuration.with_file_name("gateway/tls.cert")
    }

    /// TLS for a client that speaks this protocol, such as `h2`.
    pub fn tls(&self, protocol: &str) -> Result<TlsConnector> {
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from_pem_file(self.certificate())?)?;
        let tls = ClientConfig::builder_with_provider(Arc::new(rustls::crypto::aws_lc_rs::default_provider()));
        let mut tls = tls.with_safe_default_protocol_versions()?.with_root_certificates(roots).with_no_client_auth();
        tls.alpn_protocols = vec![protocol.into()];
        Ok(TlsConnector::from(Arc::new(tls)))
    }

    /// A connection for gRPC, and for REST over HTTP/2.
    pub async fn connect(&self) -> Result<Channel> {
        let (tls, address) = (self.tls("h2")?, self.address());
        let connector = tower::service_fn(move |_| {
            let (tls, address) = (tls.clone(), address.clone());
            async move {
                let tcp = TcpStream::connect(address).await?;
                tcp.set_nodelay(true)?;
                anyhow::Ok(TokioIo::new(tls.connect("localhost".try_into()?, tcp).await?))
            }
        });
        Ok(Endpoint::from_static("http://localhost").connect_with_connector(connector).await?)
    }

    pub fn configuration(&self) -> &Path {
        &self.configuration
    }

    pub fn process(&self) -> &Process {
        &self.process
    }

    /// A command of `holdfast-gateway`, with this gateway's configuration.
    pub fn command(&self, arguments: &[&str]) -> Launch {
        let configuration = self.configuration.display().to_string();
        Launch::new(&self.program, arguments.iter().copied().chain(["--config", &configuration]))
    }

    /// What `holdfast-gateway token new` prints for this role and these further flags.
    pub fn token(&self, role: &str, flags: &[&str]) -> Result<String> {
        Ok(self.command(&[&["token", "new", role, "--role", role], flags].concat()).run()?.trim_end().to_owned())
    }

    /// The value of `holdfast_gateway_<name>`.
    pub async fn metric(&self, name: &str) -> Result<f64> {
        let page = web::get(&self.health(), "/metrics").await?.body;
        web::metric(&page, &format!("holdfast_gateway_{name}")).with_context(|| format!("the metric {name}"))
    }

    /// Starts it, and waits until the leader answers it.
    pub async fn start(&self) -> Result<()> {
        self.process.start()?;
        self.process.ready(START, async || web::ready(&self.health()).await).await
    }

    /// `kill -TERM`, and waits until it has drained.
    pub fn stop(&self) -> Result<()> {
        self.process.stop(Signal::TERM, Duration::from_secs(30))
    }
}
