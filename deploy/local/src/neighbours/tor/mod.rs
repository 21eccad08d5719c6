//! A private Tor network on this machine: three directory authorities, which are exits as well, three relays, and any
//! number of clients. No packet leaves the machine. It is modelled on Chutney, which the Tor project uses for its own
//! tests.

mod client;

use std::{
    fs,
    fs::DirBuilder,
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use futures::future::try_join_all;

use crate::{
    ports::Port,
    process::{Launch, Process},
    wait::{Probe, wait_for},
};

use super::dns::{self, DnsServer};
pub use client::{Forward, Tor};

/// Authorities vote on the consensus, which takes more than one.
const AUTHORITIES: usize = 3;
/// With the authorities, enough different hops for the circuits of an onion service.
const RELAYS: usize = 3;
/// Authorities vote every few seconds, and need about two votes.
const CONSENSUS: Duration = Duration::from_secs(120);

/// For every Tor in the network. `SocksTimeout` ends an attempt after 15 seconds, not two minutes, because the next
/// attempt uses another circuit.
const TESTING: &str = "\
TestingTorNetwork 1
SocksTimeout 15
AssumeReachable 1
PathsNeededToBuildCircuits 0.67
V3AuthNIntervalsValid 2
TestingDirAuthVoteGuard *
TestingDirAuthVoteHSDir *
TestingMinExitFlagThreshold 0
ShutdownWaitLength 0
DisableDebuggerAttachment 0
Log notice stdout
";

/// The first consensus comes as soon as Tor allows. Later ones are rarer, so that a busy machine misses none.
const AUTHORITY: &str = "\
AuthoritativeDirectory 1
V3AuthoritativeDirectory 1
ContactInfo nobody@holdfast.test
TestingV3AuthInitialVotingInterval 5
TestingV3AuthInitialVoteDelay 2
TestingV3AuthInitialDistDelay 2
V3AuthVotingInterval 20
V3AuthVoteDelay 4
V3AuthDistDelay 4
ExitRelay 1
ExitPolicy accept *:*
ServerDNSDetectHijacking 0
";

#[derive(Debug)]
pub struct TorNetwork {
    relays: Vec<Relay>,
    dns: DnsServer,
    folder: PathBuf,
    logs: PathBuf,
    defaults: PathBuf,
}

#[derive(Debug)]
struct Relay {
    name: String,
    home: PathBuf,
    port: Port,
    directory: Port,
    process: Process,
}

impl TorNetwork {
    /// Starts authorities and relays in `<folder>/tor`, and waits until the consensus lists all of them.
    pub async fn start(folder: &Path, logs: &Path) -> Result<Self> {
        let folder = folder.join("tor");
        fs::create_dir(&folder)?;
        let defaults = folder.join("network.torrc");
        let relays = (0..AUTHORITIES + RELAYS)
            .map(|number| Relay::create(number, &folder, logs, &defaults))
            .collect::<Result<Vec<_>>>()?;
        let (authorities, others) = relays.split_at(AUTHORITIES);
        let lines = try_join_all(authorities.iter().map(Relay::become_authority)).await?;
        fs::write(&defaults, format!("{TESTING}{}", lines.concat()))?;

        let dns = DnsServer::start(([127, 0, 0, 1], 0).into()).await?;
        let resolver = folder.join("resolv.conf");
        fs::write(&resolver, format!("nameserver {}\n", dns.address()))?;
        for relay in authorities {
            relay.start(&format!(
                "DirPort {}\n{AUTHORITY}ServerDNSResolvConfFile {}\n",
                relay.directory.address(),
                resolver.display()
            ))?;
        }
        for relay in others {
            relay.start("ExitRelay 0\n")?;
        }
        let network = Self { relays, dns, folder, logs: logs.to_owned(), defaults };
        network.wait_for_consensus().await?;
        Ok(network)
    }

    /// Starts a client with this torrc. [`Tor::torrc`] makes one.
    pub async fn join(&self, name: &str, torrc: impl FnOnce(&Tor) -> Result<String>) -> Result<Tor> {
        Tor::join(self, name, torrc).await
    }

    /// The process ids of authorities and relays.
    pub fn pids(&self) -> Vec<u32> {
        self.relays.iter().filter_map(|relay| relay.process.pid()).collect()
    }

    /// The names that the exits have looked up. Those below [`TorNetwork::DOMAIN`] lead to this machine, and only exits
    /// can resolve them.
    pub fn dns_queries(&self) -> Vec<String> {
        self.dns.queries()
    }

    /// The domain that only the exits can resolve.
    pub const DOMAIN: &str = dns::DOMAIN;

    /// Clients must not start before this: after a failed attempt, Tor waits long before it asks for the consensus
    /// again.
    async fn wait_for_consensus(&self) -> Result<()> {
        let agreed = wait_for("a consensus of the Tor network", CONSENSUS, async || {
            for relay in &self.relays {
                anyhow::ensure!(relay.process.is_running(), "{} ended:\n{}", relay.name, relay.process.log_tail(5));
            }
            for authority in &self.relays[..AUTHORITIES] {
                let consensus =
                    fs::read_to_string(authority.home.join("cached-microdesc-consensus")).unwrap_or_default();
                let running = consensus.lines().filter(|line| line.starts_with("s ") && line.contains(" Running "));
                let running = running.count();
                if running < self.relays.len() {
                    return Ok(Probe::Waiting(format!("it lists {running} of {} relays", self.relays.len())));
                }
            }
            Ok(Probe::Ready(()))
        });
        agreed.await.with_context(|| self.relays[0].process.log_tail(10))
    }
}

impl Relay {
    fn create(number: usize, folder: &Path, logs: &Path, defaults: &Path) -> Result<Self> {
        let name = if number < AUTHORITIES { format!("authority{number}") } else { format!("relay{number}") };
        let home = folder.join(&name);
        private_folder(&home)?;
        let process = process(&format!("tor-{name}"), &home, logs, defaults, &[]);
        Ok(Self { name, home, port: Port::lease()?, directory: Port::lease()?, process })
    }

    fn start(&self, more: &str) -> Result<()> {
        let torrc = format!(
            "DataDirectory {}\nNickname {}\nAddress 127.0.0.1\nORPort {}\nSocksPort 0\n{more}",
            self.home.display(),
            self.name,
            self.port.address()
        );
        fs::write(self.home.join("torrc"), torrc)?;
        self.process.start()
    }

    /// Creates the keys of an authority. Returns the line that announces it to every Tor in the network.
    async fn become_authority(&self) -> Result<String> {
        let keys = self.home.join("keys");
        private_folder(&keys)?;
        let file = |name: &str| keys.join(format!("authority_{name}")).display().to_string();
        let (directory, port) = (self.directory.address().to_string(), self.port.address().to_string());
        // The passphrase protects the identity key, which nothing here uses again.
        let certify = format!(
            "echo unused | tor-gencert --create-identity-key --passphrase-fd 0 -a {directory} -i {} -s {} -c {}",
            file("identity_key"),
            file("signing_key"),
            file("certificate"),
        );
        let certify = Launch::new("sh", ["-c", &certify]);
        // Tor refuses to start without an authority, but does not contact it here.
        let identify = format!(
            "--list-fingerprint --quiet --ignore-missing-torrc --defaults-torrc /dev/null -f {home}/torrc \
             --DataDirectory {home} --Nickname {} --ORPort {port} --DirAuthority",
            self.name,
            home = self.home.display(),
        );
        let nobody = "127.0.0.1:1 ffffffffffffffffffffffffffffffffffffffff";
        let identify = Launch::new("tor", identify.split(' ').chain([nobody]));
        let (_, said) = tokio::try_join!(run(certify), run(identify))?;
        let (_, relay) = said
            .trim()
            .split_once(' ')
            .with_context(|| format!("tor --list-fingerprint printed no fingerprint: {said:?}"))?;
        let certificate = fs::read_to_string(file("certificate"))?;
        let authority = certificate.lines().find_map(|line| line.strip_prefix("fingerprint "));
        let authority = authority.context("tor-gencert created a certificate without a fingerprint")?;
        let (name, port) = (&self.name, self.port.number());
        Ok(format!("DirAuthority {name} orport={port} no-v2 v3ident={authority} {directory} {relay}\n"))
    }
}

/// Runs it on another thread, because creating keys takes time.
async fn run(launch: Launch) -> Result<String> {
    tokio::task::spawn_blocking(move || launch.run()).await?
}

/// Tor with `<home>/torrc`, and without the defaults of this machine's own Tor.
fn process(name: &str, home: &Path, logs: &Path, defaults: &Path, more: &[&str]) -> Process {
    let torrc = home.join("torrc");
    let (defaults, torrc) = (defaults.display().to_string(), torrc.display().to_string());
    let arguments = ["--defaults-torrc", &defaults, "-f", &torrc].into_iter().chain(more.iter().copied());
    Process::new(name, Launch::new("tor", arguments), logs)
}

/// Tor refuses folders that others can enter.
fn private_folder(path: &Path) -> Result<()> {
    DirBuilder::new().mode(0o700).create(path).with_context(|| format!("creating {}", path.display()))
}

/// Replaces `from`, which must occur exactly once.
pub(crate) fn replaced(text: &str, from: &str, to: &str) -> Result<String> {
    ensure!(text.matches(from).count() == 1, "`{from}` must occur exactly once in:\n{text}");
    Ok(text.replace(from, to))
}
