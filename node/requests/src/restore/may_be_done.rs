//! Answers a spending call that lost records may have carried out. Clients refund after a refusal, so they get none.

use holdfast_proto::{doubt::MayBeDone, error::Error};

use super::{DATABASE_BEHIND, Restore};
use crate::quarantine::QUARANTINE;

/// The signers refuse under this rule while their guard lacks records.
pub const GUARD_BEHIND: &str = "guard-behind";

impl Restore {
    /// Returns the error that the caller of a spending call may hear.
    ///
    /// Signers that have lost records cannot tell whether the database has too, and they may learn of an old image
    /// before the leader does. The node may also have become held during the call: its wallet then lacks the coins
    /// precisely because the request was paid.
    pub fn doubt_refusal(&self, error: Error) -> Error {
        match error {
            Error::Refused { rule, why } if rule == DATABASE_BEHIND => may_be_done(why),
            Error::Refused { rule, why } if rule == GUARD_BEHIND => {
                MayBeDone::new(rule, format!("the signers cannot tell whether this was carried out before: {why}"))
                    .into()
            }
            // The request may have been committed before it crashed the node.
            Error::Refused { rule, why } if rule == QUARANTINE => MayBeDone::new(rule, why).into(),
            Error::Refused { .. } | Error::Misuse { .. } | Error::NotFound(_) | Error::AlreadyExists(_) => {
                self.why_held().map_or(error, may_be_done)
            }
            Error::StaleTerm { .. } | Error::Unavailable { .. } | Error::Internal(_) => error,
        }
    }
}

/// Whether the signers have refused because their guard lacks records. That is no proof that a request was not carried out.
pub fn is_guard_behind(error: &Error) -> bool {
    matches!(error, Error::Refused { rule, .. } if rule == GUARD_BEHIND)
}

/// Says that commits which the database has lost may have carried out the request.
pub fn may_be_done(why: impl Into<String>) -> Error {
    MayBeDone::new(DATABASE_BEHIND, why).into()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use holdfast_commit::kv::BufferedKv;
    use holdfast_proto::signer::v1::Progress;

    use super::*;

    fn restore(signers_count: u64) -> Restore {
        let kv = Arc::new(BufferedKv::new(Arc::default(), []));
        Restore::load(kv, Progress { count: signers_count, ..Default::default() })
    }

    fn doubted_rule(restore: &Restore, error: Error) -> Option<String> {
        MayBeDone::in_error(&restore.doubt_refusal(error)).map(|doubt| doubt.rule().to_owned())
    }

    #[test]
    fn p6_no_spending_call_is_refused_while_records_are_lost() {
        let (sound, held) = (restore(0), restore(1));
        assert_eq!(doubted_rule(&held, held.admit().unwrap_err()).as_deref(), Some("database-behind"));
        assert_eq!(doubted_rule(&sound, Error::refused("guard-behind", "")).as_deref(), Some("guard-behind"));
        assert_eq!(doubted_rule(&sound, Error::refused("quarantine", "")).as_deref(), Some("quarantine"));
        for refusal in [Error::misuse("amount_sat", "exceeds the coins"), Error::refused("order", "it has expired")] {
            assert_eq!(sound.doubt_refusal(refusal.clone()), refusal);
            assert_eq!(doubted_rule(&held, refusal).as_deref(), Some("database-behind"));
        }
        let outage = Error::unavailable("this replica no longer leads");
        assert_eq!(held.doubt_refusal(outage.clone()), outage, "the next leader may be able to tell");
    }
}
