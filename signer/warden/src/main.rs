//! `holdfast-warden`: runs the signer on a sealed machine, and answers the calls that take the place of a shell.
//!
//! It is the only way into such a machine, so it does little itself: each call starts one of the signer's own commands.
//!
//! - [`calls`]: who may ask for what; [`tasks`]: what the quorum can have done; [`join`]: the seed's way to a second machine;
//! - [`machine`]: its files and its state; [`tpm`]: quotes; [`signer`]: the running signer; [`programs`]: all other programs.

mod calls;
mod join;
mod machine;
mod programs;
mod signer;
mod tasks;
mod tpm;

use std::{
    alloc::System,
    error::Error,
    net::SocketAddr,
    path::{Path, PathBuf},
    process::ExitCode,
    sync::Arc,
};

use clap::{Parser, ValueEnum};
use holdfast_ops::{
    exit::Exit,
    log,
    service::{Signals, harden},
    telemetry::{self, LogFormat, TelemetryConfig},
};
use holdfast_proto::tls;
use holdfast_sealed::v1::warden_server::WardenServer;
use tokio::{net::TcpListener, runtime};
use zeroizing_alloc::ZeroAlloc;

use self::{
    calls::Calls,
    machine::{Machine, Settings},
};

/// Overwrites all freed memory, because shares and the passphrase pass through libraries that leave them there.
#[global_allocator]
static ALLOCATOR: ZeroAlloc<System> = ZeroAlloc(System);

/// The priority at which the journal copies a line to all consoles. Others must not wait for a slow serial line.
const TO_CONSOLES: &str = "<2>";

/// Enough for a task that holds an attestation, and for a certificate chain.
const LARGEST_REQUEST: usize = 64 << 10;

#[derive(Parser)]
#[command(name = "holdfast-warden", version, about = "Runs the signer on a sealed machine")]
enum Command {
    /// Check a configuration before it goes into an image
    Check {
        /// The signer's configuration
        #[arg(long, value_name = "FILE")]
        config: PathBuf,
    },
    /// Run the signer, and answer operators
    Run(Boot),
}

/// What the boot tells the warden.
#[derive(clap::Args)]
pub struct Boot {
    /// The signer's configuration
    #[arg(long, value_name = "FILE")]
    config: PathBuf,
    /// Where operators connect
    #[arg(long, value_name = "ADDRESS")]
    listen: SocketAddr,
    /// A private folder in memory
    #[arg(long, value_name = "FOLDER", env = "RUNTIME_DIRECTORY")]
    scratch: PathBuf,
    /// The image's generation
    #[arg(long, env = "HOLDFAST_GENERATION")]
    generation: u32,
    /// What this boot has done with the encrypted disk
    #[arg(long, env = "HOLDFAST_DISK")]
    disk: Disk,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Disk {
    Created,
    Opened,
}

fn main() -> ExitCode {
    let (priority, result) = match Command::parse() {
        Command::Check { config } => ("", check(&config)),
        Command::Run(boot) => (TO_CONSOLES, run(boot)),
    };
    result.map_or_else(
        |error| {
            log::last_line(format_args!("{priority}holdfast-warden: {error}"));
            Exit::Config.into()
        },
        |()| ExitCode::SUCCESS,
    )
}

fn check(config: &Path) -> Result<(), Box<dyn Error>> {
    let runtime = runtime::Builder::new_current_thread().enable_all().build()?;
    // A typing error would show only at the first backup, when the seed exists already.
    for (name, recipient) in Settings::load(config)?.sealed.holders {
        runtime
            .block_on(programs::encrypt(&recipient, &[]))
            .map_err(|why| format!("[sealed] holders.{name}: {why}"))?;
    }
    Ok(())
}

fn run(boot: Boot) -> Result<(), Box<dyn Error>> {
    harden()?;
    let _logs = telemetry::start(LogFormat::Text, &TelemetryConfig::default(), "holdfast-warden", "")?;
    runtime::Builder::new_multi_thread().enable_all().build()?.block_on(serve(boot))
}

async fn serve(boot: Boot) -> Result<(), Box<dyn Error>> {
    let (mut signals, listener) = (Signals::new()?, TcpListener::bind(boot.listen).await?);
    let (machine, credentials) = Machine::open(boot).await?;
    let machine = Arc::new(machine);
    // Operators note this while the machine is in their hands.
    log::line(format_args!("{TO_CONSOLES}holdfast: the fingerprint of this machine is {}", machine.fingerprint));
    let service = WardenServer::new(Calls(Arc::clone(&machine))).max_decoding_message_size(LARGEST_REQUEST);
    // Without the usual pings: deriving the seed's key can keep a small machine busy for longer than they wait.
    let mut server = tonic::transport::Server::builder().max_concurrent_streams(16);
    let serving = server.add_service(service).serve_with_incoming(tls::incoming(listener, credentials));
    let stopping = async {
        signals.next().await;
        machine.signer.stopped().await
    };
    tokio::select! {
        served = serving => Ok(served?),
        never = machine.signer.keep_running(|| machine.may_sign()) => match never {},
        _ = stopping => Ok(()),
    }
}
