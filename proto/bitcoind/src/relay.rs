//! Finds the options with which a bitcoind would refuse our claims. docs/how-to/bitcoinds.md lists those that it misses.
//!
//! `getmempoolinfo` reports most of them. Bitcoin Core does not report `dustrelayfee`, so the caller shows it a
//! [transaction](anchor_probe) with anchors.
//!
//! | option | effect |
//! |---|---|
//! | `dustrelayfee` above 3 sat/vB | refuses every commitment with anchors, and small change |
//! | `minrelaytxfee` above 1 sat/vB | refuses a commitment that pays less. Before Bitcoin Core 31, a child does not help |
//! | `incrementalrelayfee` above 1 sat/vB | refuses a bump that adds only 1 sat/vB |
//! | a lower `limitclustercount` or `limitclustersize` | refuses a large claim, or one that spends unconfirmed change |
//! | `mempoolfullrbf=0`, in Bitcoin Core 28 | refuses a claim that must replace a transaction without the RBF signal |

use bitcoin::{
    Amount, OutPoint, ScriptBuf, Transaction, TxIn, TxOut, Txid, absolute::LockTime, hashes::Hash, transaction::Version,
};
use serde_json::Value;

/// 1 sat/vB in BTC per 1000 virtual bytes: the least that a peer's commitment pays, and that our replacements add.
const LEAST_RATE: f64 = 0.000_01;
/// The defaults of Bitcoin Core 31. Earlier versions report no such limits.
const CLUSTER_COUNT: f64 = 64.0;
const CLUSTER_VBYTES: f64 = 101_000.0;
/// BOLT 3 fixes this amount, which is just above the default limit for dust.
const ANCHOR: Amount = Amount::from_sat(330);

/// Returns a transaction with two anchors that no mempool can accept, because its input does not exist.
///
/// bitcoind looks at the outputs first, and refuses a second one that is dust before it misses the input.
pub fn anchor_probe() -> Transaction {
    let input = TxIn { previous_output: OutPoint::new(Txid::hash(b"no transaction"), 0), ..TxIn::default() };
    let anchor = TxOut { value: ANCHOR, script_pubkey: ScriptBuf::new().to_p2wsh() };
    Transaction { version: Version::TWO, lock_time: LockTime::ZERO, input: vec![input], output: vec![anchor; 2] }
}

/// Describes each option that is too strict, given the result of `getmempoolinfo` and the reason for which bitcoind has
/// refused the [`anchor_probe`].
pub fn strict_options(mempool: &Value, probe_refusal: &str) -> Vec<&'static str> {
    let is_above = |field: &str, most: f64| mempool[field].as_f64().is_some_and(|value| value > most);
    let is_below = |field: &str, least: f64| mempool[field].as_f64().is_some_and(|value| value < least);
    let options = [
        (probe_refusal.starts_with("dust"), "`dustrelayfee` is above 3 sat/vB"),
        (is_above("minrelaytxfee", LEAST_RATE), "`minrelaytxfee` is above 1 sat/vB"),
        (is_above("incrementalrelayfee", LEAST_RATE), "`incrementalrelayfee` is above 1 sat/vB"),
        (is_below("limitclustercount", CLUSTER_COUNT), "`limitclustercount` is below 64"),
        (is_below("limitclustersize", CLUSTER_VBYTES), "`limitclustersize` is below 101"),
        (mempool["fullrbf"] == false, "`mempoolfullrbf` is off"),
    ];
    options.into_iter().filter_map(|(is_strict, option)| is_strict.then_some(option)).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// The tests' own bitcoind is newer, and has no such option.
    #[test]
    fn version_28_is_too_strict_only_without_full_rbf() {
        let found = |fullrbf| {
            let mempool = json!({ "minrelaytxfee": 0.00001, "incrementalrelayfee": 0.00001, "fullrbf": fullrbf });
            strict_options(&mempool, "missing-inputs")
        };
        assert_eq!([true, false].map(found), [vec![], vec!["`mempoolfullrbf` is off"]]);
    }
}
