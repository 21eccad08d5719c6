//! Lets a standby read LDK's monitors before it has a term.

use std::sync::{Arc, OnceLock, Weak};

use bitcoin::ScriptBuf;
use lightning::{
    ln::script::ShutdownScript,
    sign::{EntropySource, SignerProvider},
};
use parking_lot::Mutex;

use crate::{
    channel::{Bound, RemoteChannelSigner},
    keys::{RemoteKeys, random_bytes},
};

/// Makes channel signers that have no connection to a signer yet. They panic if LDK uses them before [`Self::bind`].
#[derive(Default)]
pub struct PendingKeys(Mutex<Vec<Derived>>);

type Derived = ([u8; 32], Weak<OnceLock<Bound>>);

impl PendingKeys {
    /// From now on, the channel signers work as if `keys` had derived them.
    pub fn bind(self, keys: &RemoteKeys) {
        for (keys_id, pending) in self.0.into_inner() {
            if let Some(pending) = pending.upgrade() {
                pending.get_or_init(|| keys.derive_channel_signer(keys_id).bound().clone());
            }
        }
    }
}

impl SignerProvider for PendingKeys {
    type EcdsaSigner = RemoteChannelSigner;

    fn derive_channel_signer(&self, keys_id: [u8; 32]) -> RemoteChannelSigner {
        let (bound, mut derived) = (Arc::default(), self.0.lock());
        // A standby reads each monitor again and again.
        if derived.len() == derived.capacity() {
            derived.retain(|(_, pending)| pending.strong_count() > 0);
        }
        derived.push((keys_id, Arc::downgrade(&bound)));
        RemoteChannelSigner { bound, keys_id }
    }

    fn generate_channel_keys_id(&self, _inbound: bool, _user_channel_id: u128) -> [u8; 32] {
        random_bytes()
    }

    /// Always refuses, so that no channel opens with these keys.
    fn get_destination_script(&self, _channel_keys_id: [u8; 32]) -> Result<ScriptBuf, ()> {
        Err(())
    }

    fn get_shutdown_scriptpubkey(&self) -> Result<ShutdownScript, ()> {
        Err(())
    }
}

impl EntropySource for PendingKeys {
    fn get_secure_random_bytes(&self) -> [u8; 32] {
        random_bytes()
    }
}
