//! The trait of all backends. A backend provides the node's identity, which may be locked into a token, and the seed
//! from which all other keys derive.

use std::sync::Arc;

use holdfast_signer_keys::{NodeIdentity, Seed, error::CustodyError};

/// An opened backend.
pub trait Custody: Send + Sync {
    /// `file`, `pkcs11`, `aws-kms`, `aws-secretsmanager` or `vault`.
    fn backend(&self) -> &'static str;
    fn identity(&self) -> Arc<dyn NodeIdentity>;
    /// Whether the node key was made in a token, which it cannot leave.
    fn identity_in_token(&self) -> bool;
    /// Decrypts the seed. Called once, at start.
    fn unseal(&self) -> Result<Seed, CustodyError>;
    /// Proves with a signature and an ECDH that the backend works now.
    fn self_test(&self) -> Result<(), CustodyError>;
    /// Whether the backend hangs, so that only a new process can use it again.
    fn needs_new_process(&self) -> bool {
        false
    }
    /// Whether the token has refused the PIN of the last login. A new process would try it again.
    fn has_refused_pin(&self) -> bool {
        false
    }
}

/// Where the node key is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum IdentityPlace {
    /// Created in the token, and never outside it
    Token,
    /// Derived from the sealed seed, for backends without a token and for tokens that cannot do ECDH
    Sealed,
}
