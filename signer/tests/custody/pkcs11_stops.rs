//! Tests how the program ends while it uses a token.

use std::{
    fs,
    os::unix::process::ExitStatusExt,
    thread,
    time::{Duration, Instant},
};

use rustix::process::{Pid, Signal, kill_process};

use super::suite::wait_for;
use crate::support::{Running, Site, compile};

/// `signer.toml`, with keys in a token behind `wrapper.c`.
fn wrapped() -> Site {
    let site = Site::with_tokens(&["one"]);
    compile("custody/wrapper.c", &site.path("softhsm-wrapper.so"));
    configure(&site, "signer", "");
    site.init("signer");
    site
}

fn configure(site: &Site, name: &str, more: &str) {
    let module = site.path("softhsm-wrapper.so");
    let token = format!("module = {module:?}\ntoken = 'pkcs11:token=one'\npin_file = 'pin'\nlabel = '{name}'\n{more}");
    site.configure(name, name, "regtest", &format!("backend = 'pkcs11'\n[custody.pkcs11]\n{token}"));
}

/// Starts the program with these options of `env`, and sends it `signal` in the middle of its login.
fn signal_during_login(site: &Site, options: &str, command: &str, signal: Signal) -> Running {
    for file in ["hang-login", "logins", "logins-done"] {
        fs::write(site.path(file), "").unwrap();
    }
    let mut program = site.program("env", &[options, env!("CARGO_BIN_EXE_holdfast-signer")]);
    let running = Running::start(program.args(command.split(' ')));
    wait_for("the login", || !fs::read(site.path("logins")).unwrap().is_empty());
    kill_process(Pid::from_child(&running.0), signal).unwrap();
    fs::remove_file(site.path("hang-login")).unwrap();
    running
}

#[test]
fn a_signal_takes_effect_after_the_login() {
    let site = wrapped();
    configure(&site, "new", "");
    for (command, signal) in [
        ("run --config signer.toml", Signal::TERM),
        ("check --config signer.toml", Signal::INT),
        ("pins --config signer.toml", Signal::QUIT),
        ("init --config new.toml", Signal::HUP),
    ] {
        let status = signal_during_login(&site, "--default-signal", command, signal).0.wait().unwrap();
        assert!(!fs::read(site.path("logins-done")).unwrap().is_empty(), "{command} ended in its login");
        // On a busy machine, the command may get further before the thread for signals runs.
        assert!(status.signal() == Some(signal.as_raw()) || status.success(), "{command}: {status}");
    }
    assert!(site.path("new/seed.sealed").exists(), "`init` has left keys without their sealed seed");

    let mut under_nohup = signal_during_login(&site, "--ignore-signal=HUP", "run --config signer.toml", Signal::HUP);
    site.wait_until("signer", &mut under_nohup, 200, "");
    under_nohup.stop();
}

#[test]
fn an_interrupted_init_leaves_a_signer_that_starts() {
    let site = wrapped();
    configure(&site, "new", "");
    signal_during_login(&site, "--default-signal", "init --config new.toml", Signal::INT).0.wait().unwrap();
    site.ok(&["check", "--config", "new.toml"]);
}

#[test]
fn an_interrupted_change_of_the_pin_leaves_a_signer_that_starts() {
    let site = wrapped();
    for round in 0..5 {
        site.secret("new", format!("PIN number {round}").as_bytes());
        let command = "change-secret --config signer.toml --new-file new";
        signal_during_login(&site, "--default-signal", command, Signal::INT).0.wait().unwrap();
        site.ok(&["check", "--config", "signer.toml"]);
    }
}

#[test]
fn no_command_uses_softhsm_during_the_login_of_another() {
    let site = wrapped();
    configure(&site, "signer", "timeout_ms = 60000");
    configure(&site, "other", "");
    site.secret("new", b"the new PIN");
    for file in ["hang-login", "logins"] {
        fs::write(site.path(file), "").unwrap();
    }
    let check = ["check", "--config", "signer.toml"];
    let change = ["change-secret", "--config", "signer.toml", "--new-file", "new"];
    let mut holder = Running::start(&mut site.command(&check));
    wait_for("the login", || !fs::read(site.path("logins")).unwrap().is_empty());
    let began = Instant::now();
    let others = [&check[..], &change, &["init", "--config", "other.toml"]];
    for mut other in others.map(|args| Running::start(&mut site.command(args))) {
        while other.0.try_wait().unwrap().is_none() {
            assert_eq!(fs::read(site.path("logins")).unwrap().len(), 1, "two logins overlap");
            assert!(began.elapsed() < Duration::from_secs(50), "it waits for good");
            thread::sleep(Duration::from_millis(20));
        }
        assert_eq!(other.0.wait().unwrap().code(), Some(69));
        assert!(other.log().contains("another process holds the lock"));
    }

    holder.0.kill().unwrap();
    holder.0.wait().unwrap();
    fs::remove_file(site.path("hang-login")).unwrap();
    site.ok(&change);
    site.ok(&check);
}

#[test]
fn the_old_pin_stays_in_its_file_unless_the_token_has_stored_the_new_one() {
    let site = wrapped();
    site.secret("new", b"the new PIN");
    fs::write(site.path("forget-pin"), "").unwrap();
    site.refuses(&["change-secret", "--config", "signer.toml", "--new-file", "new"], 69, "keep both PINs");
    site.ok(&["check", "--config", "signer.toml"]);
}

#[test]
fn an_interrupted_move_into_a_token_is_completed() {
    let site = wrapped();
    let id = site.init("file");
    configure(&site, "new", "");
    let mut rewrap =
        signal_during_login(&site, "--default-signal", "rewrap --from file.toml --to new.toml", Signal::INT);
    rewrap.0.wait().unwrap();
    assert!(rewrap.log().contains("mv file/guard new/guard"));
    fs::rename(site.path("file/guard"), site.path("new/guard")).unwrap();
    site.is_node("new", &id);
}

#[test]
fn a_token_that_fails_to_describe_its_mechanisms_is_unavailable() {
    let site = wrapped();
    for (code, exit, says) in [("30", 69, "DeviceError"), ("70", 77, "lacks CKM_ECDSA")] {
        fs::write(site.path("fail-info"), code).unwrap();
        site.refuses(&["run", "--config", "signer.toml"], exit, says);
    }
}

/// An unplugged token has no device file, and a stopped daemon has no socket.
#[test]
fn a_missing_device_file_is_no_permanent_error() {
    let site = Site::new();
    for (path, exit) in [("/dev/holdfast-test-token", 69), ("/run/holdfast-test-token", 69), ("misspelt", 78)] {
        configure(&site, "signer", &format!("[confinement]\nread_paths = ['{path}']"));
        site.fails(&["run", "--config", "signer.toml"], exit, "no such file or folder");
    }
}

#[test]
fn the_error_for_a_damaged_softhsm_token_names_the_remedy() {
    let site = Site::with_tokens(&["one"]);
    site.token("signer", "one");
    let id = site.init("signer");
    let file = fs::read_dir(site.path("tokens")).unwrap().next().unwrap().unwrap().path().join("token.object");
    let copy = fs::read(&file).unwrap();
    fs::write(&file, "").unwrap();
    site.fails(&["run", "--config", "signer.toml"], 69, "restore its folder from your copy");
    fs::write(&file, copy).unwrap();
    site.is_node("signer", &id);
}

/// It waits for the next self-test and then for 240 timeouts, which takes five minutes.
#[test]
fn a_signer_whose_library_stays_stuck_exits_to_be_started_again() {
    let site = wrapped();
    // The login at the start has the same limit, and a busy machine needs much of it.
    configure(&site, "signer", "timeout_ms = 1000\n");
    let mut running = site.run("signer");
    fs::write(site.path("stuck"), "").unwrap();
    let began = Instant::now();
    while running.0.try_wait().unwrap().is_none() {
        assert!(began.elapsed() < Duration::from_secs(600), "{}", running.log());
        thread::sleep(Duration::from_millis(100));
    }
    assert!(began.elapsed() >= Duration::from_secs(240));
    assert_eq!(running.0.wait().unwrap().code(), Some(69));
    assert!(running.log().contains("the PKCS#11 token's library is stuck in a call"));
}
