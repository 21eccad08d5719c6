//! On a full disk, writes fail, but no acknowledged write is lost. Once there is room again, the store works without a
//! restart.

use std::{
    env, fs,
    path::Path,
    process::{Command, Stdio},
};

use holdfast_signer::guard::{Commit, EmbeddedStore, GuardStore, Name, StoreError};

/// Set for the process that has a small disk to itself.
const DISK: &str = "HOLDFAST_TEST_SMALL_DISK";

#[test]
fn a_full_disk_is_a_pause() {
    let disk = tempfile::tempdir().unwrap();
    let script = "mount -t tmpfs -o size=4m tmpfs \"$0\" && exec \"$@\"";
    let this = env::current_exe().unwrap();
    let mut command = Command::new("unshare");
    command.args(["--mount", "--user", "--map-root-user", "sh", "-c", script]).arg(disk.path()).arg(this);
    command.args(["--exact", "guard::full::on_a_small_disk", "--ignored", "--nocapture"]).env(DISK, disk.path());
    let ended = command.stdin(Stdio::null()).output().unwrap();
    let said = format!("{}{}", String::from_utf8_lossy(&ended.stdout), String::from_utf8_lossy(&ended.stderr));
    assert!(ended.status.success() && said.contains("1 passed"), "{said}");
}

#[test]
#[ignore = "a part of a_full_disk_is_a_pause"]
fn on_a_small_disk() {
    let disk = env::var_os(DISK).expect("set by the other test");
    let disk = Path::new(&disk);
    let filler = disk.join("filler");
    let store = EmbeddedStore::create(&disk.join("guard")).unwrap();
    // Fill the disk until little is left.
    let mut size = 4 << 20;
    while fs::write(&filler, vec![0u8; size]).is_err() {
        size -= 64 << 10;
    }
    let record = |number: u64| [&[3][..], &number.to_be_bytes(), &[number as u8; 4000]].concat();
    let commit = |number: u64| {
        let mut name = [0; 32];
        name[..8].copy_from_slice(&number.to_be_bytes());
        let records = vec![(Name::Channel(name), record(number))];
        Commit { after: number - 1, number, page: number.to_be_bytes().to_vec(), records }
    };
    let failed = (1..2000).find_map(|number| store.append(&commit(number)).err().map(|error| (number, error)));
    let (last, error) = failed.expect("the disk is never full");
    assert!(matches!(error, StoreError::Unavailable(_)), "{error}");
    assert!(store.append(&commit(last)).is_err(), "it is still full");

    fs::remove_file(filler).unwrap();
    assert_eq!(store.append(&commit(last)), Ok(true), "there is room again");
    drop(store);
    let store = EmbeddedStore::open(&disk.join("guard")).unwrap();
    let expected: Vec<_> = (1..=last).flat_map(|number| commit(number).records).collect();
    assert!(store.read(0).unwrap().records == expected, "a record is missing");
    assert_eq!(store.journal(0, usize::MAX).unwrap().len() as u64, last);
}
