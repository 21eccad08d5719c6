//! Opens guards that earlier versions wrote, `guard.redb`.
//!
//! `former/format-N.txt` has the records of such a file, as that version wrote them: a key and a record in each line. The
//! file itself would be 400 times as large.

use std::{fs, path::Path, sync::Arc};

use holdfast_signer::{
    guard::{EmbeddedStore, Guard, upgrade},
    rules::{
        channel::{Bytes, Commitment, FundingOutpoint, Step},
        ledger::Money,
    },
};
use redb::{Builder, TableDefinition};

use super::{
    asks::{Answer, Ask, key, keys_id, open},
    suite::damaged,
};

const FORMATS: [&str; 2] = [include_str!("former/format-1.txt"), include_str!("former/format-2.txt")];
const RECORDS: TableDefinition<&[u8], (u64, &[u8])> = TableDefinition::new("records");

fn write<'a>(path: &Path, lines: impl Iterator<Item = &'a str>) {
    let transaction = Builder::new().create(path).unwrap().begin_write().unwrap();
    {
        let mut table = transaction.open_table(RECORDS).unwrap();
        for line in lines {
            let (key, record) = line.split_once(' ').unwrap();
            let (key, record) = (hex::decode(key).unwrap(), hex::decode(record).unwrap());
            let version = u64::from_be_bytes(record[1..9].try_into().unwrap());
            table.insert(key.as_slice(), (version, record.as_slice())).unwrap();
        }
    }
    transaction.commit().unwrap();
}

fn upgraded(data: &Path) -> Result<Guard, holdfast_signer::guard::StoreError> {
    let (former, folder) = (data.join("guard.redb"), data.join("guard"));
    upgrade(&former, &folder, &key(), Bytes([2; 33]), "regtest")?;
    assert!(!former.exists() && !data.join("guard.unfinished").exists());
    Ok(open(Arc::new(EmbeddedStore::open(&folder).unwrap())))
}

/// Each version made the same requests.
fn remembers(guard: &Guard) {
    assert_eq!((guard.impairment(), guard.channel_count()), (None, 2));
    Ask::Announce { replica: 1, term: 6 }.to(guard, 0).unwrap();
    let funding = FundingOutpoint { txid: Bytes([2; 32]), vout: 0 };
    let sign = |content| {
        let commitment = Commitment { content: Bytes([content; 32]), txid: Bytes([content; 32]) };
        Step::SignCounterparty { funding, number: 1, point: Bytes([3; 33]), commitment, money: Money::default() }
    };
    let ask = |step| Ask::Step { replica: 1, term: 6, channel: 1, step }.to(guard, 0).unwrap();
    assert_eq!(ask(sign(1)), Answer::Done);
    assert_eq!(ask(sign(2)), Answer::Refused("commitment-repeat".into()));
    let revoked = Step::SignHolder { funding, number: 0, content: Bytes([0; 32]) };
    assert_eq!(ask(revoked), Answer::Refused("holder-revoked".into()));
    // So an operator has to confirm its balance: see thefts/upgrade.rs.
    assert!(!guard.state(&keys_id(1)).unwrap().is_ledger_complete());
    assert!(guard.state(&keys_id(4)).unwrap().known());
}

#[test]
fn guards_of_earlier_versions_are_upgraded() {
    for format in FORMATS {
        let data = tempfile::tempdir().unwrap();
        write(&data.path().join("guard.redb"), format.lines());
        let guard = upgraded(data.path()).unwrap();
        let term = guard.node().term.clone();
        assert_eq!((term.newest, &*term.announced_by), (5, "spiffe://test/replica/a"));
        remembers(&guard);
        drop(guard);
        // The next start finds nothing to do.
        remembers(&upgraded(data.path()).unwrap());
    }
}

#[test]
fn an_upgrade_that_was_interrupted_is_completed() {
    let data = tempfile::tempdir().unwrap();
    let (former, unfinished) = (data.path().join("guard.redb"), data.path().join("guard.unfinished"));
    let again = || write(&former, FORMATS[1].lines());
    again();
    // It had only begun the new store.
    fs::create_dir(&unfinished).unwrap();
    fs::write(unfinished.join("log.new"), "half").unwrap();
    remembers(&upgraded(data.path()).unwrap());
    // The new store was complete, without its name.
    again();
    fs::rename(data.path().join("guard"), &unfinished).unwrap();
    remembers(&upgraded(data.path()).unwrap());
    // Only the old file was left to delete. The new store may have been used since.
    Ask::Announce { replica: 1, term: 9 }.to(&upgraded(data.path()).unwrap(), 0).unwrap();
    again();
    assert_eq!(upgraded(data.path()).unwrap().node().term.newest, 9);
}

/// Format 2 replaced all records of format 1 together.
#[test]
fn p5_an_old_or_missing_record_is_not_upgraded() {
    let is_term = |line: &&str| line.starts_with(&hex::encode("term"));
    let fails = |lines: Vec<&str>| {
        let data = tempfile::tempdir().unwrap();
        write(&data.path().join("guard.redb"), lines.into_iter());
        let why = damaged(upgraded(data.path()));
        assert!(data.path().join("guard.redb").exists() && !data.path().join("guard").exists());
        why
    };
    let old = FORMATS[0].lines().find(|line| !is_term(line)).unwrap();
    let name = old.split_once(' ').unwrap().0;
    let others: Vec<_> = FORMATS[1].lines().filter(|line| !line.starts_with(name)).collect();
    assert!(fails([&[old], &others[..]].concat()).contains("somebody restored an old copy"));
    assert!(fails(FORMATS[1].lines().filter(|line| !is_term(line)).collect()).contains("term: is missing"));
}
