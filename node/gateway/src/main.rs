//! The program `holdfast-gateway`. It serves LND's API and Holdfast's own over REST and gRPC, and sends webhooks. Towards the
//! node it is an ordinary operator. It stores nothing, so you can run any number of them.
//!
//! A request passes through these parts:
//!
//! 1. [`serve`] finds its call in the [`table`] and reads it, after [`access`] has checked its [`token`].
//! 2. [`methods`] runs its handler, which is in [`lnd`] or in [`native`].
//! 3. The handler asks the [`leader`], or reads events from [`feed`]. If it pays, [`spending`] comes first.
//! 4. [`receiving`] checks what the leader says about invoices, addresses and payments to us.
//! 5. [`scope`] hides what belongs to other clients, and [`pace`] gives readers a small share of the time.
//!
//! [`gateway`] holds the state of the parts that know no calls, such as [`receiving`] and [`tickets`]. [`scope`],
//! [`leader`], [`submit`] and [`spending`] add methods to its types, and each uses only those before it.

mod access;
mod clock;
mod commands;
mod config;
mod confirmed;
mod contract;
mod feed;
mod fingerprints;
mod funding;
mod gateway;
mod health;
mod leader;
mod lnd;
mod methods;
mod metrics;
mod native;
mod open_parts;
mod pace;
mod receiving;
mod scope;
mod serve;
mod spending;
mod submit;
mod table;
mod tickets;
mod token;
mod unknown_fields;
mod webhook;

use std::{
    alloc::System,
    io::{self, Write},
    path::PathBuf,
    process::ExitCode,
};

use clap::{CommandFactory, Parser, Subcommand};
use holdfast_ops::{exit::Exit, log, manual::ManualCommand};
use zeroizing_alloc::ZeroAlloc;

use crate::commands::{ConfigFile, Failure};

/// Overwrites all freed memory, because tokens and preimages pass through libraries that do not.
#[global_allocator]
static ALLOCATOR: ZeroAlloc<System> = ZeroAlloc(System);

#[derive(Parser)]
#[command(name = "holdfast-gateway", version, about = "Serves LND's API and Holdfast's own over REST and gRPC")]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Serve clients and deliver webhooks. On SIGTERM, answer the calls in flight and exit
    Run(commands::run::Run),
    /// Create the files of [api] that are missing: a certificate for clients, its key, and the key for macaroons
    Init(commands::init::Init),
    /// Make, list and revoke macaroons, with which clients log in
    #[command(subcommand)]
    Token(commands::token::Command),
    /// Copy the invoices and payments of a running LND, so that your software can move here. Safe to repeat
    ImportLnd(commands::import::Import),
    /// Print the default configuration, with explanations
    Config {
        /// For `holdfast init`: only parse this configuration
        #[arg(long, value_name = "FILE", hide = true)]
        check: Option<PathBuf>,
    },
    /// Print the OpenAPI document of Holdfast's own REST API
    Openapi,
    #[command(flatten)]
    Manual(ManualCommand),
}

fn main() -> ExitCode {
    // If an error cannot be printed, there is nowhere left to report it.
    let command = match Cli::try_parse() {
        Ok(cli) => cli.command,
        Err(error) => {
            let _ = error.print();
            return if error.use_stderr() { Exit::Usage } else { Exit::Ok }.into();
        }
    };
    let Err((exit, why)) = run(command) else { return Exit::Ok.into() };
    log::last_line(format_args!("holdfast-gateway: {why}"));
    exit.into()
}

fn run(command: Command) -> Result<(), Failure> {
    let unwritten = |error: io::Error| (Exit::Io, error.to_string());
    let print = |bytes: &[u8]| io::stdout().write_all(bytes).and_then(|()| io::stdout().flush()).map_err(unwritten);
    match command {
        Command::Run(run) => run.run(),
        Command::Init(init) => print(init.run()?.as_bytes()),
        Command::Token(command) => print(&command.run()?),
        Command::ImportLnd(import) => print(import.run()?.as_bytes()),
        Command::Config { check: Some(config) } => ConfigFile { config }.load().map(drop),
        Command::Config { check: None } => print(config::COMMENTED_DEFAULT.as_bytes()),
        Command::Openapi => print(format!("{:#}\n", native::openapi::document()).as_bytes()),
        Command::Manual(command) => command.run(Cli::command()).map_err(unwritten),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn completions_and_manual_know_every_command() {
        holdfast_ops::manual::covers_every_command(&Cli::command()).unwrap();
    }
}
