//! Derives every key from the seed, except those in a token, and signs with them.
//!
//! Keys derive exactly as LDK's `KeysManager` derives them, so that a node that ran on it can be imported with its
//! seed. The signer does not use `KeysManager` itself, for two reasons: it leaves copies of its secrets behind, and it
//! adds randomness to some signatures, while ours must be the same for the same request (P5). Every signature is RFC
//! 6979 with low R, and verified before it leaves.
//!
//! - [`seed`]: the seed, and fresh randomness; [`secret`]: keys that erase themselves;
//! - [`identity`]: the node key, wherever it is; [`derive`]: all keys of a node; [`base`]: the secrets of one channel;
//! - [`channel`], [`spendable`], [`strays`], [`wallet`], [`reserve`]: signing; [`verify`]: the counterparty's signatures.
//!
//! [`memory`] keeps secrets in locked pages. This crate decides nothing and does no IO. It uses no other crate of the signer.

mod base;
mod channel;
mod derive;
pub mod error;
mod identity;
pub mod memory;
mod own_scripts;
mod reserve;
mod secp;
mod secret;
mod seed;
mod sign;
mod spendable;
mod strays;
mod verify;
mod wallet;

#[cfg(any(test, feature = "testing"))]
pub mod testing;
#[cfg(test)]
mod tests;

pub use self::{
    channel::{ANCHOR, ChannelKeys, HolderHtlc, SecondLevel, commitment_number, funding_output, htlc_scripts},
    derive::{NodeKeys, ReplicaSecrets},
    identity::{NodeIdentity, SeedIdentity, SharedSecret},
    own_scripts::Branches,
    reserve::Reserve,
    secret::Secret,
    seed::{Seed, same_seed},
    strays::StrayKey,
    verify::{CommitmentSignatures, verify_holder_commitment},
    wallet::{Wallet, spent_output},
};
pub use self::{identity::prove, secp::secp, seed::random};
