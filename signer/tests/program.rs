//! Tests the program as operators and service managers see it: real processes, exit codes, signals.

use std::{
    fs,
    io::Write,
    net::TcpListener,
    os::{fd::OwnedFd, unix::net::UnixStream},
    process::Output,
};

use holdfast_proto::error::Error;
use rustix::process::{Pid, Resource, Rlimit, prlimit};

use crate::support::{Running, Site, stderr, succeeds};

const RUN: &[&str] = &["run", "--config", "file.toml"];

fn status_as(site: &Site, who: &str) -> Output {
    let (endpoint, cert, key) = (site.address("file", "listen"), format!("{who}.pem"), format!("{who}.key"));
    site.output(&["status", "--signer", &endpoint, "--cert", &cert, "--key", &key, "--ca", "ca.pem", "--json"])
}

#[test]
fn init_run_status_and_a_graceful_shutdown() {
    let site = Site::new();
    let node_id = site.init("file").to_string();
    assert_eq!(fs::read_to_string(site.path("file/node_id")).unwrap().trim(), node_id);

    let mut running = site.run("file");
    let status = status_as(&site, "operator-alice");
    assert!(status.status.success(), "{}", stderr(&status));
    let status: serde_json::Value = serde_json::from_slice(&status.stdout).unwrap();
    assert_eq!(status["node_id"], node_id);
    assert_eq!((&status["ready"], &status["custody"]), (&true.into(), &"file".into()));
    assert_eq!(site.get("file", "localhost", "/livez").unwrap().0, 200);
    assert!(site.get("file", "localhost", "/metrics").unwrap().1.contains("\nholdfast_signer_ready 1\n"));
    let rebound = |path| site.get("file", "evil.example", path).unwrap().0;
    assert_eq!((rebound("/metrics"), rebound("/readyz"), rebound("/livez")), (421, 200, 200));

    running.stop();
    let log = running.log();
    assert!(log.contains(&node_id) && !log.contains("the passphrase of file"), "{log}");
    let gone = status_as(&site, "operator-alice");
    assert_eq!(gone.status.code(), Some(69), "{}", stderr(&gone));
}

/// Stderr is a full socket, as it is when journald hangs.
#[test]
fn a_signer_whose_log_is_not_read_starts_answers_and_stops() {
    let site = Site::new();
    site.init("file");
    let (mut log, _reader) = UnixStream::pair().unwrap();
    log.set_nonblocking(true).unwrap();
    while log.write_all(b"unread\n").is_ok() {}
    log.set_nonblocking(false).unwrap();
    let mut running = Running(site.command(RUN).stderr(OwnedFd::from(log)).spawn().unwrap());
    site.wait_until("file", &mut running, 200, "");
    assert_eq!(site.announce("file", 1), Ok(1));
    running.stop();
}

/// The kernel refuses every write to a file, as a disk that is full or broken would.
#[test]
fn a_guard_that_cannot_write_is_not_ready_and_is_again_when_it_can() {
    let site = Site::new();
    site.init("file");
    // Without the trap, a write beyond the limit ends the process.
    let trap = ["-c", "trap '' XFSZ; exec \"$@\"", "sh", env!("CARGO_BIN_EXE_holdfast-signer")];
    let mut running = Running::start(site.program("sh", &trap).args(RUN));
    site.wait_until("file", &mut running, 200, "");
    site.announce("file", 1).unwrap();
    let signer = Some(Pid::from_child(&running.0));
    let limit = |current| prlimit(signer, Resource::Fsize, Rlimit { current, maximum: None }).unwrap();
    limit(Some(0));
    assert!(matches!(site.announce("file", 2), Err(Error::Unavailable { .. })));
    site.wait_until("file", &mut running, 503, "guard store: ");
    assert!(matches!(site.announce("file", 2), Err(Error::Unavailable { .. })));

    limit(None);
    site.wait_until("file", &mut running, 200, "");
    assert_eq!(site.announce("file", 2), Ok(2));
    running.kill();
    let _again = site.run("file");
    assert_eq!(site.announce("file", 1), Err(Error::StaleTerm { newest: 2 }));
}

#[test]
fn the_process_gives_up_dumps_and_privileges() {
    let site = Site::new();
    site.init("file");
    let running = site.run("file");
    let limits = running.proc("limits");
    let core = limits.lines().find(|line| line.starts_with("Max core file size")).unwrap();
    assert_eq!(core.split_whitespace().skip(4).take(2).collect::<Vec<_>>(), ["0", "0"]);
    let status = running.proc("status");
    assert!(status.lines().any(|line| line.split_whitespace().eq(["NoNewPrivs:", "1"])), "{status}");
}

/// P8: only `init` creates anything, and it never replaces anything.
#[test]
fn absent_is_not_empty_and_present_is_not_replaced() {
    let site = Site::new();
    let run = || site.output(RUN);
    let init = || site.output(&["init", "--config", "file.toml"]);

    fails(run(), 66, "run `holdfast-signer init` first");
    let node_id = site.init("file").to_string();
    for kept in ["file/node_id", "file/guard", "file/file.sealed"] {
        let away = site.path("away");
        fs::rename(site.path(kept), &away).unwrap();
        let code = if kept == "file/node_id" { 66 } else { 69 };
        fails(run(), code, kept);
        assert!(!site.path(kept).exists(), "run made {kept}");
        assert!(!init().status.success(), "init over what is there but {kept}");
        // If the second `init` had continued, it would have left its own file.
        let _ = fs::remove_file(site.path(kept));
        fs::rename(&away, site.path(kept)).unwrap();
    }
    fails(init(), 73, "never replaced");

    let other = "0279be667ef9dcbbac55a06295ce870b07029bfcdb2dce28d959f2815b16f81798";
    fs::write(site.path("file/node_id"), other).unwrap();
    fails(run(), 77, "belongs to node");
    fs::write(site.path("file/node_id"), node_id).unwrap();
    drop(site.run("file"));
}

#[test]
fn failures_have_an_exit_code_and_one_line() {
    let site = Site::new();
    // Without Landlock, `make` sets this variable, and any such variable makes the default file optional.
    let unconfigured = site.command(&["run"]).env_remove("HOLDFAST_SIGNER__CONFINEMENT__REQUIRE").output().unwrap();
    fails(unconfigured, 66, "/etc/holdfast/signer.toml");
    fails(site.output(&["run", "--config", "none.toml"]), 66, "none.toml");
    let good = fs::read_to_string(site.path("file.toml")).unwrap();
    let with = |config: &str| {
        fs::write(site.path("file.toml"), config).unwrap();
        site.output(RUN)
    };
    fails(with(&format!("lisen = 1\n{good}")), 78, "lisen");
    fails(with(&good.replace("signer-s", "replica-r")), 78, "needs a certificate with role signer");
    fs::write(site.path("file.toml"), &good).unwrap();
    site.init("file");
    fs::write(site.path("file.pass"), "wrong\n").unwrap();
    fails(with(&good), 77, "the passphrase is wrong");
    fs::write(site.path("file.pass"), "the passphrase of file\n").unwrap();

    let occupied = TcpListener::bind(site.address("file", "listen")).unwrap();
    fails(with(&good), 69, "listening on");
    drop(occupied);

    let _running = site.run("file");
    // A signer's own certificate does not permit an operator's call.
    let refused = status_as(&site, "signer-s");
    assert_eq!(refused.status.code(), Some(77), "{}", stderr(&refused));
}

fn fails(output: Output, code: i32, says: &str) {
    let stderr = stderr(&output);
    assert_eq!(output.status.code(), Some(code), "{stderr}");
    assert!(stderr.contains(says), "{says}: {stderr}");
}

#[test]
fn commands_find_the_signers_through_the_variables_of_holdfast() {
    let site = Site::new();
    let node_id = site.init("file").to_string();
    let _running = site.run("file");
    let ours = site.address("file", "listen");
    let status = |signers: &str, options: &[&str]| {
        let files = [
            ("HOLDFAST_CERT", "operator-alice.pem"),
            ("HOLDFAST_KEY", "operator-alice.key"),
            ("HOLDFAST_CA", "ca.pem"),
        ];
        let mut command = site.command(&["status", "--json"]);
        succeeds(command.args(options).envs(files).env("HOLDFAST_SIGNERS", signers)).matches(&node_id).count()
    };
    assert_eq!(status(&format!("{ours}, {}", ours.replace("127.0.0.1", "localhost")), &[]), 2);
    assert_eq!(status("127.0.0.1:1", &["--signer", &ours]), 1, "the option overrides the variable");
}
