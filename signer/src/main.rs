//! `holdfast-signer`: holds a node's keys and signs what its rules allow.

mod commands;

use std::{alloc::System, path::PathBuf, process::ExitCode};

use clap::{CommandFactory, Parser, Subcommand};
use holdfast_ops::{log, manual::ManualCommand, telemetry::LogFormat};
use holdfast_signer::{
    config::{COMMENTED_DEFAULT, SignerConfig},
    custody::IdentityPlace,
    harden,
};
use zeroizing_alloc::ZeroAlloc;

use self::commands::{
    Exit, Failure, allow, backup, change_secret, check, check_custody, choices::Choices, guard, import, init, join,
    journal, limits, list, pause, pins, qualify, recover, rescue, reserve, restore, revoke, rewrap, run, status,
    verify_share,
};

/// Overwrites all freed memory, because secrets pass through libraries that leave them there.
#[global_allocator]
static ALLOCATOR: ZeroAlloc<System> = ZeroAlloc(System);

#[derive(Parser)]
#[command(name = "holdfast-signer", version, about = "Holds a Lightning node's keys and signs what its rules allow")]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Test the configured PKCS#11 token or AWS key with throwaway keys, before `init`
    Qualify(qualify::Args),
    /// Create the node's keys, once, and print the node id
    #[command(after_help = "\
Example:
  holdfast-signer config > signer.toml     and edit it
  holdfast-signer init --config signer.toml

Creates the keys in the configured backend, and an empty guard. Never replaces existing keys or files.")]
    Init {
        /// The signer's configuration
        #[arg(long, value_name = "FILE", default_value = "/etc/holdfast/signer.toml")]
        config: PathBuf,
        /// Create the node key in the PKCS#11 token, which it can then never leave, or derive it from the seed
        /// [default: token with backend pkcs11, else sealed]
        #[arg(long, value_name = "PLACE")]
        identity: Option<IdentityPlace>,
        #[command(flatten)]
        choices: Choices,
    },
    /// Create the keys of a node that ran on LDK or ldk-node, from its seed or mnemonic
    Import(import::Args),
    /// Change the passphrase or the PIN in place
    ChangeSecret(change_secret::Args),
    /// Encrypt the seed with another key, or move it to another backend
    Rewrap(rewrap::Args),
    /// Split the encrypted seed into N shares, any K of which restore it
    Backup(backup::Args),
    /// Check backup shares, each without the others
    VerifyShare(verify_share::Args),
    /// Restore the keys from backup shares
    Restore(restore::Args),
    /// Make this signer work again after its disk, its PKCS#11 token or its guard was lost
    Recover(recover::Args),
    /// Check that the keys belong to this node, and that the guard is intact
    Check(check::Args),
    /// Check that AWS or Vault still opens the seed, and record the result for the running signer
    CheckCustody(check_custody::Args),
    /// Show the configured backend and the files on disk, without opening any key
    List(list::Args),
    /// Print the node id and the wallet's descriptors, with which clients check invoices and addresses
    Pins(pins::Args),
    /// Run the signer
    #[command(after_help = "Example:\n  holdfast-signer run --config /etc/holdfast/signer.toml")]
    Run {
        /// The signer's configuration
        #[arg(long, value_name = "FILE", default_value = "/etc/holdfast/signer.toml")]
        config: PathBuf,
        /// How to write log lines to stderr: text or json. RUST_LOG filters them
        #[arg(long, value_name = "FORMAT", default_value = "text")]
        log_format: LogFormat,
    },
    /// Show the state of running signers
    Status(status::Args),
    /// Pause signing at every signer of the node, except for claims, penalties and force-closes
    Pause(pause::PauseArgs),
    /// End a pause
    Resume(pause::ResumeArgs),
    /// Revoke a certificate at every signer of the node
    Revoke(revoke::Args),
    /// Show the limits, or set the daily allowance: what the node may spend without an order
    #[command(subcommand)]
    Limits(limits::Command),
    /// Give an override for a request that exceeded a limit
    Allow(allow::Args),
    /// Add this host as a signer of an existing node
    Join(join::Args),
    /// Show, export or verify the signer's journal: who asked for what, and the verdict
    #[command(subcommand)]
    Journal(journal::Command),
    /// Manage the guard: the signer's database of what it has signed
    #[command(subcommand)]
    Guard(guard::Command),
    /// Recover the node's funds without the replicas: close all channels, and claim your outputs
    Rescue(rescue::Args),
    /// Manage the UTXOs with which the watchtower pays its fees
    #[command(subcommand)]
    Reserve(reserve::Command),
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
        Err(e) => {
            // If this cannot be printed, there is nothing left to do.
            let _ = e.print();
            return ExitCode::from(if e.use_stderr() { Exit::Usage as u8 } else { 0 });
        }
    };
    let result = command(cli.command);
    harden::stop::prepare_exit();
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            log::last_line(format_args!("holdfast-signer: {failure}"));
            if failure.exit() == Exit::Unavailable {
                // A token's library may be stuck in a call, and its exit handlers would wait for that.
                signal_hook::low_level::exit(Exit::Unavailable as i32);
            }
            ExitCode::from(failure.exit() as u8)
        }
    }
}

fn command(command: Command) -> Result<(), Failure> {
    // Every command does this before it reads anything.
    harden::process().map_err(|e| Failure::new(Exit::Software, format!("hardening the process: {e}")))?;
    match command {
        Command::Qualify(args) => qualify::run(&args),
        Command::Init { config, identity, choices } => init::run(&config, identity, &choices),
        Command::Import(args) => import::run(args),
        Command::ChangeSecret(args) => change_secret::run(&args),
        Command::Rewrap(args) => rewrap::run(&args),
        Command::Backup(args) => backup::run(&args),
        Command::VerifyShare(args) => verify_share::run(&args),
        Command::Restore(args) => restore::run(&args),
        Command::Recover(args) => recover::run(&args),
        Command::Check(args) => check::run(&args),
        Command::CheckCustody(args) => check_custody::run(&args),
        Command::List(args) => list::run(&args),
        Command::Pins(args) => pins::run(&args),
        Command::Run { config, log_format } => run::run(&config, log_format),
        Command::Status(args) => status::run(&args),
        Command::Pause(args) => pause::pause(&args),
        Command::Resume(args) => pause::resume(&args),
        Command::Revoke(args) => revoke::run(&args),
        Command::Limits(command) => limits::run(&command),
        Command::Allow(args) => allow::run(&args),
        Command::Join(args) => join::run(&args),
        Command::Journal(command) => journal::run(&command),
        Command::Guard(command) => guard::run(&command),
        Command::Rescue(args) => rescue::run(&args),
        Command::Reserve(command) => reserve::run(&command),
        Command::Config { check: Some(file) } => SignerConfig::load(&file).map(drop).map_err(Failure::from),
        Command::Config { check: None } => {
            print!("{COMMENTED_DEFAULT}");
            Ok(())
        }
        Command::Manual(command) => command.run(Cli::command()).map_err(|e| Failure::new(Exit::CannotCreate, e)),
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
