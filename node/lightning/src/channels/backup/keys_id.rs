//! Finds the keys id of a channel. LDK reveals it only to the signer, when it reads a monitor.

use bitcoin::ScriptBuf;
use lightning::{
    ln::{script::ShutdownScript, types::ChannelId},
    sign::SignerProvider,
};
use parking_lot::Mutex;

/// Channels and their keys ids.
pub type ChannelKeys = Vec<(ChannelId, [u8; 32])>;

/// Derives channel signers, and remembers the last keys id.
pub struct KeysIdRecorder<'a, K> {
    keys: &'a K,
    last: Mutex<Option<[u8; 32]>>,
}

impl<'a, K> KeysIdRecorder<'a, K> {
    pub fn new(keys: &'a K) -> Self {
        Self { keys, last: Mutex::default() }
    }

    /// The keys id of the last derived signer.
    pub fn last(&self) -> Option<[u8; 32]> {
        *self.last.lock()
    }
}

impl<K: SignerProvider> SignerProvider for KeysIdRecorder<'_, K> {
    type EcdsaSigner = K::EcdsaSigner;

    fn generate_channel_keys_id(&self, inbound: bool, user_channel_id: u128) -> [u8; 32] {
        self.keys.generate_channel_keys_id(inbound, user_channel_id)
    }

    fn derive_channel_signer(&self, channel_keys_id: [u8; 32]) -> K::EcdsaSigner {
        *self.last.lock() = Some(channel_keys_id);
        self.keys.derive_channel_signer(channel_keys_id)
    }

    fn get_destination_script(&self, channel_keys_id: [u8; 32]) -> Result<ScriptBuf, ()> {
        self.keys.get_destination_script(channel_keys_id)
    }

    fn get_shutdown_scriptpubkey(&self) -> Result<ShutdownScript, ()> {
        self.keys.get_shutdown_scriptpubkey()
    }
}
