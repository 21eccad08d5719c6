//! Keys in AWS. The signer reads the seed once, at start, with the SDK's own clients and its own chain of credentials.
//!
//! - [`kms`]: a file that a key of KMS decrypts; [`secrets_manager`]: a secret of Secrets Manager;
//! - [`session`]: region, credentials, retries and the deadline of a start; [`error`]: turns failed calls into errors
//!   that say what to do; [`environment`]: variables that the SDK lacks;
//! - [`value`]: the formats of a secret; [`pinned`]: which version of it is in use;
//! - [`confinement`]: the files and ports that a confined signer needs for this.

// Without the SDK, only the configuration is read.
#![cfg_attr(not(feature = "aws"), allow(dead_code))]

mod confinement;
#[cfg(feature = "aws")]
mod environment;
#[cfg(feature = "aws")]
mod error;
#[cfg(feature = "aws")]
pub(super) mod kms;
pub(super) mod pinned;
#[cfg(feature = "aws")]
pub(super) mod secrets_manager;
#[cfg(feature = "aws")]
mod session;
#[cfg(feature = "aws")]
mod value;

pub(super) use self::confinement::allow_start;

#[cfg(not(feature = "aws"))]
pub(super) fn left_out() -> holdfast_signer_keys::error::CustodyError {
    holdfast_signer_keys::error::CustodyError::Wrong(
        "this build has no AWS backends: use the signer from the packages".into(),
    )
}
