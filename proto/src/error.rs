//! The errors of both services, sorted by what the caller can do. They travel in the details of a gRPC status.

use prost::Message;
use tonic::{Code, Status};

use crate::{
    node,
    rule::Rule,
    signer::v1::{self, error_detail::Detail},
};

/// Why a call failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// A rule refused the request. It will refuse it again.
    #[error("refused by rule {rule}: {why}")]
    Refused { rule: Rule, why: String },
    /// The node cannot tell whether the request was carried out, for the cause that `rule` names. Do not refund it, and repeat
    /// it only under the same idempotency key.
    ///
    /// Clients refund after a refusal, and gateways repeat `UNAVAILABLE` without end. So this travels as `INTERNAL`, on which
    /// every released client does neither.
    #[error("in doubt under rule {rule}: {why}")]
    MayBeDone { rule: Rule, why: String },
    /// The caller is no longer the leader: there is a newer term.
    #[error("stale term: the newest is {newest}")]
    StaleTerm { newest: u64 },
    /// Nothing was decided. The same request may succeed later.
    #[error("unavailable: {what}")]
    Unavailable { what: String, retry_after_ms: u32 },
    /// The request is invalid. `field` is the path of the wrong field.
    #[error("misuse: {field}: {why}")]
    Misuse { field: String, why: String, code: Option<WalletRefusal> },
    /// The request names something that does not exist.
    #[error("{0}")]
    NotFound(String),
    /// The request would create something that exists already.
    #[error("{0}")]
    AlreadyExists(String),
    /// The service has a bug, or a part of it is broken.
    #[error("internal error: {0}")]
    Internal(String),
}

impl Error {
    pub fn refused(rule: impl Into<Rule>, why: impl Into<String>) -> Self {
        Self::Refused { rule: rule.into(), why: why.into() }
    }

    pub fn may_be_done(rule: impl Into<Rule>, why: impl Into<String>) -> Self {
        Self::MayBeDone { rule: rule.into(), why: why.into() }
    }

    pub fn unavailable(what: impl Into<String>) -> Self {
        Self::Unavailable { what: what.into(), retry_after_ms: 100 }
    }

    pub fn misuse(field: impl Into<String>, why: impl Into<String>) -> Self {
        Self::Misuse { field: field.into(), why: why.into(), code: None }
    }

    /// Whether the service has decided against the call. After any other error, the call may have been carried out.
    pub fn is_refusal(&self) -> bool {
        match self {
            Self::Refused { .. } | Self::Misuse { .. } | Self::NotFound(_) | Self::AlreadyExists(_) => true,
            Self::MayBeDone { .. } | Self::StaleTerm { .. } | Self::Unavailable { .. } | Self::Internal(_) => false,
        }
    }
}

/// Why the wallet refuses an amount. Clients of LND's API expect another text for each.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WalletRefusal {
    InsufficientFunds,
    Dust,
    /// The rest of the wallet would fall below its reserve.
    Reserve,
}

impl WalletRefusal {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::InsufficientFunds => "insufficient-funds",
            Self::Dust => "dust",
            Self::Reserve => "wallet-reserve",
        }
    }

    pub(crate) fn named(name: &str) -> Option<Self> {
        [Self::InsufficientFunds, Self::Dust, Self::Reserve].into_iter().find(|code| code.name() == name)
    }
}

/// Whether the signers have refused because their guard lacks records. That is no proof that a request was not carried out,
/// and an operator can repair it.
pub fn is_guard_behind(error: &Error) -> bool {
    matches!(error, Error::Refused { rule: Rule::GuardBehind, .. })
}

/// The gRPC code of a refusal, in both services.
pub(crate) fn code_of_refusal(rule: Rule) -> Code {
    match rule {
        Rule::Identity | Rule::Paused => Code::PermissionDenied,
        _ => Code::FailedPrecondition,
    }
}

/// The signer's encoding. The operator's API uses [`node::status`].
impl From<Error> for Status {
    fn from(error: Error) -> Self {
        let message = error.to_string();
        let code = match &error {
            Error::Refused { rule, .. } => code_of_refusal(*rule),
            Error::StaleTerm { .. } => Code::Aborted,
            Error::Unavailable { .. } => Code::Unavailable,
            Error::Misuse { .. } => Code::InvalidArgument,
            Error::NotFound(_) => return Status::not_found(message),
            Error::AlreadyExists(_) => return Status::already_exists(message),
            Error::MayBeDone { .. } => return Error::Internal(message).into(),
            Error::Internal(_) => return Status::internal(message),
        };
        Status::with_details(code, message, v1::ErrorDetail::from(error).encode_to_vec().into())
    }
}

/// Errors without a type of their own become `Unavailable`, because they decide nothing either.
impl From<Error> for v1::ErrorDetail {
    fn from(error: Error) -> Self {
        let detail = match error {
            Error::Refused { rule, why } => Detail::Refused(v1::Refused { rule: rule.to_string(), why }),
            Error::StaleTerm { newest } => Detail::StaleTerm(v1::StaleTerm { newest }),
            Error::Unavailable { what, retry_after_ms } => {
                Detail::Unavailable(v1::Unavailable { what, retry_after_ms })
            }
            Error::Misuse { field, why, .. } => Detail::Misuse(v1::Misuse { field, why }),
            other => Detail::Unavailable(v1::Unavailable { what: other.to_string(), retry_after_ms: 0 }),
        };
        Self { detail: Some(detail) }
    }
}

impl From<v1::ErrorDetail> for Error {
    fn from(detail: v1::ErrorDetail) -> Self {
        match detail.detail {
            Some(Detail::Refused(v1::Refused { rule, why })) => Self::refused(rule.as_str(), why),
            Some(Detail::StaleTerm(v1::StaleTerm { newest })) => Self::StaleTerm { newest },
            Some(Detail::Unavailable(v1::Unavailable { what, retry_after_ms })) => {
                Self::Unavailable { what, retry_after_ms }
            }
            Some(Detail::Misuse(v1::Misuse { field, why })) => Self::misuse(field, why),
            None => Self::Internal("an error without details".into()),
        }
    }
}

/// Reads the typed details of either service. A status without them becomes `Unavailable` if its code means that nothing
/// was decided, such as a lost connection or a deadline, and otherwise `Internal`.
impl From<Status> for Error {
    fn from(status: Status) -> Self {
        if let Some(error) = node::error(&status) {
            return error;
        }
        match v1::ErrorDetail::decode(status.details()).ok().filter(|detail| detail.detail.is_some()) {
            Some(detail) => detail.into(),
            // A status with a source comes from our side of the connection, not from the service.
            None if std::error::Error::source(&status).is_some() => Self::unavailable(in_full(&status)),
            None => match status.code() {
                Code::NotFound => Self::NotFound(status.message().to_owned()),
                Code::AlreadyExists => Self::AlreadyExists(status.message().to_owned()),
                Code::Unavailable
                | Code::DeadlineExceeded
                | Code::Cancelled
                | Code::Unknown
                | Code::ResourceExhausted => Self::unavailable(in_full(&status)),
                _ => Self::Internal(in_full(&status)),
            },
        }
    }
}

/// Adds the innermost cause: for a lost connection, the status itself says only "transport error".
fn in_full(status: &Status) -> String {
    let mut text = format!("{}: {}", status.code(), status.message());
    let mut innermost = None;
    let mut next = std::error::Error::source(status);
    while let Some(error) = next {
        innermost = Some(error);
        next = error.source();
    }
    if let Some(reason) = innermost.map(ToString::to_string).filter(|reason| !text.contains(reason.as_str())) {
        text = format!("{text}: {reason}");
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_error_survives_the_wire() {
        let all = [
            Error::refused("revoke-signed", "commitment 7 was signed for broadcast"),
            Error::refused("a-newer-rule", "it says no"),
            Error::StaleTerm { newest: u64::MAX },
            Error::Unavailable { what: "token holdfast".into(), retry_after_ms: 7 },
            Error::misuse("commitment.number", "beyond 2^48 - 1"),
            Error::NotFound("no payment has the id 07".into()),
            Error::AlreadyExists("an invoice has this payment hash".into()),
        ];
        for error in all {
            assert_eq!(Error::from(Status::from(error.clone())), error);
            assert_eq!(Error::from(node::status(error.clone())), error);
        }
        let bug = Error::Internal("index out of range".into());
        assert_eq!(Error::from(node::status(bug.clone())), bug);
    }

    #[test]
    fn a_signers_refusal_has_the_encoding_of_every_release() {
        for (rule, name, code) in [
            (Rule::Identity, "identity", Code::PermissionDenied),
            (Rule::Paused, "paused", Code::PermissionDenied),
            (Rule::GuardBehind, "guard-behind", Code::FailedPrecondition),
        ] {
            let status = Status::from(Error::refused(rule, "no"));
            assert_eq!((status.code(), status.message()), (code, format!("refused by rule {name}: no").as_str()));
            let expected = Detail::Refused(v1::Refused { rule: name.into(), why: "no".into() });
            assert_eq!(v1::ErrorDetail::decode(status.details()).unwrap().detail, Some(expected));
        }
    }

    #[test]
    fn a_cut_connection_is_unavailable_and_a_bug_is_not() {
        assert!(matches!(Error::from(Status::unavailable("tcp reset")), Error::Unavailable { .. }));
        assert!(matches!(Error::from(Status::internal("index out of range")), Error::Internal(_)));
    }

    #[test]
    fn a_status_of_our_own_connection_is_unavailable() {
        let mut status = Status::internal("h2 protocol error");
        status.set_source(std::sync::Arc::new(std::io::Error::other("GoAway")));
        assert!(matches!(Error::from(status), Error::Unavailable { .. }));
    }

    #[test]
    fn a_lost_connection_says_why_it_was_lost() {
        let reset = std::io::Error::other("reset by peer");
        let Error::Unavailable { what, .. } = Error::from(Status::from_error(Box::new(reset))) else { panic!() };
        assert!(what.contains("reset by peer"), "{what}");
    }
}
