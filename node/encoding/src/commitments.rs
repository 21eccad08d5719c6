//! The commitments in a channel monitor: finds them, takes the revoked ones out, and puts one back.
//!
//! LDK keeps an *entry* for each commitment that the peer has ever had: its txid and its HTLCs. An entry has no number. But
//! there is one for each number, so a monitor with fewer entries than commitments has been trimmed.
//!
//! The numbers here count up from 0, as in BOLT 3. LDK's count down. Trimmed entries are stored as `write_chanmon_internal`
//! has written them, so a version of LDK with another layout must convert them in [`Commitments::with_entry`].

use std::{collections::HashSet, ops::Range};

use bitcoin::{Transaction, Txid, hashes::Hash};
use lightning::{ln::chan_utils::HTLCOutputInCommitment, types::payment::PaymentHash};

use crate::{
    FIRST_COMMITMENT,
    forwards::ForwardedHtlc,
    monitor::{EncodedMonitor, OfferedHtlc},
    scanner::{Field, Field::*, Scanner},
};

/// The first part of an encoded monitor.
pub struct Commitments<'a> {
    monitor: &'a [u8],
    obscuring_factor: u64,
    /// How many commitments the peer has had.
    signed: u64,
    /// How many of them it has revoked.
    revoked: u64,
    /// The txids of the other ones. The second is usually empty.
    unrevoked: [&'a [u8]; 2],
    /// The txids of our previous and our current commitment. The first may be empty.
    ours: [&'a [u8]; 2],
    /// The rest of the monitor, from our current commitment on.
    our_current: Scanner<'a>,
    /// Three lists that follow each other, each with its count.
    entries: Range<usize>,
    confirmed: Range<usize>,
    hashes: Range<usize>,
}

/// A monitor without its old entries, and those entries.
pub struct Trimmed {
    pub monitor: Vec<u8>,
    pub entries: Vec<u8>,
    /// Each of these commitments is in `entries`, unless an earlier trim has taken it or a block has confirmed it.
    pub numbers: Range<u64>,
    /// How many different HTLCs have an output in `entries`.
    pub htlcs: u64,
}

impl<'a> Commitments<'a> {
    pub fn parse(monitor: &'a [u8]) -> Option<Self> {
        Self::read(&mut Scanner(monitor))
    }

    /// `rest` must be a whole monitor. It ends up at the preimages.
    pub(crate) fn read(rest: &mut Scanner<'a>) -> Option<Self> {
        let monitor = rest.0;
        // The newest update.
        rest.skip(&[Version(1), Bytes(8)])?;
        let obscuring_factor = u48(rest.take(6)?);
        rest.skip(KEYS)?;
        let unrevoked = [rest.optional()?, rest.optional()?];
        rest.skip(PARAMETERS)?;
        // The number of the peer's commitment, and its two points if there is one.
        if rest.take(6)? != [0; 6] {
            rest.take(33 + 33)?;
        }
        // Our delay, and the peer's secrets. An unused place has the number before the first.
        rest.take(2)?;
        let mut revoked = 0;
        for _ in 0..49 {
            let (_secret, number) = rest.read::<([u8; 32], u64)>()?;
            revoked = revoked.max((FIRST_COMMITMENT + 1).checked_sub(number)?);
        }
        rest.skip(&[Struct])?;
        let mut list = |item: &'static [Field]| {
            let start = rest.since(monitor).len();
            rest.skip(&[List(item)])?;
            Some(start..rest.since(monitor).len())
        };
        let entries = list(ENTRY)?;
        let confirmed = list(&[Bytes(HASH_AND_NUMBER)])?;
        let hashes = list(&[Bytes(HASH_AND_NUMBER)])?;
        let previous = if rest.read::<bool>()? { our_txid(rest)? } else { &[] };
        let our_current = *rest;
        let ours = [previous, our_txid(rest)?];
        let signed = FIRST_COMMITMENT + 1 - u48(rest.take(6)?);
        // The number of our commitment.
        rest.take(6)?;
        Some(Self {
            monitor,
            obscuring_factor,
            signed,
            revoked,
            unrevoked,
            ours,
            our_current,
            entries,
            confirmed,
            hashes,
        })
    }

    /// How many commitments the peer has revoked.
    pub fn revoked(&self) -> u64 {
        self.revoked
    }

    /// The number of a transaction that spends the channel's funding, if it is a commitment of either side.
    pub fn number(&self, tx: &Transaction) -> Option<u64> {
        Some(obscured_number(tx)? ^ self.obscuring_factor)
    }

    pub fn has_entry(&self, txid: Txid) -> bool {
        self.entries().any(|entry| entry.txid() == txid.as_byte_array())
    }

    /// Whether this is the txid of our current or our previous commitment.
    pub(crate) fn is_ours(&self, txid: Txid) -> bool {
        self.ours.contains(&&txid[..])
    }

    /// The hashes of the incoming HTLCs in our current commitment, dust included.
    pub fn incoming_hashes(&self) -> Option<Vec<[u8; 32]>> {
        let mut ours = self.our_current;
        let htlcs = ours.sized()?.record(OUR_HTLCS)?.all(|rest| {
            let htlc: HTLCOutputInCommitment = rest.read()?;
            // Its signature and its source.
            rest.skip(&[Optional, Optional]).map(|()| htlc)
        })?;
        Some(htlcs.iter().filter(|htlc| !htlc.offered).map(|htlc| htlc.payment_hash.0).collect())
    }

    /// Takes a transaction that spends the channel's funding. Returns its number if a trim may have taken its entry.
    pub fn lacks(&self, tx: &Transaction) -> Option<u64> {
        let number = self.number(tx)?;
        let txid = tx.compute_txid();
        let may_be_trimmed = number < self.revoked && (self.entries().count() as u64) < self.signed;
        let is_known = self.has_entry(txid) || self.is_ours(txid);
        (may_be_trimmed && !is_known).then_some(number)
    }

    /// Takes out the entries of revoked commitments, and the payment hashes that no newer commitment has. Returns `None` if
    /// there is no such entry, or if the monitor is not as expected.
    ///
    /// The entry of a commitment that a block has ever confirmed stays, because LDK reads it for each spend of its outputs.
    pub fn trim(&self) -> Option<Trimmed> {
        let unrevoked = self.unrevoked.iter().filter(|txid| !txid.is_empty()).count() as u64;
        if self.revoked + unrevoked != self.signed || EncodedMonitor::parse(self.monitor)?.has_pending_splice() {
            return None;
        }
        let confirmed: Vec<&[u8]> = self.items(&self.confirmed).map(|item| &item[..32]).collect();
        let (kept, moved): (Vec<_>, Vec<_>) = self
            .entries()
            .partition(|entry| self.unrevoked.contains(&entry.txid()) || confirmed.contains(&entry.txid()));
        if moved.is_empty() {
            return None;
        }
        let mut outputs = HashSet::new();
        for htlc in moved.iter().flat_map(Entry::htlcs) {
            // LDK removes the sources at the revocation. It would need one to resolve a payment.
            if !htlc.source.is_empty() {
                return None;
            }
            outputs.extend(htlc.has_output.then_some(htlc.terms));
        }
        // A trim takes all that are revoked, so the monitor has the newest ones. An entry that was put back makes the range
        // longer, but never shorter.
        let first = self.signed.checked_sub((kept.len() + moved.len()) as u64)?;

        let is_current = |item: &&[u8]| FIRST_COMMITMENT - u48(&item[32..]) >= self.revoked;
        let hashes: Vec<&[u8]> = self.items(&self.hashes).filter(is_current).collect();
        let mut monitor = self.monitor[..self.entries.start].to_vec();
        write_list(&mut monitor, kept.iter().map(|entry| entry.0));
        monitor.extend(&self.monitor[self.confirmed.clone()]);
        write_list(&mut monitor, hashes.into_iter());
        monitor.extend(&self.monitor[self.hashes.end..]);
        let entries = moved.iter().map(|entry| entry.0).collect::<Vec<_>>().concat();
        Some(Trimmed { monitor, entries, numbers: first..self.revoked, htlcs: outputs.len() as u64 })
    }

    /// The monitor with one more entry. Returns `None` if it has one with this txid, because LDK could not read two.
    pub fn with_entry(&self, entry: &[u8]) -> Option<Vec<u8>> {
        if self.has_entry(Txid::from_slice(entry.get(..32)?).ok()?) {
            return None;
        }
        let mut monitor = self.monitor[..self.entries.start].to_vec();
        write_list(&mut monitor, self.entries().map(|old| old.0).chain([entry]).collect::<Vec<_>>().into_iter());
        monitor.extend(&self.monitor[self.entries.end..]);
        Some(monitor)
    }

    /// The hashes of the HTLCs in the peer's commitments, dust included, and of many earlier HTLCs.
    pub fn htlc_hashes(&self) -> impl Iterator<Item = &'a [u8]> + use<'a> {
        self.items(&self.hashes).map(|item| &item[..32])
    }

    /// The HTLCs that we offer, for each unrevoked commitment of the peer.
    pub fn offered_htlcs(&self) -> Option<Vec<Vec<OfferedHtlc>>> {
        let offered = |entry: Entry<'_>| {
            let mut all = Vec::new();
            for htlc in entry.htlcs() {
                let (is_theirs, msat, _expiry, hash) = Scanner(htlc.terms).read::<(bool, u64, u32, [u8; 32])>()?;
                all.extend((!is_theirs).then_some((hash, msat)));
            }
            Some(all)
        };
        self.entries().filter(|entry| self.unrevoked.contains(&entry.txid())).map(offered).collect()
    }

    /// The HTLCs that we forward in the peer's unrevoked commitments, each of them once.
    pub fn forwarded_htlcs(&self) -> Vec<ForwardedHtlc> {
        let forwarded = |htlc: Htlc<'_>| {
            let (_is_theirs, msat, _expiry, hash) = Scanner(htlc.terms).read::<(bool, u64, u32, PaymentHash)>()?;
            ForwardedHtlc::new(hash, msat, htlc.source)
        };
        let unrevoked = self.entries().filter(|entry| self.unrevoked.contains(&entry.txid()));
        let mut all = Vec::new();
        for htlc in unrevoked.flat_map(|entry| entry.htlcs()).filter_map(forwarded) {
            if !all.contains(&htlc) {
                all.push(htlc);
            }
        }
        all
    }

    fn entries(&self) -> impl Iterator<Item = Entry<'a>> + use<'a> {
        Entry::all(&self.monitor[self.entries.start + COUNT..self.entries.end])
    }

    fn items(&self, list: &Range<usize>) -> impl Iterator<Item = &'a [u8]> + use<'a> {
        self.monitor[list.start + COUNT..list.end].chunks(HASH_AND_NUMBER)
    }
}

/// Searches the entries that a trim has taken.
pub fn find_entry(entries: &[u8], txid: Txid) -> Option<&[u8]> {
    Entry::all(entries).find(|entry| entry.txid() == txid.as_byte_array()).map(|entry| entry.0)
}

/// The entry of a commitment without HTLCs.
pub fn empty_entry(txid: Txid) -> Vec<u8> {
    [&txid[..], &[0; COUNT]].concat()
}

/// Whether LDK takes a transaction for a commitment if it spends a channel's funding.
pub fn is_commitment(tx: &Transaction) -> bool {
    obscured_number(tx).is_some()
}

fn obscured_number(tx: &Transaction) -> Option<u64> {
    let [input] = &tx.input[..] else { return None };
    let [0x80, a, b, c] = input.sequence.0.to_be_bytes() else { return None };
    let [0x20, d, e, f] = tx.lock_time.to_consensus_u32().to_be_bytes() else { return None };
    Some(u48(&[a, b, c, d, e, f]))
}

/// Bytes that match [`ENTRY`].
struct Entry<'a>(&'a [u8]);

struct Htlc<'a> {
    /// Its direction, amount, expiry and payment hash.
    terms: &'a [u8],
    has_output: bool,
    /// Empty unless we have offered it, and the commitment is not revoked.
    source: &'a [u8],
}

impl<'a> Entry<'a> {
    fn all(entries: &'a [u8]) -> impl Iterator<Item = Self> {
        let mut rest = Scanner(entries);
        std::iter::from_fn(move || {
            let start = rest.0;
            rest.skip(ENTRY)?;
            Some(Self(rest.since(start)))
        })
    }

    fn txid(&self) -> &'a [u8] {
        &self.0[..32]
    }

    fn htlcs(&self) -> impl Iterator<Item = Htlc<'a>> + use<'a> {
        let mut rest = Scanner(&self.0[32 + COUNT..]);
        std::iter::from_fn(move || {
            let terms = rest.take(HTLC_TERMS as u64)?;
            Some(Htlc { terms, has_output: !rest.optional()?.is_empty(), source: rest.optional()? })
        })
    }
}

/// Reads what `write_legacy_holder_commitment_data` has written.
fn our_txid<'a>(rest: &mut Scanner<'a>) -> Option<&'a [u8]> {
    Some(rest.sized()?.record(0)?.0)
}

fn write_list<'a>(bytes: &mut Vec<u8>, items: impl ExactSizeIterator<Item = &'a [u8]>) {
    bytes.extend((items.len() as u64).to_be_bytes());
    items.for_each(|item| bytes.extend(item));
}

fn u48(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0, |number, byte| number << 8 | u64::from(*byte))
}

/// The type of the TLV record that lists the HTLCs of one of our commitments.
const OUR_HTLCS: u64 = 14;
/// The bytes of a list's count.
const COUNT: usize = 8;
/// A payment hash or a txid, and a commitment number.
const HASH_AND_NUMBER: usize = 32 + 6;
const HTLC_TERMS: usize = 1 + 8 + 4 + 32;
/// A txid, and the HTLCs with their outputs and sources.
const ENTRY: &[Field] = &[Bytes(32), List(&[Bytes(HTLC_TERMS), Optional, Optional])];

#[rustfmt::skip]
const KEYS: &[Field] = &[
    // Our four scripts, of which the revocable one comes with its keys.
    Script, OneOf(&[(0, &[Script, Bytes(33 + 33)]), (1, &[])]), Script, Script,
    // The keys id, a basepoint and the funding output.
    Bytes(32 + 33 + 34), Script,
];

/// The peer's parameters, the funding script and the capacity.
const PARAMETERS: &[Field] = &[Bytes(8), Struct, Script, Bytes(8)];

#[cfg(test)]
mod tests {
    use lightning::util::ser::{BigSize, Writeable};

    use super::*;
    use crate::monitor::MONITOR_PENDING_FUNDING;

    const NEW_CHANNEL: &[u8] = include_bytes!("../fixtures/monitor.bin");

    /// Trims a new channel's monitor as if the peer had revoked a commitment before its current one.
    fn trim_one(monitor: &[u8]) -> Option<Trimmed> {
        let older = Commitments::parse(monitor)?.with_entry(&empty_entry(Txid::all_zeros()))?;
        Commitments { signed: 2, revoked: 1, ..Commitments::parse(&older)? }.trim()
    }

    #[test]
    fn a_trim_takes_only_the_revoked_entry_and_none_goes_in_twice() {
        let Trimmed { monitor, entries, numbers, .. } = trim_one(NEW_CHANNEL).unwrap();
        assert_eq!((&monitor[..], numbers), (NEW_CHANNEL, 0..1));
        let entry = find_entry(&entries, Txid::all_zeros()).unwrap();
        let recalled = Commitments::parse(&monitor).unwrap().with_entry(entry).unwrap();
        assert_eq!(Commitments::parse(&recalled).unwrap().with_entry(entry), None);
    }

    #[test]
    fn a_monitor_with_a_pending_splice_is_not_trimmed() {
        let stream = EncodedMonitor::parse(NEW_CHANNEL).unwrap().stream.0;
        let longer = [stream, &[MONITOR_PENDING_FUNDING as u8, 0]].concat();
        let [before, after] = [stream, &longer].map(|it| [&BigSize(it.len() as u64).encode(), it].concat());
        let spliced = [NEW_CHANNEL.strip_suffix(&before[..]).unwrap(), &after].concat();
        assert!(EncodedMonitor::parse(&spliced).is_some());
        assert!(trim_one(&spliced).is_none());
    }
}
