//! The answer to a spending call that may have been carried out before.
//!
//! A node that has lost records cannot tell a new request from the repeat of one that it has paid. Clients refund after a
//! refusal, and gateways repeat `UNAVAILABLE` without end. So the doubt travels as an [`Error::Internal`], on which every
//! released client does neither.

use std::fmt;

use crate::error::Error;

/// The rule of a call whose idempotency key belongs to another request, which may have paid.
pub const KEY_IN_USE: &str = "key-in-use";
/// The rule of a call without an idempotency key whose payment hash is paid already, or is being paid.
pub const NO_KEY: &str = "no-key";

const BEFORE_RULE: &str = "in doubt under rule ";

/// Says that the node cannot tell whether a request was carried out. Do not refund it, and repeat it only under the same
/// idempotency key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MayBeDone {
    rule: String,
    why: String,
}

impl MayBeDone {
    /// `rule` names the cause of the doubt, and `why` tells the caller what to do.
    pub fn new(rule: impl Into<String>, why: impl Into<String>) -> Self {
        Self { rule: rule.into(), why: why.into() }
    }

    /// Returns the doubt that this error carries, if it carries one.
    pub fn in_error(error: &Error) -> Option<Self> {
        let Error::Internal(text) = error else { return None };
        let (rule, why) = text.strip_prefix(BEFORE_RULE)?.split_once(": ")?;
        Some(Self::new(rule, why))
    }

    /// The name of the rule, such as `database-behind`.
    pub fn rule(&self) -> &str {
        &self.rule
    }
}

impl fmt::Display for MayBeDone {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{BEFORE_RULE}{}: {}", self.rule, self.why)
    }
}

impl From<MayBeDone> for Error {
    fn from(doubt: MayBeDone) -> Self {
        Self::Internal(doubt.to_string())
    }
}

#[cfg(test)]
mod tests {
    use tonic::Code;
    use tonic_types::StatusExt;

    use super::*;
    use crate::node;

    #[test]
    fn a_doubt_travels_as_internal_with_its_rule() {
        let doubt = MayBeDone::new("database-behind", "it may be sent: ask again");
        let status = node::status(Error::from(doubt.clone()));
        assert_eq!(status.code(), Code::Internal);
        let info = status.get_details_error_info().unwrap();
        assert_eq!((info.reason.as_str(), info.metadata["rule"].as_str()), ("INTERNAL", "database-behind"));
        assert_eq!(MayBeDone::in_error(&Error::from(status)), Some(doubt));
    }

    #[test]
    fn a_bug_or_a_refusal_is_no_doubt() {
        let bug = Error::Internal("asking the signer: the task has panicked".to_owned());
        assert_eq!(MayBeDone::in_error(&bug), None);
        assert!(node::status(bug).get_details_error_info().unwrap().metadata.is_empty());
        assert_eq!(MayBeDone::in_error(&Error::refused("database-behind", "it has lost commits")), None);
    }
}
