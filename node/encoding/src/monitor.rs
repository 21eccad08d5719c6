//! A channel monitor, as `write_chanmon_internal` and `OnchainTxHandler::write` encode it.

use lightning::util::ser::CollectionLength;

use crate::{
    commitments::Commitments,
    scanner::{Field, Field::*, Scanner},
};

/// A payment hash, and an amount in millisatoshi.
pub type OfferedHtlc = ([u8; 32], u64);

/// A monitor is a fixed part and a TLV stream.
pub struct EncodedMonitor<'a> {
    pub preimages: Vec<Preimage>,
    pub commitments: Commitments<'a>,
    pub(crate) stream: Scanner<'a>,
}

impl<'a> EncodedMonitor<'a> {
    pub fn parse(bytes: &'a [u8]) -> Option<Self> {
        let mut rest = Scanner(bytes);
        let commitments = Commitments::read(&mut rest)?;
        // The preimages, which the stream lists again.
        rest.skip(&[List(&[Bytes(32)])])?;
        rest.skip(ON_CHAIN)?;
        let stream = rest.sized().filter(|_| rest.0.is_empty())?;
        let mut list = stream.record(MONITOR_PREIMAGES)?;
        list.read::<CollectionLength>()?;
        Some(Self { preimages: list.all(Preimage::parse)?, commitments, stream })
    }

    /// Until a block has shown it the funding, the monitor of a channel that we fund publishes no commitment.
    pub fn has_seen_funding(&self) -> bool {
        self.stream.record(MONITOR_FUNDING_SEEN).and_then(|mut seen| seen.read::<bool>()) == Some(true)
    }

    /// A splice has entries of its own, until it replaces the funding.
    pub(crate) fn has_pending_splice(&self) -> bool {
        self.stream.record(MONITOR_PENDING_FUNDING).is_some()
    }
}

/// A preimage that a monitor holds.
pub struct Preimage {
    pub hash: [u8; 32],
    /// Otherwise, it has claimed a payment to us.
    pub is_forward: bool,
}

impl Preimage {
    fn parse(rest: &mut Scanner<'_>) -> Option<Self> {
        let (hash, _preimage, CollectionLength(claims)) = rest.read::<([u8; 32], [u8; 32], CollectionLength)>()?;
        (0..claims).try_for_each(|_| rest.skip(&[Struct]))?;
        Some(Self { hash, is_forward: claims == 0 })
    }
}

// Types of TLV records.
const MONITOR_PREIMAGES: u64 = 25;
pub(crate) const MONITOR_PENDING_FUNDING: u64 = 32;
const MONITOR_FUNDING_SEEN: u64 = 37;

/// The outpoints that a `PackageTemplate` spends, and how.
const INPUTS: Field = List(&[Bytes(36), Enum]);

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
        assert!(EncodedMonitor::parse(&stored).unwrap().has_seen_funding());
        let target = |bytes: &[u8]| {
            let Some(monitor) = EncodedMonitor::parse(bytes) else { return };
            monitor.commitments.offered_htlcs();
            monitor.commitments.forwarded_htlcs();
            monitor.has_seen_funding();
            assert!(monitor.commitments.htlc_hashes().all(|hash| hash.len() == 32));
            monitor.commitments.trim();
        };
        holdfast_fuzz::fuzz(|| (vec![stored], target));
    }
}
