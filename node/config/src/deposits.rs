//! Parses the number of confirmations that a deposit needs.

use serde::{Deserialize, Deserializer, de::Error};

/// About a day of blocks. No reorganisation goes that deep.
const DEEPEST: u32 = 144;

pub fn confirmations<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u32, D::Error> {
    match u32::deserialize(deserializer)? {
        depth @ 1..=DEEPEST => Ok(depth),
        other => Err(D::Error::custom(format!("deposit_confirmations must be from 1 to {DEEPEST}, is {other}"))),
    }
}
