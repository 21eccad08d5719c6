//! Released signers have stored these keys and values, so they must not change.

use bitcoin::hashes::sha256;

use super::*;

#[test]
fn keys_are_hashes_of_the_kind_and_the_subject() {
    let (hash, day) = (crate::bytes::Bytes([7; 32]), 20_000u64);
    for (tally, kind, subject) in [
        (Tally::received(&hash), "received", &hash.0[..]),
        (Tally::drawn(&hash), "drawn", &hash.0),
        (Tally::lapsed(&hash), "lapsed", &hash.0),
        (Tally::covered(&hash), "begun", &hash.0),
        (Tally::lost(day), "lost", &day.to_be_bytes()),
        (Tally::extra_fees(), "extra-fees", &[]),
    ] {
        let stored = sha256::Hash::hash(&[kind.as_bytes(), &[0], subject].concat());
        assert_eq!(tally.key(), Purpose::from_id(stored.to_byte_array()), "{kind}");
    }
}

#[test]
fn values_keep_their_encoding() {
    assert_eq!([Raised(true).encode(), ().encode()], [1, 0]);
    assert_eq!([0, 1, 5000].map(Raised::decode), [Raised(false), Raised(true), Raised(true)]);
}
