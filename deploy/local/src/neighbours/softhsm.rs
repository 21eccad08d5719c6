//! A signer's SoftHSM token, with a configuration and a folder of its own.

use std::{
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, ensure};

use crate::{files, process::Launch};

/// The path of SoftHSM's PKCS#11 library.
pub const MODULE: &str = env!("HOLDFAST_SOFTHSM");

#[derive(Clone, Debug)]
pub struct SoftHsm {
    configuration: PathBuf,
    pin_file: PathBuf,
    module: PathBuf,
    tokens: PathBuf,
}

impl SoftHsm {
    pub const TOKEN: &str = "holdfast";

    /// Names the token in `<folder>/softhsm`, which need not exist yet.
    pub(crate) fn at(folder: &Path) -> Result<Self> {
        let home = folder.join("softhsm");
        Ok(Self {
            configuration: home.join("softhsm2.conf"),
            pin_file: home.join("pin"),
            module: module()?,
            tokens: home.join("tokens"),
        })
    }

    /// Creates an empty token in `<folder>/softhsm`.
    pub(crate) fn create(folder: &Path) -> Result<Self> {
        let token = Self::at(folder)?;
        token.configure()?;
        let pin = files::random_hex();
        files::write_secret(&token.pin_file, &pin)?;
        Launch::new(
            "softhsm2-util",
            ["--init-token", "--free", "--label", Self::TOKEN, "--so-pin", &files::random_hex(), "--pin", &pin],
        )
        .env("SOFTHSM2_CONF", token.configuration.display().to_string())
        .run()
        .context("creating a SoftHSM token")?;
        Ok(token)
    }

    /// Makes this token a clone of `original`, with the same keys and PIN. No program may log in to either meanwhile.
    pub(crate) fn copy_from(&self, original: &Self) -> Result<()> {
        self.configure()?;
        files::replace(&self.tokens, &original.tokens)?;
        files::replace(&self.pin_file, &original.pin_file)
    }

    /// Takes the token away, as if somebody had unplugged the device.
    pub fn pull(&self) -> Result<()> {
        fs::rename(&self.tokens, self.tokens.with_extension("pulled")).context("pulling the token")
    }

    /// Brings the token back after [`Self::pull`].
    pub fn plug_in(&self) -> Result<()> {
        fs::rename(self.tokens.with_extension("pulled"), &self.tokens).context("plugging the token in")
    }

    /// The value of `SOFTHSM2_CONF` for programs that use the token.
    pub fn configuration(&self) -> &Path {
        &self.configuration
    }

    pub fn pin_file(&self) -> &Path {
        &self.pin_file
    }

    /// The PKCS#11 library.
    pub fn module(&self) -> &Path {
        &self.module
    }

    /// The folder with all files of the token.
    pub fn tokens(&self) -> &Path {
        &self.tokens
    }

    fn configure(&self) -> Result<()> {
        fs::create_dir_all(&self.tokens)?;
        let content = format!(
            "directories.tokendir = {}\nobjectstore.backend = file\nlog.level = ERROR\nslots.removable = false\n",
            self.tokens.display()
        );
        Ok(fs::write(&self.configuration, content)?)
    }
}

fn module() -> Result<PathBuf> {
    ensure!(
        Path::new(MODULE).exists(),
        "{MODULE} is missing: run 'make system', or build with its path in HOLDFAST_SOFTHSM"
    );
    Ok(MODULE.into())
}
