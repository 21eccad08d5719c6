//! The program `holdfast-node`: a replica that keeps nothing on its own disk and no key in its own memory.
//!
//! One replica leads, the others stand by. [`replica`] runs one process, from standby to leader to exit. The parts that
//! it joins are crates of their own, in the folders beside `src`. `CONTRIBUTING.md` lists them.

mod replica;

use std::{
    alloc::System,
    fmt,
    fs::File,
    io::Write,
    net::SocketAddr,
    path::{Path, PathBuf},
    process::ExitCode,
    sync::Arc,
    thread,
    time::Duration,
};

use clap::{CommandFactory, Parser, Subcommand};
use holdfast_api::{Backend, Metrics};
use holdfast_chain::BitcoindAuth;
use holdfast_config::{COMMENTED_DEFAULT, ConfigError, NodeConfig, sources};
use holdfast_net::Instance;
use holdfast_ops::{
    exit::Exit,
    log,
    login::Login,
    manual::ManualCommand,
    service::{self, Signals},
    telemetry::{self, LogFormat},
    token_files::NODE_TOKEN,
};
use holdfast_proto::{
    identity::Role,
    tls::{Credentials, TlsError},
};
use holdfast_store::{leader::StandError, postgres::StoreError};
use tokio::{net::TcpListener, runtime, sync::watch, task::JoinSet, time};
use tracing::{info, warn};
use zeroizing_alloc::ZeroAlloc;

use crate::replica::{HandedOver, Replica, ReplicaError};

/// Overwrites all freed memory, because the secrets that LDK gets from the signer pass through libraries that do not.
#[global_allocator]
static ALLOCATOR: ZeroAlloc<System> = ZeroAlloc(System);

#[derive(Parser)]
#[command(name = "holdfast-node", version, about = "Runs one replica of a Holdfast node: leads or stands by")]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Stand by, lead when no other replica does, and exit when the lead is over
    Run {
        #[arg(long, value_name = "FILE", default_value = "/etc/holdfast/node.toml")]
        config: PathBuf,
        /// How to write log lines to stderr: text or json. RUST_LOG filters them
        #[arg(long, value_name = "FORMAT", default_value = "text")]
        log_format: LogFormat,
        /// For a standby's child process: only rehearse a takeover
        #[arg(long, hide = true)]
        rehearse: bool,
    },
    /// Print the default configuration, with explanations
    Config {
        /// For `holdfast init`: only parse this configuration
        #[arg(long, value_name = "FILE", hide = true)]
        check: Option<PathBuf>,
    },
    #[command(flatten)]
    Manual(ManualCommand),
}

fn main() -> ExitCode {
    let cli = match Cli::try_parse() {
        Ok(cli) => cli,
        Err(error) => {
            // If this cannot be printed, there is nowhere left to report it.
            let _ = error.print();
            return if error.use_stderr() { Exit::Usage.into() } else { Exit::Ok.into() };
        }
    };
    let report = |result: Result<(), Failure>| match result {
        Ok(()) => Exit::Ok.into(),
        Err(failure) => {
            log::last_line(format_args!("holdfast-node: {failure}"));
            failure.exit.into()
        }
    };
    match cli.command {
        Command::Run { config, rehearse: true, .. } => replica::rehearse(&config).into(),
        Command::Run { config, log_format, rehearse: false } => report(run(&config, log_format)),
        Command::Config { check: Some(file) } => report(NodeConfig::load(&file).map(drop).map_err(Failure::from)),
        Command::Config { check: None } => match std::io::stdout().write_all(COMMENTED_DEFAULT.as_bytes()) {
            Ok(()) => Exit::Ok.into(),
            Err(_) => Exit::Io.into(),
        },
        Command::Manual(command) => match command.run(Cli::command()) {
            Ok(()) => Exit::Ok.into(),
            Err(error) => {
                log::last_line(format_args!("holdfast-node: {error}"));
                Exit::Io.into()
            }
        },
    }
}

fn run(config: &Path, log_format: LogFormat) -> Result<(), Failure> {
    let config = NodeConfig::load(config).map_err(Failure::from).map_err(|Failure { exit, why }| Failure {
        exit: sources::<NodeConfig>(config).iter().fold(exit, |exit, file| exit.unless_awaiting(file)),
        why,
    })?;
    find_files(&config)?;
    service::harden().map_err(|e| Failure { exit: Exit::Software, why: format!("cannot harden the process: {e}") })?;
    service::allow_many_connections();
    let credentials = Credentials::load(&config.tls.certificate, &config.tls.key, &config.tls.ca)?;
    if credentials.identity().role != Role::Replica {
        let why =
            format!("tls.certificate is for {}, but a replica needs one with the role replica", credentials.identity());
        return Err(Failure { exit: Exit::Config, why });
    }
    let name = Instance::name(&credentials.identity().name, config.instance.as_ref());
    let _telemetry = telemetry::start(log_format, &config.telemetry, "holdfast-node", &name)
        .map_err(|e| Failure { exit: Exit::Software, why: e.to_string() })?;
    config.ignored.iter().for_each(|line| warn!("{line}"));
    if let Err(error) = holdfast_payments::texts::must_be_plain("alias", config.alias.as_str()) {
        warn!("{error}");
    }
    let runtime = runtime::Builder::new_multi_thread()
        // While the signer is unavailable, threads wait inside LDK for locks that it holds during calls to the signer.
        .worker_threads(thread::available_parallelism().map_or(8, |cores| cores.get().max(8)))
        .enable_all()
        .build()
        .map_err(|e| Failure { exit: Exit::Software, why: format!("cannot start the runtime: {e}") })?;
    // After a signal during a takeover, the commit loop still runs on its own thread, and would panic without the runtime.
    std::mem::ManuallyDrop::new(runtime).block_on(serve(config, credentials, name))
}

/// Checks that the configured files exist, except the cookie. If a file disappears later, the replica treats that as an
/// outage of the part that needs it.
fn find_files(config: &NodeConfig) -> Result<(), Failure> {
    let mut files = Vec::new();
    files.extend(config.postgres.password_file.as_ref().map(|file| ("postgres.password_file", file)));
    files.extend(config.postgres.tls.ca_file().map(|file| ("postgres.ca_file", file)));
    if let Some(own) = &config.postgres.certificate {
        files.extend([("postgres.certificate_file", &own.certificate_file), ("postgres.key_file", &own.key_file)]);
    }
    for bitcoind in &config.bitcoind {
        // bitcoind creates its cookie each time it starts.
        if let BitcoindAuth::Password { file, .. } = &bitcoind.auth {
            files.push(("bitcoind.password_file", file));
        }
        files.extend(bitcoind.ca_file.as_ref().map(|file| ("bitcoind.ca_file", file)));
    }
    let rapid_sync_ca_file = config.gossip.rapid_sync.as_ref().and_then(|source| source.ca_file.as_ref());
    files.extend(rapid_sync_ca_file.map(|file| ("gossip.rapid_sync_ca_file", file)));
    for (key, path) in files {
        if let Err(error) = File::open(path) {
            let why = format!("{key}: {}: {error}: create this file, or remove the key", path.display());
            return Err(Failure { exit: Exit::NoInput.unless_awaiting(path), why });
        }
    }
    Ok(())
}

async fn serve(config: NodeConfig, credentials: Credentials, name: String) -> Result<(), Failure> {
    let mut signals = Signals::new().map_err(|e| Failure { exit: Exit::Software, why: format!("signals: {e}") })?;
    let api = bind(config.api.listen).await?;
    let health = match &config.health {
        Some(health) => {
            let login = Login::load(health.listen, &config.tls.key, NODE_TOKEN);
            Some((bind(health.listen).await?, health.names.clone(), login))
        }
        None => None,
    };
    info!(replica = %name, network = %config.network, api = %config.api.listen, "standing by");

    let replica = Replica::new(config)?;
    let backend: Arc<dyn Backend> = replica.clone();
    let metrics = Arc::new(Metrics::new());
    replica.report_to(metrics.clone());
    let (stop, stopped) = watch::channel(());
    let until_stopped = || {
        let mut stopped = stopped.clone();
        // Ends as well when the sender is dropped.
        async move { drop(stopped.changed().await) }
    };
    let mut servers = JoinSet::new();
    let serving = holdfast_api::serve(backend.clone(), metrics.clone(), api, credentials, name, until_stopped());
    servers.spawn(async { serving.await.map_err(|e| format!("operators' API: {e}")) });
    if let Some((listener, names, login)) = health {
        let serving = holdfast_api::serve_health(backend, metrics, listener, names, login, until_stopped());
        let serving = replica.aside().spawn(serving);
        servers.spawn(async { serving.await.map_err(|e| format!("health: {e}"))?.map_err(|e| format!("health: {e}")) });
    }
    service::start_watchdog(replica::end_after_hang).map_err(ReplicaError::Thread)?;
    service::report_ready();

    let ended = lead_until_told(&replica, &mut signals, &mut servers).await;
    service::report_stopping();
    // Fails only if all servers have ended already.
    let _ = stop.send(());
    // Give the operator who asked for a handover the answer before the process exits.
    if time::timeout(GRACE, async { while servers.join_next().await.is_some() {} }).await.is_err() {
        warn!("exiting although calls are still in flight after {} s", GRACE.as_secs());
    }
    ended
}

/// Stands by and leads until the replica has handed over. A signal asks for a handover as well; a second signal does
/// not wait for it. Only after a signal is the end a success.
async fn lead_until_told(
    replica: &Arc<Replica>,
    signals: &mut Signals,
    servers: &mut JoinSet<Result<(), String>>,
) -> Result<(), Failure> {
    let running = {
        let replica = replica.clone();
        // Runs on a worker thread, because LDK and the signer's client use `block_in_place`.
        tokio::spawn(async move { replica.run().await })
    };
    let mut running = std::pin::pin!(running);
    tokio::select! {
        ended = &mut running => {
            let HandedOver { term } = over(ended)?;
            let why = format!("has handed over term {term}: start this replica again, so that it stands by");
            return Err(Failure { exit: replica::EXIT_AFTER_HANDOVER, why });
        }
        Some(server) = servers.join_next() => {
            let why = match server {
                Ok(Ok(())) => "a server ended unexpectedly".to_owned(),
                Ok(Err(why)) => why,
                Err(panic) => panic.to_string(),
            };
            return Err(Failure { exit: Exit::Software, why });
        }
        signal = signals.next() => info!(signal, "shutting down; a leader hands over first"),
    }
    tokio::select! {
        ended = &mut running => over(ended).map(drop),
        () = replica.shutdown() => Ok(()),
        signal = signals.next() => {
            warn!(signal, "exiting at once, without a handover");
            Ok(())
        }
    }
}

/// How long the process waits for calls in flight before it exits.
const GRACE: Duration = Duration::from_secs(5);

fn over(ended: Result<Result<HandedOver, ReplicaError>, tokio::task::JoinError>) -> Result<HandedOver, Failure> {
    Ok(ended.map_err(|panic| Failure { exit: Exit::Software, why: panic.to_string() })??)
}

/// Why the program failed, and its exit code.
#[derive(Debug)]
struct Failure {
    exit: Exit,
    why: String,
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.why)
    }
}

impl From<ConfigError> for Failure {
    fn from(error: ConfigError) -> Self {
        let exit = match error {
            ConfigError::Read { .. } => Exit::NoInput,
            ConfigError::Parse { .. } => Exit::Config,
        };
        Self { exit, why: error.to_string() }
    }
}

impl From<TlsError> for Failure {
    fn from(error: TlsError) -> Self {
        Self { exit: error.service_exit(), why: error.to_string() }
    }
}

impl From<ReplicaError> for Failure {
    fn from(error: ReplicaError) -> Self {
        use ReplicaError as E;
        let exit = match error {
            E::Tls(ref error) => error.service_exit(),
            E::WrongChain(_) | E::Bitcoind(_) | E::SignerNetwork { .. } => Exit::Config,
            E::Choice(_) => Exit::Config,
            E::Store(StoreError::OtherNode { .. } | StoreError::SchemaTooNew { .. }) => Exit::Config,
            E::Store(StoreError::Encoding { .. }) => Exit::Config,
            // Restarts would let a replica with an old copy take over as soon as the leader pauses.
            E::Stand(StandError::SchemaTooNew { .. } | StandError::OldDatabase { .. }) => Exit::Config,
            E::Store(StoreError::Damaged(_)) => Exit::Data,
            E::Start(ref error) if error.is_damage() => Exit::Data,
            E::Listen { .. } => Exit::Unavailable,
            _ => Exit::Software,
        };
        Self { exit, why: error.to_string() }
    }
}

async fn bind(address: SocketAddr) -> Result<TcpListener, Failure> {
    TcpListener::bind(address)
        .await
        .map_err(|e| Failure { exit: Exit::Unavailable, why: format!("listening on {address}: {e}") })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn completions_and_manual_know_every_command() {
        holdfast_ops::manual::covers_every_command(&Cli::command()).unwrap();
    }

    #[test]
    fn a_missing_file_is_reported_with_its_key() {
        let folder = tempfile::tempdir().unwrap();
        let missing = |text: &str| {
            let failure = find_files(&NodeConfig::parse(text, folder.path()).unwrap()).unwrap_err();
            assert_eq!(failure.exit, Exit::NoInput);
            failure.why
        };
        let default = COMMENTED_DEFAULT.replace("/etc/holdfast/", "");
        assert!(missing(&default).starts_with("postgres.password_file: "), "{}", missing(&default));
        File::create(folder.path().join("postgres.password")).unwrap();
        let without_ca = default.replace("tls/postgres-ca.pem", "ca.pem");
        assert!(missing(&without_ca).starts_with("postgres.ca_file: "));
        File::create(folder.path().join("ca.pem")).unwrap();
        // bitcoind creates its cookie when it starts, so the file may be missing now.
        find_files(&NodeConfig::parse(&without_ca, folder.path()).unwrap()).unwrap();
        let password =
            without_ca.replace("cookie_file = ", "user = \"holdfast\"\npassword_file = \"bitcoind.password\" # ");
        assert!(missing(&password).starts_with("bitcoind.password_file: "));
        let mirror =
            without_ca.replace("# rapid_sync_", "rapid_sync_").replace("tls/rapidsync-ca.pem", "rapidsync-ca.pem");
        assert!(missing(&mirror).starts_with("gossip.rapid_sync_ca_file: "));
    }
}
