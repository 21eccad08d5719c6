//! `holdfast.node.v1`, the operator's API: its messages, and the functions that its server and its clients share.

use std::{collections::HashMap, time::Duration};

use prost_types::Timestamp;
use tonic::{Code, Status};
use tonic_types::{ErrorDetails, StatusExt};

use crate::{
    error::{Error, WalletRefusal, code_of_refusal},
    rule::Rule,
};

#[allow(clippy::all, missing_docs)]
pub mod v1 {
    tonic::include_proto!("holdfast.node.v1");
}

impl v1::PayInvoiceRequest {
    /// Whether the payer names one of the node's channels or peers. If the invoice is the node's own, that makes the payment
    /// a rebalance. Otherwise, such an invoice is paid internally.
    pub fn is_directed(&self) -> bool {
        self.route.as_ref().is_some_and(|route| !route.first_channel_ids.is_empty() || !route.last_node_id.is_empty())
    }
}

/// The compiled contract, for gRPC reflection.
pub const FILE_DESCRIPTOR_SET: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/node.bin"));
/// The same without its comments, which are most of the work of parsing it.
pub const BARE_DESCRIPTOR_SET: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/node-bare.bin"));

/// The calls that gateways serve, each with its option `rest` in node.proto.
pub const ROUTES: &[(&str, &str)] = include!(concat!(env!("OUT_DIR"), "/routes.rs"));

/// The retry delay of a call for which the leader has waited already. Our client leaves such a repeat to its caller.
pub const LONG_RETRY_MS: u32 = 5_000;

/// Why `SendCoins` refuses a request that has neither `amount_sat` nor `send_all`.
pub const AMOUNT_MISSING: &str = "is missing: give the amount, or set send_all to send everything";

/// The most entries in any list of a request.
pub const MOST_ENTRIES: usize = 2000;

/// Refuses a request whose list `field` has more than [`MOST_ENTRIES`].
pub fn must_be_short(field: &str, entries: usize) -> Result<(), Error> {
    match entries <= MOST_ENTRIES {
        true => Ok(()),
        false => Err(Error::misuse(field, format!("must be at most {MOST_ENTRIES} entries, is {entries}"))),
    }
}

/// The domain of the [`ErrorInfo`](tonic_types::ErrorInfo) that every error carries.
const DOMAIN: &str = "holdfast";
const RULE: &str = "rule";
const WALLET_REFUSAL: &str = "wallet_refusal";
const NEWEST_TERM: &str = "newest_term";
const PARTY: &str = "party";
const PEER: &str = "peer";

/// Encodes an error with google.rpc details, which clients in any language can read. docs/reference/api.md lists the
/// reasons.
pub fn status(error: Error) -> Status {
    encode(error, "node")
}

/// Like [`status`], for an [`Error::Unavailable`] that is the fault of a peer.
pub fn peer_unavailable(error: Error) -> Status {
    encode(error, PEER)
}

/// Whether [`peer_unavailable`] made this status.
pub fn is_peer_unavailable(status: &Status) -> bool {
    let info = status.get_details_error_info().filter(|info| info.domain == DOMAIN && info.reason == "UNAVAILABLE");
    info.is_some_and(|info| info.metadata.get(PARTY).is_some_and(|party| party == PEER))
}

/// Returns the reason of an error that [`status`] made, such as `NOT_FOUND`.
pub fn reason(status: &Status) -> Option<String> {
    status.get_details_error_info().filter(|info| info.domain == DOMAIN).map(|info| info.reason)
}

fn encode(error: Error, party: &str) -> Status {
    let mut details = ErrorDetails::new();
    let mut metadata = HashMap::new();
    let (code, reason, message) = match error {
        Error::Refused { rule, why } => {
            metadata.insert(RULE.to_owned(), rule.to_string());
            (code_of_refusal(rule), "REFUSED", format!("{}{why}", refused_by(rule)))
        }
        Error::MayBeDone { rule, why } => {
            metadata.insert(RULE.to_owned(), rule.to_string());
            (Code::Internal, "INTERNAL", format!("{}{why}", in_doubt_under(rule)))
        }
        Error::StaleTerm { newest } => {
            metadata.insert(NEWEST_TERM.to_owned(), newest.to_string());
            (Code::Aborted, "STALE_TERM", format!("another replica leads, in term {newest}"))
        }
        Error::Unavailable { what, retry_after_ms } => {
            metadata.insert(PARTY.to_owned(), party.to_owned());
            details.set_retry_info(Some(Duration::from_millis(retry_after_ms.into())));
            (Code::Unavailable, "UNAVAILABLE", what)
        }
        Error::Misuse { field, why, code } => {
            metadata.extend(code.map(|code| (WALLET_REFUSAL.to_owned(), code.name().to_owned())));
            let message = format!("{field}: {why}");
            details.add_bad_request_violation(field, why);
            (Code::InvalidArgument, "INVALID_FIELD", message)
        }
        Error::NotFound(what) => (Code::NotFound, "NOT_FOUND", what),
        Error::AlreadyExists(what) => (Code::AlreadyExists, "ALREADY_EXISTS", what),
        Error::Internal(what) => (Code::Internal, "INTERNAL", what),
    };
    details.set_error_info(reason, DOMAIN, metadata);
    Status::with_error_details(code, message, details)
}

/// Begins the message of a refusal, for clients that show nothing but the message.
fn refused_by(rule: Rule) -> String {
    format!("refused by rule {rule}: ")
}

/// Begins the message of a doubt. Programs of version 0.9 recognise it by these words.
fn in_doubt_under(rule: Rule) -> String {
    format!("in doubt under rule {rule}: ")
}

/// Decodes the error in a status that [`status`] made. None if the status is not one of ours.
pub(crate) fn error(status: &Status) -> Option<Error> {
    let info = status.get_details_error_info().filter(|info| info.domain == DOMAIN)?;
    let message = status.message().to_owned();
    let rule = info.metadata.get(RULE).map(|name| Rule::from(name.as_str()));
    let after = |start: String| status.message().strip_prefix(start.as_str()).unwrap_or(status.message()).to_owned();
    match info.reason.as_str() {
        "REFUSED" => rule.map(|rule| Error::refused(rule, after(refused_by(rule)))),
        "STALE_TERM" => Some(Error::StaleTerm { newest: info.metadata.get(NEWEST_TERM)?.parse().ok()? }),
        "UNAVAILABLE" => {
            let delay = status.get_details_retry_info().and_then(|info| info.retry_delay).unwrap_or_default();
            let retry_after_ms = u32::try_from(delay.as_millis()).unwrap_or(u32::MAX);
            Some(Error::Unavailable { what: message, retry_after_ms })
        }
        "INVALID_FIELD" => {
            let violation = status.get_details_bad_request()?.field_violations.into_iter().next()?;
            let code = info.metadata.get(WALLET_REFUSAL).and_then(|name| WalletRefusal::named(name));
            Some(Error::Misuse { field: violation.field, why: violation.description, code })
        }
        "NOT_FOUND" => Some(Error::NotFound(message)),
        "ALREADY_EXISTS" => Some(Error::AlreadyExists(message)),
        "INTERNAL" => Some(match rule {
            Some(rule) => Error::may_be_done(rule, after(in_doubt_under(rule))),
            None => Error::Internal(message),
        }),
        _ => None,
    }
}

/// Converts an amount or a number to the contract's type (AIP-141). None of ours comes near the limit.
pub fn signed(value: u64) -> i64 {
    i64::try_from(value).unwrap_or(i64::MAX)
}

/// Converts a count, a height or a number of blocks to the contract's type.
pub fn count(value: impl TryInto<i32>) -> i32 {
    value.try_into().unwrap_or(i32::MAX)
}

/// Converts a time in milliseconds since the Unix epoch to the contract's type.
pub fn timestamp(unix_ms: u64) -> Timestamp {
    // Below 10^9.
    let nanos = (unix_ms % 1000) as i32 * 1_000_000;
    Timestamp { seconds: signed(unix_ms / 1000), nanos }
}

/// Returns the milliseconds since the Unix epoch, or 0 for an earlier time.
pub fn unix_ms(time: &Timestamp) -> u64 {
    let seconds = u64::try_from(time.seconds).unwrap_or(0);
    seconds.saturating_mul(1000).saturating_add(u64::try_from(time.nanos).unwrap_or(0) / 1_000_000)
}

/// Converts a duration to the contract's type.
pub fn duration(duration: Duration) -> prost_types::Duration {
    // Below 10^9.
    prost_types::Duration { seconds: signed(duration.as_secs()), nanos: duration.subsec_nanos() as i32 }
}

/// The limit for routing fees unless the payer sets one: 1 %, and enough for small payments to find a route.
pub fn default_max_fee_msat(amount_msat: u64) -> u64 {
    (amount_msat / 100).saturating_add(50_000)
}

/// Converts an enum of the contract to and from the word that the database and the command line use:
/// `PAYMENT_STATUS_HELD` is `held`.
pub trait Word: Copy {
    /// Empty if unspecified.
    fn word(self) -> String;

    fn from_word(word: &str) -> Option<Self>;
}

macro_rules! words {
    ($($name:ident $prefix:literal)*) => {$(
        impl Word for v1::$name {
            fn word(self) -> String {
                match self {
                    Self::Unspecified => String::new(),
                    _ => self.as_str_name()[$prefix.len()..].to_ascii_lowercase().replace('_', "-"),
                }
            }

            fn from_word(word: &str) -> Option<Self> {
                let name = format!("{}{}", $prefix, word.to_ascii_uppercase().replace('-', "_"));
                Self::from_str_name(&name).filter(|value| *value != Self::Unspecified)
            }
        }
    )*};
}

words! {
    Network "NETWORK_"
    LabelKind "LABEL_KIND_"
    ChannelState "CHANNEL_STATE_"
    ChannelType "CHANNEL_TYPE_"
    CloseKind "CLOSE_KIND_"
    ChannelRecoveryState "CHANNEL_RECOVERY_STATE_"
    InvoiceState "INVOICE_STATE_"
    PaymentDirection "PAYMENT_DIRECTION_"
    PaymentStatus "PAYMENT_STATUS_"
    PaymentKind "PAYMENT_KIND_"
    FailureReason "FAILURE_REASON_"
    Obstacle "OBSTACLE_"
    LedgerEntryKind "LEDGER_ENTRY_KIND_"
    FindingSeverity "FINDING_SEVERITY_"
    EventTopic "EVENT_TOPIC_"
    EventKind "EVENT_KIND_"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_has_the_code_and_details_that_other_clients_know() {
        let refused = status(Error::refused("identity", "SendCoins needs the role spend"));
        assert_eq!(refused.code(), Code::PermissionDenied);
        assert_eq!(refused.message(), "refused by rule identity: SendCoins needs the role spend");
        let info = refused.get_details_error_info().unwrap();
        assert_eq!((info.domain.as_str(), info.reason.as_str()), ("holdfast", "REFUSED"));
        assert_eq!(info.metadata["rule"], "identity");
        let invalid = status(Error::misuse("amount_msat", "must not be 0"));
        assert_eq!((invalid.code(), invalid.message()), (Code::InvalidArgument, "amount_msat: must not be 0"));
        assert_eq!(invalid.get_details_bad_request().unwrap().field_violations[0].field, "amount_msat");
        let away = status(Error::Unavailable { what: "postgres".into(), retry_after_ms: 100 });
        assert_eq!(away.get_details_retry_info().unwrap().retry_delay, Some(Duration::from_millis(100)));
    }

    /// Released programs decide on refunds by these, so no row may change.
    #[test]
    fn each_error_keeps_its_encoding() {
        let dust = Error::Misuse { field: "amount_sat".into(), why: "no".into(), code: Some(WalletRefusal::Dust) };
        for (error, encoded) in [
            (Error::refused(Rule::Paused, "no"), "PermissionDenied REFUSED [rule=paused] refused by rule paused: no"),
            (Error::refused(Rule::Late, "no"), "FailedPrecondition REFUSED [rule=late] refused by rule late: no"),
            (Error::refused("newer", "no"), "FailedPrecondition REFUSED [rule=newer] refused by rule newer: no"),
            (
                Error::may_be_done(Rule::KeyInUse, "ask: again"),
                "Internal INTERNAL [rule=key-in-use] in doubt under rule key-in-use: ask: again",
            ),
            (Error::Internal("a bug".into()), "Internal INTERNAL [] a bug"),
            (Error::StaleTerm { newest: 2 }, "Aborted STALE_TERM [newest_term=2] another replica leads, in term 2"),
            (Error::unavailable("postgres"), "Unavailable UNAVAILABLE [party=node] postgres"),
            (Error::misuse("label", "no"), "InvalidArgument INVALID_FIELD [] label: no"),
            (dust, "InvalidArgument INVALID_FIELD [wallet_refusal=dust] amount_sat: no"),
            (Error::NotFound("none".into()), "NotFound NOT_FOUND [] none"),
            (Error::AlreadyExists("one".into()), "AlreadyExists ALREADY_EXISTS [] one"),
        ] {
            let sent = status(error.clone());
            let info = sent.get_details_error_info().unwrap();
            let metadata: Vec<_> = info.metadata.iter().map(|(name, value)| format!("{name}={value}")).collect();
            assert_eq!(
                format!("{:?} {} [{}] {}", sent.code(), info.reason, metadata.join(","), sent.message()),
                encoded
            );
            assert_eq!(Error::from(sent), error);
        }
    }

    #[test]
    fn the_details_blame_a_peer_and_the_text_does_not() {
        let phrase = format!("peer {} at host:9735: refused", "02".repeat(33));
        assert!(is_peer_unavailable(&peer_unavailable(Error::unavailable("other words"))));
        assert!(!is_peer_unavailable(&status(Error::unavailable(&phrase))));
    }

    #[test]
    fn enums_survive_a_round_trip_through_their_words() {
        for number in 1.. {
            let Ok(state) = v1::ChannelRecoveryState::try_from(number) else { break };
            assert_eq!(v1::ChannelRecoveryState::from_word(&state.word()), Some(state));
        }
        assert_eq!(v1::ChannelRecoveryState::NotFound.word(), "not-found");
        assert_eq!(v1::PaymentStatus::from_word("held"), Some(v1::PaymentStatus::Held));
        for other in ["", "unspecified", "accepted"] {
            assert_eq!(v1::PaymentStatus::from_word(other), None, "{other}");
        }
        assert_eq!(v1::PaymentStatus::Unspecified.word(), "");
    }

    #[test]
    fn times_keep_their_milliseconds() {
        for ms in [0, 999, 1_700_000_000_123] {
            assert_eq!(unix_ms(&timestamp(ms)), ms);
        }
        assert_eq!(unix_ms(&Timestamp { seconds: -1, nanos: 0 }), 0);
        assert_eq!(duration(Duration::from_millis(1500)), prost_types::Duration { seconds: 1, nanos: 500_000_000 });
    }
}
