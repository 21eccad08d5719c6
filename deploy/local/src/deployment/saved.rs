//! Saves the state of a deployment with one signer, so that later ones can continue from it.

use std::{fs, path::Path};

use anyhow::Result;

use super::Deployment;
use crate::{bitcoind::Bitcoind, files::replace, postgres::Postgres, softhsm::SoftHsm};

/// Written last.
const COMPLETE: &str = "complete";

impl Deployment {
    /// Whether [`Self::save`] has filled the folder.
    pub fn is_saved(folder: &Path) -> bool {
        folder.join(COMPLETE).exists()
    }

    /// Ends the deployment, and replaces the folder with its state.
    pub async fn save(self, folder: &Path) -> Result<()> {
        self.replicas().iter().try_for_each(|replica| replica.stop())?;
        self.signer().stop()?;
        if folder.exists() {
            fs::remove_dir_all(folder)?;
        }
        fs::create_dir_all(folder.join("peers"))?;
        for peer in self.counterparties() {
            peer.halt().await?;
            replace(&folder.join("peers").join(peer.name()), peer.storage())?;
        }
        self.bitcoind.stop()?;
        replace(&folder.join("chain"), &self.bitcoind.chain_folder())?;
        replace(&folder.join("signer"), self.signer().data())?;
        replace(&folder.join("tokens"), self.token.tokens())?;
        replace(&folder.join("pin"), self.token.pin_file())?;
        self.postgres.save(folder)?;
        Ok(fs::write(folder.join(COMPLETE), "")?)
    }

    pub(super) fn restore_signer(&self, folder: &Path) -> Result<()> {
        replace(self.signer().data(), &folder.join("signer"))
    }
}

pub(super) async fn restore(
    folder: &Path,
    postgres: &mut Postgres,
    bitcoind: &Bitcoind,
    token: &SoftHsm,
) -> Result<()> {
    replace(token.tokens(), &folder.join("tokens"))?;
    replace(token.pin_file(), &folder.join("pin"))?;
    postgres.restore_saved(folder).await?;
    bitcoind.stop()?;
    replace(&bitcoind.chain_folder(), &folder.join("chain"))?;
    bitcoind.start().await?;
    // With an old tip, it would say that it is still syncing.
    bitcoind.mine(1).await
}

pub(super) fn restore_peer(folder: &Path, name: &str, home: &Path) -> Result<()> {
    replace(&home.join(name), &folder.join("peers").join(name))
}
