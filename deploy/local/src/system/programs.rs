//! Finds the programs under test: cargo puts them beside this one.

use std::{
    env,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, bail};

/// Holdfast's own programs.
#[derive(Clone, Debug)]
pub struct Programs {
    pub signer: PathBuf,
    pub node: PathBuf,
    pub front: PathBuf,
    pub gateway: PathBuf,
    pub cli: PathBuf,
}

impl Programs {
    /// The programs in a folder, such as those of an earlier release.
    pub fn in_folder(folder: &Path) -> Self {
        Self {
            signer: folder.join("holdfast-signer"),
            node: folder.join("holdfast-node"),
            front: folder.join("holdfast-front"),
            gateway: folder.join("holdfast-gateway"),
            cli: folder.join("holdfast"),
        }
    }

    /// Looks beside the running program. For a test, which cargo puts into `build/PACKAGE/HASH/out/`, it looks above that.
    /// `HOLDFAST_PROGRAMS` names another folder, such as that of a release build.
    pub fn find() -> Result<Self> {
        if let Some(folder) = env::var_os("HOLDFAST_PROGRAMS") {
            return Ok(Self::in_folder(Path::new(&folder)));
        }
        let exe = env::current_exe().context("the path of this program")?;
        let is_test = exe.parent().is_some_and(|folder| folder.ends_with("out"));
        let folder = exe.ancestors().nth(if is_test { 5 } else { 1 });
        let find = |name: &str| {
            let found = folder.map(|folder| folder.join(name)).filter(|path| path.is_file());
            match found {
                Some(path) => Ok(path),
                None => bail!("{name} is not beside {}: run 'cargo build --workspace --bins' first", exe.display()),
            }
        };
        let cli = find("holdfast")?;
        Ok(Self {
            signer: find("holdfast-signer")?,
            node: find("holdfast-node")?,
            front: find("holdfast-front")?,
            // `make demo` builds it only with `KEEP=1`.
            gateway: cli.with_file_name("holdfast-gateway"),
            cli,
        })
    }
}
