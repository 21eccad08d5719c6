//! `holdfast-signer guard`: commands for the record of what was signed, one file each.

mod accept_loss;
mod drop_policy;
mod mark_restored;
mod relocate;
mod reset_chain;
mod schema;

use std::{path::Path, sync::Arc};

use bitcoin::secp256k1::PublicKey;
use holdfast_signer::{
    config::SignerConfig,
    guard::{self, GuardConfig, GuardStore, place},
    rules::channel::Bytes,
};
use zeroize::Zeroizing;

use super::failure::Failure;

#[derive(clap::Subcommand)]
pub enum Command {
    /// Print the SQL that prepares Postgres for the guard
    Schema(schema::Args),
    /// Move the guard to another store
    Move(relocate::Args),
    /// Tell the node that the guard and its own database were restored from a backup
    MarkRestored(mark_restored::Args),
    /// Continue after the guard has lost records: all channels can then only be closed
    AcceptLoss(accept_loss::Args),
    /// Replace the blocks that the signers know with those of a bitcoind
    ResetChain(reset_chain::Args),
    /// Remove the approval policy, after too many approvers' keys were lost
    DropPolicy(drop_policy::Args),
}

pub fn run(command: &Command) -> Result<(), Failure> {
    match command {
        Command::Schema(args) => schema::run(args),
        Command::Move(args) => relocate::run(args),
        Command::MarkRestored(args) => mark_restored::run(args),
        Command::AcceptLoss(args) => accept_loss::run(args),
        Command::DropPolicy(args) => drop_policy::run(args),
        Command::ResetChain(args) => reset_chain::run(args),
    }
}

/// Opens the guard as `run` does, which locks signers out of an embedded one.
pub fn open(
    config: &SignerConfig,
    key: &Zeroizing<[u8; 32]>,
    node_id: &PublicKey,
) -> Result<Arc<dyn GuardStore>, Failure> {
    if let GuardConfig::Embedded = config.guard {
        let (former, folder) = (place::former(&config.data_dir), place::embedded(&config.data_dir));
        guard::upgrade(&former, &folder, key, Bytes(node_id.serialize()), &config.network.to_string())?;
    }
    Ok(place::open(&config.guard, &config.data_dir)?)
}

/// Whether there is no guard yet. A database that does not answer counts as one that has a guard.
pub fn is_absent(config: &SignerConfig) -> bool {
    match &config.guard {
        GuardConfig::Embedded => {
            !place::embedded(&config.data_dir).exists() && !place::former(&config.data_dir).exists()
        }
        // Creates nothing: the tables exist already.
        GuardConfig::Postgres(_) => place::create(&config.guard, &config.data_dir).is_ok(),
    }
}

/// The store's name, which does not depend on the working directory.
fn name(config: &SignerConfig) -> String {
    let absolute = std::path::absolute(&config.data_dir);
    place::describe(&config.guard, absolute.as_deref().unwrap_or(Path::new(&config.data_dir)))
}
