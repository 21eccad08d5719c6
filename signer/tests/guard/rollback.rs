//! A store that has lost commits or records: signers notice it, sign only to claim our funds, and can recover.

use std::{sync::Arc, time::Duration};

use holdfast_signer::{
    guard::{Commit, Entry, Guard, GuardStore, Name, Page, Subject, accept_loss},
    rules::channel::Bytes,
};
use zeroize::Zeroizing;

use super::{
    asks::{Answer, Ask, broadcast, claim, close, key, keys_id, open, opened, register, release, sign, try_open},
    shared::Shared,
    suite::{Place, damaged},
};

/// A copy of a whole store.
struct Backup {
    pages: Vec<Page>,
    records: Vec<(Name, Vec<u8>)>,
}

impl Backup {
    fn of(place: &dyn Place) -> Self {
        let store = place.open();
        Self { pages: store.journal(0, usize::MAX >> 1).unwrap(), records: store.read(0).unwrap().records }
    }

    /// Restores it as a database is restored, which no signer notices.
    fn restore(self, place: Box<dyn Place>) -> Box<dyn Place> {
        let (store, last) = (place.open(), self.pages.len() - 1);
        let (mut after, mut records) = (0, Some(self.records));
        for (at, (number, page)) in self.pages.into_iter().enumerate() {
            let records = if at == last { records.take() } else { None }.unwrap_or_default();
            assert!(store.append(&Commit { after, number, page, records }).unwrap());
            after = number;
        }
        drop(store);
        place
    }
}

pub fn refused(rule: &str) -> Option<Answer> {
    Some(Answer::Refused(rule.into()))
}

fn done(guard: &Guard, steps: impl IntoIterator<Item = Ask>) {
    for ask in steps {
        assert_eq!(ask.to(guard, 0), Some(Answer::Done), "{ask:?}");
    }
}

fn refusal() -> Entry {
    let refusal = Some(("guard-behind".into(), "told to refuse".into()));
    Entry { caller: String::new(), call: "0".into(), subject: Subject::default(), refusal }
}

/// The guard signs no new state, but still signs claims.
fn is_behind(guard: &Guard, why: &str) {
    let impairment = guard.impairment().expect("the guard seems complete");
    assert!(impairment.contains(why), "{impairment}");
    // Refusals must not fill the gap.
    for _ in 0..20 {
        for ask in [sign(1, 0), sign(0, 0), release(0), broadcast(1, 0), close()].map(|step| Ask::step(0, step)) {
            assert_eq!(ask.to(guard, 0), refused("guard-behind"), "{ask:?}");
            guard.enter(refusal());
        }
        assert_eq!(Ask::step(0, claim(0, 0)).to(guard, 0), Some(Answer::Done));
        assert_eq!(guard.self_test().err().map(Answer::from), refused("guard-behind"));
    }
}

/// `accept-loss` leaves the old channels to be closed, and new ones work.
fn the_way_back(place: &dyn Place, marks: &[Vec<u8>]) {
    let seen = marks.last().map_or(&[][..], |mark| mark);
    assert_eq!(accept_loss(&*place.open(), &key(), seen), Ok(1));
    let guard = open(place.open());
    marks.iter().for_each(|mark| guard.show_mark(mark).unwrap());
    assert_eq!((guard.impairment(), guard.accepted_losses()), (None, 1));
    for step in [sign(1, 0), release(0)] {
        assert_eq!(Ask::step(0, step).to(&guard, 0), refused("guard-behind"));
    }
    done(&guard, [register(), claim(0, 0), close()].map(|step| Ask::step(0, step)));
    done(&guard, opened(1));
    assert!(guard.state(&keys_id(0)).unwrap().lost && !guard.state(&keys_id(1)).unwrap().lost);
    guard.journal(0, |_| ()).unwrap();
}

pub fn an_old_copy_is_refused(empty: &dyn Fn() -> Box<dyn Place>) {
    let place = empty();
    done(&open(place.open()), opened(0));
    let old = Backup::of(&*place);
    let guard = open(place.open());
    let mut marks = vec![guard.mark().unwrap()];
    for _ in 0..5 {
        done(&guard, [Ask::step(0, release(0))]);
        marks.push(guard.mark().unwrap());
    }
    assert!(marks.is_sorted(), "replicas keep the greatest");
    drop(guard);

    let place = old.restore(empty());
    let guard = open(place.open());
    // The copy itself is consistent. Only a party that has seen later commits can detect the rollback.
    guard.show_mark(&marks[0]).unwrap();
    guard.show_mark(b"of another node").unwrap();
    assert_eq!(guard.impairment(), None);
    guard.show_mark(&marks[5]).unwrap();
    is_behind(&guard, "has lost commit");
    drop(guard);

    // It went on for a while before anybody came with a mark, and is longer than the lost history now.
    let guard = open(place.open());
    done(&guard, (0..9).map(|_| Ask::step(0, sign(0, 0))));
    guard.show_mark(&marks[5]).unwrap();
    is_behind(&guard, "has lost commit");
    drop(guard);
    the_way_back(&*place, &marks);
}

pub fn an_old_or_missing_record_is_refused(empty: &dyn Fn() -> Box<dyn Place>) {
    let is_channel = |(name, _): &&(Name, Vec<u8>)| *name == Name::Channel(keys_id(0));
    for missing in [false, true] {
        let place = empty();
        done(&open(place.open()), opened(0).into_iter().chain(opened(1)));
        let old = Backup::of(&*place);
        let old = old.records.iter().find(is_channel).unwrap().clone();
        done(&open(place.open()), [Ask::step(0, release(0))]);
        let mut copy = Backup::of(&*place);
        copy.records.retain(|record| !is_channel(&record));
        copy.records.extend((!missing).then_some(old));

        let place = copy.restore(empty());
        let guard = open(place.open());
        let why = guard.impairment().expect("the guard seems complete");
        assert!(why.contains("a record in the guard's store is old or missing"), "{why}");
        // Nobody knows which record it is.
        assert_eq!(Ask::step(1, sign(1, 0)).to(&guard, 0), refused("guard-behind"));
        done(&guard, [Ask::step(1, claim(0, 0))]);
        drop(guard);
        assert_eq!(accept_loss(&*place.open(), &key(), &[]), Ok(2));
        let guard = open(place.open());
        assert_eq!(guard.impairment(), None);
        assert!([0, 1].iter().all(|channel| guard.state(&keys_id(*channel)).unwrap().lost));
    }
}

pub fn a_missing_page_is_reported(empty: &dyn Fn() -> Box<dyn Place>) {
    let place = empty();
    done(&open(place.open()), opened(0));
    let mut copy = Backup::of(&*place);
    copy.pages.remove(3);
    let place = copy.restore(empty());
    let guard = open(place.open());
    assert_eq!(damaged(guard.journal(0, |_| ())), "journal: a page between commits 3 and 5 is missing");
    assert_eq!([0, 4].map(|after| guard.details(0, after).unwrap().lacks_pages), [true, false]);
    // The records are complete.
    assert_eq!(guard.impairment(), None);
    done(&guard, [Ask::step(0, release(0))]);
}

pub fn another_nodes_guard_is_refused(empty: &dyn Fn() -> Box<dyn Place>) {
    let place = empty();
    done(&open(place.open()), opened(0));
    let other_seed = Guard::open(place.open(), &Zeroizing::new([8; 32]), Bytes([2; 33]), "regtest");
    assert!(damaged(other_seed).contains("is not authentic"));
    for (node_id, network) in [(3, "regtest"), (2, "bitcoin")] {
        let other = Guard::open(place.open(), &key(), Bytes([node_id; 33]), network);
        assert!(damaged(other).contains("belongs to node 0202"));
    }
    try_open(place.open()).unwrap();
}

/// The store changes under running signers. They need no marks, and no restart when the right copy is back.
#[test]
fn p5_running_signers_notice_a_rollback_and_its_end() {
    let shared = Shared::new();
    let signers = [(); 2].map(|()| open(shared.reliable()));
    done(&signers[0], opened(0));
    let old = shared.commits();
    done(&signers[0], [Ask::step(0, release(0))]);
    done(&signers[1], [Ask::step(0, release(0))]);
    let newest = shared.commits();

    shared.replace(old);
    // Whether it has something to write or not.
    assert_eq!(Ask::step(0, sign(1, 0)).to(&signers[0], 0), refused("guard-behind"));
    signers[1].catch_up().unwrap();
    signers.iter().for_each(|signer| is_behind(signer, "has lost commit"));
    shared.replace(newest);
    for signer in &signers {
        signer.self_test().expect("the newest copy is back");
        done(signer, [Ask::step(0, sign(1, 0))]);
    }
}

/// The leader may die before the guard is repaired. Its successor can still claim money, at any signer.
#[test]
fn p3_a_new_term_counts_while_nothing_can_be_recorded_and_afterwards() {
    let shared = Shared::new();
    let signers = [(); 2].map(|()| open(shared.reliable()));
    done(&signers[0], opened(0));
    let old = shared.commits();
    done(&signers[0], [Ask::step(0, release(0))]);
    let newest = shared.commits();
    signers[1].catch_up().unwrap();
    shared.replace(old);
    for signer in &signers {
        signer.catch_up().unwrap();
        assert!(signer.impairment().is_some());
    }

    let claims = |replica, term| Ask::Step { replica, term, channel: 0, step: claim(0, 0) };
    let all_follow = || {
        for signer in &signers {
            done(signer, [claims(2, 2)]);
            assert_eq!(claims(1, 1).to(signer, 0), Some(Answer::Stale(2)));
        }
    };
    // Only one of them hears the announcement.
    done(&signers[0], [Ask::Announce { replica: 2, term: 2 }]);
    all_follow();
    // Another change of the same record is refused.
    assert_eq!(Ask::Pause(true).to(&signers[0], 0), refused("guard-behind"));
    // Each look at the old copy finds the damage again.
    signers.iter().for_each(|signer| signer.catch_up().unwrap());
    all_follow();

    shared.replace(newest);
    signers.iter().for_each(|signer| signer.self_test().unwrap());
    all_follow();
    assert_eq!(open(shared.reliable()).node().term.newest, 2, "the store has the term");
}

/// Between two looks of a signer, a restored copy has reached the number of the commit that the signer knows.
#[test]
fn p5_a_signer_adds_nothing_to_another_history() {
    let shared = Shared::new();
    let signer = open(shared.reliable());
    done(&signer, opened(0));
    let restored = Shared::of(shared.commits());
    done(&signer, [Ask::step(0, release(0))]);
    done(&open(restored.reliable()), [Ask::step(0, sign(0, 0))]);
    assert_eq!(restored.commits().len(), shared.commits().len());

    shared.replace(restored.commits());
    assert_eq!(Ask::step(0, sign(1, 0)).to(&signer, 0), refused("guard-behind"));
    assert_eq!(shared.commits(), restored.commits());
}

/// An idle signer looks at the store by itself.
#[test]
fn p3_an_idle_signer_learns_of_a_new_term() {
    let shared = Shared::new();
    let signers = [(); 2].map(|()| open(shared.reliable()));
    done(&signers[0], [Ask::Announce { replica: 1, term: 1 }]);
    let deadline = std::time::Instant::now() + Duration::from_secs(30);
    while signers[1].node().term.newest != 1 {
        assert!(std::time::Instant::now() < deadline, "it never looks");
        std::thread::sleep(Duration::from_millis(10));
    }
}

/// A damaged record does not prevent accepting a loss.
#[test]
fn a_loss_can_be_accepted_whatever_is_damaged() {
    let shared = Shared::new();
    done(&open(shared.reliable()), opened(0));
    let mut commits = shared.commits();
    let (name, record) = commits.last_mut().unwrap().records.last_mut().unwrap();
    assert_eq!(*name, Name::Channel(keys_id(0)));
    record[20] ^= 1;
    // Not the MACs at both ends, which link it to the others.
    commits[2].page[50] ^= 1;
    let shared = Shared::of(commits);
    assert!(damaged(try_open(shared.reliable())).contains("is not authentic"));
    let store: Arc<dyn GuardStore> = shared.reliable();
    assert_eq!(accept_loss(&*store, &key(), &[]), Ok(1));
    let guard = open(store);
    assert!(guard.state(&keys_id(0)).unwrap().lost);
    // Nothing is known about the channel, and yet it can be closed.
    done(&guard, [register(), close()].map(|step| Ask::step(0, step)));
    assert_eq!(Ask::step(0, sign(0, 0)).to(&guard, 0), refused("guard-behind"));
}
