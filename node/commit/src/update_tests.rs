//! Tests `holdfast_encoding::update` against LDK's decoder, which is slow to compile in that optimised crate.

use bitcoin::{
    Txid,
    hashes::Hash,
    secp256k1::{Secp256k1, SecretKey},
};
use holdfast_encoding::update::{changes_commitments, is_revocation, preimages, their_trimmed, without_broadcast};
use lightning::{
    chain::channelmonitor::ChannelMonitorUpdate,
    ln::chan_utils::HTLCOutputInCommitment,
    types::payment::{PaymentHash, PaymentPreimage},
    util::ser::{BigSize, Readable, Writeable},
};

/// A record, or a variant of an enum.
fn tagged(tag: u8, value: &[u8]) -> Vec<u8> {
    [&[tag][..], &BigSize(value.len() as u64).encode(), value].concat()
}

fn variant(tag: u8, records: &[(u8, &[u8])]) -> Vec<u8> {
    tagged(tag, &records.iter().flat_map(|(kind, value)| tagged(*kind, value)).collect::<Vec<_>>())
}

/// Lets LDK read these steps, so that the tests get LDK's own encoding. It shows them only for debugging.
fn update(steps: &[Vec<u8>], shows: &str) -> ChannelMonitorUpdate {
    let bytes = [vec![1, 1], (7u64, steps.len() as u64).encode(), steps.concat(), vec![0]].concat();
    let update = ChannelMonitorUpdate::read(&mut &bytes[..]).unwrap();
    assert!(format!("{update:?}").contains(shows), "{update:?}");
    update
}

#[test]
fn a_revocation_and_a_preimage_are_recognised() {
    let steps = [variant(3, &[(0, &[0; 8]), (2, &[8; 32])]), variant(2, &[(0, &[9; 32])])];
    assert!(is_revocation(&update(&steps[..1], "[CommitmentSecret {").encode()));
    for (others, changes) in [(&steps[1..], false), (&steps[..], true)] {
        let encoded = update(others, "PaymentPreimage {").encode();
        assert!(!is_revocation(&encoded));
        assert_eq!(changes_commitments(&encoded), changes);
        assert_eq!(preimages(&encoded).collect::<Vec<_>>(), [PaymentPreimage([9; 32])]);
    }
}

/// The source of a forwarded HTLC.
fn source() -> Vec<u8> {
    variant(1, &[(0, &[1; 8]), (2, &[2; 34]), (4, &[3; 8]), (6, &[4; 32])])
}

#[test]
fn htlcs_without_an_output_are_read_as_ldk_reads_them() {
    let point = SecretKey::from_slice(&[3; 32]).unwrap().public_key(&Secp256k1::new()).encode();
    let (offered, cltv_expiry, payment_hash) = (true, 500, PaymentHash([1; 32]));
    let htlcs = [(7_000_001, Some(2)), (5, None), (6, None)].map(|(amount_msat, transaction_output_index)| {
        HTLCOutputInCommitment { offered, amount_msat, cltv_expiry, payment_hash, transaction_output_index }
    });
    let some = [vec![source().len() as u8 + 1], source()].concat();
    let list = [htlcs[0].encode(), vec![0], htlcs[1].encode(), some, htlcs[2].encode(), vec![0]].concat();
    let step = variant(1, &[(0, &[4; 32]), (2, &[0; 8]), (4, &point), (6, &list)]);
    let encoded = update(&[step], "amount_msat: 6,").encode();
    assert_eq!(their_trimmed(&encoded, Txid::from_byte_array([4; 32])).unwrap(), htlcs[1..]);
    assert_eq!(their_trimmed(&encoded, Txid::all_zeros()), None, "another commitment");
}

#[test]
fn a_forced_close_loses_its_broadcast_even_if_the_peer_has_just_failed_an_htlc() {
    for failed in [vec![], [source(), vec![5; 32]].concat()] {
        let [loud, quiet] = [true, false].map(|flag| {
            update(&[variant(4, &[(0, &[u8::from(flag)]), (1, &failed)])], &format!("should_broadcast: {flag}"))
        });
        assert_eq!(without_broadcast(&quiet), None);
        assert_eq!(without_broadcast(&loud), Some(quiet));
    }
}
