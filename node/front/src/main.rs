//! The program `holdfast-front`, which runs one front from start to drain.

use std::{
    alloc::System,
    io::{self, Write},
    net::SocketAddr,
    path::{Path, PathBuf},
    process::ExitCode,
};

use clap::{CommandFactory, Parser, Subcommand};
use futures::future::OptionFuture;
use holdfast_front::{
    Front, Replicas,
    config::{COMMENTED_DEFAULT, FrontConfig},
    serve_health,
};
use holdfast_input::config::{self, Config, ConfigError};
use holdfast_net::{HeldPort, Instance, Outbound};
use holdfast_ops::{
    exit::Exit,
    log,
    manual::ManualCommand,
    progress,
    service::{self, Signals},
    telemetry::{self, LogFormat, TelemetryConfig},
};
use holdfast_proto::{identity::Role, tls::Credentials};
use tokio::net::TcpListener;
use zeroizing_alloc::ZeroAlloc;

/// Overwrites all freed memory, because the keys of connections pass through libraries that do not.
#[global_allocator]
static ALLOCATOR: ZeroAlloc<System> = ZeroAlloc(System);

#[derive(Parser)]
#[command(name = "holdfast-front", version, about = "Holds the connections to peers for a Holdfast node")]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Serve peers for the leading replica. On SIGTERM, pass them to other fronts and exit
    Run {
        /// The default file may be missing if environment variables set all keys
        #[arg(long, value_name = "FILE", default_value = FrontConfig::DEFAULT_FILE)]
        config: PathBuf,
        /// How to write log lines to stderr: text or json. RUST_LOG filters them
        #[arg(long, value_name = "FORMAT", default_value = "text")]
        log_format: LogFormat,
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

/// The exit code, and why.
type Failure = (Exit, String);

fn main() -> ExitCode {
    let printed = |result: io::Result<()>| result.map_err(|error| (Exit::Io, error.to_string()));
    // If an error cannot be printed, there is nowhere left to report it.
    let result = match Cli::try_parse().map(|cli| cli.command) {
        Ok(Command::Run { config, log_format }) => run(&config, log_format),
        Ok(Command::Config { check: Some(file) }) => load(&file).map(drop),
        Ok(Command::Config { check: None }) => printed(io::stdout().write_all(COMMENTED_DEFAULT.as_bytes())),
        Ok(Command::Manual(command)) => printed(command.run(Cli::command())),
        Err(error) => {
            let _ = error.print();
            return if error.use_stderr() { Exit::Usage } else { Exit::Ok }.into();
        }
    };
    let Err((exit, why)) = result else { return Exit::Ok.into() };
    log::last_line(format_args!("holdfast-front: {why}"));
    exit.into()
}

fn run(file: &Path, log_format: LogFormat) -> Result<(), Failure> {
    let config = load(file).map_err(|(exit, why)| (exit.unless_awaiting(file), why))?;
    service::harden().map_err(|e| (Exit::Software, format!("cannot harden the process: {e}")))?;
    service::allow_many_connections();
    let credentials = Credentials::load(&config.tls.certificate, &config.tls.key, &config.tls.ca)
        .map_err(|e| (e.service_exit(), e.to_string()))?;
    let identity = credentials.identity();
    if identity.role != Role::Front {
        return Err((
            Exit::Config,
            format!("tls.certificate is for {identity}, but a front needs one with the role front"),
        ));
    }
    let name = Instance::name(&identity.name, config.instance.as_ref());
    let _telemetry = telemetry::start(log_format, &TelemetryConfig::default(), "holdfast-front", &name)
        .map_err(|e| (Exit::Software, e.to_string()))?;
    let runtime = progress::new_runtime().map_err(|e| (Exit::Software, format!("cannot start the runtime: {e}")))?;
    let result = runtime.block_on(serve(config, credentials, name));
    // Does not wait for the lookup of a host name.
    runtime.shutdown_background();
    result
}

fn load(file: &Path) -> Result<FrontConfig, Failure> {
    config::load(file).map_err(|error| match error {
        ConfigError::Read { .. } => (Exit::NoInput, format!("{error}: `holdfast-front config` prints one")),
        ConfigError::Parse { .. } => (Exit::Config, format!("{error}: compare with `holdfast-front config`")),
    })
}

async fn serve(config: FrontConfig, credentials: Credentials, name: String) -> Result<(), Failure> {
    let fingerprints = config.fingerprints();
    let FrontConfig { instance, replicas, peers, tor, health, .. } = config;
    let mut signals = Signals::new().map_err(|e| (Exit::Software, format!("signals: {e}")))?;
    let listener = listen("peers", peers.listen)?;
    let health = health.map(|health| listen("health", health.listen)).transpose()?;
    let front = Front::new(peers.limits(), peers.balancers, Outbound::new(tor));
    front.report(fingerprints);
    let running = front.run(listener, Vec::new());
    front.find(Replicas { config: replicas, credentials: credentials.clone(), instance });
    tracing::info!(front = name, peers = %peers.listen, "waiting for a leader");
    let health = OptionFuture::from(health.map(|listener| serve_health(listener, front.clone(), credentials)));
    // A hung front would keep its sockets open, and some peers accept no second connection meanwhile.
    let end = |_| {
        holdfast_ops::log::flush();
        std::process::abort()
    };
    service::start_watchdog(end).map_err(|e| (Exit::Software, format!("cannot start the watchdog: {e}")))?;
    service::report_ready();

    let drained = async {
        let signal = signals.next().await;
        tracing::info!(signal, "draining");
        service::report_stopping();
        tokio::select! {
            () = front.drain() => tracing::info!("drained"),
            signal = signals.next() => tracing::warn!(signal, "exiting at once"),
        }
    };
    tokio::select! {
        () = drained => Ok(()),
        ended = tokio::spawn(running) => Err((Exit::Software, format!("the front has stopped: {ended:?}"))),
        Some(Err(error)) = health => Err((Exit::Software, format!("health: {error}"))),
    }
}

fn listen(table: &str, address: SocketAddr) -> Result<TcpListener, Failure> {
    HeldPort::bind(address).and_then(HeldPort::listen).map_err(|error| {
        (Exit::Unavailable, format!("cannot listen on {address}: {error}: free this port, or change {table}.listen"))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn completions_and_manual_know_every_command() {
        holdfast_ops::manual::covers_every_command(&Cli::command()).unwrap();
    }
}
