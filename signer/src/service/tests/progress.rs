//! Tests the record of how far the replicas' database has come.

use super::*;
use crate::rules::progress::{Count, count};

#[test]
fn the_newest_progress_survives_a_restart_and_an_idle_heartbeat_commits_nothing() {
    let mut side = Pair::open(TYPES[0]).opener;
    let beat = |side: &Side, progress| {
        let request = v1::KeepTermRequest { term: side.term, progress, ..Default::default() };
        side.core.keep_term(&side.caller, request).unwrap()
    };
    let at = |count, next_receive_index| Some(v1::Progress { count, next_receive_index, next_change_index: 7 });
    assert_eq!(beat(&side, None).progress, Some(v1::Progress::default()));
    let newest = beat(&side, at(5, u32::MAX));
    assert_eq!(newest.progress, at(5, u32::MAX));
    for repeated in [None, at(4, 1), at(5, u32::MAX)] {
        assert_eq!(beat(&side, repeated), newest);
    }
    side.restart();
    assert_eq!(beat(&side, None).progress, at(5, u32::MAX));
    assert_eq!(beat(&side, at(6, 2)).progress, at(6, 2));
}

#[test]
fn p6_a_false_heartbeat_leaves_room_for_later_ones() {
    let side = Side::new(1);
    let beat = |count| {
        let progress = Some(v1::Progress { count, ..Default::default() });
        let request = v1::KeepTermRequest { term: side.term, progress, ..Default::default() };
        side.core.keep_term(&side.caller, request).unwrap().progress.unwrap().count
    };
    let after_lie = beat(u64::MAX);
    assert!(beat(after_lie.saturating_add(1)) > after_lie);

    let as_earlier_signers = side.core.guard.decide(|draft| {
        count().keep(draft, Count(u64::MAX), 0);
        Ok(())
    });
    as_earlier_signers.unwrap();
    assert_eq!([0, 7].map(beat), [0, 7]);
}
