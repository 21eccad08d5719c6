//! Opens the configured custody as `run` does, and proves that it has the keys of the node.

use std::sync::Arc;

use bitcoin::secp256k1::PublicKey;
use holdfast_signer::{
    config::SignerConfig,
    custody::{self, Custody, NodeIdentity},
    keys::{NodeKeys, SeedIdentity},
};
use zeroize::Zeroizing;

use super::failure::{Exit, Failure};

/// The results of the key test that commands need.
pub struct Proved {
    pub backend: &'static str,
    pub identity_in_token: bool,
    /// Authenticates the guard's records.
    pub guard_key: Zeroizing<[u8; 32]>,
}

/// Makes a test signature and a key agreement, and derives the node id from the seed.
pub fn prove(config: &SignerConfig, node_id: &PublicKey) -> Result<Proved, Failure> {
    let (custody, keys) = open(config, node_id)?;
    let guard_key = keys.guard_records_key();
    Ok(Proved { backend: custody.backend(), identity_in_token: custody.identity_in_token(), guard_key })
}

/// Like [`prove`], but returns all keys.
pub fn open(config: &SignerConfig, node_id: &PublicKey) -> Result<(Arc<dyn Custody>, NodeKeys), Failure> {
    let wrong = |found: &PublicKey| {
        Failure::new(Exit::NoPermission, format!("custody has the keys of node {found}, but {node_id} is recorded"))
    };
    let custody = custody::open(&config.custody, config.network, &config.data_dir, node_id)?;
    let found = custody.identity().public_key();
    if found != *node_id {
        return Err(wrong(&found));
    }
    custody.self_test()?;
    let seed = custody.unseal()?;
    if !custody.identity_in_token() {
        let found = SeedIdentity::new(&seed)?.public_key();
        if found != *node_id {
            return Err(wrong(&found));
        }
    }
    let keys = NodeKeys::new(seed, config.network)?;
    Ok((custody, keys))
}
