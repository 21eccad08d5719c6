//! Commands that create, open or move keys are confined like `run`. A spy in the token's library reports the
//! restrictions.

use std::fs;

use crate::support::{Site, compile, succeeds};

const BOUND: &str = "file=0 child=0 dumpable=0 core=0 privileges=0 filter=2";
/// In a folder that is open to a signer with SoftHSM.
const VERDICT: &str = "softhsm/verdict";

/// The command succeeds, and the library that it loaded found itself confined.
#[track_caller]
fn confined(site: &Site, args: &[&str]) -> String {
    let printed = site.ok(args);
    assert_eq!(fs::read_to_string(site.path(VERDICT)).unwrap_or_default().trim(), BOUND, "{args:?}");
    fs::remove_file(site.path(VERDICT)).unwrap();
    printed
}

#[test]
fn every_command_that_uses_keys_is_confined() {
    let (mut site, elsewhere) = (Site::with_tokens_in("softhsm", &["t"]), tempfile::tempdir().unwrap());
    let (spy, verdict, forbidden) = (site.path("softhsm-spy.so"), site.path(VERDICT), elsewhere.path().join("file"));
    fs::write(&forbidden, "a file of somebody's").unwrap();
    compile("confinement/spy.c", &spy);
    for (name, path) in [("HOLDFAST_TEST_FORBIDDEN", &forbidden), ("HOLDFAST_TEST_VERDICT", &verdict)] {
        site.environment.push((name.into(), path.display().to_string()));
    }
    // The spy's report on an unconfined process.
    succeeds(site.program("softhsm2-util", &["--show-slots", "--module"]).arg(&spy));
    assert!(fs::read_to_string(&verdict).unwrap().starts_with("file=1 child=1 dumpable=1"));
    fs::remove_file(&verdict).unwrap();

    for name in ["made", "back", "old"] {
        let token = format!("module = {spy:?}\ntoken = 'pkcs11:token=t'\npin_file = 'pin'\nlabel = '{name}'\n");
        site.configure(name, name, "regtest", &format!("backend = 'pkcs11'\n[custody.pkcs11]\n{token}"));
    }
    fs::create_dir(site.path("sealed")).unwrap();
    let file = "backend = 'file'\n[custody.file]\npath = 'sealed/seed'\npassphrase_file = 'file.pass'\n";
    site.configure("moved", "moved", "regtest", file);
    let id = confined(&site, &["init", "--config", "made.toml", "--identity", "sealed"]);
    confined(&site, &["check", "--config", "made.toml"]);
    let backup = ["backup", "--config", "made.toml", "--shares", "2", "--threshold", "2", "--out", "shares"];
    let shares = confined(&site, &backup);
    let mut restore = vec!["restore", "--config", "back.toml", "--expect-node-id", &id];
    restore.extend(shares.lines());
    assert_eq!(confined(&site, &restore), id);
    assert_eq!(confined(&site, &["rewrap", "--from", "made.toml", "--to", "moved.toml"]), id);
    assert!(site.path("sealed/seed").exists());

    site.secret("ldk", &[7; 32]);
    let mut import = vec!["import", "--config", "old.toml", "--ldk-seed-file", "ldk"];
    let asked = site.output(&import);
    let imported = String::from_utf8(asked.stdout).unwrap();
    assert!(!verdict.exists() && !site.path("old").exists(), "nothing is made or loaded yet");
    import.extend(["--expect-node-id", imported.trim()]);
    assert_eq!(confined(&site, &import), imported.trim());
}
