//! The stored form of records and pages, which only the holder of the seed can make.
//!
//! ```text
//! format (1) | number of the commit (8, big-endian) | content | HMAC-SHA-256 (32)
//! ```
//! The MAC's key derives from the seed. The MAC covers the format, the name and length-prefixed fields, so nobody can
//! change a record, move it to another channel, or take it from another node.

use aws_lc_rs::{digest, hmac};
use holdfast_signer_keys::memory::Locked;
use serde::{Serialize, de::DeserializeOwned};
use subtle::ConstantTimeEq;
use zeroize::Zeroizing;

use super::store::{Name, StoreError};

pub(super) const FORMAT: u8 = 3;
const HEADER: usize = 1 + 8;
const MAC: usize = 32;

pub(super) type Mac = [u8; MAC];

/// Identifies a commit: its number, and the MAC of its page.
pub(super) type Mark = (u64, Mac);

/// The type of a sealed value.
#[derive(Clone, Copy, Debug)]
pub(super) enum Kind<'a> {
    Record(&'a Name),
    /// A page of the journal.
    Page,
    /// A proof that the guard has reached a commit.
    Mark,
    /// A batch in this section of the archive. Its number links it to the batch before.
    Batch(&'a [u8]),
}

/// An authentic record or page.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Opened<T> {
    pub(super) number: u64,
    pub(super) content: T,
    pub(super) mac: Mac,
}

/// Authenticates records with a key of the node.
pub(super) struct Sealer(Locked<32>);

impl Sealer {
    pub(super) fn new(key: &Zeroizing<[u8; 32]>) -> Result<Self, StoreError> {
        Locked::copy(key).map(Self).map_err(|error| StoreError::Unavailable(error.to_string()))
    }

    pub(super) fn seal<T: Serialize>(&self, kind: Kind, number: u64, content: &T) -> Result<Vec<u8>, StoreError> {
        let mut sealed = vec![FORMAT];
        sealed.extend(number.to_be_bytes());
        // Encoding into memory does not fail for the types stored here.
        postcard::to_extend(content, &mut sealed)
            .map_err(|error| StoreError::Damaged(format!("{kind}: cannot be encoded: {error}")))?;
        let mac = self.mac(FORMAT, kind, number, &sealed[HEADER..]);
        sealed.extend(mac);
        Ok(sealed)
    }

    /// Fails if the record or page is not authentic.
    pub(super) fn open<T: DeserializeOwned>(&self, kind: Kind, sealed: &[u8]) -> Result<Opened<T>, StoreError> {
        self.open_format(FORMAT, kind, sealed)
    }

    pub(super) fn open_format<T: DeserializeOwned>(
        &self,
        expected: u8,
        kind: Kind,
        sealed: &[u8],
    ) -> Result<Opened<T>, StoreError> {
        let damaged = |why: &str| StoreError::Damaged(format!("{kind}: {why}"));
        let (format, rest) = sealed.split_first().ok_or_else(|| damaged("is empty"))?;
        if *format != expected {
            return Err(damaged("was written by another version of the program"));
        }
        let (number, rest) = rest.split_first_chunk::<8>().ok_or_else(|| damaged("is cut short"))?;
        let (content, mac) = rest.split_last_chunk::<MAC>().ok_or_else(|| damaged("is cut short"))?;
        let number = u64::from_be_bytes(*number);
        if !bool::from(self.mac(expected, kind, number, content).ct_eq(mac)) {
            return Err(damaged("is not authentic: it was changed, or belongs to another seed"));
        }
        let (content, rest) = postcard::take_from_bytes(content)
            .map_err(|error| damaged(&format!("is authentic, but this version cannot read it ({error})")))?;
        match rest.is_empty() {
            true => Ok(Opened { number, content, mac: *mac }),
            false => Err(damaged("has bytes after its end")),
        }
    }

    fn mac(&self, format: u8, kind: Kind, number: u64, content: &[u8]) -> Mac {
        let mut engine = hmac::Context::with_key(&hmac::Key::new(hmac::HMAC_SHA256, self.0.as_slice()));
        let mut add = |field: &[u8]| {
            engine.update(&(field.len() as u64).to_be_bytes());
            engine.update(field);
        };
        match kind {
            Kind::Record(name) => {
                add(b"holdfast guard record");
                // The first format did not authenticate its own number.
                if format > 1 {
                    add(&[format]);
                }
                // Before format 3, the node's record had another name.
                match name {
                    Name::Node if format < 3 => add(b"term"),
                    name => add(&name.key()),
                }
            }
            Kind::Page => {
                add(b"holdfast guard page");
                add(&[format]);
            }
            Kind::Mark => {
                add(b"holdfast guard mark");
                add(&[format]);
            }
            Kind::Batch(section) => {
                add(b"holdfast guard batch");
                add(&[format]);
                add(section);
            }
        }
        add(&number.to_be_bytes());
        add(content);
        let mac = engine.sign();
        std::array::from_fn(|at| mac.as_ref()[at])
    }
}

/// Hashes with AWS-LC, because each commit hashes whole records, and the `bitcoin` crate is fast only on newer x86 processors.
pub(super) fn sha256(bytes: &[u8]) -> [u8; 32] {
    let hash = digest::digest(&digest::SHA256, bytes);
    std::array::from_fn(|at| hash.as_ref()[at])
}

/// The content of a record, without proof that it is authentic.
pub(super) fn claimed<T: DeserializeOwned>(sealed: &[u8]) -> Option<T> {
    let (content, _) = sealed.get(HEADER..)?.split_last_chunk::<MAC>()?;
    postcard::take_from_bytes(content).ok().map(|(content, _)| content)
}

/// Whether a page says that it follows `before`: its content begins with the MAC of the page before.
pub(super) fn follows(page: &[u8], before: &[u8]) -> bool {
    page.get(HEADER..HEADER + MAC) == mac_of(before).map(|mac| &mac[..])
}

/// The MAC at the end of a sealed record or page.
pub(super) fn mac_of(sealed: &[u8]) -> Option<&Mac> {
    sealed.last_chunk()
}

impl std::fmt::Display for Kind<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Record(name) => name.fmt(f),
            Self::Page => f.write_str("journal"),
            Self::Mark => f.write_str("mark"),
            Self::Batch(section) => write!(f, "archive/{}", hex::encode(section)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Replicas cannot open marks, and keep the greatest.
    #[test]
    fn a_later_mark_is_greater() {
        let sealer = Sealer::new(&Zeroizing::new([1; 32])).unwrap();
        let marks: Vec<_> =
            [1, 2, 255, 256, u64::MAX].map(|number| sealer.seal(Kind::Mark, number, &()).unwrap()).into();
        assert!(marks.is_sorted());
    }

    #[test]
    fn only_unaltered_records_open() {
        let sealer = Sealer::new(&Zeroizing::new([1; 32])).unwrap();
        let (name, content) = (Name::Channel([3; 32]), "content".to_owned());
        let kind = Kind::Record(&name);
        let sealed = sealer.seal(kind, 3, &content).unwrap();
        let opened = sealer.open::<String>(kind, &sealed).unwrap();
        assert_eq!((opened.number, opened.content), (3, content));
        assert_eq!(mac_of(&sealed), Some(&opened.mac));

        for byte in 0..sealed.len() {
            for bit in 0..8 {
                let mut altered = sealed.clone();
                altered[byte] ^= 1 << bit;
                assert!(sealer.open::<String>(kind, &altered).is_err(), "bit {bit} of byte {byte}");
            }
        }
        for length in 0..sealed.len() {
            assert!(sealer.open::<String>(kind, &sealed[..length]).is_err(), "{length} bytes");
        }
        for other in [Kind::Record(&Name::Node), Kind::Record(&Name::Channel([4; 32])), Kind::Page, Kind::Mark] {
            assert!(sealer.open::<String>(other, &sealed).is_err(), "{other}");
        }
        assert!(Sealer::new(&Zeroizing::new([2; 32])).unwrap().open::<String>(kind, &sealed).is_err(), "another seed");
    }
}
