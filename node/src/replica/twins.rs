//! Makes a leader hand over if its advertised address reaches its *twin*: another live process with the same name.
//!
//! The copy of a replica's machine has the original's name and address. While the copy leads, standbys send all callers to
//! the original, which stands by. Without a standby that could take over, the copy goes on leading.

use std::time::Duration;

use holdfast_ops::tick;
use holdfast_proto::{
    identity::Role,
    node::v1::{self, node_client::NodeClient},
    tls,
};
use holdfast_store::postgres::PresenceRow;
use tokio::time::{sleep, timeout};

use super::{Replica, presence::Live, step_down::AHEAD};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The pause after a call that has reached a twin.
const PROBE_INTERVAL: Duration = Duration::from_millis(200);
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// How many calls in a row must reach a twin. The address may be a load balancer's, which reaches each process in turn.
const PROBES: u32 = 8;
/// The same, once a call has ended elsewhere. A load balancer must not cause a handover by chance, however long we ask.
const PROBES_AFTER_A_MISS: u32 = 100;

impl Replica {
    /// Returns when the leader should hand over. `advertised` is the address that the database has for it.
    pub(super) async fn until_twin_has_our_address(&self, advertised: &str) {
        let can_hand_over = || {
            let height = self.bitcoind.known_height().unwrap_or(0);
            let needs_front = self.config.fronts.listen.is_some() && self.has_front();
            self.live_processes().is_some_and(|live| has_twin_and_successor(&live, height, needs_front))
        };
        let probe = || async { timeout(PROBE_TIMEOUT, self.reaches_twin(advertised)).await == Ok(Some(true)) };
        until_only_twins_answer(can_hand_over, probe).await;
    }

    /// Uses a new connection, as a caller would. `None` if no replica answers.
    async fn reaches_twin(&self, address: &str) -> Option<bool> {
        let channel = tls::reach(address, &self.credentials, Role::Replica, PROBE_TIMEOUT).await.ok()?;
        let mut client = NodeClient::new(channel);
        if client.get_leader(v1::GetLeaderRequest {}).await.ok()?.get_ref().leading {
            return Some(false);
        }
        Some(client.get_info(v1::GetInfoRequest {}).await.ok()?.get_ref().replica == self.name)
    }
}

async fn until_only_twins_answer<F: Future<Output = bool>>(can_hand_over: impl Fn() -> bool, probe: impl Fn() -> F) {
    let mut needed = PROBES;
    let mut in_a_row = 0;
    while in_a_row < needed {
        let pause = if in_a_row == 0 { tick::next(POLL_INTERVAL) } else { sleep(PROBE_INTERVAL) };
        pause.await;
        if !can_hand_over() {
            in_a_row = 0;
        } else if probe().await {
            in_a_row += 1;
        } else {
            in_a_row = 0;
            needed = PROBES_AFTER_A_MISS;
        }
    }
}

/// Whether this process has a twin, and the lead would come to rest at a process that callers reach. Any twin may be the
/// original, so if only twins stand by, all must be able to lead. Otherwise, two copies would pass the lead back and forth.
fn has_twin_and_successor(Live { own, others }: &Live, height: u32, needs_front: bool) -> bool {
    // A standby that is behind, or that lacks the fronts which reach us, would hand the lead back.
    let can_lead = |row: &PresenceRow| {
        row.standby_height.is_some_and(|theirs| theirs + AHEAD > height) && (row.has_front || !needs_front)
    };
    let (twins, strangers): (Vec<_>, Vec<_>) = others.iter().partition(|row| row.name_hash == own.name_hash);
    !twins.is_empty() && (strangers.into_iter().any(can_lead) || twins.into_iter().all(can_lead))
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::{super::presence::tests::row, *};

    #[test]
    fn p7_a_leader_with_a_twin_hands_over_only_if_the_lead_can_come_to_rest() {
        for (others, hands_over) in [
            (&[('a', Some(100))][..], true),
            (&[('a', None), ('b', Some(99))], true),
            (&[('b', Some(100))], false),
            (&[('a', None)], false),
            (&[('a', Some(98))], false),
            (&[('a', Some(100)), ('a', None), ('b', None)], false),
            (&[], false),
        ] {
            let rows = others.iter().map(|(name, height)| PresenceRow { standby_height: *height, ..row(*name, 2) });
            let live = Live { own: row('a', 1), others: rows.collect() };
            assert_eq!(has_twin_and_successor(&live, 100, false), hands_over, "{others:?}");
        }
    }

    #[test]
    fn p7_a_leader_that_the_fronts_reach_hands_over_only_to_a_twin_that_they_reach_too() {
        for has_front in [true, false] {
            let twin = PresenceRow { standby_height: Some(100), has_front, ..row('a', 2) };
            assert_eq!(has_twin_and_successor(&Live { own: row('a', 1), others: vec![twin] }, 100, true), has_front);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn p10_a_leader_gives_way_within_seconds_but_not_behind_a_load_balancer() {
        let ends_within = async |seconds, can_hand_over: bool, reaches_twin: fn(u32) -> bool| {
            let calls = Cell::new(0);
            let probe = || std::future::ready(reaches_twin(calls.replace(calls.get() + 1)));
            timeout(Duration::from_secs(seconds), until_only_twins_answer(|| can_hand_over, probe)).await.is_ok()
        };
        assert!(ends_within(3, true, |_| true).await);
        assert!(ends_within(30, true, |call| call > 0).await, "the address has moved to the twin");
        assert!(!ends_within(3600, true, |call| call % 30 != 2).await);
        assert!(!ends_within(3600, false, |_| true).await);
    }
}
