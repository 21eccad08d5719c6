//! Reads the records that each release has left. A signer stops at a record that does not decode.

use std::{fs, path::Path, process::Command};

use super::{
    hostile::{HEADER, MAC, Raw},
    *,
};
use crate::records::Record;

#[test]
fn p8_every_record_of_every_release_decodes() {
    let fixtures = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../softhsm-tests/tests/upgrades/fixtures");
    let sealer = Sealer::new(&Zeroizing::new([7; 32])).unwrap();
    let mut releases = 0;
    for archive in fs::read_dir(fixtures).unwrap().map(|entry| entry.unwrap().path()) {
        if archive.extension().is_none_or(|extension| extension != "gz") {
            continue;
        }
        let folder = tempfile::tempdir().unwrap();
        let mut tar = Command::new("tar");
        assert!(tar.arg("-xzf").arg(&archive).arg("-C").arg(folder.path()).arg("signer-1").status().unwrap().success());
        let guard = folder.path().join("signer-1/data/guard");
        // Version 0.1 had another store, whose records have no optional fields.
        if guard.with_extension("redb").exists() {
            continue;
        }
        let store = EmbeddedStore::look(&guard).unwrap();
        assert!(claimed_node(&store).unwrap().is_some(), "{}", archive.display());
        let records = store.read(0).unwrap().records;
        assert!(records.iter().any(|(name, _)| matches!(name, Name::Channel(_))), "{}", archive.display());
        for (name, stored) in records {
            // The test lacks the node's seed, so it seals the same content with a key of its own.
            let sealed = sealer.seal(Kind::Record(&name), 1, &Raw(&stored[HEADER..stored.len() - MAC])).unwrap();
            assert_eq!(
                Record::open(&sealer, name, &sealed).err().map(|it| it.to_string()),
                None,
                "{}",
                archive.display()
            );
        }
        releases += 1;
    }
    assert!(releases >= 8, "{releases}");
}
