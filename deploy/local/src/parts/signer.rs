//! A signer's process, and the host that it runs on: a folder with its configuration, its certificate and its keys.

use std::{
    fs,
    net::TcpStream,
    path::{Path, PathBuf},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use holdfast_proto::{identity::Role, pki};
use rustix::process::Signal;

use crate::{
    bitcoind::Bitcoind,
    distance::Distance,
    files::{add_to_configuration, quoted, random_hex, write_secret},
    host::Host,
    kernel::has_landlock,
    moto::Moto,
    ports::Port,
    postgres::Postgres,
    process::{Launch, Process},
    programs::Programs,
    softhsm::SoftHsm,
    web,
};

const START: Duration = Duration::from_secs(60);

/// The signers' custody backend.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Custody {
    /// The node key is in a SoftHSM token, which also seals the seed. Each further signer has a clone.
    Pkcs11,
    /// An encrypted file.
    File,
    /// A key of AWS KMS seals the seed. [`Moto`] emulates AWS.
    AwsKms,
    /// AWS Secrets Manager holds the seed.
    AwsSecretsManager,
}

#[derive(Debug)]
pub struct Signer {
    process: Process,
    endpoint: Port,
    distance: Option<Distance>,
    health: Port,
    home: PathBuf,
    configuration: PathBuf,
    data: PathBuf,
    /// The configuration of a fresh host.
    content: String,
    custody: Custody,
    token: SoftHsm,
    /// `holdfast-signer`, without arguments.
    program: Launch,
    authority: PathBuf,
    host: Host,
}

/// The inputs to a signer's configuration.
pub(crate) struct Blueprint<'a> {
    pub name: &'a str,
    pub folder: &'a Path,
    pub logs: &'a Path,
    pub programs: &'a Programs,
    pub authority: &'a Path,
    pub custody: Custody,
    pub token: &'a SoftHsm,
    pub moto: Option<&'a Moto>,
    /// The servers of a shared guard. The signer's own folder holds the guard if there is none.
    pub guard: &'a [&'a Postgres],
    /// The round-trip time to the replicas.
    pub distance: Option<Duration>,
    pub protections: &'a toml::Table,
}

impl Signer {
    /// Prepares a host in `<folder>/<name>`, which has no keys yet.
    pub(crate) fn new(blueprint: &Blueprint<'_>, host: Host) -> Result<Self> {
        let Blueprint { name, folder, logs, programs, authority, custody, token, moto, guard, distance, protections } =
            *blueprint;
        let home = folder.join(name);
        let (configuration, data) = (home.join("signer.toml"), home.join("data"));
        let (endpoint, health) = (host.port()?, host.port()?);
        let identity = home.join(format!("signer-{name}"));
        let content = format!(
            "network = \"regtest\"\ndata_dir = {}\nlisten = \"{}\"\nhealth_listen = \"{}\"\n\
             {protections}[tls]\ncertificate = {}\nkey = {}\nca = {}\n{}{}",
            quoted(&data),
            endpoint.address(),
            health.address(),
            quoted(&identity.with_extension("pem")),
            quoted(&identity.with_extension("key")),
            quoted(&home.join("ca.pem")),
            custody_table(custody, token, moto, &home)?,
            guard_table(guard),
        );
        let mut program =
            Launch::new(&programs.signer, [""; 0]).env("SOFTHSM2_CONF", token.configuration().display().to_string());
        program.environment.extend(moto.into_iter().flat_map(Moto::environment));
        if !has_landlock() {
            program = program.env("HOLDFAST_SIGNER__CONFINEMENT__REQUIRE", "false");
        }
        let process = Process::new(name, host.launch_with_clock(with(&program, &["run"], &configuration), &home), logs);
        let distance = distance.map(|round_trip| Distance::to(endpoint.number(), round_trip)).transpose()?;
        let authority = authority.to_owned();
        let signer = Self {
            process,
            endpoint,
            distance,
            health,
            home,
            configuration,
            data,
            content,
            custody,
            token: token.clone(),
            program,
            authority,
            host,
        };
        signer.prepare_host()?;
        Ok(signer)
    }

    pub fn name(&self) -> &str {
        self.process.name()
    }

    /// `host:port` of its gRPC.
    pub fn endpoint(&self) -> String {
        self.endpoint.address().to_string()
    }

    /// The same for other machines, behind the distance that [`Builder::distance`](crate::Builder::distance) sets.
    pub(crate) fn distant_endpoint(&self) -> String {
        match &self.distance {
            Some(distance) => format!("127.0.0.1:{}", distance.port()),
            None => self.endpoint(),
        }
    }

    /// `host:port` of its health and metrics.
    pub fn health(&self) -> String {
        self.health.address().to_string()
    }

    pub fn configuration(&self) -> &Path {
        &self.configuration
    }

    /// The folder of the node id, the sealed seed and, unless it is shared, the guard.
    pub fn data(&self) -> &Path {
        &self.data
    }

    /// The token that this signer uses with [`Custody::Pkcs11`].
    pub fn token(&self) -> &SoftHsm {
        &self.token
    }

    pub fn host(&self) -> &Host {
        &self.host
    }

    pub fn process(&self) -> &Process {
        &self.process
    }

    pub async fn start(&self) -> Result<()> {
        self.process.start()?;
        self.ready().await
    }

    pub async fn ready(&self) -> Result<()> {
        self.process.ready(START, async || web::ready(&self.health()).await).await
    }

    /// Restarts it with this bitcoind for its watchtower. `host` is an address or a name of this machine, with or without `http://`.
    pub async fn use_bitcoind(&self, bitcoind: &Bitcoind, host: &str) -> Result<()> {
        let (port, cookie) = (bitcoind.rpc_port(), bitcoind.cookie_file());
        let table = format!("[bitcoind]\nurl = \"{host}:{port}\"\nlogin_file = {}\n", quoted(&cookie));
        add_to_configuration(&self.configuration, &table)?;
        self.stop()?;
        self.start().await
    }

    /// The value of its metric `holdfast_signer_<name>`.
    pub async fn metric(&self, name: &str) -> Result<Option<f64>> {
        Ok(web::metric(&web::get(&self.health(), "/metrics").await?.body, &format!("holdfast_signer_{name}")))
    }

    /// `kill -9`. A signer on SoftHSM first gets the time to log in: SoftHSM empties and rewrites a file of the token at
    /// each login, so a kill at that moment would destroy the token.
    pub fn kill(&self) -> Result<()> {
        let deadline = Instant::now() + START;
        while self.custody == Custody::Pkcs11 && self.is_starting() {
            ensure!(Instant::now() < deadline, "{} is still starting after {START:?}", self.name());
            thread::sleep(Duration::from_millis(10));
        }
        self.process.kill()
    }

    pub fn stop(&self) -> Result<()> {
        self.process.stop(Signal::TERM, Duration::from_secs(10))
    }

    /// Runs a command of `holdfast-signer` on this host, such as `journal verify`, and returns its output.
    pub fn run(&self, command: &[&str]) -> Result<String> {
        with(&self.program, command, &self.configuration).run()
    }

    /// Creates the node's keys.
    pub(crate) fn init(&self) -> Result<()> {
        if self.custody == Custody::File {
            write_secret(&self.home.join("passphrase"), &random_hex())?;
        }
        self.run(&["init"]).context("creating the signer's keys").map(drop)
    }

    /// Joins `other`'s node as an additional signer, after copying the files that unlock the keys, as an operator
    /// would.
    pub(crate) fn join(&self, other: &Self) -> Result<()> {
        if self.custody == Custody::Pkcs11 {
            self.token.copy_from(&other.token)?;
        }
        let brought: &[&str] = match self.custody {
            Custody::Pkcs11 | Custody::AwsKms => &["data/seed.sealed"],
            Custody::File => &["passphrase", "seed.sealed"],
            Custody::AwsSecretsManager => &[],
        };
        for file in brought {
            // Keeps the permissions.
            fs::copy(other.home.join(file), self.home.join(file)).with_context(|| format!("copying {file}"))?;
        }
        self.run(&["join"]).with_context(|| format!("{} joins", self.name())).map(drop)
    }

    /// The machine is gone, with its disk. A fresh host with a new certificate has its address now.
    pub(crate) fn lose_host(&self) -> Result<()> {
        self.kill()?;
        fs::remove_dir_all(&self.home)?;
        self.prepare_host()
    }

    /// A signer listens only after it has opened its keys. The kernel accepts a connection even for a frozen one.
    fn is_starting(&self) -> bool {
        self.process.is_running() && TcpStream::connect_timeout(&self.health.address(), START).is_err()
    }

    fn prepare_host(&self) -> Result<()> {
        fs::create_dir_all(&self.data)?;
        pki::issue(&self.authority, Role::Signer, self.name(), &self.home, pki::LEAF_LIFETIME)?;
        fs::write(&self.configuration, &self.content)?;
        Ok(())
    }
}

fn with(program: &Launch, command: &[&str], configuration: &Path) -> Launch {
    let configuration = configuration.display().to_string();
    let arguments = command.iter().copied().chain(["--config", &configuration]).map(str::to_owned).collect();
    Launch { arguments, ..program.clone() }
}

fn custody_table(custody: Custody, token: &SoftHsm, moto: Option<&Moto>, home: &Path) -> Result<String> {
    Ok(match custody {
        Custody::Pkcs11 => format!(
            "[custody]\nbackend = \"pkcs11\"\n[custody.pkcs11]\nmodule = {}\ntoken = \"pkcs11:token={}\"\n\
             pin_file = {}\nlabel = \"holdfast\"\n",
            quoted(token.module()),
            SoftHsm::TOKEN,
            quoted(token.pin_file())
        ),
        Custody::File => format!(
            "[custody]\nbackend = \"file\"\n[custody.file]\npath = {}\npassphrase_file = {}\n",
            quoted(&home.join("seed.sealed")),
            quoted(&home.join("passphrase"))
        ),
        Custody::AwsKms => moto.context("KMS needs moto")?.custody_table("aws-kms", "key"),
        Custody::AwsSecretsManager => {
            moto.context("Secrets Manager needs moto")?.custody_table("aws-secretsmanager", "secret")
        }
    })
}

/// Nothing if the guard is not shared.
fn guard_table(servers: &[&Postgres]) -> String {
    let Some(first) = servers.first() else { return String::new() };
    let hosts: Vec<_> = servers.iter().map(|_| "127.0.0.1").collect();
    let ports: Vec<_> = servers.iter().map(|server| server.distant_port()).collect();
    let copies = if servers.len() > 1 { "standby" } else { "one" };
    format!(
        "[guard]\nbackend = \"postgres\"\n[guard.postgres]\nhost = {hosts:?}\nport = {ports:?}\ndatabase = \"{}\"\n\
         user = \"{}\"\npassword_file = {}\ntls = \"disable\"\ncopies = \"{copies}\"\n",
        first.database(),
        first.user(),
        quoted(first.password_file()),
    )
}
