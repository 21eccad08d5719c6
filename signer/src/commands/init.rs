//! `holdfast-signer init`: creates the keys, the guard and the record of the node id. `import` and `restore` do the
//! same for an existing seed; no other command creates keys.

use std::path::Path;

use holdfast_signer::{
    config::SignerConfig,
    custody::{self, IdentityPlace},
    guard::SeedOrigin,
    seed::backup::BackupStatus,
};

use super::{
    choices::Choices,
    establish::{establish, refuse_existing},
    failure::Failure,
};

pub fn run(config: &Path, identity: Option<IdentityPlace>, choices: &Choices) -> Result<(), Failure> {
    let config = SignerConfig::load(config)?;
    refuse_existing(&config)?;
    choices.check(&config)?;
    let (backend, network, data_dir) = (&config.custody, config.network, &config.data_dir);
    let id = establish(&config, SeedOrigin::Created, || match identity {
        Some(place) => custody::init_with_identity(backend, network, data_dir, place),
        None => custody::init(backend, network, data_dir),
    })?;
    // The guard has the note that counts. If this fails, only the warning of `reserve address` is lost.
    let _ = BackupStatus::Missing.write(data_dir);
    println!("{id}");
    Ok(())
}
