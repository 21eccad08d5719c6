//! A hijacked replica keeps the guard busy, so that the defence comes too late.

use std::{sync::Arc, time::Duration};

use holdfast_signer_rules::{channel::ChannelState, spending::Books};

use super::{ID, guard, in_memory, register, unavailable};
use crate::{Changes, Commit, Draft, EmbeddedStore, Guard, GuardStore, Page, StoreError};

#[test]
fn a_long_decision_is_abandoned_unless_it_has_priority() {
    let guard = guard(&in_memory());
    guard.memory.set_longest_decision(Duration::ZERO);
    let long = |draft: &mut Draft<'_>| {
        draft.set_channel(ID, ChannelState { lost: true, ..ChannelState::default() });
        Ok((0..1000).all(|_| draft.channel(&ID).lost))
    };
    unavailable(guard.decide(long));
    assert_eq!(guard.channel_count(), 0);
    assert_eq!(guard.decide_first(long), Ok(true));

    guard.memory.damaged("told to".into());
    unavailable(guard.decide(long));
}

#[test]
fn the_defence_commits_although_another_signer_wins_every_race() {
    let inner = in_memory();
    let store = Arc::new(Outrun { rival: guard(&inner), inner, locks: Arc::default() });
    store.rival.step(&ID, &register()).unwrap();
    let tower = guard(&store);
    let _round = tower.round();
    let decided = tower.decide_first(|draft| {
        let next = ChannelState { close_signed: true, ..draft.channel(&ID).clone() };
        draft.set_channel(ID, next);
        Ok(())
    });
    assert_eq!(decided, Ok(()));
    assert!(guard(&store.inner).known_state(&ID).close_signed);
    assert_eq!(Arc::strong_count(&store.locks), 1, "the other signer is still locked out");
}

/// Unless this store is locked, another signer commits just before each commit.
struct Outrun {
    inner: Arc<EmbeddedStore>,
    rival: Guard,
    locks: Arc<()>,
}

impl GuardStore for Outrun {
    fn read(&self, since: u64) -> Result<Changes, StoreError> {
        self.inner.read(since)
    }

    fn append(&self, commit: &Commit) -> Result<bool, StoreError> {
        while Arc::strong_count(&self.locks) == 1 && self.rival.self_test().is_err() {}
        self.inner.append(commit)
    }

    fn journal(&self, since: u64, limit: usize) -> Result<Vec<Page>, StoreError> {
        self.inner.journal(since, limit)
    }

    fn is_shared(&self) -> bool {
        true
    }

    fn lock_out_others(&self, _: Duration) -> Result<Box<dyn Send>, StoreError> {
        Ok(Box::new(Arc::clone(&self.locks)))
    }
}
