//! A commit as the log holds it, with a checksum, which detects torn writes.
//!
//! ```text
//! length (4) | checksum (8) | number of the commit (8) | page | name | record | name | record ...
//! ```
//! Page, names and records have their length in front (4). All numbers are little-endian.

use std::iter;

use crate::{
    seal::sha256,
    store::{Commit, Name, StoreError},
};

const CHECKSUM: usize = 8;
const HEADER: usize = 4 + CHECKSUM;

pub(super) struct Frame<'a> {
    pub(super) number: u64,
    pub(super) page: &'a [u8],
    records: &'a [u8],
}

impl<'a> Frame<'a> {
    pub(super) fn encode<'r>(number: u64, page: &[u8], records: impl Iterator<Item = (&'r Name, &'r [u8])>) -> Vec<u8> {
        let mut bytes = vec![0; HEADER];
        bytes.extend(number.to_le_bytes());
        let mut put = |field: &[u8]| {
            // Each field is far shorter than 4 GB.
            bytes.extend((field.len() as u32).to_le_bytes());
            bytes.extend(field);
        };
        put(page);
        for (name, record) in records {
            put(&name.key());
            put(record);
        }
        let length = (bytes.len() - HEADER) as u32;
        let checksum = checksum(&bytes[HEADER..]);
        bytes[..4].copy_from_slice(&length.to_le_bytes());
        bytes[4..HEADER].copy_from_slice(&checksum);
        bytes
    }

    /// Returns the rest of the file as well. `is_likely` is asked before the checksum is computed.
    fn decode(file: &'a [u8], is_likely: impl FnOnce(&Self) -> bool) -> Option<(Self, &'a [u8])> {
        let (length, rest) = file.split_first_chunk::<4>()?;
        let (expected, rest) = rest.split_first_chunk::<CHECKSUM>()?;
        let (content, rest) = rest.split_at_checked(u32::from_le_bytes(*length) as usize)?;
        let (number, mut records) = content.split_first_chunk::<8>()?;
        let page = field(&mut records)?;
        let frame = Self { number: u64::from_le_bytes(*number), page, records };
        (is_likely(&frame) && checksum(content) == *expected).then_some((frame, rest))
    }

    pub(super) fn commit(&self) -> Result<Commit, StoreError> {
        let mut rest = self.records;
        let mut records = vec![];
        while !rest.is_empty() {
            let fields = field(&mut rest).zip(field(&mut rest));
            let (name, record) = fields.ok_or_else(|| StoreError::Damaged("log: a commit is cut short".into()))?;
            records.push((Name::from_key(name)?, record.to_vec()));
        }
        Ok(Commit { after: 0, number: self.number, page: self.page.to_vec(), records })
    }
}

/// The commits in a file. Skips damaged ones: the fingerprint of a later commit then shows that records are old.
pub(super) fn read(mut file: &[u8]) -> impl Iterator<Item = Frame<'_>> {
    iter::from_fn(move || {
        let whole = Frame::decode(file, |_| true);
        // A sealed page repeats the number of its commit.
        let next =
            || (1..file.len()).find_map(|at| Frame::decode(&file[at..], |frame| number(frame.page) == frame.number));
        let (frame, rest) = whole.or_else(next)?;
        file = rest;
        Some(frame)
    })
}

/// The commit that wrote a sealed record or page.
pub(super) fn number(sealed: &[u8]) -> u64 {
    sealed.get(1..9).and_then(|number| number.try_into().ok()).map_or(u64::MAX, u64::from_be_bytes)
}

fn field<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let (length, after) = rest.split_first_chunk::<4>()?;
    let (field, after) = after.split_at_checked(u32::from_le_bytes(*length) as usize)?;
    *rest = after;
    Some(field)
}

fn checksum(content: &[u8]) -> [u8; CHECKSUM] {
    let hash = sha256(content);
    std::array::from_fn(|i| hash[i])
}
