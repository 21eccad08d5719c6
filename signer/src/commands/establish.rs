//! The common part of `init`, `import` and `restore`: turns an empty data directory into a node's, or leaves it empty.

use std::{io, path::Path, sync::Arc};

use bitcoin::secp256k1::PublicKey;
use holdfast_signer::{
    config::{CustodyConfig, SignerConfig},
    custody::{self, Custody, CustodyError, Seed, describe},
    guard::{self, SeedOrigin, place},
    harden::{confine, stop},
    keys::{NodeKeys, same_seed},
    rules::channel::Bytes,
};

use super::{
    directory::Directory,
    failure::{Exit, Failure},
    node_id,
};

/// Refuses a data directory that belongs to a node, and a configuration that cannot create keys. Call it before
/// anything else.
pub fn refuse_existing(config: &SignerConfig) -> Result<(), Failure> {
    config.custody.check_for_making().map_err(|why| Failure::new(Exit::Config, why))?;
    refuse_node(&config.data_dir)
}

/// Refuses a data directory that belongs to a node.
pub fn refuse_node(data_dir: &Path) -> Result<(), Failure> {
    for existing in [node_id::path(data_dir), place::embedded(data_dir), place::former(data_dir)] {
        match existing.symlink_metadata() {
            Err(e) if e.kind() == io::ErrorKind::NotFound => {}
            Err(e) => return Err(Failure::cannot_write(&existing, e)),
            Ok(_) => {
                return Err(Failure::cannot_write(
                    &existing,
                    "already exists; it belongs to a node and is never replaced",
                ));
            }
        }
    }
    Ok(())
}

/// Creates the guard, then the keys with `make`, and records the node id after the keys have passed their self-test.
/// Also confines the process, which is only possible once the data directory exists.
pub fn establish(
    config: &SignerConfig,
    origin: SeedOrigin,
    make: impl FnOnce() -> Result<Arc<dyn Custody>, CustodyError>,
) -> Result<PublicKey, Failure> {
    refuse_existing(config)?;
    let directory = Directory::make(&config.data_dir)?;
    let confined = confine(directory.may_go(config.allowed_with_keys()?))?;
    // With keys but no recorded node id, the signer would not start, and this command could not be repeated.
    let _uninterrupted = stop::delay().map_err(Failure::of_signals)?;
    // Before the keys: a guard without keys is harmless, but keys must never be used without a guard.
    let guard = place::create(&config.guard, &config.data_dir)?;
    let custody = make().inspect_err(|_| place::remove_empty(&config.guard, &config.data_dir))?;
    let id = custody.identity().public_key();
    let proved = custody.self_test().map_err(Failure::from).and_then(|()| {
        let key = NodeKeys::new(custody.unseal()?, config.network)?.guard_records_key();
        guard::found_for(origin, &*guard, &key, Bytes(id.serialize()), &config.network.to_string())?;
        Ok(confined.seal()?)
    });
    proved.and_then(|()| node_id::record(&config.data_dir, &id)).map_err(|e| {
        let guard = place::describe(&config.guard, &config.data_dir);
        e.and(format!(
            "the keys of node {id} were created but cannot be used: to start over, remove them and the guard in {guard}"
        ))
    })?;
    directory.keep();
    Ok(id)
}

/// Like [`establish`], for an existing seed. Reads the stored seed back and compares it.
pub fn establish_with(config: &SignerConfig, seed: &Seed) -> Result<PublicKey, Failure> {
    establish(config, SeedOrigin::Existing, || {
        let custody = custody::import(&config.custody, config.network, &config.data_dir, seed.clone())?;
        match prove(config, &custody.identity().public_key(), seed) {
            Ok(()) => Ok(custody),
            Err(error) => {
                let why = format!("{error}; {}", how_to_start_over(config));
                Err(match error {
                    CustodyError::Unavailable(_) => CustodyError::Unavailable(why),
                    CustodyError::Wrong(_) => CustodyError::Wrong(why),
                })
            }
        }
    })
}

/// Says what stands in the way of another attempt to store a seed. A passphrase, a KMS key or a secret does not, and may
/// be in use elsewhere.
pub fn how_to_start_over(config: &SignerConfig) -> String {
    let label = if matches!(config.custody, CustodyConfig::Pkcs11(_)) { ", and configure another label" } else { "" };
    match describe::backend(&config.custody, &config.data_dir).sealed {
        Some(sealed) => format!("to start over, remove {}{label}", sealed.display()),
        None => "fix that, and run this command again".into(),
    }
}

/// Opens the configured backend as `run` will, and compares its seed with `seed`.
pub fn prove(config: &SignerConfig, node_id: &PublicKey, seed: &Seed) -> Result<(), CustodyError> {
    let opened = custody::open_new(&config.custody, config.network, &config.data_dir, node_id)?;
    opened.self_test()?;
    let unsealed = opened.unseal()?;
    match same_seed(&unsealed, seed) {
        true => Ok(()),
        false => Err(CustodyError::Wrong("the backend returns a different seed than it was given".into())),
    }
}
