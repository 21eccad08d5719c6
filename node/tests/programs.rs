//! Runs the program as a service manager would.

use std::process::{Command, Output};

use holdfast_config::COMMENTED_DEFAULT;
use holdfast_proto::{identity::Role, pki};

fn node(args: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_holdfast-node")).args(args).output().unwrap()
}

fn stderr(output: &Output) -> String {
    String::from_utf8(output.stderr.clone()).unwrap()
}

#[test]
fn the_printed_configuration_is_the_documented_one() {
    let printed = node(&["config"]);
    assert!(printed.status.success());
    assert_eq!(String::from_utf8(printed.stdout).unwrap(), COMMENTED_DEFAULT);
}

#[test]
fn a_bad_configuration_exits_with_78_and_names_the_mistake() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("node.toml");
    let path = file.to_str().unwrap();
    let missing = node(&["run", "--config", path]);
    assert_eq!(missing.status.code(), Some(66));
    assert!(stderr(&missing).contains(path));

    std::fs::write(&file, COMMENTED_DEFAULT.replace("network = ", "netwrok = ")).unwrap();
    let typo = node(&["run", "--config", path]);
    assert_eq!(typo.status.code(), Some(78));
    assert!(stderr(&typo).contains("netwrok"), "{}", stderr(&typo));

    // This one parses, but its certificate does not exist.
    std::fs::write(&file, configuration(&[])).unwrap();
    let no_certificate = node(&["run", "--config", path]);
    assert_eq!(no_certificate.status.code(), Some(78));
    assert!(stderr(&no_certificate).contains("replica-a.pem"), "{}", stderr(&no_certificate));
}

#[test]
fn a_file_that_another_service_may_still_write_exits_with_69() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("node.toml");
    for (url_file, exit) in [("/run/holdfast-test/postgres.url", 69), ("/misspelt/postgres.url", 78)] {
        let key = format!("\nurl_file = {url_file:?}");
        std::fs::write(&file, configuration(&[("\n# url_file = \"postgres.url\"", &key)])).unwrap();
        let output = node(&["run", "--config", file.to_str().unwrap()]);
        assert!(stderr(&output).contains(url_file), "{}", stderr(&output));
        assert_eq!(output.status.code(), Some(exit));
    }
    assert_eq!(node(&["run", "--config", "/run/holdfast-test/node.toml"]).status.code(), Some(69));
}

/// The default with these changes, for a Postgres that needs neither a password nor TLS.
fn configuration(changes: &[(&str, &str)]) -> String {
    let mut text = COMMENTED_DEFAULT.replace("/etc/holdfast/", "");
    let local = [
        ("\npassword_file = ", "\n#password_file = "),
        ("\nca_file = ", "\n#ca_file = "),
        ("\n#tls = \"require\"", "\ntls = \"disable\""),
        ("\nhost = \"db.example\"", "\nhost = \"127.0.0.1\""),
    ];
    for (from, to) in local.iter().chain(changes) {
        assert!(text.contains(from), "{from}");
        text = text.replacen(from, to, 1);
    }
    text
}

/// Returns the peer port that was in use, and what the replica has said.
fn run_with_taken_port(alias: &str) -> (String, Output) {
    let dir = tempfile::tempdir().unwrap();
    pki::init(dir.path(), "example").unwrap();
    pki::issue(dir.path(), Role::Replica, "a", &dir.path().join("tls"), pki::LEAF_LIFETIME).unwrap();
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let taken = listener.local_addr().unwrap().to_string();
    let file = dir.path().join("node.toml");
    let text = configuration(&[
        ("#listen = \"0.0.0.0:9735\"", &format!("listen = \"{taken}\"")),
        ("listen = \"0.0.0.0:9736\"", "listen = \"127.0.0.1:0\""),
        ("# advertise = ", "advertise = "),
        ("#alias = \"holdfast\"", &format!("alias = \"{alias}\"")),
        ("listen = \"127.0.0.1:9737\"", "listen = \"127.0.0.1:0\""),
    ]);
    std::fs::write(&file, text).unwrap();
    // Postgres, the signer and bitcoind are not running. Without this error, the replica would wait for them for ever.
    let program = env!("CARGO_BIN_EXE_holdfast-node");
    (taken, Command::new("timeout").args(["20", program, "run", "--config"]).arg(&file).output().unwrap())
}

/// Only the leader needs the port, but a replica that cannot bind it must not take the lead from one that can.
#[test]
fn a_replica_whose_peer_port_is_in_use_ends_before_it_contends_for_the_lead() {
    let (taken, ended) = run_with_taken_port("shop");
    assert_eq!(ended.status.code(), Some(69), "{}", stderr(&ended));
    let said = format!("cannot listen for peers on {taken}: Address already in use");
    assert!(stderr(&ended).contains(&said) && !stderr(&ended).contains("alias"), "{}", stderr(&ended));
}

#[test]
fn an_alias_that_other_nodes_may_refuse_gets_only_a_warning() {
    let said = stderr(&run_with_taken_port("a\u{200d}b").1);
    assert!(said.contains("alias: character 2 is U+200D") && said.contains("cannot listen for peers"), "{said}");
}

#[test]
fn a_usage_error_exits_with_64() {
    assert_eq!(node(&["lead"]).status.code(), Some(64));
}
