//! `term`: only the leader of the newest term is served (P3).

use holdfast_proto::{error::Error, identity::Identity};
use serde::{Deserialize, Serialize};

/// A takeover raises the term by one, and a signer misses only the takeovers that happened without it. Without a limit,
/// one call with the largest number would leave no term for any other replica.
pub const MAX_STEP: u64 = 1_000_000;

/// The newest term, and which replica announced it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TermState {
    pub newest: u64,
    pub announced_by: String,
}

impl TermState {
    /// Admits only the replica that announced `term`, and only while `term` is the newest.
    pub fn admit(&self, caller: &Identity, term: u64) -> Result<(), Error> {
        let newest = self.newest;
        if term == 0 || term > newest {
            return Err(Error::misuse("term", format!("{term} was never announced")));
        }
        match term == newest && caller.to_string() == self.announced_by {
            true => Ok(()),
            false => Err(Error::StaleTerm { newest }),
        }
    }

    /// Returns the record after `replica` has announced `term`, or None if the replica only repeats its announcement.
    pub fn announce(&self, replica: &Identity, term: u64) -> Result<Option<Self>, Error> {
        let (newest, announced_by) = (self.newest, replica.to_string());
        if term == 0 {
            return Err(Error::misuse("term", "must be at least 1"));
        }
        if term == newest && announced_by == self.announced_by {
            return Ok(None);
        }
        if term <= newest {
            return Err(Error::StaleTerm { newest });
        }
        if term - newest > MAX_STEP {
            return Err(Error::misuse("term", format!("{term} is more than {MAX_STEP} beyond the newest, {newest}")));
        }
        Ok(Some(Self { newest: term, announced_by }))
    }
}
