//! Addresses of the cold wallet that the signers know.

use std::sync::Arc;

use bitcoin::{Address, Network, Script, secp256k1::Secp256k1};
use holdfast_commit::{kv::BufferedKv, stored};
use holdfast_proto::{error::Error, fundings::COLD_ADDRESSES, rule::Rule};
use holdfast_signer_client::RemoteKeys;
use miniscript::{Descriptor, DescriptorPublicKey};
use tokio::{
    sync::{Mutex, MutexGuard},
    task::block_in_place,
};

/// The index of the next address, by the wallet's first address.
const NAMESPACE: &str = "cold-addresses";

/// Asks a signer each time, because its configuration can change. So its methods block.
pub struct ColdWallet {
    pub network: Network,
    pub keys: Arc<RemoteKeys>,
    pub indexes: Mutex<Arc<BufferedKv>>,
}

impl ColdWallet {
    /// The same one until it is [used](ColdIndex::used), because wallets stop searching after a few unpaid addresses.
    pub async fn unused(&self) -> Result<(Address, ColdIndex<'_>), Error> {
        let unknown = || Error::refused(Rule::CloseDestination, "the signers have no rules.cold_descriptor");
        let descriptor = block_in_place(|| self.descriptor())?.ok_or_else(unknown)?;
        let record = self.address(&descriptor, 0).ok_or_else(unknown)?.to_string();
        let next = ColdIndex::take(&self.indexes, record).await;
        Ok((self.address(&descriptor, next.index).ok_or_else(unknown)?, next))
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

/// The index of the next address. Other callers wait until this is dropped, so that no two pay the same address.
pub struct ColdIndex<'a> {
    kv: MutexGuard<'a, Arc<BufferedKv>>,
    record: String,
    index: u32,
}

impl<'a> ColdIndex<'a> {
    async fn take(indexes: &'a Mutex<Arc<BufferedKv>>, record: String) -> Self {
        let kv = indexes.lock().await;
        let index = stored::read_or_skip(&kv, NAMESPACE, &record, stored::be_u32).unwrap_or(0);
        Self { kv, record, index }
    }

    pub fn used(&self) {
        self.kv.put(NAMESPACE, &self.record, ((self.index + 1) % COLD_ADDRESSES).to_be_bytes().to_vec());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn concurrent_payments_share_no_address_and_leave_no_gap() {
        let indexes = Mutex::new(Arc::new(BufferedKv::new(Arc::default(), [])));
        let pay = async |succeeds: bool| {
            let next = ColdIndex::take(&indexes, "wallet".into()).await;
            tokio::task::yield_now().await;
            succeeds.then(|| next.used()).map(|()| next.index)
        };
        assert_eq!(tokio::join!(pay(true), pay(false), pay(true)), (Some(0), None, Some(1)));
    }
}
