//! Loads the keys from a file, a PKCS#11 token, AWS or Vault.
//!
//! - [`backend`]: the trait that every backend implements, and that one conformance suite tests;
//! - [`file`], [`pkcs11`], [`aws`], [`vault`]: the backends; [`seed_only`]: what those without a token have in common;
//! - [`open`]: creates and opens the backend that a [`CustodyConfig`] names;
//! - [`describe`]: shows the configured backend to operators; [`trial`]: tries it with throwaway keys;
//! - [`restart`]: checks that the next start would open it; [`holding`]: what to remove after the seed has moved.
//!
//! [`seed`] has the seed's forms outside the process, and [`private_file`] reads and writes secrets. A missing key is an error,
//! and never replaced by a new one (P8). This crate may use the signer's keys and its confinement.

pub mod aws;
mod backend;
pub mod describe;
mod file;
mod holding;
mod open;
mod pkcs11;
pub mod private_file;
mod restart;
pub mod seed;
mod seed_only;
pub mod trial;
mod vault;

pub use holdfast_custody_config::{
    AwsKmsCustody, AwsSecretsManagerCustody, CustodyConfig, FileCustody, Pkcs11Custody, VaultCustody, VaultLogin,
};
pub use holdfast_signer_keys::{NodeIdentity, Seed, SharedSecret, error::CustodyError};

pub use self::{
    backend::{Custody, IdentityPlace},
    holding::Holding,
    open::{allow, change_secret, import, init, init_with_identity, open, open_new, restore},
    restart::Restart,
    seed_only::SeedOnly,
};
