//! Reads the node's small records, and keeps a damaged one apart from a missing one.
//!
//! A missing record often means that something has not happened yet, such as a payment. So bytes that do not parse must
//! never read as "no record" where the node acts on it. [`read`] returns [`Damaged`] for them, which `?` turns into an
//! internal error. Where no caller can be told, [`read_or_assume`] logs that error, and continues with the most cautious
//! content. Use [`read_or_skip`] only where a missing record is harmless, or is itself the cautious case.
//!
//! Each function takes the record's format: [`json`], [`text`], [`be_u32`], [`be_u64`], or a parser of your own.

use std::str::FromStr;

use holdfast_proto::error::Error;
use serde::de::DeserializeOwned;

use super::kv::BufferedKv;

/// Returns the record's content, or `None` if there is no such record.
pub fn read<T>(
    kv: &BufferedKv,
    namespace: &str,
    name: &str,
    format: impl FnOnce(&[u8]) -> Option<T>,
) -> Result<Option<T>, Damaged> {
    kv.get(namespace, name).map(|bytes| parse(namespace, name, &bytes, format)).transpose()
}

/// Like [`read`], but logs a damaged record, and returns `cautious` in its place.
pub fn read_or_assume<T>(
    kv: &BufferedKv,
    namespace: &str,
    name: &str,
    format: impl FnOnce(&[u8]) -> Option<T>,
    cautious: T,
) -> Option<T> {
    read(kv, namespace, name, format).inspect_err(Damaged::log).unwrap_or(Some(cautious))
}

/// Like [`read`], but logs a damaged record, and treats it as missing.
pub fn read_or_skip<T>(
    kv: &BufferedKv,
    namespace: &str,
    name: &str,
    format: impl FnOnce(&[u8]) -> Option<T>,
) -> Option<T> {
    read(kv, namespace, name, format).inspect_err(Damaged::log).unwrap_or(None)
}

/// Parses the bytes of a record that the caller has already fetched.
pub fn parse<T>(
    namespace: &str,
    name: &str,
    bytes: &[u8],
    format: impl FnOnce(&[u8]) -> Option<T>,
) -> Result<T, Damaged> {
    format(bytes).ok_or_else(|| Damaged { namespace: namespace.to_owned(), name: name.to_owned() })
}

/// A record exists, but does not parse. The parser's own message is left out, because it can quote a secret.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the record {namespace}/{name} is damaged: repair it in the table holdfast.kv, as docs/how-to/recover.md describes"
)]
pub struct Damaged {
    pub namespace: String,
    pub name: String,
}

impl Damaged {
    /// Reports the damage where no caller can be told.
    pub fn log(&self) {
        tracing::error!("{self}");
    }
}

impl From<Damaged> for Error {
    fn from(damaged: Damaged) -> Self {
        Self::Internal(damaged.to_string())
    }
}

/// The format of a record in JSON.
pub fn json<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    serde_json::from_slice(bytes).ok()
}

/// The format of a value that was stored with `to_string`.
pub fn text<T: FromStr>(bytes: &[u8]) -> Option<T> {
    std::str::from_utf8(bytes).ok()?.parse().ok()
}

/// The format of a number in four big-endian bytes.
pub fn be_u32(bytes: &[u8]) -> Option<u32> {
    bytes.try_into().ok().map(u32::from_be_bytes)
}

/// The format of a number in eight big-endian bytes.
pub fn be_u64(bytes: &[u8]) -> Option<u64> {
    bytes.try_into().ok().map(u64::from_be_bytes)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[test]
    fn a_damaged_record_is_named_and_a_missing_one_is_not() {
        let kv = BufferedKv::new(Arc::default(), []);
        kv.put("counts", "whole", 7_u64.to_be_bytes().to_vec());
        kv.put("counts", "short", vec![7]);
        assert_eq!(read(&kv, "counts", "whole", be_u64), Ok(Some(7)));
        assert_eq!(read(&kv, "counts", "missing", be_u64), Ok(None));
        let error = Error::from(read(&kv, "counts", "short", be_u64).unwrap_err());
        assert!(matches!(error, Error::Internal(why) if why.starts_with("the record counts/short is damaged")));
        assert_eq!(read_or_skip(&kv, "counts", "short", be_u64), None);
        let assumed = ["whole", "missing", "short"].map(|name| read_or_assume(&kv, "counts", name, be_u64, 9));
        assert_eq!(assumed, [Some(7), None, Some(9)]);
    }
}
