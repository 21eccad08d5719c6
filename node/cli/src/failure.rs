//! Errors for the user: what went wrong, and what to do about it.

use std::fmt;

use holdfast_ops::exit::Exit;
use holdfast_proto::{
    error::Error,
    node,
    rule::Rule,
    tls::{ConnectError, ConnectFailure},
};
use serde_json::{Map, Value};
use tonic::Status;

use crate::shown::sentence;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    pub exit: Exit,
    pub message: String,
    /// What the operator can do.
    pub hint: Option<String>,
    /// The field of the request that the node has rejected.
    pub field: Option<String>,
    /// What to do next, if nothing is wrong and the request only waits for approvers.
    pub queued: Option<String>,
    /// Further keys for `--json`, such as the node's `reason` and `rule`.
    pub facts: Box<Map<String, Value>>,
    /// Whether the leader has refused the request itself. A replica that rejects the caller has not looked at its key.
    pub is_verdict: bool,
}

impl Failure {
    pub fn new(exit: Exit, message: impl Into<String>) -> Self {
        Self {
            exit,
            message: message.into(),
            hint: None,
            field: None,
            queued: None,
            facts: Box::default(),
            is_verdict: false,
        }
    }

    pub fn refused(rule: Rule, why: &str) -> Self {
        let queued = (rule == Rule::ApprovalPending).then(|| why.to_owned());
        Self { queued, ..Self::new(Exit::NoPermission, format!("refused by rule {rule}: {why}")) }
            .fact("rule", rule.name())
    }

    pub fn hint(self, hint: impl Into<String>) -> Self {
        Self { hint: Some(hint.into()), ..self }
    }

    pub fn fact(mut self, name: &str, value: impl Into<Value>) -> Self {
        self.facts.insert(name.to_owned(), value.into());
        self
    }

    /// The reason of the node's error, such as `NOT_FOUND`.
    pub fn reason(&self) -> Option<&str> {
        self.facts.get("reason")?.as_str()
    }

    /// The rule that has refused the call, or under which it is in doubt.
    pub fn rule(&self) -> Option<Rule> {
        self.facts.get("rule")?.as_str().map(Rule::from)
    }

    /// Whether a command that pays in steps has completed some of them.
    pub fn is_partial(&self) -> bool {
        self.facts.get("progress").and_then(|progress| progress["step_count"].as_u64()).is_some_and(|count| count > 0)
    }

    /// For a connection that failed because of a certificate, theirs or ours. `None` if it failed for another reason.
    pub fn of_certificates(error: &ConnectError) -> Option<Self> {
        match &error.why {
            ConnectFailure::OurCertificate(_) | ConnectFailure::TheirCertificate(_) => Some(
                Self::new(Exit::Config, error.to_string())
                    .hint("`holdfast pki show FILE` shows what a certificate contains and when it expires"),
            ),
            _ => None,
        }
    }

    /// For a call that was answered with an error, or not at all.
    pub fn of_call(status: &Status, endpoint: &str) -> Self {
        let failure = Self::of_status(status, endpoint);
        let Some(reason) = node::reason(status) else { return failure };
        let is_verdict = match Error::from(status.clone()) {
            Error::Refused { rule, .. } => rule != Rule::Identity,
            error => matches!(error, Error::Misuse { .. } | Error::AlreadyExists(_)),
        };
        Self { is_verdict, ..failure }.fact("reason", reason)
    }

    fn of_status(status: &Status, endpoint: &str) -> Self {
        if let Some(failure) = ConnectError::in_chain(status)
            .map(|error| ConnectError { endpoint: endpoint.to_owned(), ..error })
            .and_then(|error| Self::of_certificates(&error))
        {
            return failure;
        }
        let answered = !status.details().is_empty();
        let error = Error::from(status.clone());
        match error {
            Error::Refused { rule, why } => Self::refused(rule, &why),
            Error::MayBeDone { rule, .. } => Self::new(Exit::TryAgain, error.to_string()).fact("rule", rule.name()),
            Error::Misuse { field, why, .. } => {
                Self { field: Some(field.clone()), ..Self::new(Exit::Data, format!("{field}: {why}")) }
            }
            Error::NotFound(what) | Error::AlreadyExists(what) => Self::new(Exit::Data, what),
            Error::Unavailable { what, .. } if answered => Self::new(Exit::Unavailable, what),
            Error::StaleTerm { newest } => {
                Self::new(Exit::TryAgain, format!("{endpoint} lost the lead; the newest term is {newest}"))
                    .hint("run the command again: it will find the new leader")
            }
            Error::Unavailable { what, .. } => Self::new(
                Exit::Unavailable,
                format!("the connection to {endpoint} was lost before it answered: {what}"),
            )
            .hint("run the command again"),
            Error::Internal(why) => {
                Self::new(Exit::Software, format!("{endpoint}: {why}")).hint("the replica's log has the details")
            }
        }
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.queued {
            Some(next) => write!(f, "queued: {}", sentence(next))?,
            None => write!(f, "error: {}", sentence(&self.message))?,
        }
        match &self.hint {
            Some(hint) => write!(f, "\n  {hint}"),
            None => Ok(()),
        }
    }
}
