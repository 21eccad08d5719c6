//! Tests recovery after the guard was lost or replaced by an old copy.

use std::{fs, path::Path};

use crate::support::{Site, stderr, stdout};

fn copy(from: &Path, to: &Path) {
    let _ = fs::remove_dir_all(to);
    super::look::copy(from, to);
}

#[test]
fn an_old_copy_of_the_guard_is_noticed_and_accepted_only_on_request() {
    let site = Site::new();
    site.init("file");
    let mut running = site.run("file");
    site.announce("file", 1).unwrap();
    running.stop();
    copy(&site.path("file/guard"), &site.path("old"));
    let mut running = site.run("file");
    site.announce("file", 2).unwrap();
    running.stop();
    copy(&site.path("file/guard"), &site.path("newest"));

    copy(&site.path("old"), &site.path("file/guard"));
    site.run_until("file", 503).stop();
    let accept = ["guard", "accept-loss", "--config", "file.toml"];
    let asked = site.output(&accept);
    assert_eq!(asked.status.code(), Some(64));
    for says in ["is not complete", "cannot be undone", "repeat it with --yes"] {
        assert!(stderr(&asked).contains(says), "{says}: {}", stderr(&asked));
    }
    // The newest copy repairs it.
    copy(&site.path("newest"), &site.path("file/guard"));
    site.run("file").stop();

    copy(&site.path("old"), &site.path("file/guard"));
    let accepted = site.output(&[&accept[..], &["--yes"]].concat());
    assert!(accepted.status.success() && stdout(&accepted).contains("is usable again"), "{}", stderr(&accepted));
    assert!(stderr(&accepted).contains("holdfast channel list"), "{}", stderr(&accepted));
    let _running = site.run("file");
    site.announce("file", 2).unwrap();
    assert!(site.ok(&["journal", "tail", "--config", "file.toml"]).contains("accept-loss"));
}

#[test]
fn a_lost_guard_is_created_anew_only_on_request() {
    let site = Site::new();
    site.init("file");
    fs::remove_dir_all(site.path("file/guard")).unwrap();
    site.fails(&["run", "--config", "file.toml"], 69, "file/guard: is missing");
    site.fails(&["guard", "accept-loss", "--config", "file.toml"], 64, "is missing or empty");
    site.ok(&["guard", "accept-loss", "--config", "file.toml", "--yes"]);
    drop(site.run("file"));
}
