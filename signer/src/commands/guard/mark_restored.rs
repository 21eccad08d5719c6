//! `holdfast-signer guard mark-restored`: holds a node that was restored as a whole, before any peer has to prove that.

use std::path::PathBuf;

use holdfast_signer::{config::SignerConfig, harden::confine, memory::on_clean_stack};

use super::super::{confirm::ask, failure::Failure, node_id, run};

/// Run it after you have restored the guard and the node's database from one backup, before you start a
/// signer. Otherwise, the node learns that its state is old only from its peers, and can publish a revoked commitment
/// if none of them answers.
#[derive(clap::Args)]
#[command(after_help = "\
Example:
  holdfast-signer guard mark-restored --config signer.toml")]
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
    eprintln!("No open channel can continue with this copy of the guard afterwards. This cannot be undone.");
    ask(args.yes)?;
    core.mark_restored()?;
    println!("the guard is marked as an old copy: the node moves no money, and force-closes no channel");
    eprintln!("If you have no newer copy, continue with: holdfast-signer guard accept-loss");
    Ok(())
}
