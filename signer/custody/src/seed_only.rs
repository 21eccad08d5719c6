//! Backends that only provide a seed: the node key derives from it, and the backend is not needed after the start.

use std::sync::Arc;

use bitcoin::secp256k1::PublicKey;
use holdfast_signer_keys::{NodeIdentity, Seed, SeedIdentity, error::CustodyError, memory::Locked, prove};
use zeroize::Zeroizing;

use super::backend::Custody;

/// The seed, after the backend has provided it.
pub struct SeedOnly {
    backend: &'static str,
    seed: Locked<32>,
    identity: Arc<SeedIdentity>,
}

impl SeedOnly {
    pub fn new(backend: &'static str, seed: &Seed) -> Result<Self, CustodyError> {
        let identity = Arc::new(SeedIdentity::new(seed)?);
        Ok(Self { backend, seed: Locked::copy(seed)?, identity })
    }

    pub(super) fn node_id(&self) -> PublicKey {
        self.identity.public_key()
    }
}

impl Custody for SeedOnly {
    fn backend(&self) -> &'static str {
        self.backend
    }

    fn identity(&self) -> Arc<dyn NodeIdentity> {
        self.identity.clone()
    }

    fn identity_in_token(&self) -> bool {
        false
    }

    fn unseal(&self) -> Result<Seed, CustodyError> {
        Ok(Zeroizing::new(*self.seed))
    }

    fn self_test(&self) -> Result<(), CustodyError> {
        prove(&*self.identity)
    }
}
