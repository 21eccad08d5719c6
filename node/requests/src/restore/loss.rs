//! The records of a loss of commits: when an operator has accepted it, what the signers' journal has restored, and whether
//! its requests are still undecided.

use std::time::Duration;

use holdfast_commit::stored;
use holdfast_proto::error::Error;

use super::{MAY_BE_LOST, Restore, image, may_be_done};
use crate::clock::since_epoch;

pub(super) const ACCEPTED_AT: (&str, &str) = ("signer", "loss-accepted-ms");
pub(super) const UNDECIDED: (&str, &str) = ("signer", "loss-undecided");
/// The Unix time after which the lost commits were made.
const LOST_SINCE: (&str, &str) = ("signer", "loss-since-s");
/// The sequence of the newest payment when the loss was accepted.
const LAST_ROW: (&str, &str) = ("signer", "loss-last-row");
/// Exists once the signers' journal gets an entry for each payment.
const NOTED: (&str, &str) = ("signer", "payments-noted");
/// The commit of the guard through which the database has all payments in that journal.
const JOURNAL: (&str, &str) = ("signer", "journal-through");
/// Exists while a loss is undecided whose payments that journal may not all have.
pub(super) const GAP: (&str, &str) = ("signer", "loss-gap");
/// For so long after a loss, the signers may know a payment that the database lacks.
const REMEMBERED: Duration = Duration::from_secs(90 * 24 * 3600);

impl Restore {
    /// Stores that commits are lost, for standbys and later leaders.
    pub fn note_undecided(&self) {
        self.kv.put(UNDECIDED.0, UNDECIDED.1, vec![1]);
    }

    /// Whether lost commits may have carried out a request that neither the database nor the signers know.
    pub fn is_undecided(&self) -> bool {
        self.behind().is_some() || self.kv.get(UNDECIDED.0, UNDECIDED.1).is_some()
    }

    /// Stores that the signers' journal has each payment that follows this state of the database.
    pub fn begin_notes(&self) {
        if !self.has_notes() {
            self.kv.stage(NOTED.0, NOTED.1, vec![1]);
        }
    }

    pub fn has_notes(&self) -> bool {
        self.kv.get(NOTED.0, NOTED.1).is_some()
    }

    /// Stores how far the signers' journal had come at this mark, unless the database may lack payments before it.
    pub fn saw_mark(&self, mark: &[u8]) {
        // A mark begins with a byte for its format, and the number of the guard's commit.
        if let Some(commit) = mark.get(1..9)
            && !self.is_undecided()
        {
            self.kv.stage(JOURNAL.0, JOURNAL.1, commit.to_vec());
        }
    }

    /// Returns the commit of the guard that precedes the notes of all lost payments.
    pub fn journal_through(&self) -> Result<Option<u64>, Error> {
        Ok(stored::read(&self.kv, JOURNAL.0, JOURNAL.1, stored::be_u64)?)
    }

    /// Stores that the journal has not restored every payment.
    pub fn note_gap(&self) {
        self.kv.put(GAP.0, GAP.1, vec![1]);
    }

    pub fn note_lost_since(&self, since_s: u64) {
        self.kv.put(LOST_SINCE.0, LOST_SINCE.1, since_s.to_be_bytes().to_vec());
    }

    /// Returns a Unix time that precedes the commits of the last loss.
    pub fn lost_since_s(&self) -> u64 {
        stored::read_or_skip(&self.kv, LOST_SINCE.0, LOST_SINCE.1, stored::be_u64).unwrap_or(0)
    }

    pub fn note_last_row(&self, sequence: u64) {
        self.kv.put(LAST_ROW.0, LAST_ROW.1, sequence.to_be_bytes().to_vec());
    }

    /// Whether the payment with this sequence existed when an operator last accepted a loss.
    pub fn precedes_loss(&self, sequence: u64) -> bool {
        let last = stored::read_or_assume(&self.kv, LAST_ROW.0, LAST_ROW.1, stored::be_u64, u64::MAX);
        last.is_some_and(|last| sequence <= last)
    }

    /// Answers "may be done" while a loss is undecided. Call it for a request that the signers could not recognise.
    pub fn doubt_if_undecided(&self) -> Result<(), Error> {
        if self.is_undecided() { Err(may_be_done(MAY_BE_LOST)) } else { Ok(()) }
    }

    /// Notes an operator's word that no such request was carried out.
    pub fn decide(&self) {
        self.kv.delete(GAP.0, GAP.1);
        self.kv.delete(image::ORDERS_LOST.0, image::ORDERS_LOST.1);
        self.kv.delete(UNDECIDED.0, UNDECIDED.1);
        self.failed();
    }

    /// When an operator has last accepted a loss, since the Unix epoch, unless the signers have forgotten that time.
    /// If the record is damaged, the loss counts as recent for ever, so the node keeps asking the signers about repeats.
    pub fn loss_accepted_ms(&self) -> Option<u64> {
        let at_ms = stored::read_or_assume(&self.kv, ACCEPTED_AT.0, ACCEPTED_AT.1, stored::be_u64, u64::MAX)?;
        (is_remembered(at_ms) || self.is_undecided()).then_some(at_ms)
    }
}

pub(super) fn is_remembered(accepted_ms: u64) -> bool {
    since_epoch().saturating_sub(Duration::from_millis(accepted_ms)) < REMEMBERED
}

#[cfg(test)]
mod tests {
    use holdfast_proto::signer::v1::Progress;

    use super::*;
    use crate::restore::tests::empty;

    #[test]
    fn p6_damaged_records_of_a_loss_do_not_make_the_node_forget_it() {
        let kv = empty();
        let restore = Restore::load(kv.clone(), Progress::default());
        assert!(restore.loss_accepted_ms().is_none() && !restore.precedes_loss(7));
        assert_eq!(restore.journal_through(), Ok(None));
        for (namespace, name) in [ACCEPTED_AT, LAST_ROW, JOURNAL] {
            kv.put(namespace, name, vec![1]);
        }
        assert!(restore.loss_accepted_ms().is_some() && restore.precedes_loss(7));
        assert!(restore.journal_through().unwrap_err().to_string().contains("signer/journal-through is damaged"));
        assert_eq!(restore.admit(), Ok(()), "new payments go on");
    }
}
