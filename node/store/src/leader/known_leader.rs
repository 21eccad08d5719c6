//! Detects a running leader that uses another database.
//!
//! Each database has its own lock. A replica that was started with an old copy could therefore raise the term above that of a
//! healthy leader, and lock it out. To prevent this, the leader reports its newest durable batch to the signer. A candidate
//! whose database lacks that batch does not lead while the leader is running. If the leader is gone, an old backup may take
//! over; the signer's records keep that from losing funds (P6).

use std::time::Duration;

use holdfast_proto::signer::v1::GetNodeInfoResponse;

/// A leader reports every second, so one that has been silent this long is gone.
pub(super) const SILENCE: Duration = Duration::from_secs(3);

/// What the signer knows about the leader of the newest term.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KnownLeader {
    pub term: u64,
    /// Empty if the leader has not reported since the signer started.
    pub replica: String,
    /// The leader's newest durable batch, if it has reported one.
    pub batch: Option<u64>,
    pub silent: Duration,
}

impl From<GetNodeInfoResponse> for KnownLeader {
    fn from(info: GetNodeInfoResponse) -> Self {
        Self {
            term: info.newest_term,
            replica: info.leader,
            batch: info.leader_batch,
            silent: Duration::from_millis(info.leader_silent_ms),
        }
    }
}

impl KnownLeader {
    /// Combines the answers of several signers. A signer that has just started has not heard from the leader yet.
    pub fn newest(known: impl IntoIterator<Item = Self>) -> Option<Self> {
        known.into_iter().reduce(|one, other| {
            let (same_term, silent) = (one.term == other.term, one.silent.min(other.silent));
            let newest = if (one.term, one.batch) >= (other.term, other.batch) { one } else { other };
            if same_term { Self { silent, ..newest } } else { newest }
        })
    }

    /// Whether the leader may be running, with commits that are missing in a database that ends with `batch` of `term`.
    pub(super) fn is_ahead_of(&self, term: u64, batch: u64) -> bool {
        let committed_more = self.term > term || self.term == term && self.batch.is_none_or(|newest| newest > batch);
        // Term 0 had no leader.
        self.term > 0 && committed_more && self.silent < SILENCE
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_database_without_the_commits_of_a_running_leader_is_behind() {
        let leader = |batch, silent| KnownLeader { term: 5, replica: "a".into(), batch, silent };
        let alive = leader(Some(10), Duration::ZERO);
        assert!(alive.is_ahead_of(4, 900));
        assert!(alive.is_ahead_of(5, 9));
        assert!(!alive.is_ahead_of(5, 10));
        assert!(!alive.is_ahead_of(5, 11), "it has not reported its newest batch yet");
        assert!(!alive.is_ahead_of(6, 0));
        assert!(!leader(Some(10), SILENCE).is_ahead_of(4, 0));
        // The signer was restarted, so there may be a leader that has not reported yet.
        assert!(leader(None, Duration::ZERO).is_ahead_of(5, 10));
        assert!(!leader(None, SILENCE).is_ahead_of(5, 10));
        assert!(!KnownLeader::default().is_ahead_of(0, 0));
    }

    #[test]
    fn the_signer_that_hears_the_leader_counts() {
        let known = |term, batch: Option<u64>, silent| KnownLeader {
            term,
            replica: batch.map(|_| "a".to_owned()).unwrap_or_default(),
            batch,
            silent: Duration::from_secs(silent),
        };
        let newest = |known: [KnownLeader; 3]| KnownLeader::newest(known).unwrap();
        // The second was restarted a second ago, and the third was cut off for a while.
        let all = [known(5, Some(10), 2), known(5, None, 1), known(5, Some(7), 60)];
        let expected = known(5, Some(10), 1);
        assert_eq!(newest(all.clone()), expected);
        let [a, b, c] = all;
        assert_eq!(newest([c, b, a]), expected);
        // A signer that has not heard of the newest term says nothing about its leader.
        assert_eq!(newest([known(4, Some(900), 0), known(6, None, 9), known(5, Some(3), 0)]), known(6, None, 9));
        assert_eq!(KnownLeader::newest([]), None);
    }
}
