//! Tests `recover` with what can be left of a signer. The deployment tests follow the money.

use std::fs;

use crate::support::Site;

/// Lets a replica use the guard, and returns the paths of two shares.
fn used_and_backed_up(site: &Site, name: &str) -> [String; 2] {
    let mut running = site.run(name);
    site.announce(name, 7).unwrap();
    running.stop();
    site.ok(&["backup", "--config", &format!("{name}.toml"), "--shares", "2", "--threshold", "2", "--out", "shares"]);
    let shares = fs::read_dir(site.path("shares")).unwrap().map(|share| share.unwrap().path().display().to_string());
    shares.collect::<Vec<_>>().try_into().unwrap()
}

/// Like [`Site::fails`], but opening the guard may write to its files.
#[track_caller]
fn refused(site: &Site, args: &[&str], code: i32, says: &str) {
    let files = || site.files().into_iter().filter(|(path, _)| !path.parent().unwrap().ends_with("guard"));
    let before = files();
    site.refuses(args, code, says);
    assert!(before.eq(files()), "{args:?} made or changed a file");
}

#[test]
fn a_lost_passphrase_costs_no_channel() {
    let site = Site::new();
    let id = site.init("file");
    let [a, b] = used_and_backed_up(&site, "file");
    std::fs::remove_file(site.path("file.pass")).unwrap();
    refused(&site, &["recover", "--config", "file.toml", &a, &b, "--yes"], 69, "write a new one into that file");
    site.secret("file.pass", b"a new one");
    site.fails(&["recover", "--config", "file.toml"], 77, "name the shares");
    refused(&site, &["recover", "--config", "file.toml", &a, &b], 64, "not confirmed");
    assert!(site.ok(&["recover", "--config", "file.toml", &a, &b, "--yes"]).contains("can continue"));
    site.is_node("file", &id);
    assert!(!site.ok(&["journal", "tail", "--config", "file.toml"]).contains("accept-loss"));

    site.file("other", "other", "seed");
    site.init("other");
    let foreign = ["recover", "--config", "other.toml", &a, &b, "--yes", "--expect-node-id", &id.to_string()];
    site.fails(&foreign, 65, "a signer of another node");
}

#[test]
fn p8_a_node_id_is_given_up_only_on_request_and_only_without_its_token() {
    let site = Site::with_tokens(&["one", "spare"]);
    site.token("token", "one");
    let id = site.init("token");
    let ([a, b], expected) = (used_and_backed_up(&site, "token"), id.to_string());
    let recover = ["recover", "--config", "token.toml", &a, &b, "--yes", "--expect-node-id", &expected];
    let as_another = [&recover[..], &["--as-another-node"]].concat();
    site.fails(&as_another, 64, "still has the node key");

    fs::remove_file(site.path("token/seed.sealed")).unwrap();
    refused(&site, &as_another, 77, &format!("is node {id}"));
    site.ok(&recover);
    site.is_node("token", &id);

    site.token("token", "spare");
    refused(&site, &recover, 77, "--as-another-node");
    for _ in 0..2 {
        assert!(site.ok(&as_another).contains("`holdfast-signer rescue` closes"));
    }
    let checked = site.ok(&["check", "--config", "token.toml"]);
    assert!(checked.contains("newest term 7") && !checked.contains(&expected), "{checked}");
}
