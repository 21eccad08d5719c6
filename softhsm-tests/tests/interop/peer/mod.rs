//! Another Lightning implementation, behind one trait. Each runs with its settings for the main network, except that it
//! stays on loopback, and looks for blocks and passes on gossip without delay.

mod cln;
mod eclair;
pub mod json;
mod lnd;

use std::{
    env, fmt, fs,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use anyhow::{Context, Result, bail, ensure};
use bitcoin::{OutPoint, Txid};
use holdfast_local::{
    Deployment, Outcome, Probe,
    ports::Port,
    process::{Launch, Process},
};
use holdfast_softhsm_tests::limits::View;
use rustix::process::Signal;

/// All calls block. Node ids and payment hashes are in hex, and short channel ids are `BLOCKxTXxOUT`.
pub trait Peer: Send + Sync {
    fn daemon(&self) -> &Daemon;

    /// Fails until the peer is ready for channels.
    fn info(&self) -> Result<Info>;

    fn new_address(&self) -> Result<String>;

    fn confirmed_sat(&self) -> Result<u64>;

    fn connect(&self, node_id: &str, address: &str) -> Result<()>;

    fn open(&self, node_id: &str, capacity_sat: u64, announce: bool) -> Result<()>;

    /// Its open channels.
    fn channels(&self) -> Result<Vec<Channel>>;

    fn close(&self, funding: OutPoint, force: bool) -> Result<()>;

    /// The fee rate of `node_id` for a channel, according to the peer's graph.
    fn fee_ppm(&self, short_channel_id: &str, node_id: &str) -> Result<Option<u64>>;

    /// Whether it needs no further gossip to send an onion message to this node.
    fn can_message(&self, _node_id: &str) -> Result<bool> {
        Ok(true)
    }

    fn invoice(&self, amount_msat: u64) -> Result<String>;

    /// What one of its invoices has received.
    fn received_msat(&self, payment_hash: &str) -> Result<u64>;

    /// Pays an invoice, and waits for the end, however long the payee holds it.
    fn pay(&self, invoice: &str) -> Result<Outcome>;

    /// For requests that only LND takes.
    fn post(&self, _path: &str, _body: serde_json::Value) -> Result<serde_json::Value> {
        bail!("the peer is not LND")
    }

    /// The funding transaction of its channel that waits for confirmations. Only LND is asked for it.
    fn pending_funding(&self) -> Result<Option<Txid>> {
        bail!("the peer is not LND")
    }

    fn offer(&self, _amount_msat: u64) -> Result<String> {
        bail!("the peer has no offers")
    }

    fn pay_offer(&self, _offer: &str, _amount_msat: u64) -> Result<Outcome> {
        bail!("the peer has no offers")
    }

    /// Lines for its configuration that let it have 483 HTLCs in flight.
    fn most_htlcs(&self) -> &'static str;

    /// Lines for its configuration that replace its fee estimates. `None` if it would not tell its peers soon.
    fn fixed_fee_rate(&self, sat_per_vb: u64) -> Option<String>;

    /// Its log has one of these when we have warned it, or have sent something that it dislikes.
    fn complaints(&self) -> &'static [&'static str];

    fn busy(&self) -> Option<&dyn Busy> {
        None
    }
}

/// What the generator of [limits](crate::limits) needs beyond a [`Peer`]. Its [`Partner`] explains each call.
///
/// [`Partner`]: holdfast_softhsm_tests::limits::Partner
pub trait Busy {
    fn open_private(&self, node_id: &str, capacity_sat: u64, sat_per_vb: u64) -> Result<()>;

    /// Closes cooperatively, as soon as the channel's HTLCs have ended.
    fn close_when_idle(&self, funding: OutPoint) -> Result<()>;

    fn views(&self) -> Result<Vec<View>>;

    fn hold_invoice(&self, amount_msat: u64, hash: [u8; 32]) -> Result<String>;

    fn release(&self, preimage: [u8; 32], claims: bool) -> Result<()>;

    fn has_claimed(&self, payment_hash: &str) -> Result<bool>;

    /// Like [`Peer::pay`], in one part.
    fn pay_whole(&self, invoice: &str) -> Result<Outcome>;

    fn tolerated_crossings(&self) -> usize;
}

#[derive(Debug)]
pub struct Info {
    pub node_id: String,
    pub version: String,
    pub height: u64,
}

#[derive(Debug)]
pub struct Channel {
    pub funding: Txid,
    pub usable: bool,
    pub htlcs: usize,
    /// The fee rate of its commitment.
    pub sat_per_kw: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Lnd,
    Cln,
    Eclair,
}

impl Kind {
    /// The program that its variable names, or else the one on `PATH`.
    pub fn program(self) -> Result<PathBuf> {
        let (variable, name) = match self {
            Self::Lnd => ("HOLDFAST_LND", "lnd"),
            Self::Cln => ("HOLDFAST_LIGHTNINGD", "lightningd"),
            Self::Eclair => ("HOLDFAST_ECLAIR", "eclair-node.sh"),
        };
        let program = match env::var_os(variable) {
            Some(path) => fs::canonicalize(&path).with_context(|| format!("{variable}={path:?}"))?,
            None => on_path(name).with_context(|| format!("put {name} on PATH, or set {variable}"))?,
        };
        if self == Self::Eclair {
            eclair::check_bitcoind()?;
        }
        Ok(program)
    }

    /// Configures a peer in the deployment's folder. [`start`] runs it.
    pub async fn create(self, deployment: &Deployment, name: &str) -> Result<Arc<dyn Peer>> {
        let site = Site { deployment, name, program: self.program()?, home: deployment.folder().join(name) };
        fs::create_dir(&site.home)?;
        Ok(match self {
            Self::Lnd => Arc::new(lnd::Lnd::create(site)?),
            Self::Cln => Arc::new(cln::Cln::create(site)?),
            Self::Eclair => Arc::new(eclair::Eclair::create(site).await?),
        })
    }

    pub fn has_offers(self) -> bool {
        self != Self::Lnd
    }

    /// The share of a channel's capacity that it allows in flight.
    pub fn in_flight_percent(self) -> u64 {
        if self == Self::Eclair { 45 } else { 100 }
    }
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Lnd => "LND",
            Self::Cln => "Core Lightning",
            Self::Eclair => "Eclair",
        })
    }
}

/// Starts a peer, and waits until it is ready.
pub async fn start(peer: &dyn Peer) -> Result<Info> {
    let process = &peer.daemon().process;
    process.start()?;
    process.ready(Duration::from_secs(180), async || peer.info().map(|_| Probe::Ready(()))).await?;
    peer.info()
}

/// A peer's process and files.
pub struct Daemon {
    pub process: Process,
    /// Has all its state.
    pub home: PathBuf,
    port: Port,
    configuration: PathBuf,
    settings: String,
}

impl Daemon {
    fn new(site: Site<'_>, launch: Launch, port: Port, file: &str, settings: String) -> Result<Self> {
        let process = Process::new(site.name, launch, site.deployment.logs());
        let daemon = Self { process, configuration: site.home.join(file), home: site.home, port, settings };
        daemon.configure("")?;
        Ok(daemon)
    }

    /// `host:port` for Lightning peers.
    pub fn address(&self) -> String {
        self.port.address().to_string()
    }

    pub fn port(&self) -> u16 {
        self.port.number()
    }

    /// Sets the lines that follow its usual settings, from its next start on.
    pub fn configure(&self, lines: &str) -> Result<()> {
        Ok(fs::write(&self.configuration, format!("{}{lines}", self.settings))?)
    }

    pub fn stop(&self) -> Result<()> {
        ensure!(self.process.is_running(), "{} has ended by itself", self.process.name());
        self.process.stop(Signal::TERM, Duration::from_secs(60))
    }
}

/// Where a peer runs.
struct Site<'a> {
    deployment: &'a Deployment,
    name: &'a str,
    program: PathBuf,
    home: PathBuf,
}

/// The program that the deployment runs.
fn bitcoind() -> Result<PathBuf> {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy/local/scripts/bitcoind.sh");
    Ok(Launch::new(script, ["--find"]).run().context("run `make bitcoind` first")?.trim().into())
}

fn on_path(name: &str) -> Option<PathBuf> {
    env::split_paths(&env::var_os("PATH")?).map(|folder| folder.join(name)).find(|path| path.is_file())
}
