//! A channel monitor, as `write_chanmon_internal` and `OnchainTxHandler::write` encode it.

use lightning::{
    ln::types::ChannelId,
    util::ser::{BigSize, CollectionLength, Writeable},
};

use crate::scanner::{Field, Field::*, Scanner};

/// A payment hash, and an amount in millisatoshi.
pub type OfferedHtlc = ([u8; 32], u64);

/// A monitor is a fixed part, which lists the preimages, and a TLV stream, which lists them again with their claims.
pub struct EncodedMonitor<'a> {
    pub preimages: Vec<Preimage>,
    /// The encoding of each of those in the stream. It begins with the hash and the preimage.
    entries: Vec<&'a [u8]>,
    hashes: &'a [u8],
    /// The txids of the peer's unrevoked commitments, and where the HTLCs of all its commitments begin.
    theirs: ([&'a [u8]; 2], Scanner<'a>),
    /// The bytes before and after the preimages, in either part.
    fixed: [&'a [u8]; 2],
    stream: [&'a [u8]; 2],
}

impl<'a> EncodedMonitor<'a> {
    pub fn parse(bytes: &'a [u8]) -> Option<Self> {
        let mut rest = Scanner(bytes);
        rest.skip(KEYS)?;
        let valid = [rest.optional()?, rest.optional()?];
        rest.skip(PARAMETERS)?;
        // The number of the peer's commitment, and its two points if there is one.
        if rest.take(6)? != [0; 6] {
            rest.take(33 + 33)?;
        }
        rest.skip(SECRETS)?;
        let theirs = (valid, rest);
        rest.skip(THEIR_COMMITMENTS)?;
        let count = rest.read::<u64>()?;
        let hashes = rest.take(count.checked_mul(HASH_AND_NUMBER as u64)?)?;
        // Our previous and current commitment, and two commitment numbers.
        rest.skip(&[OneOf(&[(0, &[]), (1, &[Struct])]), Struct, Bytes(6 + 6)])?;
        let before = rest.since(bytes);
        rest.skip(&[List(&[Bytes(32)])])?;
        let after = rest.0;
        rest.skip(ON_CHAIN)?;
        let fixed = [before, rest.since(after)];

        let mut stream = rest.sized().filter(|_| rest.0.is_empty())?;
        let start = stream.0;
        stream.seek(MONITOR_PREIMAGES)?;
        let (before, mut list) = (stream.since(start), stream.sized()?);
        list.read::<CollectionLength>()?;
        let (preimages, entries) = list.all(Preimage::parse)?.into_iter().unzip();
        Some(Self { preimages, entries, hashes, theirs, fixed, stream: [before, stream.0] })
    }

    /// The hashes of the HTLCs in the peer's commitments, dust included, and of many earlier HTLCs.
    pub fn htlc_hashes(&self) -> impl Iterator<Item = &'a [u8]> {
        self.hashes.chunks(HASH_AND_NUMBER).map(|entry| &entry[..32])
    }

    /// Until a block has shown it the funding, the monitor of a channel that we fund publishes no commitment.
    pub fn has_seen_funding(&self) -> bool {
        Scanner(self.stream[1]).record(MONITOR_FUNDING_SEEN).and_then(|mut seen| seen.read::<bool>()) == Some(true)
    }

    /// The HTLCs that we offer, for each unrevoked commitment of the peer.
    pub fn offered_htlcs(&self) -> Option<Vec<Vec<OfferedHtlc>>> {
        let ((valid, mut rest), mut all) = (self.theirs, Vec::new());
        for _ in 0..rest.read::<u64>()? {
            let txid = rest.take(32)?;
            let htlcs = rest.list(|htlc| {
                let (is_theirs, msat, _expiry, hash) = htlc.read::<(bool, u64, u32, [u8; 32])>()?;
                htlc.skip(&[Optional, Optional])?;
                Some((!is_theirs).then_some((hash, msat)))
            })?;
            if valid.contains(&txid) {
                all.push(htlcs.into_iter().flatten().collect());
            }
        }
        Some(all)
    }

    /// The monitor's encoding without the preimages of some hashes.
    pub fn without(&self, is_hidden: impl Fn(&[u8; 32]) -> bool) -> Vec<u8> {
        let kept = || self.preimages.iter().zip(&self.entries).filter(|(preimage, _)| !is_hidden(&preimage.hash));
        let count = kept().count() as u64;
        let (mut list, mut entries) = (count.encode(), CollectionLength(count).encode());
        for (_, entry) in kept() {
            list.extend_from_slice(&entry[32..64]);
            entries.extend_from_slice(entry);
        }
        let length = |bytes: &[u8]| BigSize(bytes.len() as u64).encode();
        let stream = [self.stream[0], &length(&entries), &entries, self.stream[1]].concat();
        [self.fixed[0], &list, self.fixed[1], &length(&stream), &stream].concat()
    }
}

/// A preimage that a monitor holds.
pub struct Preimage {
    pub hash: [u8; 32],
    /// A forward has no claim.
    pub claims: Vec<Claim>,
}

impl Preimage {
    fn parse<'a>(rest: &mut Scanner<'a>) -> Option<(Self, &'a [u8])> {
        let start = rest.0;
        let (hash, _preimage, CollectionLength(count)) = rest.read::<([u8; 32], [u8; 32], CollectionLength)>()?;
        let claims = (0..count).map(|_| Claim::parse(rest)).collect::<Option<_>>()?;
        Some((Self { hash, claims }, rest.since(start)))
    }
}

/// The channel and the HTLC id of each part of a claimed payment.
#[derive(PartialEq)]
pub struct Claim(pub Vec<(ChannelId, u64)>);

impl Claim {
    pub(crate) fn parse(rest: &mut Scanner<'_>) -> Option<Self> {
        let parts = rest.sized()?.record(CLAIM_PARTS)?.all(|parts| {
            let part = parts.sized()?;
            Some((part.record(PART_CHANNEL)?.read()?, part.record(PART_HTLC)?.read()?))
        });
        parts.map(Self)
    }
}

// Types of TLV records.
const MONITOR_PREIMAGES: u64 = 25;
const MONITOR_FUNDING_SEEN: u64 = 37;
const CLAIM_PARTS: u64 = 0;
const PART_CHANNEL: u64 = 4;
const PART_HTLC: u64 = 6;

/// A payment hash or a txid, and a commitment number.
const HASH_AND_NUMBER: usize = 32 + 6;
/// The outpoints that a `PackageTemplate` spends, and how.
const INPUTS: Field = List(&[Bytes(36), Enum]);

#[rustfmt::skip]
const KEYS: &[Field] = &[
    // The newest update, the obscuring factor, and our four scripts, of which the revocable one comes with its keys.
    Version(1), Bytes(8 + 6), Script, OneOf(&[(0, &[Script, Bytes(33 + 33)]), (1, &[])]), Script, Script,
    // The keys id, a basepoint and the funding output.
    Bytes(32 + 33 + 34), Script,
];

/// The peer's parameters, the funding script and the capacity.
const PARAMETERS: &[Field] = &[Bytes(8), Struct, Script, Bytes(8)];
/// Our delay, and the peer's secrets.
const SECRETS: &[Field] = &[Bytes(2 + 49 * 40), Struct];

#[rustfmt::skip]
const THEIR_COMMITMENTS: &[Field] = &[
    // The HTLCs of each commitment with their outputs and sources, and the confirmed commitments.
    List(&[Bytes(32), List(&[Bytes(1 + 8 + 4 + 32), Optional, Optional])]), List(&[Bytes(HASH_AND_NUMBER)]),
];

#[rustfmt::skip]
const ON_CHAIN: &[Field] = &[
    // Events for the manager and for us, the newest block, and events that wait for confirmations.
    List(&[OneOf(&[(0, &[Struct]), (1, &[])])]), List(&[Enum]), Bytes(32 + 4), List(&[Struct]),
    // The watched outputs.
    List(&[Bytes(32), List(&[Bytes(4), Script])]),
    // The `OnchainTxHandler`: our destination, our two commitments and the parameters, between unused fields.
    Version(1), Script, Struct, Bytes(1), Optional, Bytes(1), Struct, Bytes(4),
    // Its claims, their outpoints, and the claims that wait for their lock time.
    List(&[Bytes(32), INPUTS, Struct]), List(&[Bytes(36 + 32 + 4)]), List(&[Bytes(4), List(&[INPUTS, Struct])]),
    // Its events and newer fields, and two flags of the monitor.
    List(&[Struct]), Struct, Bytes(2),
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fuzz_encoded_monitor() {
        let stored = include_bytes!("../fixtures/monitor.bin").to_vec();
        assert_eq!(EncodedMonitor::parse(&stored).unwrap().without(|_| false), stored);
        let target = |bytes: &[u8]| {
            let Some(monitor) = EncodedMonitor::parse(bytes) else { return };
            monitor.offered_htlcs();
            assert!(EncodedMonitor::parse(&monitor.without(|_| true)).unwrap().preimages.is_empty());
        };
        holdfast_fuzz::fuzz(|| (vec![stored], target));
    }
}
