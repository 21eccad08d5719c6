//! A commit as the log holds it, with a checksum, which detects torn writes.
//!
//! ```text
//! length (4) | checksum (8) | number of the commit (8) | page | name | record | name | record ...
//! ```
//! Page, names and records have their length in front (4). All numbers are little-endian.
//!
//! The first commit of a log has all records, which can take 4 GiB or more. Its length is then [`LONG`], followed by the
//! real one (8).

use std::iter;

use crate::{
    seal::sha256,
    store::{Commit, Name, StoreError},
};

const CHECKSUM: usize = 8;
const HEADER: usize = 4 + CHECKSUM;
const LONG: u32 = u32::MAX;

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
        let content = &bytes[HEADER..];
        let header = encode_length(content.len()).into_iter().chain(checksum(content));
        bytes.splice(..HEADER, header);
        bytes
    }

    /// Returns the rest of the file as well. `is_likely` is asked before the checksum is computed.
    fn decode(file: &'a [u8], is_likely: impl FnOnce(&Self) -> bool) -> Option<(Self, &'a [u8])> {
        let (length, rest) = decode_length(file)?;
        let (expected, rest) = rest.split_first_chunk::<CHECKSUM>()?;
        let (content, rest) = rest.split_at_checked(length)?;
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

fn encode_length(length: usize) -> Vec<u8> {
    match u32::try_from(length) {
        Ok(short) if short != LONG => short.to_le_bytes().to_vec(),
        _ => [&LONG.to_le_bytes()[..], &(length as u64).to_le_bytes()].concat(),
    }
}

/// Returns the rest of the file as well.
fn decode_length(file: &[u8]) -> Option<(usize, &[u8])> {
    let (short, rest) = file.split_first_chunk()?;
    match u32::from_le_bytes(*short) {
        LONG => {
            let (long, rest) = rest.split_first_chunk()?;
            Some((u64::from_le_bytes(*long).try_into().ok()?, rest))
        }
        short => Some((short as usize, rest)),
    }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_length_of_4_gib_or_more_is_kept_whole_and_a_shorter_one_takes_four_bytes() {
        let gib = 1 << 30;
        for (length, bytes) in [(0, 4), (4 * gib - 2, 4), (4 * gib - 1, 12), (4 * gib, 12), (9 * gib + 7, 12)] {
            let encoded = encode_length(length);
            assert_eq!(encoded.len(), bytes, "{length}");
            assert_eq!(decode_length(&[&encoded[..], b"rest"].concat()), Some((length, &b"rest"[..])));
            assert_eq!(decode_length(&encoded[..bytes - 1]), None);
        }
    }
}
