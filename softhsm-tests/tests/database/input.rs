//! The scripts refuse bad input, and say what to do. These tests start no server.

use std::{fs, os::unix::fs::PermissionsExt, path::Path, process::Output};

use holdfast_softhsm_tests::cluster::{assert_refused, script, succeed};

const THREE: &str = "127.0.0.2 127.0.0.3 127.0.0.4";

#[test]
fn prepare_refuses_bad_input() {
    let folder = tempfile::tempdir().unwrap();
    let prepare = |arguments: &str| run("prepare.sh", folder.path(), arguments);
    fs::write(folder.path().join("s3.conf"), "repo1-type=s3\nsecret\n").unwrap();
    for (arguments, code, message) in [
        ("--out out --archive /a a b c", 64, "pass --for node or --for guard"),
        ("--for node --archive /a a b c", 64, "pass --out"),
        ("--for node --out out a b c", 64, "pass --archive"),
        ("--for node --out out --archive", 64, "--archive needs a value"),
        ("--for node --out out --archive a a b c", 64, "pass an absolute path"),
        ("--for node --out out --archive /a a b", 64, "pass --voter"),
        ("--for node --out out --archive /a a b A", 64, "named twice"),
        ("--for node --out out --archive /a a b c:5432", 64, "without a port"),
        ("--for node --out out --archive /a a b 127.0.0.256", 64, "no DNS name or IPv4 address"),
        ("--for node --out out --archive /a --ports 5432,5432,2379,2380 a b c", 64, "four different ports"),
        ("--for node --out out --archive /a --ports 5432,70000,2379,2380 a b c", 64, "four different ports"),
        ("--for node --out out --archive-settings none a b c", 66, "cannot read none"),
        ("--for node --out out --archive-settings s3.conf a b c", 78, "line 2 of s3.conf is not"),
        ("--for node --out . --archive /a a b c", 73, "is not empty"),
    ] {
        assert_refused(&prepare(arguments), code, message);
    }
    assert!(!folder.path().join("out").exists());
    succeed(prepare("--for node --out out --archive /a a b c")).unwrap();
    assert_refused(&prepare("--for node --out out --archive /a a b d"), 78, "belongs to other machines");
    assert_eq!(fs::metadata(folder.path().join("out")).unwrap().permissions().mode() & 0o077, 0);
}

#[test]
fn setup_refuses_the_wrong_folder() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path();
    for (out, purpose) in [("node", "node"), ("other", "node"), ("guard", "guard")] {
        succeed(run("prepare.sh", path, &format!("--for {purpose} --voter --out {out} --archive /a {THREE}"))).unwrap();
    }
    let voter = fs::read_dir(path.join("node/voter")).unwrap().map(|entry| entry.unwrap().file_name());
    assert!(voter.into_iter().all(|name| name != "postgres.password" && name != "archive.conf"));
    // With its data in place, `setup.sh` does not ask the other machines about this one.
    fs::create_dir_all(path.join("root/var/lib/holdfast-postgres/etcd/data/member")).unwrap();
    let setup = |arguments: &str| run("setup.sh", path, &format!("--root {}/root {arguments}", path.display()));
    assert_refused(&setup("node"), 66, "one machine's whole folder");
    assert_refused(&setup("--restore guard/guard-1"), 64, "lacks the guard's newest signatures");
    succeed(setup("node/voter")).unwrap();
    for other in ["node/db-1", "other/voter", "guard/voter"] {
        assert_refused(&setup(other), 78, "was set up with another folder");
    }
    // A later authority is accepted, even after skipped steps. An earlier one is not.
    fs::rename(path.join("node/voter"), path.join("outdated")).unwrap();
    for step in 1..=3 {
        let arguments = format!("--for node --voter --out node --archive /a --authority-step {step} {THREE}");
        succeed(run("prepare.sh", path, &arguments)).unwrap();
    }
    succeed(setup("node/voter")).unwrap();
    assert_refused(&setup("outdated"), 78, "was set up with another folder");
}

fn run(name: &str, folder: &Path, arguments: &str) -> Output {
    script(name).current_dir(folder).args(arguments.split(' ')).output().unwrap()
}
