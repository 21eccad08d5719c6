//! Runs the tests in `disk_watch.py` with Patroni's Python. They start no server.

use std::{path::Path, process::Command};

use holdfast_softhsm_tests::cluster::{script, succeed};

#[test]
fn p7_p10_a_primary_resigns_only_if_its_disk_alone_keeps_failing() {
    let patroni = succeed(script("../local/scripts/patroni.sh").output().unwrap()).unwrap();
    let mut python = Command::new(Path::new(patroni.trim()).join("bin/python"));
    python.env("PYTHONPATH", concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/postgres"));
    python.args(["-B", concat!(env!("CARGO_MANIFEST_DIR"), "/tests/database/disk_watch.py")]);
    succeed(python.output().unwrap()).unwrap();
}
