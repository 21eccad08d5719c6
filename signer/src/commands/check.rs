//! `holdfast-signer check`: proves that the configured keys belong to the recorded node.

use std::path::PathBuf;

use holdfast_signer::{
    config::SignerConfig,
    guard::{self, Inspection},
    harden::confine,
};

use super::{
    failure::{Exit, Failure},
    keys, node_id,
};

/// Writes nothing, and does not disturb a running signer. Uses a token's PIN once, so a wrong PIN counts as an attempt.
#[derive(clap::Args)]
#[command(after_help = "\
Example:
  holdfast-signer check --config signer.toml

Opens the keys as `run` does, makes a test signature, compares the node id, and verifies the guard and its
journal.")]
pub struct Args {
    /// The signer's configuration
    #[arg(long, value_name = "FILE", default_value = "/etc/holdfast/signer.toml")]
    config: PathBuf,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

pub fn run(args: &Args) -> Result<(), Failure> {
    let config = SignerConfig::load(&args.config)?;
    let node_id = node_id::read(&config.data_dir)?;
    let confined = confine(config.allowed_with_keys()?)?;
    let keys = keys::prove(&config, &node_id)?;
    confined.seal()?;
    let store = guard::place::look(&config.guard, &config.data_dir)?;
    let Inspection { channels, newest_term, gone, journal } = guard::inspect(&*store, &keys.guard_key)?;
    if let Some(why) = gone {
        return Err(Failure::new(Exit::Config, format!("{why}: configure that one")));
    }
    if args.json {
        let report = serde_json::json!({
            "node_id": node_id.to_string(),
            "network": config.network.to_string(),
            "backend": keys.backend,
            "identity_in_token": keys.identity_in_token,
            "custody": "proved",
            "guard": {
                "channels": channels,
                "newest_term": newest_term,
                "journal_entries": journal.entries,
            },
        });
        println!("{report}");
    } else {
        let identity = if keys.identity_in_token { "made in the token" } else { "derived from the seed" };
        println!("node id     {node_id}");
        println!("network     {}", config.network);
        println!("backend     {}", keys.backend);
        println!("node key    {identity}; a signature and an ECDH match the node id");
        println!("seed        unsealed, keys derive from it");
        println!("guard       every record is authentic and newest; channels: {channels}, newest term {newest_term}");
        println!("journal     every page is authentic; entries: {}, refusals: {}", journal.entries, journal.refusals);
    }
    Ok(())
}
