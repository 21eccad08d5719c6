//! Tests when the program exits with a code after which systemd starts it again.

use std::{
    fs::{self, File},
    thread,
    time::{Duration, Instant},
};

use rustix::process::{Pid, Signal, kill_process};

use crate::support::{Running, Site, free_port};

#[test]
fn a_new_folder_of_the_cookie_restarts_the_signer_as_soon_as_it_could_start() {
    let site = Site::with_tokens_in("softhsm", &["t"]);
    site.token("signer", "t");
    site.init("signer");
    // The signer may read all of its site.
    let run = tempfile::tempdir().unwrap();
    let folder = run.path().join("bitcoind");
    let cookie = folder.join("cookie");
    let config = fs::read_to_string(site.path("signer.toml")).unwrap();
    let bitcoind = format!("[bitcoind]\nurl = '127.0.0.1:{}'\nlogin_file = {cookie:?}\n", free_port());
    fs::write(site.path("signer.toml"), config + &bitcoind).unwrap();
    let start = || {
        let mut command = site.command(&["run", "--config", "signer.toml"]);
        let running = Running(command.stderr(File::create(site.path("log")).unwrap()).spawn().unwrap());
        until_logged(&site, "signer is up");
        running
    };
    let write_cookie = || {
        fs::create_dir(&folder).unwrap();
        fs::write(&cookie, "user:password").unwrap();
    };
    let exits = |mut running: Running| {
        until_logged(&site, "confinement: start the signer again");
        assert_eq!(running.0.wait().unwrap().code(), Some(69));
    };

    // The signer starts before bitcoind, and outlives a SIGHUP.
    let running = start();
    kill_process(Pid::from_child(&running.0), Signal::HUP).unwrap();
    write_cookie();
    exits(running);

    // bitcoind restarts while the token is away.
    let running = start();
    let [tokens, away] = ["softhsm/tokens", "softhsm/away"].map(|name| site.path(name));
    fs::rename(&tokens, &away).unwrap();
    fs::remove_dir_all(&folder).unwrap();
    write_cookie();
    until_logged(&site, "waits until that is safe");
    fs::rename(&away, &tokens).unwrap();
    exits(running);
}

#[test]
fn a_half_renewed_certificate_is_a_passing_fault_only_for_the_service() {
    let site = Site::new();
    for key in ["signer-s.key", "operator-alice.key"] {
        fs::copy(site.path("replica-r.key"), site.path(key)).unwrap();
    }
    site.fails(&["run", "--config", "file.toml"], 69, "is not the key of");
    assert_eq!(site.operate(&["file"], &["status"]).status.code(), Some(78));
}

fn until_logged(site: &Site, text: &str) {
    let log = || fs::read_to_string(site.path("log")).unwrap();
    let deadline = Instant::now() + Duration::from_secs(60);
    while !log().contains(text) {
        assert!(Instant::now() < deadline, "the log lacks {text:?}: {}", log());
        thread::sleep(Duration::from_millis(20));
    }
}
