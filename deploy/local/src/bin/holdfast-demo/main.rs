//! Shows what Holdfast is for: the node key stays in a PKCS#11 token, and payments continue when the leader is killed,
//! and when a signer is.

mod narrator;
mod sandbox;
mod story;
mod token;

use std::{path::PathBuf, process::ExitCode};

use clap::Parser;
use holdfast_local::{Custody, Deployment, kernel::has_landlock, programs::Programs};

use crate::narrator::say;

/// Starts a whole deployment on this machine, and kills its leader and then a signer with kill -9 while payments flow.
#[derive(Parser)]
struct Arguments {
    /// Leave everything running afterwards, and print commands to try
    #[arg(long)]
    keep: bool,
    /// An empty folder for all files. The default is a temporary one
    #[arg(long)]
    folder: Option<PathBuf>,
    /// Seconds of payments before and after each kill
    #[arg(long, default_value_t = 3)]
    seconds: u64,
    /// Only check that a token refuses to reveal the node key. The demo runs itself with this option
    #[arg(long, hide = true, num_args = 2, value_names = ["MODULE", "PIN_FILE"])]
    check_token: Vec<PathBuf>,
}

#[tokio::main]
async fn main() -> ExitCode {
    match run(Arguments::parse()).await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("\nthe demo failed: {error:#}");
            ExitCode::FAILURE
        }
    }
}

async fn run(arguments: Arguments) -> anyhow::Result<()> {
    if let [module, pin_file] = arguments.check_token.as_slice() {
        return token::check(module, pin_file);
    }
    say("setting up from an empty folder");
    if !has_landlock() {
        say(
            "this kernel lacks the Landlock of Linux 6.7, so the signers are NOT CONFINED; by default, they would not start",
        );
    }
    let mut builder = Deployment::builder()
        .replicas(2)
        .signers(2)
        .custody(Custody::Pkcs11)
        .fronts(2)
        .bitcoinds(2)
        .counterparties(&["alice", "bob"])
        .default_allowance()
        .admin_gateways()
        .progress(say);
    if let Some(folder) = arguments.folder {
        builder = builder.folder(folder);
    }
    let deployment = builder.install(Programs::find()?).await?;
    deployment.create_keys().await?;
    token::show(&deployment)?;
    deployment.start_holdfast().await?;
    say(&format!("everything is in {}, logs in logs/", deployment.folder().display()));
    tokio::select! {
        told = story::tell(&deployment, arguments.seconds) => told?,
        _ = tokio::signal::ctrl_c() => return Ok(()),
    }
    if arguments.keep {
        sandbox::keep_running(&deployment).await?;
    }
    Ok(())
}
