//! The answers about a request that lost records may have carried out. Clients refund after a refusal, so they get none.

use holdfast_proto::{error::Error, rule::Rule};

use super::{MAY_BE_LOST, Restore};

impl Restore {
    /// Answers "may be done" while a loss is undecided. Call it for a request that the signers could not recognise.
    pub fn doubt_if_undecided(&self) -> Result<(), Error> {
        if self.is_undecided() { Err(may_be_done(MAY_BE_LOST)) } else { Ok(()) }
    }
}

/// Whether the signers have refused because their guard lacks records. That is no proof that a request was not carried out.
pub fn is_guard_behind(error: &Error) -> bool {
    matches!(error, Error::Refused { rule: Rule::GuardBehind, .. })
}

/// Says that commits which the database has lost may have carried out the request.
pub fn may_be_done(why: impl Into<String>) -> Error {
    Error::may_be_done(Rule::DatabaseBehind, why)
}
