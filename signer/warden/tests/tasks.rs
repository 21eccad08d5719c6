//! A life without a shell.

use std::{
    fs,
    os::unix::net::UnixDatagram,
    process::{Command, Stdio},
};

use holdfast_postgres::server::reserve_address;

use crate::site::{IMAGE, Site, ok, refused, until};

#[test]
fn an_administrator_with_one_approver_too_few_gets_no_share_and_loosens_nothing() {
    let site = Site::new();
    let (machine, _) = site.node("one");
    for task in ["backup", "rescue", "accept-loss", "reset-chain", "withdraw-reserve"] {
        machine.request(&[task]);
        site.approve(&["ann", "ann", "admin"], "task", &[]);
        refused(machine.call("run", &["task", "--out", "out"]), 77, "1 of 2 approvals: ask ben, cat");
    }
    // Nor with the quorum's votes on another task.
    let with_one_vote = fs::read_to_string(site.path("task")).unwrap();
    machine.request(&["backup"]);
    site.approve(&["ben", "cat"], "task", &[]);
    let approved = fs::read_to_string(site.path("task")).unwrap();
    fs::write(site.path("mixed"), with_one_vote + approved.split_once('\n').unwrap().1).unwrap();
    refused(machine.call("run", &["mixed", "--out", "out"]), 77, "1 of 2 approvals");
    assert_eq!(fs::read_dir(site.path("out")).unwrap().count(), 0);

    let raise = machine.at_signer(&["signer", "limits", "set", "--daily-allowance", "9000000sat"]);
    assert!(!raise.status.success(), "{raise:?}");
    let shown = ok(machine.at_signer(&["signer", "limits", "show", "--json"]));
    assert_eq!(serde_json::from_str::<serde_json::Value>(&shown).unwrap()["daily_allowance_sat"], 1_250_000);
    assert!(ok(machine.at_signer(&["order", "list"])).contains("allowance"));
}

#[test]
fn a_task_counts_once_and_only_on_its_machine_until_that_restarts() {
    let site = Site::new();
    let (machine, node_id) = site.node("one");
    assert_eq!(machine.state()["disk"], "new in this boot");
    ok(machine.carry_out(&["backup"]));
    assert!(ok(site.run("ben", &["sealed", "approve", "task", "--yes"])).contains(&node_id));
    refused(machine.call("run", &["task", "--out", "again"]), 77, "each counts once");
    refused(site.machine("other").call("run", &["task"]), 77, "for another machine");
    drop(machine);

    let machine = site.boot("one", IMAGE, &["generation:1", "state:opened"]);
    assert_eq!(machine.running_node(), node_id, "it starts with no person");
    assert_eq!(machine.state()["disk"], "from an earlier boot");
    refused(machine.call("run", &["task", "--out", "again"]), 77, "has restarted since");
}

#[test]
fn operators_read_the_journal_and_renew_the_certificate_while_the_signer_runs() {
    let site = Site::new();
    let (machine, node_id) = site.node("one");
    ok(machine.at_signer(&["signer", "pause"]));
    assert!(ok(machine.call("show", &["journal"])).contains("\"call\":\"set-pause\""));
    assert!(ok(machine.call("show", &["journal-check"])).contains("every page is authentic"));
    refused(machine.call("show", &["journal", "--since=--config=other"]), 64, "must be like");
    assert!(ok(machine.call("show", &["pins"])).contains(&node_id));
    assert!(ok(machine.call("show", &["reserve-address"])).starts_with("bcrt1"));

    let certificate = || fs::read(site.path("one/secrets/pem")).unwrap();
    let before = certificate();
    machine.certify();
    assert_ne!(certificate(), before);
    ok(machine.at_signer(&["signer", "limits", "show"]));
    assert_eq!(ok(machine.call("show", &["log"])).matches("signer is up").count(), 1);
}

#[test]
fn p10_a_signer_that_reports_a_hang_is_started_again() {
    let site = Site::new();
    let (machine, node_id) = site.node("one");
    UnixDatagram::unbound().unwrap().send_to(b"WATCHDOG=trigger\n", site.path("one/scratch/notify")).unwrap();
    until("the second start", || (machine.console().matches("signer is up").count() == 2).then_some(()));
    assert!(machine.console().contains("the signer hangs"));
    assert_eq!(machine.running_node(), node_id);
}

#[test]
fn a_signer_whose_guard_is_lost_says_why_and_runs_again_after_the_quorum_has_accepted_that() {
    let site = Site::new();
    let (machine, node_id) = site.node("one");
    drop(machine);
    fs::remove_dir_all(site.path("one/node/guard")).unwrap();
    let machine = site.boot("one", IMAGE, &["generation:1", "state:opened"]);
    until("the cause", || ok(machine.call("show", &["log"])).contains("is missing").then_some(()));
    assert!(machine.state()["node_id"].is_null());
    assert!(ok(machine.carry_out(&["accept-loss"])).contains("usable again"));
    assert_eq!(machine.running_node(), node_id);
    assert!(ok(machine.at_signer(&["policy", "show"])).contains("approvals = 2"));
}

#[test]
fn the_signer_stops_for_a_rescue_and_for_a_reset_of_the_chain() {
    let (mut site, rpc) = (Site::new(), reserve_address());
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/../../deploy/local/scripts/bitcoind.sh");
    let found = ok(Command::new(script).stderr(Stdio::inherit()).output().unwrap());
    let mut bitcoind = site
        .command("setpriv")
        .args(["--pdeathsig", "KILL", found.trim(), "-regtest", "-listen=0", "-dnsseed=0"])
        .args(["-datadir=.", "-printtoconsole=0", &format!("-rpcport={}", rpc.port())])
        .spawn()
        .unwrap();
    until("bitcoind", || site.path("regtest/.cookie").exists().then_some(()));
    site.more = format!("[bitcoind]\nurl = \"{rpc}\"\nlogin_file = \"regtest/.cookie\"\n");
    let (machine, node_id) = site.node("one");
    let runs = || machine.console().matches("signer is up").count();

    let reset = until("bitcoind to answer", || {
        Some(machine.carry_out(&["reset-chain", "--from-block", "0"])).filter(|it| it.status.code() != Some(69))
    });
    assert!(ok(reset).contains("the signers are at block 0"));
    assert_eq!(machine.running_node(), node_id);
    let before = runs();
    refused(
        machine.carry_out(&["rescue", "--to", "bcrt1qw508d6qejxtdg4y5r3zarvary0c5xw7kygt080"]),
        77,
        "rules.destinations",
    );
    assert!(ok(machine.carry_out(&["rescue"])).contains("have no UTXOs now"));
    assert!(ok(machine.carry_out(&["withdraw-reserve"])).contains("no free confirmed UTXO"));
    assert_eq!(machine.running_node(), node_id);
    assert!(runs() > before);
    bitcoind.kill().and_then(|()| bitcoind.wait()).unwrap();
}
