//! Reads the preimages that a channel monitor holds, which LDK keeps private, from the monitor's encoding.
//!
//! This depends on the encoding of LDK 0.2. The crash harness fails if another version encodes monitors differently.

use lightning::{
    ln::types::ChannelId,
    util::ser::{BigSize, CollectionLength, Readable, Writeable},
};

// Types of TLV records: two of a monitor, one of a claim, and one of a claim's part.
const MONITOR_CHANNEL: u64 = 19;
const MONITOR_PREIMAGES: u64 = 25;
const CLAIM_PARTS: u64 = 0;
const PART_CHANNEL: u64 = 4;

/// A monitor is a fixed part, which lists the preimages, and a TLV stream, which lists them again with their claims.
pub struct EncodedMonitor<'a> {
    fixed: &'a [u8],
    records: Vec<(u64, &'a [u8])>,
    pub preimages: Vec<Preimage<'a>>,
}

pub struct Preimage<'a> {
    pub hash: [u8; 32],
    preimage: &'a [u8],
    /// The encoded parts of each claim. A forward has no claim.
    pub claims: Vec<&'a [u8]>,
    /// The whole entry.
    bytes: &'a [u8],
}

impl<'a> EncodedMonitor<'a> {
    /// The TLV stream begins with the length of all that follows, which takes more than one byte, and names the channel.
    pub fn parse(bytes: &'a [u8], channel: &ChannelId) -> Option<Self> {
        memchr::memchr2_iter(0xfd, 0xfe, bytes).find_map(|start| {
            let (fixed, mut rest) = bytes.split_at(start);
            let stream = sized(&mut rest).filter(|_| rest.is_empty())?;
            let records = records(stream).filter(|records| find(records, MONITOR_CHANNEL) == Some(&channel.0[..]))?;
            let preimages = preimages(find(&records, MONITOR_PREIMAGES)?)?;
            Some(Self { fixed, records, preimages })
        })
    }

    /// The monitor's encoding without some preimages.
    pub fn without(&self, is_hidden: impl Fn(&[u8; 32]) -> bool) -> Option<Vec<u8>> {
        let all: Vec<_> = self.preimages.iter().collect();
        let kept: Vec<_> = self.preimages.iter().filter(|preimage| !is_hidden(&preimage.hash)).collect();
        let list = |preimages: &[&Preimage<'_>]| {
            let mut list = (preimages.len() as u64).encode();
            list.extend(preimages.iter().flat_map(|entry| entry.preimage));
            list
        };
        let old = list(&all);
        let at = memchr::memmem::find(self.fixed, &old)?;

        let mut entries = CollectionLength(kept.len() as u64).encode();
        entries.extend(kept.iter().flat_map(|entry| entry.bytes));
        let mut stream = Vec::new();
        for &(kind, value) in &self.records {
            let value = if kind == MONITOR_PREIMAGES { &entries[..] } else { value };
            stream.extend([&BigSize(kind).encode()[..], &BigSize(value.len() as u64).encode(), value].concat());
        }
        let length = BigSize(stream.len() as u64).encode();
        Some([&self.fixed[..at], &list(&kept), &self.fixed[at + old.len()..], &length, &stream].concat())
    }
}

fn preimages(mut bytes: &[u8]) -> Option<Vec<Preimage<'_>>> {
    let mut preimages = Vec::new();
    for _ in 0..CollectionLength::read(&mut bytes).ok()?.0 {
        let entry = bytes;
        let hash = <[u8; 32]>::read(&mut bytes).ok()?;
        let preimage = bytes.split_off(..32)?;
        let count = CollectionLength::read(&mut bytes).ok()?.0;
        let claims = (0..count).map(|_| parts_of(&mut bytes)).collect::<Option<_>>()?;
        preimages.push(Preimage { hash, preimage, claims, bytes: &entry[..entry.len() - bytes.len()] });
    }
    Some(preimages)
}

/// Splits off an encoded claim, and returns its parts.
pub fn parts_of<'a>(claim: &mut &'a [u8]) -> Option<&'a [u8]> {
    find(&records(sized(claim)?)?, CLAIM_PARTS)
}

/// The channels of a claim's parts.
pub fn channels_of(mut parts: &[u8]) -> Option<Vec<ChannelId>> {
    let mut channels = Vec::new();
    while !parts.is_empty() {
        channels.push(ChannelId(find(&records(sized(&mut parts)?)?, PART_CHANNEL)?.try_into().ok()?));
    }
    Some(channels)
}

fn records(mut stream: &[u8]) -> Option<Vec<(u64, &[u8])>> {
    let mut records = Vec::new();
    while !stream.is_empty() {
        records.push((BigSize::read(&mut stream).ok()?.0, sized(&mut stream)?));
    }
    Some(records)
}

fn find<'a>(records: &[(u64, &'a [u8])], wanted: u64) -> Option<&'a [u8]> {
    records.iter().find(|(kind, _)| *kind == wanted).map(|(_, value)| *value)
}

/// Splits off a length and that many bytes.
fn sized<'a>(bytes: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = usize::try_from(BigSize::read(bytes).ok()?.0).ok()?;
    bytes.split_off(..length)
}
