//! A channel monitor, as `write_chanmon_internal` and `OnchainTxHandler::write` encode it.

use std::collections::BTreeMap;

use bitcoin::{Script as ScriptCode, Transaction, TxIn, Txid};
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

    /// Whether the funding's final spend is none of the commitments that the monitor knows: a cooperative close, or a
    /// commitment that is newer than the monitor.
    pub fn has_unknown_close(&self) -> bool {
        let close = self.stream.record(MONITOR_FINAL_CLOSE).and_then(|mut txid| txid.read::<Txid>());
        close.is_some_and(|txid| !self.commitments.is_ours(txid) && !self.commitments.has_entry(txid))
    }

    /// The incoming HTLCs that the peer has timed out with six confirmations. The monitor keeps only the spending
    /// transactions, so each HTLC is named as in its script: by the RIPEMD-160 of its payment hash.
    pub fn timed_out_incoming(&self) -> Option<Vec<[u8; 20]>> {
        let mut timed_out = BTreeMap::new();
        for resolved in self.stream.record(MONITOR_RESOLVED_HTLCS)?.all(Scanner::sized)? {
            let vout: u32 = resolved.record(0)?.read()?;
            let Some(mut spender) = resolved.record(3) else { continue };
            let spender: Transaction = spender.read()?;
            let inputs = spender.input.iter().filter(|input| input.previous_output.vout == vout);
            timed_out.extend(inputs.filter_map(|input| Some((input.previous_output, self.timed_out_by(input)?))));
        }
        Some(timed_out.into_values().collect())
    }

    /// Returns the hash in the HTLC's script, if the peer times an HTLC out with this input (BOLT 3).
    fn timed_out_by(&self, input: &TxIn) -> Option<[u8; 20]> {
        let commitment = input.previous_output.txid;
        // The peer spends our commitment with one signature, and its own with an HTLC transaction.
        let is_peers = match input.witness.len() {
            3 => self.commitments.is_ours(commitment),
            5 => self.commitments.has_entry(commitment),
            _ => false,
        };
        // Anything but a preimage selects the timeout, so the item need not be empty.
        if !is_peers || input.witness.second_to_last()?.len() == 32 {
            return None;
        }
        let instructions = ScriptCode::from_bytes(input.witness.last()?).instructions();
        let mut hashes = instructions.filter_map(|it| <[u8; 20]>::try_from(it.ok()?.push_bytes()?.as_bytes()).ok());
        // The first is that of the revocation key.
        hashes.nth(1)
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
const MONITOR_FINAL_CLOSE: u64 = 1;
const MONITOR_RESOLVED_HTLCS: u64 = 3;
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
            monitor.commitments.incoming_hashes();
            monitor.has_seen_funding();
            monitor.has_unknown_close();
            monitor.timed_out_incoming();
            assert!(monitor.commitments.htlc_hashes().all(|hash| hash.len() == 32));
            monitor.commitments.trim();
        };
        holdfast_fuzz::fuzz(|| (vec![stored], target));
    }
}
