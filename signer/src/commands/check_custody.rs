//! `holdfast-signer check-custody`: the daily check that AWS or Vault would let the signer start again.

use std::path::PathBuf;

use bitcoin::secp256k1::PublicKey;
use holdfast_signer::{clock, config::SignerConfig, harden::confine, service::DailyCheck};

use super::{
    failure::{Exit, Failure},
    keys, node_id,
};

/// Logs in once, and touches neither the guard nor a running signer.
#[derive(clap::Args)]
#[command(after_help = "\
Example:
  holdfast-signer check-custody --config signer.toml

Opens the seed as a start does. The running signer reports the result to the doctor and in its metrics.
holdfast-custody-check.timer runs this daily.")]
pub struct Args {
    /// The signer's configuration
    #[arg(long, value_name = "FILE", default_value = "/etc/holdfast/signer.toml")]
    config: PathBuf,
    /// Only try the configuration, and record nothing
    #[arg(long)]
    dry_run: bool,
}

pub fn run(args: &Args) -> Result<(), Failure> {
    let config = SignerConfig::load(&args.config)?;
    let Some(check) = DailyCheck::of(&config.custody, &config.data_dir) else {
        let why = "only AWS and Vault need this check. A running signer tests a file or a PKCS#11 token by itself, and \
                   each wrong PIN would count towards locking the token: disable holdfast-custody-check.timer";
        return Err(Failure::new(Exit::Config, why));
    };
    let opened = open_seed(&config);
    let result = opened.as_ref().map(drop).map_err(ToString::to_string);
    let recorded = if args.dry_run { Ok(()) } else { check.record(result, clock::now_ms()) };
    // The backend's error comes first, because its exit code says whether to try again.
    let node_id = opened?;
    recorded.map_err(|error| Failure::cannot_write(check.path(), error))?;
    println!("the seed of node {node_id} opens");
    Ok(())
}

fn open_seed(config: &SignerConfig) -> Result<PublicKey, Failure> {
    let node_id = node_id::read(&config.data_dir)?;
    let confined = confine(config.allowed_with_keys()?)?;
    keys::prove(config, &node_id)?;
    confined.seal()?;
    Ok(node_id)
}
