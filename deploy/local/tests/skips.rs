//! `make test` skips and names the tests that this machine cannot run, except in CI.

use std::{env, os::unix::fs::symlink, process::Command};

#[test]
fn tests_that_need_namespaces_are_skipped_and_named_only_outside_ci() {
    let output = without_namespaces("");
    let (arguments, notes) = output.split_once("NOT RUN").expect("a note about skipped tests");
    for test in ["takeovers::cut_off::", "guard::full::", "database::failover::"] {
        assert!(arguments.contains(&format!("--skip {test}")) && notes.contains(test), "{test}: {output}");
    }
    assert_eq!(without_namespaces("true").trim(), "test --no-fail-fast --");
}

/// Runs test.sh with an `unshare` that fails, and a cargo that only prints its arguments.
fn without_namespaces(ci: &str) -> String {
    let programs = tempfile::tempdir().unwrap();
    symlink("/bin/false", programs.path().join("unshare")).unwrap();
    let output = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/scripts/test.sh"))
        .arg("--")
        .env("PATH", format!("{}:{}", programs.path().display(), env::var("PATH").unwrap()))
        .envs([("CI", ci), ("NEXTEST", "no"), ("CARGO", "echo")])
        .output()
        .unwrap();
    String::from_utf8(output.stdout).unwrap()
}
