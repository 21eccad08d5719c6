//! Records which requests each transaction serves, so that one payment does not count for two equal withdrawals.
//!
//! A client sends a failed withdrawal again under a new key. The new transaction may take a coin of the old one, and pays
//! the same amount to the same address. So it looks like a replacement of the old one that the database has lost.

use std::collections::BTreeSet;

use bitcoin::Txid;
use holdfast_commit::{kv::BufferedKv, stored};
use holdfast_requests::calls::pending::SendDetails;

/// By txid: the transactions that it has replaced, or none if it is the first version of a withdrawal.
const NAMESPACE: &str = "send-origins";

/// Call it for each transaction that the node has built.
pub fn record(kv: &BufferedKv, txid: Txid, details: &SendDetails) {
    let is_first_version = details.withdrawal.as_ref().is_some_and(|withdrawal| !withdrawal.has_rival);
    if is_first_version || !details.replaces.is_empty() {
        // Cannot fail: it is a list of texts.
        kv.put(NAMESPACE, &txid.to_string(), serde_json::to_vec(&details.replaces).expect("it is valid JSON"));
    }
}

/// The transactions that this one has replaced, as far as the records tell.
pub(crate) fn replaced_by(kv: &BufferedKv, txid: Txid) -> Vec<Txid> {
    stored::read_or_skip(kv, NAMESPACE, &txid.to_string(), stored::json).unwrap_or_default()
}

/// Whether the records prove that the two serve no request in common. Lost and older transactions have no record.
pub(super) fn are_unrelated(kv: &BufferedKv, one: Txid, other: Txid) -> bool {
    first_versions(kv, one).zip(first_versions(kv, other)).is_some_and(|(one, other)| one.is_disjoint(&other))
}

/// Whether the records prove that a transaction serves only other requests than a lost one. A record is committed with
/// its request's key, so a request whose key is unknown has none. One without a key may have, and so gives the
/// transaction of its order as `keyless`.
pub(super) fn serves_others(kv: &BufferedKv, txid: Txid, keyless: Option<Txid>) -> bool {
    let own = keyless.and_then(|signed| first_versions(kv, signed)).unwrap_or_default();
    first_versions(kv, txid).is_some_and(|served| served.is_disjoint(&own))
}

/// Returns the first version of each withdrawal that a transaction pays, unless a record on the way is missing.
fn first_versions(kv: &BufferedKv, txid: Txid) -> Option<BTreeSet<Txid>> {
    let (mut firsts, mut open) = (BTreeSet::new(), vec![txid]);
    while let Some(txid) = open.pop() {
        let originals: Vec<Txid> = stored::read_or_skip(kv, NAMESPACE, &txid.to_string(), stored::json)?;
        if originals.is_empty() {
            firsts.insert(txid);
        }
        open.extend(originals);
    }
    Some(firsts)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use bitcoin::hashes::Hash;
    use holdfast_requests::calls::pending::WithdrawalDetails;

    use super::*;

    fn withdrawal(has_rival: bool) -> SendDetails {
        let details = WithdrawalDetails { token: None, order: String::new(), amount_sat: 1, fee_sat: 1, has_rival };
        SendDetails { withdrawal: Some(details), ..Default::default() }
    }

    #[test]
    fn only_complete_records_prove_that_a_transaction_serves_other_requests() {
        let kv = BufferedKv::new(Arc::default(), []);
        let [a, b, c, bump, merge, lost, mixed, rebuilt, child] =
            std::array::from_fn(|n| Txid::from_byte_array([n as u8; 32]));
        let replacing = |originals: &[Txid]| SendDetails { replaces: originals.to_vec(), ..Default::default() };
        for txid in [a, b, c] {
            record(&kv, txid, &withdrawal(false));
        }
        record(&kv, bump, &replacing(&[a]));
        record(&kv, merge, &replacing(&[bump, b]));
        record(&kv, mixed, &replacing(&[b, lost]));
        record(&kv, rebuilt, &withdrawal(true));
        record(&kv, child, &SendDetails::default());
        for (one, other) in [(a, b), (bump, b), (merge, c)] {
            assert!(are_unrelated(&kv, one, other), "{one} {other}");
        }
        for other in [bump, merge, lost, mixed, rebuilt, child] {
            assert!(!are_unrelated(&kv, a, other) && !are_unrelated(&kv, other, a), "{other}");
        }
        for (txid, signed, expected) in
            [(b, lost, true), (merge, lost, true), (bump, a, false), (mixed, lost, false), (rebuilt, lost, false)]
        {
            assert_eq!(serves_others(&kv, txid, Some(signed)), expected, "{txid}");
        }
        assert!(serves_others(&kv, a, None) && !serves_others(&kv, lost, None));
    }
}
