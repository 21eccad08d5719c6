//! Where the guard is: `[guard]` in the signer's configuration.

use std::{
    fs,
    path::{Path, PathBuf},
    sync::Arc,
};

use super::{
    config::GuardConfig,
    embedded::EmbeddedStore,
    postgres::PostgresStore,
    store::{GuardStore, StoreError},
};

/// Creates an empty store for a new node. Fails if there is one already.
pub fn create(guard: &GuardConfig, data_dir: &Path) -> Result<Arc<dyn GuardStore>, StoreError> {
    Ok(match guard {
        GuardConfig::Embedded => Arc::new(EmbeddedStore::create(&embedded(data_dir))?),
        GuardConfig::Postgres(guard) => Arc::new(PostgresStore::create(guard)?),
    })
}

/// Undoes [`create`], as long as nothing was written to the store.
pub fn remove_empty(guard: &GuardConfig, data_dir: &Path) {
    if let GuardConfig::Embedded = guard {
        // If this fails, the next `create` names the folder.
        let _ = fs::remove_dir_all(embedded(data_dir));
    }
}

/// Opens the store for a signer.
pub fn open(guard: &GuardConfig, data_dir: &Path) -> Result<Arc<dyn GuardStore>, StoreError> {
    Ok(match guard {
        GuardConfig::Embedded => Arc::new(EmbeddedStore::open(&embedded(data_dir))?),
        GuardConfig::Postgres(guard) => Arc::new(PostgresStore::open(guard)?),
    })
}

/// Opens the store for reading only, even while a signer uses it.
pub fn look(guard: &GuardConfig, data_dir: &Path) -> Result<Arc<dyn GuardStore>, StoreError> {
    Ok(match guard {
        GuardConfig::Embedded if former(data_dir).exists() && !embedded(data_dir).exists() => {
            return Err(StoreError::Unavailable(format!(
                "{}: has the format of an earlier release: start the signer once, which converts it",
                former(data_dir).display()
            )));
        }
        GuardConfig::Embedded => Arc::new(EmbeddedStore::look(&embedded(data_dir))?),
        GuardConfig::Postgres(guard) => Arc::new(PostgresStore::look(guard)?),
    })
}

/// Names the store, for operators.
pub fn describe(guard: &GuardConfig, data_dir: &Path) -> String {
    match guard {
        GuardConfig::Embedded => embedded(data_dir).display().to_string(),
        GuardConfig::Postgres(guard) => guard.to_string(),
    }
}

/// The folder of an embedded store.
pub fn embedded(data_dir: &Path) -> PathBuf {
    data_dir.join("guard")
}

/// The file of the guard in earlier versions.
pub fn former(data_dir: &Path) -> PathBuf {
    data_dir.join("guard.redb")
}
