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

    /// Looks in the folder of the running program and above it, because cargo puts tests into `build/PACKAGE/HASH/out/`.
    /// `HOLDFAST_PROGRAMS` names another folder, such as that of a release build.
    pub fn find() -> Result<Self> {
        if let Some(folder) = env::var_os("HOLDFAST_PROGRAMS") {
            return Ok(Self::in_folder(Path::new(&folder)));
        }
        let exe = env::current_exe().context("the path of this program")?;
        let folders: Vec<&Path> = exe.ancestors().skip(1).take(5).collect();
        let find = |name: &str| {
            let found = folders.iter().map(|folder| folder.join(name)).find(|path| path.is_file());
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
