//! A backup of the seed in n shares. Any k of them restore it; fewer reveal nothing.
//!
//! The seed is encrypted (XChaCha20-Poly1305) with a fresh key. Shamir's secret sharing splits the key, and each share
//! carries the ciphertext as well. Each share is signed with the node key, so that anyone who knows the node id can
//! check one share alone: it belongs to this node, and no bit of it was changed.
//!
//! **Why not SLIP-39?** It is the common format for shares of a seed, but no Rust crate for it is fit to guard money.
//! `sssmc39` calls itself untested work in progress and has not changed since 2020, `slip39` is built on it, and
//! writing our own would mean our own field arithmetic. Here `blahaj` does that: 600 lines, maintained by Distrust as
//! the successor of `sharks`, whose biased coefficients it has fixed. Besides, a SLIP-39 share has no signature, so
//! nobody could check one alone.
//!
//! - [`share`]: one share; [`text`]: the lines in which it is stored and printed;
//! - [`status`]: how the signer learns of a backup.

mod share;
mod status;
mod text;

use std::collections::BTreeMap;

use bitcoin::{Network, secp256k1::PublicKey};
use blahaj::Sharks;
use chacha20poly1305::{
    XChaCha20Poly1305,
    aead::{Aead, KeyInit, Payload},
};
use holdfast_signer_keys::{NodeIdentity, Seed, SeedIdentity, error::CustodyError, random, same_seed};
use zeroize::Zeroizing;

pub use self::{
    share::{Common, Share, ShareError},
    status::BackupStatus,
    text::TextError,
};

/// How many shares there are, and how many of them restore the seed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Quorum {
    threshold: u8,
    shares: u8,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("threshold {threshold} of {shares} shares: must be at least 2, and at most the number of shares")]
pub struct QuorumError {
    threshold: u8,
    shares: u8,
}

impl Quorum {
    pub fn new(threshold: u8, shares: u8) -> Result<Self, QuorumError> {
        match threshold >= 2 && threshold <= shares {
            true => Ok(Self { threshold, shares }),
            // With a threshold of one, every share would be the whole key.
            false => Err(QuorumError { threshold, shares }),
        }
    }

    /// How many shares restore the seed.
    pub fn threshold(&self) -> usize {
        self.threshold.into()
    }
}

/// The node whose seed is backed up.
pub struct Source<'a> {
    pub network: Network,
    pub identity: &'a dyn NodeIdentity,
    /// The node key was made in a token, so the seed alone does not restore it.
    pub identity_in_token: bool,
    pub seed: &'a Seed,
}

/// Encrypts the seed and splits the key. `made` is the time, in seconds since 1970.
pub fn split(source: &Source, quorum: Quorum, made: u64) -> Result<Vec<Share>, CustodyError> {
    let key: Zeroizing<[u8; 32]> = random()?;
    let mut common = Common {
        network: source.network,
        node_id: source.identity.public_key(),
        identity_in_token: source.identity_in_token,
        id: *random()?,
        made,
        threshold: quorum.threshold,
        shares: quorum.shares,
        nonce: *random()?,
        ciphertext: [0; 48],
    };
    let ciphertext = XChaCha20Poly1305::new((&*key).into())
        .encrypt(&common.nonce.into(), Payload { msg: source.seed.as_slice(), aad: &common.header() })
        .map_err(|_| CustodyError::Wrong("the seed could not be encrypted".into()))?;
    common.ciphertext =
        ciphertext.try_into().map_err(|_| CustodyError::Wrong("the encrypted seed must have 48 bytes".into()))?;
    let shares = Sharks(quorum.threshold).dealer(key.as_slice()).take(quorum.shares.into());
    shares.map(|share| Share::sign(&common, &share, source.identity)).collect()
}

fn shares(given: usize) -> String {
    match given {
        1 => "one share is given".into(),
        more => format!("{more} different shares are given"),
    }
}

/// Why shares do not restore a seed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum JoinError {
    #[error("no share is given")]
    None,
    #[error("{}, {needed} are needed: find {} more of backup {backup}", shares(*given), needed - given)]
    TooFew { given: usize, needed: usize, backup: String },
    #[error("share {index} is given twice")]
    Twice { index: u8 },
    #[error("the shares belong to two backups: {first} and {second}")]
    Mixed { first: String, second: String },
    #[error("the shares do not decrypt the backup")]
    DoesNotOpen,
    #[error(
        "the key of node {0} was made in a PKCS#11 token and is not in this backup, so the seed alone would make \
         another node. With the token or a clone, use `holdfast-signer recover`. If no token is left, \
         --as-another-node recovers the money that the seed controls (see docs/how-to/recover.md)"
    )]
    IdentityInToken(PublicKey),
    #[error("the backup has the seed of node {found}, not of {recorded}")]
    AnotherNode { recorded: Box<PublicKey>, found: Box<PublicKey> },
    #[error(transparent)]
    Custody(#[from] CustodyError),
}

/// Restores the seed, and checks that it belongs to the node that the shares name.
pub fn join(shares: &[Share]) -> Result<Seed, JoinError> {
    let (seed, found) = join_as_another_node(shares)?;
    let common = shares.first().ok_or(JoinError::None)?.common();
    if common.identity_in_token {
        return Err(JoinError::IdentityInToken(common.node_id));
    }
    match found == common.node_id {
        true => Ok(seed),
        false => Err(JoinError::AnotherNode { recorded: common.node_id.into(), found: found.into() }),
    }
}

/// Restores the seed, and the node id that derives from it. If the backup's node key was made in a token, that id is a
/// new one: this recovers the wallet's coins, and our balance in channels that the peers close, but not the node.
pub fn join_as_another_node(shares: &[Share]) -> Result<(Seed, PublicKey), JoinError> {
    let seed = decrypt(shares)?;
    let found = SeedIdentity::new(&seed)?.public_key();
    Ok((seed, found))
}

/// Whether `shares` restore `seed`.
pub fn restores(shares: &[Share], seed: &Seed) -> Result<bool, JoinError> {
    Ok(same_seed(&decrypt(shares)?, seed))
}

fn decrypt(shares: &[Share]) -> Result<Seed, JoinError> {
    let common = shares.first().ok_or(JoinError::None)?.common();
    let mut points = BTreeMap::new();
    for share in shares {
        if share.common() != common {
            return Err(JoinError::Mixed { first: common.to_string(), second: share.common().to_string() });
        }
        if points.insert(share.index(), share.point()).is_some() {
            return Err(JoinError::Twice { index: share.index() });
        }
    }
    let needed = usize::from(common.threshold);
    if points.len() < needed {
        return Err(JoinError::TooFew { given: points.len(), needed, backup: hex::encode(common.id) });
    }
    let key = Sharks(common.threshold).recover(points.values()).map_err(|_| JoinError::DoesNotOpen)?;
    let key = Zeroizing::new(key);
    let cipher = XChaCha20Poly1305::new_from_slice(&key).map_err(|_| JoinError::DoesNotOpen)?;
    let opened = cipher
        .decrypt(&common.nonce.into(), Payload { msg: &common.ciphertext, aad: &common.header() })
        .map(Zeroizing::new)
        .map_err(|_| JoinError::DoesNotOpen)?;
    let mut seed = Seed::default();
    match opened.len() == seed.len() {
        true => seed.copy_from_slice(&opened),
        false => return Err(JoinError::DoesNotOpen),
    }
    Ok(seed)
}

#[cfg(test)]
mod tests;
