//! Why a call has no answer, and whether it may have been carried out all the same.

use std::fmt;

use holdfast_proto::{
    error::Error,
    node,
    tls::{ConnectError, ConnectFailure},
};
use tonic::Status;

use crate::replicas::Seen;

#[derive(Clone, Debug)]
pub struct Failure {
    pub cause: Cause,
    /// If so, repeat the call under the same idempotency key to learn the outcome.
    pub may_be_done: bool,
}

#[derive(Clone, Debug)]
pub enum Cause {
    /// What each replica said at the last attempt.
    NoLeader(Vec<Seen>),
    Replica {
        endpoint: String,
        problem: Problem,
    },
}

/// What went wrong with one replica.
#[derive(Clone, Debug)]
pub enum Problem {
    /// It cannot be reached, or does not answer.
    Unreached(String),
    /// Its certificate is wrong, or it refuses ours.
    Certificate(ConnectError),
    /// It has answered with an error. One without details means that the connection broke.
    Status(Status),
}

impl Failure {
    /// The replica's own error, or else UNAVAILABLE.
    pub fn status(&self) -> Status {
        match &self.cause {
            Cause::Replica { problem: Problem::Status(status), .. } if !status.details().is_empty() => status.clone(),
            cause => node::status(Error::unavailable(cause.to_string())),
        }
    }
}

impl Problem {
    pub(crate) fn of_connection(error: ConnectError) -> Self {
        match error.why {
            ConnectFailure::OurCertificate(_) | ConnectFailure::TheirCertificate(_) => Self::Certificate(error),
            why => Self::Unreached(why.to_string()),
        }
    }

    pub(crate) fn of_call(status: Status, endpoint: &str) -> Self {
        let error = ConnectError::in_chain(&status).map(|error| ConnectError { endpoint: endpoint.into(), ..error });
        match error.map(Self::of_connection) {
            Some(certificate @ Self::Certificate(_)) => certificate,
            _ => Self::Status(status),
        }
    }

    /// Whether every other replica would refuse us too.
    pub(crate) fn is_ours(&self) -> bool {
        match self {
            Self::Unreached(_) => false,
            Self::Certificate(error) => matches!(error.why, ConnectFailure::OurCertificate(_)),
            Self::Status(status) => matches!(Error::from(status.clone()), Error::Refused { .. }),
        }
    }

    /// Whether the replica is alive, as far as this tells.
    pub fn is_answer(&self) -> bool {
        match self {
            Self::Unreached(_) => false,
            Self::Certificate(_) => true,
            Self::Status(status) => {
                !status.details().is_empty() || !matches!(Error::from(status.clone()), Error::Unavailable { .. })
            }
        }
    }
}

impl From<Cause> for Failure {
    fn from(cause: Cause) -> Self {
        Self { cause, may_be_done: false }
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", self.cause, if self.may_be_done { "; the call may have been carried out" } else { "" })
    }
}

impl std::error::Error for Failure {}

impl fmt::Display for Cause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Replica { endpoint, problem } => write!(f, "replica {endpoint}: {problem}"),
            Self::NoLeader(seen) => {
                f.write_str("no replica leads")?;
                seen.iter().try_for_each(|Seen { endpoint, answer }| match answer {
                    Ok(_) => write!(f, "; {endpoint} stands by"),
                    Err(problem) => write!(f, "; {endpoint}: {problem}"),
                })
            }
        }
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unreached(why) => f.write_str(why),
            Self::Certificate(error) => error.why.fmt(f),
            Self::Status(status) => Error::from(status.clone()).fmt(f),
        }
    }
}
