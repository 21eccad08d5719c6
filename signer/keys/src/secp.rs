//! libsecp256k1's context.

use bitcoin::secp256k1::{All, Secp256k1};

/// The one context of the process.
pub fn secp() -> &'static Secp256k1<All> {
    secp256k1::SECP256K1
}
