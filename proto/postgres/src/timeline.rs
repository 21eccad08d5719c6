//! What a process remembers about its database, so that it never returns to an older state of it.
//!
//! A *cluster* is a primary with its standbys, which all have the same `system_identifier`. A standby begins a new
//! timeline when it is promoted, so timelines order the servers of one cluster. They say nothing about another cluster:
//! `pg_upgrade`, for example, creates one that starts at timeline 1 again. Only the commits can be compared there.

use std::sync::Arc;

use tokio::sync::{Mutex, MutexGuard, watch};
use tokio::time::Instant;

use crate::session::Session;

/// The cluster in use, with its newest timeline and commit. Clones share the value.
#[derive(Clone, Debug, Default)]
pub struct NewestTimeline(watch::Sender<Seen>, Arc<Mutex<LastLook>>);

/// When the servers were last asked because an answer was late, and whether commits were waiting then.
pub(crate) type LastLook = Option<(Instant, bool)>;

impl NewestTimeline {
    /// Notes a commit that another cluster must have before this process moves there.
    pub fn saw_commit(&self, commit: SeenCommit) {
        self.0.send_if_modified(|seen| {
            if !seen.is_newer_than(Some(commit.position)) {
                seen.commit = Some(commit);
            }
            // No session needs to hear of this.
            false
        });
    }

    /// Why this process does not use the server of `session`, if it does not.
    pub fn refusal(&self, session: &Session) -> Option<Refusal> {
        self.get().refusal(session)
    }

    /// Held during a look, so that many late answers cause only one connection.
    pub(crate) async fn last_look(&self) -> MutexGuard<'_, LastLook> {
        self.1.lock().await
    }

    pub(crate) fn get(&self) -> Seen {
        *self.0.borrow()
    }

    /// Notes the session's timeline, and makes the session end when another primary replaces the current one.
    pub(crate) fn admit(&self, session: &mut Session) -> Result<(), Refusal> {
        let mut admitted = Ok(0);
        self.0.send_if_modified(|seen| {
            let before = seen.primaries;
            admitted = seen.admit(session).map(|()| seen.primaries);
            seen.primaries != before
        });
        let primaries = admitted?;
        let mut seen = self.0.subscribe();
        session.end_after(async move {
            if seen.wait_for(|seen| seen.primaries != primaries).await.is_err() {
                // Nobody is left who could see a newer one.
                std::future::pending().await
            }
        });
        Ok(())
    }

    /// Moves to the cluster of `primary`, whose newest commit is at `position`, and ends all sessions. Returns false,
    /// and changes nothing, if a newer commit was seen.
    pub(crate) fn move_to(&self, primary: &Session, position: Option<Position>) -> bool {
        self.0.send_if_modified(|seen| {
            // Another session may have moved there first.
            let moves = seen.is_other_cluster(primary) && !seen.is_newer_than(position);
            if moves {
                tracing::warn!("the database has moved to another Postgres cluster: continuing with that one");
                seen.cluster = primary.cluster;
                seen.timeline = primary.timeline;
                seen.primaries += 1;
            }
            moves
        });
        !self.get().is_other_cluster(primary)
    }
}

/// A commit, as the user of the database numbers them.
#[derive(Clone, Copy, Debug)]
pub struct SeenCommit {
    pub position: Position,
    /// A query that returns the position of a server's newest commit as two `bigint`, or no row if there is none.
    pub newest: &'static str,
}

/// Two numbers that order commits, such as a term and a count within it.
pub(crate) type Position = (i64, i64);

/// Why a process does not use a server that answers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    #[error("is an old primary on timeline {timeline}, and timeline {newest} was seen")]
    OldPrimary { timeline: i64, newest: i64 },
    #[error("belongs to another Postgres cluster than the one in use")]
    OtherCluster,
}

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Seen {
    /// Absent until a primary has told its identifier.
    pub cluster: Option<i64>,
    /// Absent until a primary has answered.
    pub timeline: Option<i64>,
    pub commit: Option<SeenCommit>,
    /// How many primaries this process has used.
    primaries: u64,
}

impl Seen {
    /// A server that hides its identifier counts as one of the cluster in use.
    pub fn is_other_cluster(&self, session: &Session) -> bool {
        self.cluster.zip(session.cluster).is_some_and(|(ours, theirs)| ours != theirs)
    }

    fn is_newer_than(&self, position: Option<Position>) -> bool {
        self.commit.map(|commit| commit.position) > position
    }

    fn refusal(&self, session: &Session) -> Option<Refusal> {
        if self.is_other_cluster(session) {
            return Some(Refusal::OtherCluster);
        }
        let (timeline, newest) = session.timeline.zip(self.timeline)?;
        (timeline < newest).then_some(Refusal::OldPrimary { timeline, newest })
    }

    fn admit(&mut self, session: &Session) -> Result<(), Refusal> {
        if let Some(refusal) = self.refusal(session) {
            return Err(refusal);
        }
        let Some(timeline) = session.timeline else { return Ok(()) };
        self.cluster = self.cluster.or(session.cluster);
        if self.timeline != Some(timeline) {
            if self.timeline.replace(timeline).is_some() {
                tracing::warn!(timeline, "another Postgres server was promoted: continuing with that one");
            }
            self.primaries += 1;
        }
        Ok(())
    }
}
