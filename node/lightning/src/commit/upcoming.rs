//! Finds out what LDK will do when a monitor update is acknowledged.
//!
//! The steps of an update are private to LDK, so this reads them from its encoding. They also list the HTLCs that are
//! too small for an output, which LDK does not report to its signer.

use bitcoin::hashes::Hash;
use holdfast_signer_client::{Ask, NewCommitment};
use lightning::{
    chain::channelmonitor::{ChannelMonitor, ChannelMonitorUpdate},
    ln::chan_utils::{HTLCOutputInCommitment, HolderCommitmentTransaction},
    sign::ecdsa::EcdsaChannelSigner,
    types::payment::PaymentPreimage,
    util::ser::{BigSize, Readable},
};

/// The requests that LDK will make after `update`, which the monitor has applied. `encoded` is the update's encoding.
///
/// LDK answers our new commitment with the secret of the one before, and sends the peer's new commitment with signatures.
/// It may hold an update back while another channel needs to go first. Then the update comes here later, and not before
/// its secret may be revealed.
pub fn asks<S: EcdsaChannelSigner>(
    monitor: &ChannelMonitor<S>,
    update: &ChannelMonitorUpdate,
    encoded: &[u8],
) -> Vec<Ask> {
    let steps = steps(encoded).unwrap_or_default();
    let ours = contents(&steps, HOLDER_COMMITMENT).filter_map(holder_commitment).map(Ask::Revocation);
    // Even if LDK has stored a preimage before, it repeats it together with the commitment that lacks the HTLC.
    let claimed: Vec<_> = contents(&steps, PAYMENT_PREIMAGE).filter_map(preimage).collect();
    let theirs = monitor.counterparty_commitment_txs_from_update(update).into_iter().map(|transaction| {
        let txid = transaction.trust().txid().to_byte_array();
        let trimmed = contents(&steps, COUNTERPARTY_COMMITMENT).find_map(|step| counterparty_trimmed(step, &txid));
        Ask::Signatures(NewCommitment { transaction, trimmed: trimmed.unwrap_or_default(), claimed: claimed.clone() })
    });
    ours.chain(theirs).collect()
}

/// The type of the step `LatestHolderCommitmentTXInfo`.
const HOLDER_COMMITMENT: u8 = 0;
/// The type of the step `LatestCounterpartyCommitmentTXInfo`.
const COUNTERPARTY_COMMITMENT: u8 = 1;
/// The type of the step `PaymentPreimage`.
const PAYMENT_PREIMAGE: u8 = 2;
/// The type of the step `CommitmentSecret`.
const COMMITMENT_SECRET: u8 = 3;

/// Whether an encoded update contains nothing but a secret with which the peer revokes its old commitment.
pub fn is_revocation(update: &[u8]) -> bool {
    steps(update).is_some_and(|steps| matches!(steps[..], [(COMMITMENT_SECRET, _)]))
}

/// Whether an encoded update has a commitment of ours in which the peer has claimed HTLCs that we offered.
pub fn has_claims(update: &[u8]) -> bool {
    let steps = steps(update).unwrap_or_default();
    contents(&steps, HOLDER_COMMITMENT).any(|step| record(step, 1).is_some_and(|claimed| !claimed.is_empty()))
}

/// Whether an open channel's monitor only takes note of this encoded update, and neither signs nor broadcasts.
pub fn is_off_chain(update: &[u8]) -> bool {
    let is_noted = |(kind, _): &Step<'_>| {
        matches!(*kind, HOLDER_COMMITMENT | COUNTERPARTY_COMMITMENT | PAYMENT_PREIMAGE | COMMITMENT_SECRET)
    };
    steps(update).is_some_and(|steps| steps.iter().all(is_noted))
}

/// A preimage, with its encoded claim unless it is a forward's.
type Claimed<'a> = (PaymentPreimage, Option<&'a [u8]>);

/// The preimages in an encoded update.
pub fn preimages(update: &[u8]) -> Option<Vec<Claimed<'_>>> {
    contents(&steps(update)?, PAYMENT_PREIMAGE).map(|step| Some((preimage(step)?, record(step, 1)))).collect()
}

/// Our new commitment in a step.
fn holder_commitment(step: &[u8]) -> Option<NewCommitment> {
    let commitment = HolderCommitmentTransaction::read(&mut record(step, 0)?).ok()?;
    // Each HTLC comes with a signature and a source.
    let trimmed = record(step, 2).and_then(|htlcs| trimmed(htlcs, 2)).unwrap_or_default();
    Some(NewCommitment { transaction: (*commitment).clone(), trimmed, claimed: vec![] })
}

/// The HTLCs without an output of the peer's new commitment in a step, if it is this one.
fn counterparty_trimmed(step: &[u8], txid: &[u8; 32]) -> Option<Vec<HTLCOutputInCommitment>> {
    match record(step, 0)? == txid {
        // Each HTLC comes with a source.
        true => trimmed(record(step, 6)?, 1),
        false => None,
    }
}

fn preimage(step: &[u8]) -> Option<PaymentPreimage> {
    PaymentPreimage::read(&mut record(step, 0)?).ok()
}

/// The HTLCs in an encoded list that have no output. Some optional values follow each HTLC.
fn trimmed(mut list: &[u8], options: usize) -> Option<Vec<HTLCOutputInCommitment>> {
    let mut trimmed = Vec::new();
    while !list.is_empty() {
        let htlc = HTLCOutputInCommitment::read(&mut list).ok()?;
        for _ in 0..options {
            // Each value is prefixed with its length plus one. Zero means that it is absent.
            let BigSize(length) = BigSize::read(&mut list).ok()?;
            list = list.get(usize::try_from(length.saturating_sub(1)).ok()?..)?;
        }
        if htlc.transaction_output_index.is_none() {
            trimmed.push(htlc);
        }
    }
    Some(trimmed)
}

/// A step of an update: its type and its content, which is a TLV stream.
type Step<'a> = (u8, &'a [u8]);

/// The contents of the steps of one type.
fn contents<'a>(steps: &[Step<'a>], kind: u8) -> impl Iterator<Item = &'a [u8]> {
    steps.iter().filter(move |(of, _)| *of == kind).map(|(_, content)| *content)
}

fn steps(update: &[u8]) -> Option<Vec<Step<'_>>> {
    // The update begins with two versions and its number.
    let (count, mut rest) = update.get(2 + 8..)?.split_first_chunk()?;
    let mut steps = Vec::new();
    for _ in 0..u64::from_be_bytes(*count) {
        let (kind, step) = rest.split_first()?;
        let (content, next) = sized(step)?;
        steps.push((*kind, content));
        rest = next;
    }
    Some(steps)
}

/// The value of a record in a TLV stream.
fn record(mut stream: &[u8], kind: u64) -> Option<&[u8]> {
    loop {
        let BigSize(found) = BigSize::read(&mut stream).ok()?;
        let (value, next) = sized(stream)?;
        if found == kind {
            return Some(value);
        }
        stream = next;
    }
}

/// Splits off a length-prefixed value.
fn sized(mut bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let BigSize(length) = BigSize::read(&mut bytes).ok()?;
    bytes.split_at_checked(usize::try_from(length).ok()?)
}

#[cfg(test)]
mod tests {
    use bitcoin::secp256k1::{Secp256k1, SecretKey};
    use lightning::{types::payment::PaymentHash, util::ser::Writeable};

    use super::*;

    /// An update with a single step. The crash harness covers the whole of [`asks`], because only LDK can make a monitor.
    fn update(kind: u8, records: &[u8]) -> Vec<u8> {
        // Update 7 with one step, and no further fields.
        let head = [&[1, 1][..], &7u64.to_be_bytes(), &1u64.to_be_bytes()].concat();
        [&head[..], &[kind], &BigSize(records.len() as u64).encode(), records, &[0]].concat()
    }

    /// Decodes an update with LDK, which shows its contents only for debugging.
    fn shown(encoded: &[u8]) -> String {
        format!("{:?}", ChannelMonitorUpdate::read(&mut &*encoded).unwrap())
    }

    #[test]
    fn a_revocation_is_recognised() {
        let secret = [&[0, 8][..], &5u64.to_be_bytes(), &[2, 32], &[9; 32]].concat();
        let (revocation, preimage) =
            (update(COMMITMENT_SECRET, &secret), update(PAYMENT_PREIMAGE, &[&[0, 32][..], &[9; 32]].concat()));
        for (encoded, name, expected) in
            [(&revocation, "CommitmentSecret", true), (&preimage, "PaymentPreimage", false)]
        {
            let shown = shown(encoded);
            assert!(shown.contains(&format!("[{name} {{")), "{shown}");
            assert_eq!(is_revocation(encoded), expected);
        }
        // With a second step, LDK signs a new commitment, which must be durable first.
        let [_, second] = [&revocation[..18], &revocation[18..revocation.len() - 1]];
        let two = [&revocation[..10], &2u64.to_be_bytes(), second, second, &[0]].concat();
        assert!(ChannelMonitorUpdate::read(&mut two.as_slice()).is_ok() && !is_revocation(&two));
    }

    #[test]
    fn a_preimage_is_read() {
        let encoded = update(PAYMENT_PREIMAGE, &[&[0, 32][..], &[9; 32]].concat());
        let steps = steps(&encoded).unwrap();
        let found: Vec<_> = contents(&steps, PAYMENT_PREIMAGE).filter_map(preimage).collect();
        assert_eq!(found, [PaymentPreimage([9; 32])]);
    }

    fn htlc(amount_msat: u64, transaction_output_index: Option<u32>) -> HTLCOutputInCommitment {
        let payment_hash = PaymentHash([amount_msat as u8; 32]);
        HTLCOutputInCommitment { offered: true, amount_msat, cltv_expiry: 500, payment_hash, transaction_output_index }
    }

    #[test]
    fn htlcs_without_an_output_are_read_as_ldk_reads_them() {
        let point = SecretKey::from_slice(&[3; 32]).unwrap().public_key(&Secp256k1::new());
        let htlcs = [htlc(7_000_001, Some(2)), htlc(5, None), htlc(6, None)];
        // For LDK, an HTLC from the peer has no source.
        let list = htlcs.map(|htlc| (htlc, None::<[u8; 32]>).encode()).concat();
        let records = [(0, vec![4; 32]), (2, 9u64.encode()), (4, point.encode()), (6, list)];
        let encode = |(kind, value): (u8, Vec<u8>)| {
            let length = BigSize(value.len() as u64).encode();
            [vec![kind], length, value].concat()
        };
        let encoded = update(COUNTERPARTY_COMMITMENT, &records.map(encode).concat());
        let shown = shown(&encoded);
        assert!(["7000001", "5", "6"].iter().all(|msat| shown.contains(&format!("amount_msat: {msat},"))), "{shown}");

        let steps = steps(&encoded).unwrap();
        let read = |txid| contents(&steps, COUNTERPARTY_COMMITMENT).find_map(|step| counterparty_trimmed(step, txid));
        assert_eq!(read(&[4; 32]), Some(vec![htlc(5, None), htlc(6, None)]));
        assert_eq!(read(&[5; 32]), None, "another commitment");
    }

    #[test]
    fn what_comes_with_an_htlc_is_skipped() {
        let (signature, source) = (Some([1u8; 64]), Some([2u8; 1300]));
        let list = [
            (htlc(5, None), signature, source).encode(),
            (htlc(7_000_001, Some(2)), signature, None::<[u8; 1300]>).encode(),
            (htlc(6, None), None::<[u8; 64]>, source).encode(),
        ];
        assert_eq!(trimmed(&list.concat(), 2), Some(vec![htlc(5, None), htlc(6, None)]));
        assert_eq!(trimmed(&list.concat()[1..], 2), None);
        assert_eq!(trimmed(&[], 2), Some(vec![]));
    }
}
