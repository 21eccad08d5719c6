//! Tests what a new node on `bitcoin` needs before it takes money, and what its health listener shows to others.

use std::{
    fs,
    io::{Read, Write},
    net::TcpStream,
    thread,
    time::{Duration, Instant},
};

use holdfast_proto::signer::v1::GetNodeInfoRequest;

use crate::support::{Site, stderr};

const WITHOUT: [&str; 2] = ["--without-roles", "--without-watchtower"];
const BACKUP: [&str; 9] = ["backup", "--config", "file.toml", "--shares", "2", "--threshold", "2", "--out", "shares"];

fn edit(site: &Site, name: &str, from: &str, to: &str) {
    let path = site.path(&format!("{name}.toml"));
    let text = fs::read_to_string(&path).unwrap();
    assert!(text.contains(from), "{text}");
    fs::write(path, text.replace(from, to)).unwrap();
}

fn on_bitcoin() -> Site {
    let site = Site::new();
    edit(&site, "file", "regtest", "bitcoin");
    site
}

fn init(more: &[&'static str]) -> Vec<&'static str> {
    [&["init", "--config", "file.toml"][..], more].concat()
}

fn lacks_backup(site: &Site, name: &str) -> bool {
    site.ask(name, async |mut signer| signer.get_node_info(GetNodeInfoRequest {}).await).unwrap().seed_lacks_backup
}

fn await_backup(site: &Site) {
    let deadline = Instant::now() + Duration::from_secs(60);
    while lacks_backup(site, "file") {
        assert!(Instant::now() < deadline, "the signer has not noticed the backup");
        thread::sleep(Duration::from_millis(25));
    }
}

#[test]
fn a_new_node_on_bitcoin_needs_a_choice_about_roles_and_about_the_watchtower() {
    let site = on_bitcoin();
    site.fails(&init(&WITHOUT[1..]), 78, "--without-roles");
    site.fails(&init(&WITHOUT[..1]), 78, "--without-watchtower");
    edit(&site, "file", "[tls]", "operators = ['alice']\n[tls]");
    site.fails(&init(&WITHOUT[1..]), 78, "--without-roles");
    edit(&site, "file", "[tls]", "approvers = ['alice']\n[bitcoind]\nurl = '127.0.0.1:1'\nlogin_file = 'login'\n[tls]");
    site.ok(&init(&[]));
}

#[test]
fn a_new_seed_lacks_a_backup_until_its_shares_exist_and_a_restored_one_never_does() {
    let site = on_bitcoin();
    let node_id = site.ok(&init(&WITHOUT));
    let warns = || stderr(&site.output(&["reserve", "address", "--config", "file.toml"])).contains("no backup");
    let mut running = site.run("file");
    assert!(lacks_backup(&site, "file") && warns());
    let shares = site.ok(&BACKUP);
    await_backup(&site);
    assert!(!warns());

    // The guard remembers it, so another signer of the node would know it too.
    running.stop();
    fs::remove_file(site.path("file/seed-backup")).unwrap();
    let _running = site.run("file");
    assert!(!lacks_backup(&site, "file"));

    // A recovery asks for no choice.
    site.file("new", "new", "seed");
    edit(&site, "new", "regtest", "bitcoin");
    let restore = ["restore", "--config", "new.toml", "--expect-node-id", &node_id];
    site.ok(&restore.into_iter().chain(shares.lines()).collect::<Vec<_>>());
    let _restored = site.run("new");
    assert!(!lacks_backup(&site, "new"));
}

#[test]
fn an_operator_can_say_that_the_seed_is_kept_elsewhere_while_no_signer_runs() {
    let site = on_bitcoin();
    site.ok(&init(&WITHOUT));
    site.fails(&BACKUP[..3], 64, "--shares");
    site.fails(&BACKUP[..5], 64, "--threshold");
    site.fails(&[&BACKUP[..], &["--kept-elsewhere"]].concat(), 64, "cannot be used with");
    site.ok(&["backup", "--config", "file.toml", "--kept-elsewhere"]);
    let _running = site.run("file");
    await_backup(&site);
}

#[test]
fn other_machines_see_amounts_only_with_the_signers_token_and_every_alert_still_has_its_metrics() {
    let site = Site::new();
    site.init("file");
    let address = site.address("file", "health_listen");
    edit(&site, "file", &address, &address.replace("127.0.0.1", "0.0.0.0"));
    site.secret("signer-health.token", b"the token of the signers\n");
    site.secret("node-health.token", b"the token of the replicas\n");
    let _running = site.run("file");
    let metrics = |token: &str| {
        let (mut stream, mut answer) = (TcpStream::connect(&address).unwrap(), String::new());
        write!(stream, "GET /metrics HTTP/1.1\r\nhost: localhost\r\nauthorization: Bearer {token}\r\n\r\n").unwrap();
        stream.read_to_string(&mut answer).unwrap();
        answer
    };
    assert!(metrics("the token of the signers").contains("\nholdfast_signer_limit_sat{"));
    let open = metrics("the token of the replicas");
    assert!(!open.contains("_sat"), "{open}");
    for name in ["limit_used_ratio{", "allowance_used_ratio 0", "fees_high 0", "reserve_enough 0", "ready 1"] {
        assert!(open.contains(&format!("\nholdfast_signer_{name}")), "{name}: {open}");
    }
}
