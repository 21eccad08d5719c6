//! Approvers' votes on orders. Their keys are ECDSA P-256, and have nothing to do with certificates: the signers' policy
//! pins them, so the authority cannot make one, and a renewal does not change them.

use std::path::Path;

use aws_lc_rs::{
    rand::SystemRandom,
    signature::{ECDSA_P256_SHA256_FIXED, ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair, UnparsedPublicKey},
};
use bitcoin::hashes::{Hash, sha256};
use rustls::pki_types::{PrivateKeyDer, pem::PemObject};
use zeroize::Zeroizing;

use crate::{error::Error, rule::Rule, signer::v1::Vote, tls::read_private};

/// How many orders one vote may name.
pub const VOTED_AT_ONCE: usize = 1000;

/// Whether the request's order waits for approvers. Repeat the request later.
pub fn is_pending(error: &Error) -> bool {
    matches!(error, Error::Refused { rule: Rule::ApprovalPending, .. })
}

/// What votes call an encoded order.
pub fn digest(order: &[u8]) -> [u8; 32] {
    sha256::Hash::hash(order).to_byte_array()
}

/// What people call the waiting orders of one request. It changes if any byte of them does.
pub fn request_id(mut digests: Vec<[u8; 32]>) -> String {
    digests.sort_unstable();
    hex::encode(digest(&digests.concat()))
}

/// The meaning of a vote.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ballot {
    /// The approval of an order's author, which travels with it.
    Author,
    Approve,
    Reject,
}

impl Ballot {
    pub fn sign(self, key: &dyn ApprovalKey, digests: &[[u8; 32]]) -> Result<Vote, String> {
        let vote = Vote { key: key.public_key()?, signature: key.sign(&self.message(digests))? };
        self.is_signed(&vote, digests).then_some(vote).ok_or_else(|| "the approval key is no P-256 key pair".into())
    }

    pub fn is_signed(self, vote: &Vote, digests: &[[u8; 32]]) -> bool {
        UnparsedPublicKey::new(&ECDSA_P256_SHA256_FIXED, &vote.key)
            .verify(&self.message(digests), &vote.signature)
            .is_ok()
    }

    fn message(self, digests: &[[u8; 32]]) -> Vec<u8> {
        let context: &[u8] = match self {
            Self::Author => b"holdfast author v1\0",
            Self::Approve => b"holdfast approve v1\0",
            Self::Reject => b"holdfast reject v1\0",
        };
        [context, digests.as_flattened()].concat()
    }
}

/// An approver's private key, wherever it is.
pub trait ApprovalKey: Send + Sync {
    /// 65 bytes, uncompressed SEC 1.
    fn public_key(&self) -> Result<Vec<u8>, String>;
    /// Signs the SHA-256 of `message`. Returns r and s, 32 bytes each.
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, String>;
}

/// An approval key from a PEM file.
pub struct FileKey(EcdsaKeyPair);

impl FileKey {
    /// Fails if others may read the file.
    pub fn load(path: &Path) -> Result<Self, String> {
        let pem = read_private(path).map_err(|error| error.to_string())?;
        Self::from_pem(&pem).ok_or_else(|| {
            format!("{} has no P-256 private key: `holdfast policy key --new` makes one", path.display())
        })
    }

    pub fn from_pem(pem: &[u8]) -> Option<Self> {
        let key = Zeroizing::new(PrivateKeyDer::from_pem_slice(pem).ok()?);
        EcdsaKeyPair::from_private_key_der(&ECDSA_P256_SHA256_FIXED_SIGNING, key.secret_der()).ok().map(Self)
    }
}

impl ApprovalKey for FileKey {
    fn public_key(&self) -> Result<Vec<u8>, String> {
        Ok(self.0.public_key().as_ref().to_vec())
    }

    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, String> {
        let signature = self.0.sign(&SystemRandom::new(), message).map_err(|_| "the approval key cannot sign")?;
        Ok(signature.as_ref().to_vec())
    }
}
