//! Tracks which replicas' processes are alive, for the doctor and for a leader that has a twin.
//!
//! A process counts as alive once this one has seen its beat change. So neither a frozen process counts, nor the session
//! that a crashed one has left in Postgres.
//!
//! To exchange beats, Postgres has to list all its locks twice. So a process that is alone beats only often enough to see
//! itself, until [the check of Postgres](super::warm) finds another session.

use std::{
    collections::BTreeMap,
    hash::{BuildHasher, RandomState},
    net::SocketAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use holdfast_ops::{outage::Outage, tick};
use holdfast_store::postgres::{Presence, PresenceRow};
use tokio::time::sleep;

use super::{Replica, own_address};

const BEAT_INTERVAL: Duration = Duration::from_secs(1);
/// The time between two beats of a process that is alone.
const LONE_BEAT_INTERVAL: Duration = Duration::from_secs(5);
/// A process whose beat has not changed for this long is gone.
const SILENCE: Duration = Duration::from_secs(10);

impl Replica {
    /// Runs on leaders and standbys until aborted.
    pub(super) async fn keep_presence(self: Arc<Self>) {
        // Our address is known only once the network is up.
        while self.reader.node().await.is_err() {
            sleep(BEAT_INTERVAL).await;
        }
        let address = own_address::listening(&self.config).await;
        let process = RandomState::new().hash_one(()) as u32;
        let warnings = Outage::default();
        for beat in 0..=u32::MAX {
            let settings = self.config.fingerprints(self.operators.roles().as_ref()).0;
            let has_failed_rehearsal = self.health.lock().failed_rehearsal.is_some();
            let own = Presence { name: self.name.clone(), process, beat, address, settings, has_failed_rehearsal };
            // Another loop reports an outage of Postgres.
            let mut may_rest = false;
            if let Ok(rows) = self.reader.exchange_presence(&own).await {
                self.health.lock().processes.note(&own, rows, Instant::now());
                may_rest = self.is_alone();
            }
            if self.node().is_some()
                && let Some(standby) = self.failed_standby()
                && warnings.failed()
            {
                tracing::warn!(%standby, "a standby could not take over: do not stop this leader");
            }
            if may_rest {
                tokio::select! {
                    () = tick::next(LONE_BEAT_INTERVAL) => {}
                    () = self.other_session_seen.notified() => {}
                }
            } else {
                tick::next(BEAT_INTERVAL).await;
            }
        }
    }

    /// Notes whether Postgres has just shown the session of another replica's process. Call this every second.
    pub(super) fn note_sessions(&self, has_others: bool) {
        self.health.lock().processes.note_sessions(has_others, Instant::now());
        if has_others {
            self.other_session_seen.notify_one();
        }
    }

    /// `None` while this process does not see itself in Postgres.
    pub(super) fn live_processes(&self) -> Option<Live> {
        self.health.lock().processes.live(Instant::now())
    }

    /// Whether Postgres has just shown no other replica's process, alive or not.
    pub(super) fn is_alone(&self) -> bool {
        self.health.lock().processes.is_alone(Instant::now())
    }
}

/// The processes that are alive.
pub(super) struct Live {
    pub(super) own: PresenceRow,
    pub(super) others: Vec<PresenceRow>,
}

/// The processes that have a session in Postgres.
#[derive(Clone, Debug, Default)]
pub(super) struct Processes {
    own: Option<ProcessId>,
    /// Each process, and when its beat has last changed.
    seen: BTreeMap<ProcessId, (PresenceRow, Option<Instant>)>,
    /// When Postgres has last shown that ours is the only session, unless it has shown another since.
    only_session_at: Option<Instant>,
}

/// The copy of a running machine has the same random number as its original, but another address.
type ProcessId = (SocketAddr, u32);

impl Processes {
    fn note(&mut self, own: &Presence, mut rows: Vec<PresenceRow>, now: Instant) {
        self.own = Some((own.address, own.process));
        // A process that has connected again may have left a session behind. The newest beat comes last, and wins.
        rows.sort_by_key(|row| row.presence.beat);
        let earlier = std::mem::take(&mut self.seen);
        for row in rows {
            let id = (row.presence.address, row.presence.process);
            let changed = match earlier.get(&id) {
                Some((known, _)) if known.presence.beat < row.presence.beat => Some(now),
                Some((_, changed)) => *changed,
                None => None,
            };
            self.seen.insert(id, (row, changed));
        }
    }

    fn note_sessions(&mut self, has_others: bool, now: Instant) {
        self.only_session_at = (!has_others).then_some(now);
    }

    fn is_alone(&self, now: Instant) -> bool {
        let is_only_session = self.only_session_at.is_some_and(|at| now < at + 2 * BEAT_INTERVAL);
        is_only_session && self.seen.len() == 1 && self.live(now).is_some()
    }

    fn live(&self, now: Instant) -> Option<Live> {
        let alive = self.seen.iter().filter(|(_, (_, changed))| changed.is_some_and(|at| now < at + SILENCE));
        let mut rows: BTreeMap<_, _> = alive.map(|(id, (row, _))| (*id, row.clone())).collect();
        Some(Live { own: rows.remove(&self.own?)?, others: rows.into_values().collect() })
    }
}

#[cfg(test)]
pub(super) mod tests {
    use holdfast_postgres::server::Server;
    use holdfast_store::postgres::{PgReader, Reach};

    use super::*;

    /// The process of the replica `name` on the machine 10.0.0.`machine`.
    pub fn row(name: char, machine: u8) -> PresenceRow {
        let address = SocketAddr::from(([10, 0, 0, machine], 9736));
        let presence = Presence {
            name: name.into(),
            process: 1,
            beat: 0,
            address,
            settings: BTreeMap::new(),
            has_failed_rehearsal: false,
        };
        PresenceRow { presence, name_hash: name.into(), standby_height: None, has_front: false }
    }

    #[test]
    fn only_a_process_whose_beat_changes_is_alive() {
        let beating = |machine, process, beat| {
            let mut row = row('a', machine);
            (row.presence.process, row.presence.beat) = (process, beat);
            row
        };
        let mut processes = Processes::default();
        let start = Instant::now();
        for (second, twins_beat, alive) in
            [(0, 7, None), (1, 7, Some(0)), (2, 8, Some(1)), (11, 8, Some(1)), (12, 8, Some(0))]
        {
            let own = beating(1, 1, second);
            let (old_session, crashed) = (beating(1, 1, 0), beating(1, 2, 900));
            let rows = vec![own.clone(), old_session, crashed, beating(2, 1, twins_beat), beating(2, 1, 3)];
            let now = start + Duration::from_secs(second.into());
            processes.note(&own.presence, rows, now);
            assert_eq!(processes.live(now).map(|live| live.others.len()), alive, "after {second} s");
        }
    }

    #[test]
    fn p10_a_process_is_alone_only_while_fresh_answers_show_no_other() {
        let mut processes = Processes::default();
        let now = Instant::now();
        assert!(!processes.is_alone(now));
        let mut own = row('a', 1);
        processes.note_sessions(false, now);
        for (beat, twin, is_alone) in
            [(0, None, false), (1, None, true), (2, Some(row('a', 2)), false), (3, None, true)]
        {
            own.presence.beat = beat;
            processes.note(&own.presence, [own.clone()].into_iter().chain(twin).collect(), now);
            assert_eq!(processes.is_alone(now), is_alone, "at beat {beat}");
        }
        assert!(!processes.is_alone(now + 2 * BEAT_INTERVAL), "Postgres no longer answers");

        let before_next_beat = now + LONE_BEAT_INTERVAL;
        for has_others in [false, true] {
            processes.note_sessions(has_others, before_next_beat);
            assert_eq!(processes.is_alone(before_next_beat), !has_others);
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn p10_the_session_of_a_twin_counts_as_another() {
        let server = Server::quick().await;
        let [ours, twins] = [(); 2].map(|()| PgReader::new(server.config()));
        for _ in 0..2 {
            assert!(!ours.activity("a").await.unwrap().has_other_sessions);
        }
        twins.activity("a").await.unwrap();
        assert!(ours.activity("a").await.unwrap().has_other_sessions);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn replicas_see_each_others_presence_beside_their_reach_and_skip_an_older_release() {
        let server = Server::quick().await;
        let [ours, theirs, older] = [(); 3].map(|()| PgReader::new(server.config()));
        for (reader, name) in [(&ours, "a"), (&theirs, "b"), (&older, "c")] {
            reader.activity(name).await.unwrap();
        }
        let reach = Reach { chain: Some(7), and_signer: Some(7), and_front: None };
        older.show_reach(reach).await.unwrap();
        let mut own = row('a', 1).presence;
        own.settings = [("alias".into(), 1), ("color".into(), 2)].into();
        for (beat, address, reach) in [(0, "10.0.0.2:9736", reach), (1, "[fd00:1:2:3:4:5:6:ffff]:1", Reach::default())]
        {
            let settings = [("alias".to_owned(), u32::MAX - beat)].into();
            let address = address.parse().unwrap();
            let shown = Presence {
                name: "b".into(),
                process: u32::MAX,
                beat,
                address,
                settings,
                has_failed_rehearsal: beat == 0,
            };
            let mut newer = shown.clone();
            newer.settings.insert("newer".into(), 3);
            theirs.exchange_presence(&newer).await.unwrap();
            theirs.show_reach(reach).await.unwrap();

            let mut rows = ours.exchange_presence(&own).await.unwrap();
            rows.sort_by_key(|row| row.presence.name.clone());
            assert_ne!(rows[0].name_hash, rows[1].name_hash);
            let seen: Vec<_> = rows.into_iter().map(|row| (row.presence, row.standby_height)).collect();
            assert_eq!(seen, [(own.clone(), None), (shown, reach.and_signer)]);
        }
    }
}
