//! Tests changing the passphrase and the PIN in place.

use std::{fs, os::unix::fs::MetadataExt};

use crate::support::Site;

#[test]
fn passphrase_and_pin_change_beside_a_running_signer_and_after_an_interruption() {
    for (name, file) in [("file", "file.pass"), ("token", "pin")] {
        let site = Site::with_tokens(&["one"]);
        site.token("token", "one");
        let (id, config) = (site.init(name), format!("{name}.toml"));
        let change = |more: &[&'static str]| [&["change-secret", "--config", config.as_str()], more].concat();
        site.secret("new", b"\n");
        site.fails(&change(&["--new-file", "new"]), 77, "is empty");
        site.fails(&change(&["--new-file", file]), 73, "the same file");

        let mut running = site.run(name);
        site.secret("new", "\u{feff}short\r\n".as_bytes());
        site.mode(file, 0o400);
        site.ok(&change(&["--new-file", "new"]));
        assert_eq!(fs::read(site.path(file)).unwrap(), b"short\n");
        assert_eq!(fs::metadata(site.path(file)).unwrap().mode() & 0o777, 0o400);
        site.announce(name, 1).unwrap();
        running.stop();

        // This leaves what a crash before the last write would.
        site.secret("third", b"the third secret");
        site.ok(&change(&["--old-file", file, "--new-file", "third"]));
        site.fails(&["check", "--config", &config], 77, "wrong");
        site.secret("guess", b"neither of them");
        site.fails(&change(&["--new-file", "guess"]), 77, "wrong");
        site.ok(&change(&["--new-file", "third"]));
        site.is_node(name, &id);

        site.mode(file, 0o600);
        fs::write(site.path(file), "").unwrap();
        site.fails(&["run", "--config", &config], 69, "is empty");
    }
}

#[test]
fn the_daily_check_spends_no_attempt_of_a_pin() {
    let site = Site::with_tokens(&["ours"]);
    site.token("token", "ours");
    site.init("token");
    // A login with this PIN would end with 77.
    site.secret("pin", b"a wrong PIN");
    site.fails(&["check-custody", "--config", "token.toml"], 78, "only AWS and Vault");
}
