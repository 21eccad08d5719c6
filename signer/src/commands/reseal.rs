//! Puts a new sealed seed in the place of an old one, which is kept under another name.

use std::{
    fs::{self, File},
    io,
    path::{Path, PathBuf},
};

use bitcoin::secp256k1::PublicKey;
use holdfast_signer::{
    config::{CustodyConfig, SignerConfig},
    custody::{Seed, describe},
    harden::enclosing,
    private_file,
    seed::sealed::DRAFT_FOLDER,
};

use super::{directory::Directory, establish::prove, failure::Failure};

/// Has `seal` store the seed, and proves the result before it replaces anything. Returns the old file's new name.
pub fn reseal(
    config: &SignerConfig,
    node_id: &PublicKey,
    seed: &Seed,
    seal: impl FnOnce(&SignerConfig) -> Result<(), Failure>,
) -> Result<Option<PathBuf>, Failure> {
    let Some(path) = describe::backend(&config.custody, &config.data_dir).sealed.filter(|path| path.exists()) else {
        seal(config)?;
        prove(config, node_id, seed)?;
        return Ok(None);
    };
    let mut staged = SignerConfig { data_dir: enclosing(&path).join(DRAFT_FOLDER), ..config.clone() };
    let draft = staged.data_dir.join("seed.sealed");
    if let CustodyConfig::File(file) = &mut staged.custody {
        file.path.clone_from(&draft);
    }
    let _removed_if_empty = Directory::make(&staged.data_dir)?;
    // An interrupted run may have left a draft. It is made again, because the configuration may name another key by now.
    if draft.exists() {
        fs::remove_file(&draft).map_err(|error| Failure::cannot_write(&draft, error))?;
    }
    seal(&staged)?;
    prove(&staged, node_id, seed).map_err(|error| Failure::from(error).and("fix that and repeat this command"))?;
    swap(&draft, &path).map(Some).map_err(|error| Failure::cannot_write(&path, error))
}

fn swap(draft: &Path, path: &Path) -> io::Result<PathBuf> {
    let mut names = (1..=u16::MAX).map(|number| path.with_added_extension(format!("old-{number}")));
    let kept = names.find(|name| !name.exists()).ok_or(io::ErrorKind::AlreadyExists)?;
    private_file::create(&kept, &fs::read(path)?)?;
    fs::rename(draft, path)?;
    File::open(enclosing(path))?.sync_all()?;
    Ok(kept)
}
