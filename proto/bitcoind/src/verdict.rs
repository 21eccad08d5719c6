//! Tells bitcoind's verdict on a transaction from an error that says nothing about it.
//!
//! For example, with `privatebroadcast` and without Tor, `sendrawtransaction` fails before it looks at the transaction. A
//! caller that took this for a rejection would give up a penalty which `submitpackage` accepts.

use serde_json::Value;

use crate::message::printable;

/// bitcoind's judgement of a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// It is in the mempool or in a block.
    Accepted,
    /// It is refused for this reason.
    Rejected(String),
}

/// RPC_DESERIALIZATION_ERROR
const MALFORMED: i64 = -22;
/// RPC_TRANSACTION_ERROR, which a transaction with a missing or spent input gets.
const FAILED: i64 = -25;
/// RPC_TRANSACTION_REJECTED
const REJECTED: i64 = -26;
/// RPC_VERIFY_ALREADY_IN_UTXO_SET
const CONFIRMED: i64 = -27;

impl Verdict {
    /// Reads an error of `sendrawtransaction`. Returns `None` if bitcoind has not judged the transaction.
    pub fn of_error(code: i64, message: &str) -> Option<Self> {
        match code {
            CONFIRMED => Some(Self::Accepted),
            MALFORMED | FAILED | REJECTED => Some(Self::of_reason(message)),
            _ => None,
        }
    }

    /// Reads the result of `submitpackage` for a single transaction. Returns `None` if it has no verdict.
    pub fn of_package(result: &Value) -> Option<Self> {
        if result["package_msg"] == "success" {
            return Some(Self::Accepted);
        }
        let reason = result["tx-results"].as_object()?.values().next()?["error"].as_str()?;
        Some(Self::of_reason(reason))
    }

    fn of_reason(reason: &str) -> Self {
        match reason.contains("txn-already-in-mempool") || reason.contains("txn-already-known") {
            true => Self::Accepted,
            false => Self::Rejected(printable(reason)),
        }
    }
}
