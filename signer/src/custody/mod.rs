//! Loads the keys from a file, a PKCS#11 token or AWS.
//!
//! - [`backend`]: the trait that every backend implements, and that one conformance suite tests;
//! - [`file`], [`pkcs11`], [`aws`]: the backends; [`seed_only`]: what those without a token have in common;
//! - [`config`]: `[custody]` of the configuration; [`open`]: creates and opens the configured backend;
//! - [`describe`]: shows the configured backend to operators; [`trial`]: tries it with throwaway keys;
//! - [`restart`]: checks that the next start would open it; [`holding`]: what to remove after the seed has moved.

pub mod aws;
mod backend;
mod config;
pub mod describe;
mod file;
mod holding;
mod open;
mod pkcs11;
mod restart;
mod seed_only;
mod timeout;
pub mod trial;

pub use self::{
    aws::{AwsKmsCustody, AwsSecretsManagerCustody},
    backend::{Custody, IdentityPlace},
    config::CustodyConfig,
    file::FileCustody,
    holding::Holding,
    open::{change_secret, import, init, init_with_identity, open, open_new, restore},
    pkcs11::Pkcs11Custody,
    restart::Restart,
    seed_only::SeedOnly,
};
pub use crate::{
    error::CustodyError,
    keys::{NodeIdentity, Seed, SharedSecret},
};
