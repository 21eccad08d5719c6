//! Tests moving a seed to another key or another backend.

use std::fs;

use crate::support::{Site, stderr, stdout};

fn rewrap<'a>(from: &'a str, to: &'a str) -> [&'a str; 5] {
    ["rewrap", "--from", from, "--to", to]
}

/// `run` fails while the guard is still with the source.
fn waits_for_its_guard(site: &Site, name: &str) {
    site.fails(&["run", "--config", &format!("{name}.toml")], 69, &format!("{name}/guard: is missing"));
}

#[test]
fn a_seed_moves_to_another_passphrase_and_its_guard_moves_with_it() {
    let site = Site::new();
    let id = site.init("file");
    site.file("new", "new", "seed");
    let moved = site.output(&rewrap("file.toml", "new.toml"));
    assert!(moved.status.success(), "{}", stderr(&moved));
    assert_eq!(stdout(&moved), id.to_string());
    for says in ["stop the signer", "mv file/guard new/guard", "retire the source", "file.sealed", "file.pass"] {
        assert!(stderr(&moved).contains(says), "{says}: {}", stderr(&moved));
    }
    // The source is unchanged. The target has everything but the guard, because there must be only one.
    site.is_node("file", &id);
    assert!(!site.path("new/guard").exists());
    waits_for_its_guard(&site, "new");

    fs::rename(site.path("file/guard"), site.path("new/guard")).unwrap();
    site.is_node("new", &id);
    drop(site.run("new"));
    waits_for_its_guard(&site, "file");
}

/// If both configurations share a data directory, there is no guard to move.
#[test]
fn a_seed_moves_within_its_data_directory() {
    let site = Site::new();
    let id = site.init("file");
    site.file("new", "file", "second");
    let moved = site.output(&["rewrap", "--from", "file.toml", "--to", "new.toml"]);
    assert!(moved.status.success() && !stderr(&moved).contains("mv "), "{}", stderr(&moved));
    site.is_node("file", &id);
    fs::remove_file(site.path("file/file.sealed")).unwrap();
    site.is_node("new", &id);
}

#[test]
fn a_seed_goes_into_a_token_and_comes_back() {
    let site = Site::with_tokens(&["one", "two"]);
    let id = site.init("file");
    let config = holdfast_signer::config::SignerConfig::load(&site.path("file.toml")).unwrap();
    let custody = holdfast_signer::custody::open(&config.custody, config.network, &config.data_dir, &id).unwrap();
    let seed = custody.unseal().unwrap();
    site.token("first", "one");
    site.token("second", "two");
    site.file("last", "last", "seed");
    for (from, to) in [("file", "first"), ("first", "second"), ("second", "last")] {
        let moved = site.output(&rewrap(&format!("{from}.toml"), &format!("{to}.toml")));
        assert!(moved.status.success(), "{from} to {to}: {}", stderr(&moved));
        fs::rename(site.path(&format!("{from}/guard")), site.path(&format!("{to}/guard"))).unwrap();
        site.is_node(to, &id);
    }
    assert_eq!(site.files_with(&[seed.as_slice()]), Vec::<String>::new(), "the seed in the clear");
}

#[test]
fn an_identity_that_was_made_in_a_token_stays_there() {
    let site = Site::with_tokens(&["one"]);
    site.token("token", "one");
    let id = site.init("token");
    site.fails(&rewrap("token.toml", "file.toml"), 77, "was made in a PKCS#11 token and cannot leave it");
    assert!(!site.path("file").exists());
    site.is_node("token", &id);
}

#[test]
fn mismatched_configurations_change_nothing() {
    let site = Site::new();
    site.file("new", "new", "seed");
    site.fails(&rewrap("file.toml", "new.toml"), 66, "run `holdfast-signer init` first");
    let id = site.init("file");
    site.fails(&["rewrap", "--from", "file.toml"], 64, "--to");
    site.fails(&rewrap("file.toml", "none.toml"), 66, "none.toml");
    site.fails(&rewrap("file.toml", "file.toml"), 77, "never replaced");

    site.configure(
        "elsewhere",
        "elsewhere",
        "signet",
        "backend = \"file\"\n[custody.file]\npath = \"elsewhere/seed\"\npassphrase_file = \"new.pass\"\n",
    );
    site.fails(&rewrap("file.toml", "elsewhere.toml"), 78, "signet");

    site.file("taken", "taken", "seed");
    site.init("taken");
    site.fails(&rewrap("file.toml", "taken.toml"), 73, "never replaced");

    let passphrase = fs::read(site.path("new.pass")).unwrap();
    site.mode("new.pass", 0o644);
    site.fails(&rewrap("file.toml", "new.toml"), 77, "stays in use");
    site.mode("new.pass", 0o600);
    site.secret("file.pass", b"another");
    site.fails(&rewrap("file.toml", "new.toml"), 77, "the passphrase is wrong");
    site.secret("file.pass", b"the passphrase of file\n");
    assert!(!site.path("new/seed.sealed").exists() && !site.path("new/node_id").exists());

    site.secret("new.pass", &passphrase);
    site.ok(&rewrap("file.toml", "new.toml"));
    site.is_node("file", &id);
}

#[test]
fn a_seed_moves_in_place_beside_a_running_signer() {
    let site = Site::with_tokens(&["one"]);
    site.token("token", "one");
    site.file("first", "token", "seed");
    site.file("last", "token", "seed");
    let id = site.init("first");
    let in_place = |from, to| [&rewrap(from, to)[..], &["--in-place"]].concat();
    site.fails(&in_place("first.toml", "file.toml"), 78, "the same data_dir");
    site.mode("last.pass", 0o644);
    site.fails(&in_place("first.toml", "last.toml"), 77, "stays in use");
    site.mode("last.pass", 0o600);

    let mut running = site.run("first");
    let said = stderr(&site.output(&in_place("first.toml", "token.toml")));
    assert!(said.contains("remove token/seed.sealed.old-1; its passphrase"), "{said}");
    site.announce("first", 7).unwrap();
    running.stop();
    site.run("token").stop();
    site.ok(&in_place("token.toml", "last.toml"));
    site.is_node("last", &id);
    fs::rename(site.path("token/seed.sealed.old-1"), site.path("token/seed.sealed")).unwrap();
    site.is_node("first", &id);

    // The token still has the key of the first move.
    site.ok(&in_place("first.toml", "token.toml"));
    site.is_node("token", &id);
}

#[test]
fn the_removal_list_follows_a_link_and_warns_of_a_shared_passphrase() {
    let site = Site::new();
    site.file("first", "data", "seed");
    site.file("next", "data", "seed");
    let id = site.init("first");
    fs::rename(site.path("data/seed.sealed"), site.path("linked")).unwrap();
    std::os::unix::fs::symlink("../linked", site.path("data/seed.sealed")).unwrap();
    let said = stderr(&site.output(&["rewrap", "--in-place", "--from", "first.toml", "--to", "next.toml"]));
    assert!(said.contains("/linked; ") && said.contains("first.pass, if nothing else uses it"), "{said}");
    fs::remove_file(site.path("linked")).unwrap();
    site.is_node("next", &id);
}

#[test]
fn a_passphrase_that_the_target_needs_is_not_listed_for_removal() {
    let site = Site::new();
    site.file("first", "data", "seed");
    site.init("first");
    let said = stderr(&site.output(&["rewrap", "--in-place", "--from", "first.toml", "--to", "./first.toml"]));
    assert!(said.contains("seed.sealed.old-1") && !said.contains("first.pass"), "{said}");

    // `install.sh --move-seed` names a temporary copy.
    site.file("next", "data", "seed");
    fs::copy(site.path("first.pass"), site.path("next.pass")).unwrap();
    let said = stderr(&site.output(&["rewrap", "--in-place", "--from", "first.toml", "--to", "next.toml"]));
    assert!(said.contains("seed.sealed.old-2") && !said.contains("first.pass"), "{said}");
}

/// `install.sh --move-seed` repeats the command if it was stopped before it installed the new configuration.
#[test]
fn a_move_in_place_can_be_repeated() {
    let site = Site::with_tokens(&["one", "two"]);
    site.token("token", "one");
    let token = fs::read_to_string(site.path("token.toml")).unwrap();
    fs::write(site.path("other.toml"), token.replace("token=one", "token=two")).unwrap();
    site.file("first", "token", "seed");
    site.file("last", "token", "seed");
    let id = site.init("first");
    let in_place = |from, to| [&rewrap(from, to)[..], &["--in-place"]].concat();
    for (from, to) in [("first.toml", "token.toml"), ("token.toml", "other.toml"), ("other.toml", "last.toml")] {
        site.ok(&in_place(from, to));
        let before = site.files();
        let again = site.output(&in_place(from, to));
        assert!(again.status.success() && stderr(&again).contains("has moved already"), "{}", stderr(&again));
        assert!(site.files() == before);
    }
    site.fails(&in_place("first.toml", "token.toml"), 77, "the passphrase is wrong");
    site.is_node("last", &id);
}
