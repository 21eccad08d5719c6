//! Tests the confined program with SoftHSM.

use std::{fs, process::Command};

use crate::support::{Site, succeeds};

/// The certificates and the token have folders of their own, so that access to one does not open the other.
fn with_token() -> Site {
    let site = Site::with_tokens_in("softhsm", &["t"]);
    site.token("signer", "t");
    fs::create_dir(site.path("certificates")).unwrap();
    let mut config = fs::read_to_string(site.path("signer.toml")).unwrap();
    for file in ["signer-s.pem", "signer-s.key", "ca.pem"] {
        let moved = format!("certificates/{file}");
        fs::rename(site.path(file), site.path(&moved)).unwrap();
        config = config.replace(file, &moved);
    }
    fs::write(site.path("signer.toml"), config).unwrap();
    site.init("signer");
    site
}

/// P7 under confinement: reconnecting to the token needs nothing that is forbidden.
#[test]
fn a_confined_signer_finds_its_token_again() {
    let site = with_token();
    let mut running = site.run("signer");
    let (tokens, away) = (site.path("softhsm/tokens"), site.path("softhsm/away"));
    fs::rename(&tokens, &away).unwrap();
    site.wait_until("signer", &mut running, 503, "");
    // Restored from a backup: other files of the same names.
    succeeds(Command::new("cp").arg("-a").args([&away, &tokens]));
    fs::remove_dir_all(&away).unwrap();
    site.wait_until("signer", &mut running, 200, "");
}

#[test]
fn every_thread_is_confined_and_the_keys_are_locked() {
    let site = with_token();
    let mut running = site.run("signer");
    let field = |status: &str, name: &str| {
        let value = status.lines().find_map(|line| line.strip_prefix(name)?.split_whitespace().next());
        value.unwrap_or_else(|| panic!("no {name} in {status}")).to_owned()
    };
    let threads: Vec<_> = fs::read_dir(format!("/proc/{}/task", running.0.id())).unwrap().map(Result::unwrap).collect();
    assert!(threads.len() > 3, "only {} threads", threads.len());
    // A container has filters of its own.
    let inherited: u32 = field(&fs::read_to_string("/proc/self/status").unwrap(), "Seccomp_filters:").parse().unwrap();
    for thread in threads {
        let status = fs::read_to_string(thread.path().join("status")).unwrap();
        // One filter is from `confine`, the other from `seal`.
        let values = ["Seccomp:", "Seccomp_filters:", "NoNewPrivs:"].map(|name| field(&status, name));
        assert_eq!(values, [2, inherited + 2, 1].map(|value| value.to_string()), "{status}");
    }
    let locked: u64 = field(&running.proc("status"), "VmLck:").parse().unwrap();
    assert!(locked >= 32, "only {locked} kB are locked");
    running.stop();
    let log = running.log();
    assert!(log.contains("confined") && !log.contains("NOT CONFINED"), "{log}");
}

/// Runs the signer without CAP_IPC_LOCK, and with a limit that is too low.
#[test]
fn keys_that_cannot_be_locked_are_not_loaded() {
    let site = with_token();
    let mut command = site.program("setpriv", &[]);
    command.args(["--inh-caps=-all", "--bounding-set=-ipc_lock", "--", "prlimit", "--memlock=8192:8192", "--"]);
    let signer = site.command(&["run", "--config", "signer.toml"]);
    let output = command.arg(signer.get_program()).args(signer.get_args()).output().unwrap();
    let said = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(69), "{said}");
    assert!(said.contains("LimitMEMLOCK"), "{said}");
}
