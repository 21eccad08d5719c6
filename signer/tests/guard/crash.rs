//! A signer that is killed in the middle of its writes remembers everything that it acknowledged.

use std::{
    collections::HashMap,
    env,
    io::{BufRead, BufReader, Write as _},
    path::Path,
    process::{Command, Stdio},
    sync::Arc,
    thread,
};

use holdfast_signer::{
    guard::{EmbeddedStore, Entry, Guard, Subject, inspect},
    rules::{
        channel::{Bytes, ChannelState, Early, FundingOutpoint},
        spending::Books,
    },
};

use super::asks::key;

/// Set for the process that is going to be killed.
const STORE: &str = "HOLDFAST_TEST_CRASH_STORE";
const WRITERS: u8 = 4;
const CHANNELS_EACH: u8 = 3;

fn open(path: &Path) -> Guard {
    Guard::open(Arc::new(EmbeddedStore::open(path).unwrap()), &key(), Bytes([2; 33]), "regtest").unwrap()
}

#[test]
fn p5_every_acknowledged_record_survives_a_kill() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("guard");
    drop(EmbeddedStore::create(&path).unwrap());
    let mut versions = HashMap::new();
    for round in 0..25 {
        let acknowledged = write_until_killed(&path, 20 + round * 37 % 400);
        let guard = open(&path);
        assert_eq!(guard.impairment(), None);
        let after: HashMap<u8, u64> = (0..WRITERS * CHANNELS_EACH).map(|id| (id, version(&guard, id))).collect();
        for (id, version) in acknowledged {
            assert!(after[&id] >= version, "round {round}: {id} is {}, acknowledged was {version}", after[&id]);
        }
        for (id, version) in &versions {
            assert!(after[id] >= *version, "round {round}: {id} went back");
        }
        versions = after;
    }
    let sum = versions.values().sum::<u64>();
    assert!(sum > 1000, "the rounds wrote something: {versions:?}");
    let journal = inspect(&EmbeddedStore::look(&path).unwrap(), &key()).unwrap().journal;
    assert!(journal.entries >= sum, "{journal:?} for {sum} versions");
}

/// Runs the writers in a child process, kills it after this many acknowledgements, and returns what was acknowledged.
fn write_until_killed(path: &Path, acknowledgements: usize) -> HashMap<u8, u64> {
    let mut child = Command::new(env::current_exe().unwrap())
        .args(["--exact", "guard::crash::writers", "--ignored", "--nocapture"])
        .env(STORE, path)
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    let mut acknowledged = HashMap::new();
    let lines = BufReader::new(child.stdout.take().unwrap()).lines();
    let mut read = 0;
    for line in lines {
        // The last line may be cut off, and the test harness prints lines of its own.
        let Ok(line) = line else { break };
        let Some((id, version)) = line.strip_prefix("acknowledged ").and_then(|rest| rest.split_once(' ')) else {
            continue;
        };
        let (Ok(id), Ok(version)) = (id.parse(), version.parse()) else { continue };
        acknowledged.insert(id, version);
        read += 1;
        if read == acknowledgements {
            // This is SIGKILL. Lines that the child still wrote into the pipe before it died count as acknowledged too.
            child.kill().unwrap();
        }
    }
    child.wait().unwrap();
    assert!(read >= acknowledgements, "the writers ended by themselves after {read}");
    acknowledged
}

/// A record of a length that depends on its version.
fn record(version: u64) -> ChannelState {
    let funding = FundingOutpoint { txid: Bytes([2; 32]), vout: 0 };
    let early = Early { funding, encoded: version.to_be_bytes().repeat(60 + version as usize % 90) };
    let mut state = ChannelState::default();
    (state.holder.newest, state.holder.early) = (Some(version), Some(early));
    state
}

fn version(guard: &Guard, id: u8) -> u64 {
    let state = guard.known_state(&[id; 32]);
    let version = state.holder.newest.unwrap_or(0);
    assert!(version == 0 || *state == record(version), "a record in pieces");
    version
}

/// Not a test: the process that `write_until_killed` starts.
#[test]
#[ignore = "run by p5_every_acknowledged_record_survives_a_kill"]
fn writers() {
    let guard = open(Path::new(&env::var_os(STORE).expect("only as a child of the test")));
    thread::scope(|scope| {
        for writer in 0..WRITERS {
            let guard = &guard;
            scope.spawn(move || {
                for step in 0..=u64::MAX {
                    let id = writer * CHANNELS_EACH + (step % u64::from(CHANNELS_EACH)) as u8;
                    let version = version(guard, id) + 1;
                    let entry =
                        Entry { caller: "a".into(), call: "b".into(), subject: Subject::default(), refusal: None };
                    let decide = guard.decide(|draft| {
                        draft.set_channel([id; 32], record(version));
                        draft.enter(entry.clone());
                        Ok(())
                    });
                    decide.unwrap();
                    // One write call a line, so that what the parent reads is what was acknowledged.
                    std::io::stdout().lock().write_all(format!("acknowledged {id} {version}\n").as_bytes()).unwrap();
                }
            });
        }
    });
}
