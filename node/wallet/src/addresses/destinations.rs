//! Where the money of closed channels goes.

use std::sync::{Arc, OnceLock};

use bitcoin::ScriptBuf;
use holdfast_signer_client::DestinationSource;
use lightning::{ln::script::ShutdownScript, sign::ChangeDestinationSourceSync};

use crate::Wallet;

/// Gives LDK's keys an address of the wallet. The keys exist before the wallet does, because the wallet's descriptors come
/// from the signer.
#[derive(Default)]
pub struct Destinations(OnceLock<Arc<Wallet>>);

impl Destinations {
    pub fn set(&self, wallet: Arc<Wallet>) {
        // Called once, because a process leads at most once.
        let _ = self.0.set(wallet);
    }

    /// None until the wallet is open.
    fn script(&self) -> Option<ScriptBuf> {
        self.0.get().map(|wallet| wallet.own_script())
    }
}

impl DestinationSource for Destinations {
    fn destination_script(&self, _: [u8; 32]) -> Result<ScriptBuf, ()> {
        self.script().ok_or(())
    }

    fn shutdown_script(&self) -> Result<ShutdownScript, ()> {
        // The wallet's scripts are P2WPKH, which every peer must accept (BOLT 2).
        self.script().and_then(|script| ShutdownScript::try_from(script).ok()).ok_or(())
    }
}

impl ChangeDestinationSourceSync for Wallet {
    fn get_change_destination_script(&self) -> Result<ScriptBuf, ()> {
        Ok(self.own_script())
    }
}
