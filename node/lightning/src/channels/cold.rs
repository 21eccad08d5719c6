//! Addresses of the cold wallet that the signers know.

use std::sync::Arc;

use bitcoin::{Address, Network, Script, secp256k1::Secp256k1};
use holdfast_proto::{error::Error, fundings::COLD_ADDRESSES};
use holdfast_signer_client::RemoteKeys;
use miniscript::{Descriptor, DescriptorPublicKey};

use crate::commit::kv::BufferedKv;

/// The index of the next address, by the wallet's first address.
const NAMESPACE: &str = "cold-addresses";

/// Asks a signer each time, because its configuration can change. So its methods block.
pub struct ColdWallet {
    pub network: Network,
    pub keys: Arc<RemoteKeys>,
    pub kv: Arc<BufferedKv>,
}

pub struct ColdAddress {
    pub address: Address,
    record: String,
    index: u32,
}

impl ColdWallet {
    /// The same one until it is [used](Self::used), because wallets stop searching after a few unpaid addresses.
    pub fn unused(&self) -> Result<ColdAddress, Error> {
        let unknown = || Error::refused("close-destination", "the signers have no rules.cold_descriptor");
        let descriptor = self.descriptor()?.ok_or_else(unknown)?;
        let record = self.address(&descriptor, 0).ok_or_else(unknown)?.to_string();
        let index =
            self.kv.get(NAMESPACE, &record).and_then(|bytes| bytes.try_into().ok()).map_or(0, u32::from_be_bytes);
        Ok(ColdAddress { address: self.address(&descriptor, index).ok_or_else(unknown)?, record, index })
    }

    pub fn used(&self, address: &ColdAddress) {
        self.kv.put(NAMESPACE, &address.record, ((address.index + 1) % COLD_ADDRESSES).to_be_bytes().to_vec());
    }

    pub fn has(&self, script: &Script) -> Result<bool, Error> {
        let Some(descriptor) = self.descriptor()? else { return Ok(false) };
        let mut addresses = (0..COLD_ADDRESSES).filter_map(|index| self.address(&descriptor, index));
        Ok(addresses.any(|address| address.matches_script_pubkey(script)))
    }

    fn descriptor(&self) -> Result<Option<Descriptor<DescriptorPublicKey>>, Error> {
        Ok(self.keys.cold_descriptor()?.parse().ok())
    }

    fn address(&self, descriptor: &Descriptor<DescriptorPublicKey>, index: u32) -> Option<Address> {
        descriptor.derived_descriptor(&Secp256k1::verification_only(), index).ok()?.address(self.network).ok()
    }
}
