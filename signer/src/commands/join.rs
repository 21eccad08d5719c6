//! `holdfast-signer join`: adds this host as a signer of an existing node.

use std::path::PathBuf;

use bitcoin::secp256k1::PublicKey;
use holdfast_signer::{
    config::{CustodyConfig, SignerConfig},
    custody::describe,
    guard::{self, GuardConfig, GuardStore},
    harden::confine,
};

use super::{
    directory::Directory,
    establish::refuse_node,
    failure::{Exit, Failure},
    keys, node_id,
};

/// For a second signer, and for a new host after a signer's machine was lost. Creates no keys and no guard:
/// it proves that this host has the keys of the node in the shared database, and then records the node id.
#[derive(clap::Args)]
#[command(after_help = "\
Example:
  holdfast-signer join --config /etc/holdfast/signer.toml

First give this machine access to the keys. docs/how-to/high-availability.md shows how for each backend.")]
pub struct Args {
    /// The signer's configuration
    #[arg(long, value_name = "FILE", default_value = "/etc/holdfast/signer.toml")]
    config: PathBuf,
    /// Fail unless the guard and the keys are of this node
    #[arg(long, value_name = "ID")]
    expect_node_id: Option<PublicKey>,
}

pub fn run(args: &Args) -> Result<(), Failure> {
    let config = SignerConfig::load(&args.config)?;
    refuse_node(&config.data_dir)?;
    if let GuardConfig::Embedded = config.guard {
        let why = "has no shared guard: several signers need [guard] backend = \"postgres\"; see \
                   docs/how-to/high-availability.md#several-signers";
        return Err(Failure::new(Exit::Config, format!("{} {why}", args.config.display())));
    }
    require_custody(&config)?;
    // The folder must exist before the process can be allowed to write to it.
    let directory = Directory::make(&config.data_dir)?;
    let confined = confine(directory.may_go(config.allowed_with_keys()?))?;
    let store = guard::place::look(&config.guard, &config.data_dir)?;
    let node_id = claimed_node(&*store)?;
    if let Some(expected) = args.expect_node_id.filter(|expected| *expected != node_id) {
        return Err(Failure::new(Exit::Config, format!("the guard is of node {node_id}, and not of {expected}")));
    }
    let keys = keys::prove(&config, &node_id)?;
    // The node id was unverified until now: these keys authenticate it.
    let node = guard::verified_node(&*store, &keys.guard_key)?.ok_or_else(no_node)?;
    let network = config.network.to_string();
    if node.network != network {
        let why = format!("the guard is for network {}, the configuration for {network}", node.network);
        return Err(Failure::new(Exit::Config, why));
    }
    if let Some(why) = node.gone() {
        return Err(Failure::new(Exit::Config, format!("{why}: configure that one")));
    }
    confined.seal()?;
    node_id::record(&config.data_dir, &node_id)?;
    directory.keep();
    println!("{node_id}");
    eprintln!(
        "holdfast-signer: this host is now a signer of the node. Start it, and add its address to [signer] endpoints of \
         every replica"
    );
    Ok(())
}

/// Names the file that must be copied from another signer.
fn require_custody(config: &SignerConfig) -> Result<(), Failure> {
    let mut needed: Vec<PathBuf> = describe::backend(&config.custody, &config.data_dir).sealed.into_iter().collect();
    match &config.custody {
        CustodyConfig::File(file) => needed.push(file.passphrase_file.clone()),
        CustodyConfig::Pkcs11(token) => needed.push(token.pin_file.clone()),
        CustodyConfig::AwsKms(_) | CustodyConfig::AwsSecretsManager(_) => {}
        CustodyConfig::Vault(vault) => needed.extend(vault.files().into_iter().cloned()),
    }
    let missing: Vec<_> = needed.iter().filter(|file| !file.exists()).map(|file| file.display().to_string()).collect();
    match missing.is_empty() {
        true => Ok(()),
        false => {
            let why = format!("{} is missing: copy it from another signer of the node", missing.join(" and "));
            Err(Failure::new(Exit::NoInput, why))
        }
    }
}

fn claimed_node(store: &dyn GuardStore) -> Result<PublicKey, Failure> {
    let claimed = guard::claimed_node(store)?.ok_or_else(no_node)?;
    PublicKey::from_slice(&claimed.0).map_err(|_| Failure::new(Exit::Data, "guard record node: has no valid node id"))
}

fn no_node() -> Failure {
    let why = "the shared guard is empty, so there is no node to join: move the guard of the first signer there with \
               `holdfast-signer guard move`";
    Failure::new(Exit::NoInput, why)
}
