//! The node's identity key: in a token, or derived from the seed.

use bitcoin::{
    Network,
    bip32::Xpriv,
    hashes::{Hash, sha256},
    secp256k1::{Message, PublicKey, Scalar, SecretKey, ecdh::SharedSecret as Ecdh, ecdsa::RecoverableSignature},
};
use zeroize::Zeroizing;

use super::{
    secp::secp,
    secret::{ExtendedSecret, LockedKey},
    seed::{Seed, random},
};
use crate::error::CustodyError;

/// SHA-256 of a compressed shared point (BOLT 4, BOLT 8).
pub type SharedSecret = Zeroizing<[u8; 32]>;

/// The node's identity key, wherever it is. Calls may block for as long as the backend's deadline. Implementations
/// return signatures with low S, and verify each one first.
pub trait NodeIdentity: Send + Sync {
    fn public_key(&self) -> PublicKey;
    /// Signs a 32-byte digest with ECDSA. The recovery id leads to the public key (BOLT 11, signed messages).
    fn sign(&self, digest: &[u8; 32]) -> Result<RecoverableSignature, CustodyError>;
    /// SHA-256 of the compressed point `node key * point`.
    fn ecdh(&self, point: &PublicKey) -> Result<SharedSecret, CustodyError>;
}

/// The identity of a node whose key derives from the seed: m/0', as in LDK's `KeysManager`, so that an imported node
/// keeps its id.
pub struct SeedIdentity {
    secret: LockedKey,
    public: PublicKey,
}

impl SeedIdentity {
    pub fn new(seed: &Seed) -> Result<Self, CustodyError> {
        // The network only changes how an extended key is printed, and this one never is.
        let master = Xpriv::new_master(Network::Bitcoin, seed.as_slice())
            .map_err(|_| CustodyError::Wrong("the seed has no BIP 32 master key".into()))?;
        let secret = ExtendedSecret::new(master).hardened(0).secret();
        let public = secret.public_key();
        Ok(Self { secret: secret.lock()?, public })
    }
}

impl NodeIdentity for SeedIdentity {
    fn public_key(&self) -> PublicKey {
        self.public
    }

    fn sign(&self, digest: &[u8; 32]) -> Result<RecoverableSignature, CustodyError> {
        let message = Message::from_digest(*digest);
        let signature = secp().sign_ecdsa_recoverable(&message, self.secret.open().expose());
        match secp().recover_ecdsa(&message, &signature) {
            Ok(signer) if signer == self.public => Ok(signature),
            _ => Err(CustodyError::Wrong("a fresh signature does not verify: faulty hardware?".into())),
        }
    }

    fn ecdh(&self, point: &PublicKey) -> Result<SharedSecret, CustodyError> {
        let mut shared = Ecdh::new(point, self.secret.open().expose());
        let bytes = Zeroizing::new(shared.secret_bytes());
        shared.non_secure_erase();
        Ok(bytes)
    }
}

/// Signs a random digest and does an ECDH with a fresh key, and checks both results against the identity's public key.
pub fn prove(identity: &dyn NodeIdentity) -> Result<(), CustodyError> {
    let node_id = identity.public_key();
    let digest: Zeroizing<[u8; 32]> = random()?;
    let signature = identity.sign(&digest)?;
    if secp().recover_ecdsa(&Message::from_digest(*digest), &signature) != Ok(node_id) {
        return Err(CustodyError::Wrong(format!("a test signature is not by {node_id}")));
    }
    let ours = loop {
        // Nearly every value is a key: all but one in 2^127.
        if let Ok(key) = SecretKey::from_slice(random::<32>()?.as_slice()) {
            break key;
        }
    };
    // The other side of the same exchange.
    let shared =
        node_id.mul_tweak(secp(), &Scalar::from(ours)).map_err(|_| CustodyError::Wrong("a test key is zero".into()))?;
    match *identity.ecdh(&ours.public_key(secp()))? == sha256::Hash::hash(&shared.serialize()).to_byte_array() {
        true => Ok(()),
        false => Err(CustodyError::Wrong(format!("the shared secret of a test is not that of {node_id}"))),
    }
}
