//! Tests the store on a disk that loses unflushed writes, and reports a failed flush only once.

use std::{collections::BTreeMap, sync::Arc};

use holdfast_fuzz::hostile::patch;
use proptest::{
    collection::vec,
    test_runner::{Config, TestRunner},
};

use super::*;
use crate::{
    Guard,
    tests::{ID, guard, register, rule, sign},
};

/// Files as Linux keeps them: programs see the page cache. A failed flush discards its changes, and a later flush does not
/// write them.
#[derive(Clone, Default)]
struct Cached(Arc<Mutex<State>>);

#[derive(Clone, Default)]
struct State {
    /// The log, as programs see it and on the disk.
    log: [Option<Vec<u8>>; 2],
    /// The log that was replaced last is open and complete.
    open: bool,
    journals: BTreeMap<u64, Vec<u8>>,
    fault: Option<Fault>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    /// Flushing a file fails.
    Flush,
    /// Flushing a name fails.
    Name,
    /// Creating a file panics.
    Panic,
}

impl Cached {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }

    fn fail(&self, fault: impl Into<Option<Fault>>) {
        self.state().fault = fault.into();
    }

    /// The disk as the machine finds it after a power loss.
    fn after_a_loss_of_power(&self) -> Self {
        let state = self.state().clone();
        let log = [state.log[1].clone(), state.log[1].clone()];
        Self(Arc::new(Mutex::new(State { log, fault: None, ..state })))
    }

    fn guard(&self) -> Guard {
        let log = self.state().log[0].clone();
        guard(&Arc::new(EmbeddedStore::start(Box::new(self.clone()), log).unwrap()))
    }
}

impl Disk for Cached {
    fn replace_log(&mut self, content: &[u8]) -> io::Result<()> {
        let mut state = self.state();
        state.open = false;
        match state.fault {
            Some(Fault::Panic) => panic!("told to panic"),
            Some(Fault::Flush) => return Err(io::Error::other("the disk is broken")),
            _ => state.log[0] = Some(content.to_vec()),
        }
        if state.fault == Some(Fault::Name) {
            return Err(io::Error::other("the folder is broken"));
        }
        state.log[1] = Some(content.to_vec());
        state.open = true;
        Ok(())
    }

    fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        let mut state = self.state();
        assert!(state.open, "the log may have lost something");
        let broken = state.fault == Some(Fault::Flush);
        let [seen, on_disk] = &mut state.log;
        let (seen, on_disk) = (seen.as_mut().unwrap(), on_disk.as_mut().unwrap());
        let at = seen.len();
        seen.extend(bytes);
        if broken {
            return Err(io::Error::other("the disk is broken"));
        }
        // What was lost before stays lost.
        on_disk.resize(at, 0);
        on_disk.extend(bytes);
        Ok(())
    }

    fn write_journal(&mut self, last: u64, content: &[u8]) -> io::Result<()> {
        let mut state = self.state();
        if state.fault.is_some() {
            return Err(io::Error::other("the disk is broken"));
        }
        state.journals.insert(last, content.to_vec());
        Ok(())
    }

    fn journals(&self) -> io::Result<Vec<u64>> {
        Ok(self.state().journals.keys().copied().collect())
    }

    fn read_journal(&self, last: u64) -> io::Result<Vec<u8>> {
        Ok(self.state().journals[&last].clone())
    }

    fn forget_journals(&mut self, _: Duration, _: u64) -> io::Result<()> {
        Err(io::Error::other("deleting is not essential"))
    }
}

/// A guard that has signed commitment 0, on a disk that now has `fault`.
fn signed(disk: &Cached, fault: Fault) -> Guard {
    let guard = disk.guard();
    guard.step(&ID, &register()).unwrap();
    guard.step(&ID, &sign(0, 1)).unwrap();
    disk.fail(fault);
    guard
}

fn refuses_another(guard: &Guard) {
    assert_eq!(guard.impairment(), None);
    assert_eq!(rule(guard.step(&ID, &sign(1, 2))), "commitment-repeat", "the signature was forgotten");
}

#[test]
fn p5_answers_after_a_failed_flush_survive_a_power_loss() {
    let disk = Cached::default();
    let signer = signed(&disk, Fault::Flush);
    for fault in [Fault::Flush, Fault::Panic, Fault::Flush] {
        disk.fail(fault);
        let answer = signer.step(&ID, &sign(1, 1));
        assert!(matches!(answer, Err(holdfast_proto::error::Error::Unavailable { .. })), "{fault:?}: {answer:?}");
        signer.self_test().unwrap_err();
    }
    disk.fail(None);
    signer.self_test().unwrap();
    signer.step(&ID, &sign(1, 1)).unwrap();
    refuses_another(&disk.after_a_loss_of_power().guard());
}

/// The next process sees what the failed flush left in the page cache.
#[test]
fn p5_answers_after_a_restart_survive_a_power_loss() {
    let disk = Cached::default();
    let signer = signed(&disk, Fault::Flush);
    signer.step(&ID, &sign(1, 1)).unwrap_err();
    drop(signer);
    disk.fail(None);
    let signer = disk.guard();
    signer.step(&ID, &sign(1, 1)).unwrap();
    refuses_another(&disk.after_a_loss_of_power().guard());
}

/// A power loss deletes a new file whose name was not flushed.
#[test]
fn p5_no_answer_relies_on_a_file_whose_name_is_not_durable() {
    let disk = Cached::default();
    let signer = signed(&disk, Fault::Flush);
    signer.step(&ID, &sign(1, 1)).unwrap_err();
    disk.fail(Fault::Name);
    signer.step(&ID, &sign(1, 1)).unwrap_err();
    signer.step(&ID, &sign(1, 1)).unwrap_err();
    disk.fail(None);
    signer.step(&ID, &sign(1, 1)).unwrap();
    refuses_another(&disk.after_a_loss_of_power().guard());
}

fn numbers(pages: Vec<Page>) -> Vec<u64> {
    pages.into_iter().map(|(number, _)| number).collect()
}

/// Each restart begins a new log.
#[test]
fn the_journal_continues_over_many_logs() {
    let disk = Cached::default();
    for _ in 0..5 {
        let guard = disk.guard();
        guard.step(&ID, &register()).unwrap();
        guard.step(&ID, &register()).unwrap();
    }
    let log = disk.state().log[0].clone();
    let store = EmbeddedStore::start(Box::new(disk.clone()), log).unwrap();
    let newest = 1 + 5 * 2;
    assert_eq!(numbers(store.journal(0, 1000).unwrap()), (1..=newest).collect::<Vec<_>>());
    for since in 0..=newest {
        let expected: Vec<_> = (since + 1..=newest).take(3).collect();
        assert_eq!(numbers(store.journal(since, 3).unwrap()), expected, "after {since}");
        let page = store.read(since).unwrap().since;
        assert_eq!(page.map(|page| frame::number(&page)), (since > 0).then_some(since));
    }
}

/// A bad sector in the middle must not look like the end of the log.
#[test]
fn p5_a_damaged_commit_is_noticed_and_hides_no_later_one() {
    let disk = Cached::default();
    let signer = disk.guard();
    let mut ends = vec![];
    let other = [2; 32];
    for (id, step) in [(ID, register()), (other, register()), (ID, sign(0, 1)), (ID, sign(1, 1))] {
        signer.step(&id, &step).unwrap();
        ends.push(disk.state().log[1].as_ref().unwrap().len());
    }
    drop(signer);
    let after_damage_at = |byte: usize| {
        let disk = disk.after_a_loss_of_power();
        disk.state().log[0].as_mut().unwrap()[byte] ^= 1;
        disk.guard()
    };
    // Nobody has written the other channel's record since.
    let guard = after_damage_at(ends[0] + 50);
    let why = guard.impairment().expect("a record is missing");
    assert!(why.contains("old or missing"), "{why}");
    assert_eq!(rule(guard.step(&ID, &sign(1, 2))), "commitment-repeat", "later commits count");
    assert_eq!(rule(guard.step(&other, &register())), "guard-behind");
    // A later commit has replaced what this one wrote. Only the journal misses a page.
    let guard = after_damage_at(ends[1] + 50);
    refuses_another(&guard);
    assert!(guard.journal(0, |_| ()).unwrap_err().to_string().contains("is missing"));
    // The last commit looks like one that was never completed. Marks show that it is missing.
    let guard = after_damage_at(ends[2] + 50);
    assert_eq!(guard.impairment(), None);
}

#[test]
fn no_log_makes_a_signer_panic() {
    let disk = Cached::default();
    drop(signed(&disk, Fault::Flush));
    let log = disk.state().log[0].clone().unwrap();
    let config = Config { source_file: Some(file!()), ..Config::default() };
    let result = TestRunner::new(config).run(&vec(patch(), 1..4), |patches| {
        let mut log = log.clone();
        patches.iter().for_each(|patch| patch.apply(&mut log));
        let _ = EmbeddedStore::start(Box::new(Nowhere), Some(log));
        Ok(())
    });
    result.unwrap();
}

#[test]
fn a_missing_store_is_not_an_empty_one() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("guard");
    let why = EmbeddedStore::open(&path).err().unwrap().to_string();
    assert!(
        why.contains("guard: is missing; never put an old copy") && why.contains("docs/how-to/recover.md"),
        "{why}"
    );
    let first = EmbeddedStore::create(&path).unwrap();
    let why = EmbeddedStore::open(&path).err().unwrap().to_string();
    assert!(why.contains("another holdfast-signer is using it"), "{why}");
    let commit = Commit { after: 0, number: 1, page: vec![1], records: vec![(Name::Node, vec![1; 9])] };
    let looking = EmbeddedStore::look(&path).unwrap();
    assert!(looking.append(&commit).unwrap_err().to_string().contains("reading only"));
    assert!(first.append(&commit).unwrap());
    drop(first);
    assert!(matches!(EmbeddedStore::create(&path), Err(StoreError::Unavailable(_))), "never made twice");
    let again = EmbeddedStore::open(&path).unwrap();
    assert_eq!(again.read(0).unwrap().records, commit.records);
    assert_eq!(EmbeddedStore::look(&path).unwrap().journal(0, 9).unwrap(), [(1, vec![1])]);
}
