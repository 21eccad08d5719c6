//! `holdfast-signer check-custody`: the daily check that AWS or Vault would let the signer start again.

use std::path::PathBuf;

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
}

pub fn run(args: &Args) -> Result<(), Failure> {
    let config = SignerConfig::load(&args.config)?;
    let Some(check) = DailyCheck::of(&config.custody, &config.data_dir) else {
        let why = "only AWS and Vault need this check. A running signer tests a file or a token by itself, and each wrong \
                   PIN would count towards locking the token: disable holdfast-custody-check.timer";
        return Err(Failure::new(Exit::Config, why));
    };
    let node_id = node_id::read(&config.data_dir)?;
    let confined = confine(config.allowed_with_keys()?)?;
    let proved = keys::prove(&config, &node_id);
    confined.seal()?;
    let recorded = check.record(proved.as_ref().map(drop).map_err(ToString::to_string), clock::now_ms());
    // The backend's error comes first, because its exit code says whether to try again.
    let backend = proved?.backend;
    recorded.map_err(|error| Failure::cannot_write(check.path(), error))?;
    println!("backend {backend} opens the seed of node {node_id}");
    Ok(())
}
