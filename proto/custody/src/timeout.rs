//! `timeout_ms`, a key of several backends' configuration.

use std::time::Duration;

use serde::{Deserialize, Deserializer, de::Error as _};

pub(super) fn milliseconds<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Duration, D::Error> {
    match u32::deserialize(deserializer)? {
        0 => Err(D::Error::custom("a timeout of 0 ms would end every call before it begins")),
        ms => Ok(Duration::from_millis(ms.into())),
    }
}
