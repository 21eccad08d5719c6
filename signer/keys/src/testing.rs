//! Helpers for the unit tests of this crate, and of those that use it.

use bitcoin::{
    CompressedPublicKey, ScriptBuf,
    bip32::{ChildNumber, DerivationPath, Xpub},
    secp256k1::PublicKey,
};

use crate::secp;

/// Derives a key, its origin and its script from the watch-only descriptor alone, as the replica's wallet does.
pub fn address(descriptor: &str, index: u32) -> (PublicKey, bitcoin::bip32::KeySource, ScriptBuf) {
    let inner = descriptor.strip_prefix("wpkh([").unwrap().strip_suffix("/*)").unwrap();
    let (origin, rest) = inner.split_once(']').unwrap();
    let (fingerprint, path) = origin.split_once('/').unwrap();
    let (xpub, branch) = rest.split_once('/').unwrap();
    let children = [branch.parse::<u32>().unwrap(), index].map(|index| ChildNumber::from_normal_idx(index).unwrap());
    let key = xpub.parse::<Xpub>().unwrap().derive_pub(secp(), &children).unwrap().public_key;
    let path = path.parse::<DerivationPath>().unwrap().extend(children);
    (key, (fingerprint.parse().unwrap(), path), ScriptBuf::new_p2wpkh(&CompressedPublicKey(key).wpubkey_hash()))
}
