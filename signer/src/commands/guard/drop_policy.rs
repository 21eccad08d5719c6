//! `holdfast-signer guard drop-policy`: removes the approval policy after too many of its keys were lost.

use std::path::PathBuf;

use holdfast_signer::{config::SignerConfig, harden::confine, memory::on_clean_stack};

use super::super::{confirm::ask, failure::Failure, node_id, run};

/// It needs the node's seed, like every command that writes to the guard. Stop the signer first if it keeps
/// that database on its own disk.
#[derive(clap::Args)]
pub struct Args {
    /// The signer's configuration
    #[arg(long, value_name = "FILE", default_value = "/etc/holdfast/signer.toml")]
    config: PathBuf,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
}

pub fn run(args: &Args) -> Result<(), Failure> {
    let config = SignerConfig::load(&args.config)?;
    let node_id = node_id::read(&config.data_dir)?;
    let confined = confine(config.allowed_with_keys()?)?;
    let core = on_clean_stack(|| run::open(&config, &node_id))?;
    confined.seal()?;
    eprintln!("This removes the approval policy and all orders that wait, and pauses signing.");
    ask(args.yes)?;
    core.drop_policy()?;
    println!("the policy is gone: run `holdfast policy set` with new keys, and then `holdfast signer resume`");
    Ok(())
}
