//! Tests operators' commands on a guard in Postgres, with real programs.

use std::{
    fs,
    io::Write,
    process::{Command, Stdio},
};

use holdfast_postgres::server::Server;
use holdfast_signer::guard::{Copies, PostgresStore};
use serde_json::Value;

use super::fresh::{Postgres, guard, postgres, wait};
use crate::support::{Site, stderr};

impl Postgres {
    /// Adds the guard to the configuration `<name>.toml`.
    fn configure(&self, site: &Site, name: &str) {
        let path = site.path(&format!("{name}.toml"));
        let text = fs::read_to_string(&path).unwrap();
        let guard = format!(
            "[guard]\nbackend = \"postgres\"\n[guard.postgres]\nhost = \"localhost\"\nport = {}\ndatabase = \"postgres\"\n\
             user = \"holdfast_signer\"\npassword_file = \"database.pass\"\ntls = \"disable\"\ncopies = \"one\"\n",
            self.server.port
        );
        fs::write(path, text + &guard).unwrap();
        site.secret("database.pass", b"unused\n");
    }
}

#[test]
fn a_confined_signer_runs_with_its_guard_in_postgres() {
    let (postgres, site) = (postgres(), Site::new());
    postgres.configure(&site, "file");
    // A failed attempt leaves nothing behind.
    site.mode("file.pass", 0o644);
    site.fails(&["init", "--config", "file.toml"], 77, "chmod 600");
    site.mode("file.pass", 0o600);

    let id = site.init("file");
    let running = site.run("file");
    let report: Value = serde_json::from_str(&site.ok(&["check", "--config", "file.toml", "--json"])).unwrap();
    assert_eq!(report["node_id"], id.to_string());
    assert!(
        site.ok(&["list", "--config", "file.toml"])
            .contains(&format!("database postgres on localhost:{}", postgres.server.port))
    );
    assert!(!site.path("file/guard").exists());
    drop(running);

    // Another node cannot take the guard, and its records are never assumed to be empty (P8).
    site.file("other", "other", "seed");
    postgres.configure(&site, "other");
    site.fails(&["init", "--config", "other.toml"], 69, "already has the guard of a node");
    let admin = wait(postgres.server.admin());
    wait(admin.batch_execute("TRUNCATE guard.journal, guard.record")).unwrap();
    site.fails(&["run", "--config", "file.toml"], 69, "is empty");
}

/// Runs the commands of docs/how-to/postgres.md.
#[test]
fn the_documented_commands_prepare_a_database() {
    let page = fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/how-to/postgres.md")).unwrap();
    let (_, block) = page[page.find("### On any other Postgres").unwrap()..].split_once("```sh\n").unwrap();
    let (commands, _) = block.split_once("```").unwrap();
    let server = wait(Server::start(&[]));
    let programs = std::path::Path::new(env!("CARGO_BIN_EXE_holdfast-signer")).parent().unwrap();
    // Without a terminal, `createuser` reads the password from its input.
    let mut shell = Command::new("setsid")
        .args(["--wait", "sh", "-e", "-c", commands])
        .env("PATH", format!("{}:{}", programs.display(), std::env::var("PATH").unwrap()))
        .env("PGHOST", "127.0.0.1")
        .env("PGPORT", server.port.to_string())
        .env("PGUSER", "holdfast")
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    shell.stdin.take().unwrap().write_all(b"secret\nsecret\n").unwrap();
    let output = shell.wait_with_output().unwrap();
    assert!(output.status.success(), "{}", stderr(&output));
    PostgresStore::create(&guard(server.config_of("holdfast_guard"), Copies::One)).map(drop).unwrap();
}
