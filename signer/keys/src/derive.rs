//! All keys of a node but its identity, which may be in a token.

use std::sync::Arc;

use bitcoin::{Network, Script, ScriptBuf, bip32::Xpriv};
use zeroize::Zeroizing;

use super::{
    base::ChannelSecrets,
    channel::ChannelKeys,
    own_scripts::Branches,
    reserve::Reserve,
    secret::{ExtendedSecret, LockedKey, Secret},
    seed::Seed,
    sign::p2wpkh,
    wallet::Wallet,
};
use crate::{error::CustodyError, memory::Locked};

/// Hardened children of the seed's master key. Those below 1000 are LDK's (`KeysManager::new`); 84' is the wallet's.
mod child {
    pub(super) const DESTINATION: u32 = 1;
    pub(super) const SHUTDOWN: u32 = 2;
    pub(super) const CHANNELS: u32 = 3;
    pub(super) const INBOUND_PAYMENT: u32 = 5;
    pub(super) const PEER_STORAGE: u32 = 6;
    pub(super) const RECEIVE_AUTH: u32 = 7;
    pub(super) const STATIC_PAYMENT: u32 = 8;
    pub(super) const GUARD_RECORDS: u32 = 1000;
    pub(super) const RESERVE: u32 = 1001;
}

/// The seed and its lasting children, in locked memory.
pub struct NodeKeys {
    channels: Arc<ChannelSecrets>,
    destination: LockedKey,
    destination_script: ScriptBuf,
    shutdown: LockedKey,
    shutdown_script: ScriptBuf,
    replica: ReplicaSecrets,
    guard_records: Locked<32>,
    wallet: Wallet,
    reserve: Reserve,
}

/// The secrets that LDK keeps in the replica's memory. None of them can spend anything or act as the node.
pub struct ReplicaSecrets {
    pub inbound_payment_key: Locked<32>,
    pub peer_storage_key: Locked<32>,
    pub receive_auth_key: Locked<32>,
}

impl NodeKeys {
    pub fn new(seed: Seed, network: Network) -> Result<Self, CustodyError> {
        let master = ExtendedSecret::new(
            Xpriv::new_master(network, seed.as_slice())
                .map_err(|_| CustodyError::Wrong("the seed has no BIP 32 master key".into()))?,
        );
        let bytes = |index| Locked::copy(&Zeroizing::new(master.hardened(index).secret().expose().secret_bytes()));
        let destination = master.hardened(child::DESTINATION).secret();
        let shutdown = master.hardened(child::SHUTDOWN).secret();
        Ok(Self {
            channels: Arc::new(ChannelSecrets {
                seed: Locked::copy(&seed)?,
                channels: master.hardened(child::CHANNELS).lock()?,
                static_payment: master.hardened(child::STATIC_PAYMENT).lock()?,
            }),
            destination_script: p2wpkh(&destination.public_key()),
            destination: destination.lock()?,
            shutdown_script: p2wpkh(&shutdown.public_key()),
            shutdown: shutdown.lock()?,
            replica: ReplicaSecrets {
                inbound_payment_key: bytes(child::INBOUND_PAYMENT)?,
                peer_storage_key: bytes(child::PEER_STORAGE)?,
                receive_auth_key: bytes(child::RECEIVE_AUTH)?,
            },
            guard_records: bytes(child::GUARD_RECORDS)?,
            wallet: Wallet::new(&master, network)?,
            reserve: Reserve::new(&master.hardened(child::RESERVE).secret())?,
        })
    }

    pub fn replica_secrets(&self) -> &ReplicaSecrets {
        &self.replica
    }

    /// The key that authenticates the guard's records.
    pub fn guard_records_key(&self) -> Zeroizing<[u8; 32]> {
        Zeroizing::new(*self.guard_records)
    }

    pub fn wallet(&self) -> &Wallet {
        &self.wallet
    }

    pub fn reserve(&self) -> &Reserve {
        &self.reserve
    }

    /// The script to which LDK's `KeysManager` sweeps closed channels. Imported nodes may have coins there.
    pub fn destination_script(&self) -> ScriptBuf {
        self.destination_script.clone()
    }

    /// The script to which LDK's `KeysManager` closes channels. Imported nodes may have coins there.
    pub fn shutdown_script(&self) -> ScriptBuf {
        self.shutdown_script.clone()
    }

    /// Whether a script belongs to the wallet, or is one of the two above.
    pub fn owns(&self, script: &Script) -> bool {
        self.owns_in(script, Branches::Both)
    }

    /// Like [`Self::owns`], but only with these addresses of the wallet.
    pub fn owns_in(&self, script: &Script, branches: Branches) -> bool {
        self.owns_first(script, branches) || self.wallet.owns(script, branches)
    }

    /// Like [`Self::owns`], but only with the wallet's first few addresses, and so always fast.
    pub fn owns_first(&self, script: &Script, branches: Branches) -> bool {
        self.is_imported(script) || self.wallet.owns_first(script, branches)
    }

    /// Whether it is one of the two scripts above. The wallet can spend such a coin only after a sweep.
    pub fn is_imported(&self, script: &Script) -> bool {
        *script == *self.destination_script || *script == *self.shutdown_script
    }

    /// The key of an output to one of the two scripts above.
    pub(super) fn static_output_key(&self, script: &ScriptBuf) -> Option<Secret> {
        let outputs = [(&self.destination_script, &self.destination), (&self.shutdown_script, &self.shutdown)];
        outputs.into_iter().find_map(|(ours, key)| (ours == script).then(|| key.open()))
    }

    /// One of the keys that peers' commitments pay our balances to.
    pub(super) fn static_payment_key(&self, index: u16) -> Secret {
        self.channels.static_payment.hardened(index.into())
    }

    /// The keys of one channel, as `KeysManager::derive_channel_keys` derives them.
    pub fn channel(&self, channel_keys_id: &[u8; 32]) -> ChannelKeys {
        ChannelKeys::new(Arc::clone(&self.channels), *channel_keys_id)
    }
}
