//! A Tor client with a SOCKS port and an onion service.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, Result};
use rustix::process::Signal;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, copy_bidirectional},
    net::{TcpListener, UnixStream},
    task::JoinHandle,
};
use tokio_socks::tcp::Socks5Stream;

use super::{TorNetwork, private_folder, process, replaced};
use crate::{
    ports::Port,
    process::Process,
    wait::{Probe, unanswered, wait_for},
};

/// Written for real machines.
const TORRC: &str = include_str!("../../../../tor/torrc");
/// It takes a few seconds once there is a consensus.
const START: Duration = Duration::from_secs(90);
/// A new onion service is usually reachable within seconds.
const REACH: Duration = Duration::from_secs(30);
const RESTARTS: usize = 3;

#[derive(Debug)]
pub struct Tor {
    name: String,
    home: PathBuf,
    socks: Port,
    process: Process,
}

/// A TCP port that leads through Tor, for programs that cannot use SOCKS.
#[derive(Debug)]
pub struct Forward {
    address: String,
    serving: JoinHandle<()>,
}

impl Tor {
    pub(super) async fn join(
        network: &TorNetwork,
        name: &str,
        torrc: impl FnOnce(&Self) -> Result<String>,
    ) -> Result<Self> {
        let home = network.folder.join(name);
        private_folder(&home)?;
        let (data, control) = (home.display().to_string(), control(&home));
        let more = ["--DataDirectory", &data, "--ControlSocket", &control];
        let process = process(&format!("tor-{name}"), &home, &network.logs, &network.defaults, &more);
        let tor = Self { name: name.to_owned(), home, socks: Port::lease()?, process };
        fs::write(tor.home.join("torrc"), torrc(&tor)?)?;
        tor.start().await?;
        Ok(tor)
    }

    /// `deploy/tor/torrc` with this client's ports and folder. Its onion service leads to `target`.
    pub fn torrc(&self, target: &str) -> Result<String> {
        let service = self.service().display().to_string();
        let torrc = replaced(TORRC, "SocksPort 127.0.0.1:9050", &format!("SocksPort {}", self.socks()))?;
        let torrc = replaced(&torrc, "HiddenServiceDir /var/lib/tor/holdfast", &format!("HiddenServiceDir {service}"))?;
        replaced(&torrc, "HiddenServicePort 9735 127.0.0.1:9735", &format!("HiddenServicePort 9735 {target}"))
    }

    /// Starts it, and waits until it can build circuits.
    pub async fn start(&self) -> Result<()> {
        self.process.start()?;
        let bootstrapped = async || {
            let answer = self.ask("status/bootstrap-phase").await?.concat();
            Ok(Probe::when(answer.contains("PROGRESS=100"), (), || answer))
        };
        self.process.ready(START, bootstrapped).await
    }

    pub fn stop(&self) -> Result<()> {
        self.process.stop(Signal::TERM, Duration::from_secs(15))
    }

    pub fn process(&self) -> &Process {
        &self.process
    }

    /// `host:port` of its SOCKS5 port.
    pub fn socks(&self) -> String {
        self.socks.address().to_string()
    }

    /// `host:port` of its onion service.
    pub fn onion(&self) -> Result<String> {
        let file = self.service().join("hostname");
        let host = fs::read_to_string(&file).with_context(|| format!("reading {}", file.display()))?;
        Ok(format!("{}:9735", host.trim()))
    }

    /// The open circuits that were built for one SOCKS user, with the user's name.
    pub async fn circuits(&self) -> Result<BTreeMap<String, String>> {
        let lines = self.ask("circuit-status").await?;
        let circuits = lines.iter().filter_map(|line| {
            let (circuit, rest) = line.split_once(" BUILT ")?;
            let user = rest.split(' ').find_map(|word| word.strip_prefix("SOCKS_USERNAME="))?;
            Some((circuit.to_owned(), user.trim_matches('"').to_owned()))
        });
        Ok(circuits.collect())
    }

    /// The circuit of each open stream.
    pub async fn streams(&self) -> Result<Vec<String>> {
        let lines = self.ask("stream-status").await?;
        // StreamID, status, CircuitID, target.
        let circuits = lines.iter().filter_map(|line| line.split_once(" SUCCEEDED ")?.1.split(' ').next());
        Ok(circuits.map(str::to_owned).collect())
    }

    /// Waits until each of two Tors has reached the other's onion service. What is behind it sees an empty connection.
    ///
    /// In a network this young, all attempts may fail for minutes. Both Tors then start again, and so forget their
    /// descriptors, introduction points and failures.
    pub async fn meet(&self, other: &Self) -> Result<()> {
        self.restart_until(other, async || tokio::try_join!(self.reach(other), other.reach(self)).map(drop)).await
    }

    /// Like [`Self::meet`], only from this Tor to the other's onion service.
    pub async fn find(&self, other: &Self) -> Result<()> {
        self.restart_until(other, async || self.reach(other).await).await
    }

    async fn restart_until(&self, other: &Self, reach: impl AsyncFn() -> Result<()>) -> Result<()> {
        for _ in 0..RESTARTS {
            let Err(error) = reach().await else { return Ok(()) };
            eprintln!("starting both Tors again: {error:#}");
            for tor in [self, other] {
                tor.stop()?;
                tor.start().await?;
            }
        }
        reach().await
    }

    async fn reach(&self, other: &Self) -> Result<()> {
        let (socks, onion) = (self.socks(), other.onion()?);
        let connect =
            async || Socks5Stream::connect(socks.as_str(), onion.as_str()).await.map(Probe::Ready).map_err(unanswered);
        wait_for(&format!("{} to reach {}", self.name, other.name), REACH, connect).await.map(drop)
    }

    /// Opens a port that leads through this Tor to `target`, over circuits that nothing else uses.
    pub async fn forward(&self, target: &str) -> Result<Forward> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let address = listener.local_addr()?.to_string();
        let (socks, target, user) = (self.socks(), target.to_owned(), format!("forward-{address}"));
        let serving = tokio::spawn(async move {
            while let Ok((mut near, _)) = listener.accept().await {
                let (socks, target, user) = (socks.clone(), target.clone(), user.clone());
                tokio::spawn(async move {
                    let far = Socks5Stream::connect_with_password(socks.as_str(), target.as_str(), &user, &user).await;
                    // If Tor cannot connect, the caller's connection ends, as it would without Tor.
                    if let Ok(mut far) = far {
                        let _ = copy_bidirectional(&mut near, &mut far).await;
                    }
                });
            }
        });
        Ok(Forward { address, serving })
    }

    fn service(&self) -> PathBuf {
        self.home.join("service")
    }

    /// The lines that the control port answers to `GETINFO`.
    async fn ask(&self, what: &str) -> Result<Vec<String>> {
        let mut stream = UnixStream::connect(control(&self.home)).await?;
        stream.write_all(format!("AUTHENTICATE\r\nGETINFO {what}\r\nQUIT\r\n").as_bytes()).await?;
        let mut said = String::new();
        stream.read_to_string(&mut said).await?;
        // `250-what=one line`, or `250+what=`, lines and a dot.
        let answer = said.split_once(&format!("{what}=")).and_then(|(_, after)| after.split_once("250 OK"));
        let (lines, _) = answer.with_context(|| format!("{}'s control port says {said:?}", self.name))?;
        Ok(lines.lines().filter(|line| !matches!(*line, "" | ".")).map(str::to_owned).collect())
    }
}

fn control(home: &Path) -> String {
    home.join("control").display().to_string()
}

impl Forward {
    /// `host:port`.
    pub fn address(&self) -> &str {
        &self.address
    }
}

impl Drop for Forward {
    fn drop(&mut self) {
        self.serving.abort();
    }
}
