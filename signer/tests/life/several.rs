//! Tests several signers of one node: the move to a shared guard and back, joining, pausing, and the journal.

use std::{
    fs,
    process::Command,
    thread,
    time::{Duration, Instant},
};

use bitcoin::{
    hashes::{Hash, sha256},
    secp256k1::PublicKey,
};
use holdfast_postgres::server::Server;
use holdfast_proto::{error::Error, orders::sign_terms, signer::v1, tls::Credentials};
use lightning::util::message_signing;
use tokio::runtime::{self, Runtime};

use crate::support::{MODULE, Site, stderr, stdout};

/// A Postgres server with a database for each node's guard.
pub struct Database {
    server: Server,
    /// On the test's own thread, with which the server ends.
    runtime: Runtime,
}

impl Database {
    pub fn start() -> Self {
        let runtime = runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let server = runtime.block_on(Server::start(&["autovacuum=off"]));
        runtime
            .block_on(async { server.admin().await.batch_execute("CREATE ROLE holdfast_signer LOGIN").await })
            .unwrap();
        Self { server, runtime }
    }

    /// Prepares an empty database, and returns the `[guard]` of a signer's configuration.
    pub fn guard(&self, site: &Site, name: &str) -> String {
        let schema = site.ok(&["guard", "schema"]);
        let prepare = async {
            self.server.admin().await.batch_execute(&format!("CREATE DATABASE {name}")).await?;
            self.server.admin_of(name).await.batch_execute(&schema).await
        };
        self.runtime.block_on(prepare).unwrap();
        format!(
            "[guard]\nbackend = \"postgres\"\n[guard.postgres]\nhost = \"127.0.0.1\"\nport = {}\ndatabase = \"{name}\"\n\
             user = \"holdfast_signer\"\ntls = \"disable\"\ncopies = \"one\"\n",
            self.server.port
        )
    }
}

/// `<name>.toml`: the custody of `file.toml`, with its files in `data_dir`.
fn configure(site: &Site, name: &str, data_dir: &str, guard: &str) {
    let custody = format!(
        "backend = \"file\"\n[custody.file]\npath = \"{data_dir}/file.sealed\"\npassphrase_file = \"file.pass\"\n{guard}"
    );
    site.configure(name, data_dir, "regtest", &custody);
}

/// Follows docs/how-to/high-availability.md#several-signers, and back again.
#[test]
fn a_node_moves_to_two_signers_and_back_to_one() {
    let site = Site::new();
    let id = site.init("file");
    let mut running = site.run("file");
    site.announce("file", 5).unwrap();
    let database = Database::start();
    let guard = database.guard(&site, "node");
    configure(&site, "first", "file", &guard);
    let there = ["guard", "move", "--from", "file.toml", "--to", "first.toml"];
    let refused = site.output(&there);
    assert!(stderr(&refused).contains("another holdfast-signer is using it"), "{}", stderr(&refused));
    running.stop();

    assert!(site.ok(&there).contains("moved the guard, with 0 channels"));
    site.refuses(&["run", "--config", "file.toml"], 69, "the guard was moved to database node on 127.0.0.1");
    site.fails(&["check", "--config", "file.toml"], 78, "the guard was moved to database node");
    assert!(site.ok(&there).contains("already"), "a repeated move");
    site.is_node("first", &id);

    configure(&site, "second", "second", &guard);
    let join = ["join", "--config", "second.toml"];
    site.fails(&join, 66, "second/file.sealed is missing: copy it from another signer");
    fs::create_dir(site.path("second")).unwrap();
    fs::copy(site.path("file/file.sealed"), site.path("second/file.sealed")).unwrap();
    assert_eq!(site.ok(&join), id.to_string());
    assert!(!site.path("second/guard").exists(), "join made a guard");
    site.fails(&join, 73, "never replaced");
    site.is_node("second", &id);

    let (mut first, mut second) = (site.run("first"), site.run("second"));
    assert!(matches!(site.announce("second", 4), Err(Error::StaleTerm { newest: 5 })));
    site.announce("second", 6).unwrap();
    assert!(matches!(site.announce("first", 5), Err(Error::StaleTerm { newest: 6 })));

    // Either signer pauses both, and a signer that is unavailable does not matter.
    second.kill();
    let paused = site.operate(&["second", "first"], &["pause"]);
    assert!(paused.status.success(), "{}", stderr(&paused));
    let mut second = site.run("second");
    let status = site.operate(&["first", "second"], &["status"]);
    assert!(status.status.success() && stdout(&status).contains("by alice"), "{}", stdout(&status));
    assert!(site.operate(&["second"], &["resume"]).status.success());
    let limited = site.operate(&["second"], &["limits", "set", "--daily-allowance", "7000sat"]);
    assert!(stdout(&limited).contains("7000sat"), "{}", stderr(&limited));
    let revoked = site.operate(&["second"], &["revoke", "replica/r"]);
    assert!(stdout(&revoked).contains("New certificates with this name are refused as well"), "{}", stderr(&revoked));
    assert!(matches!(site.announce("first", 7), Err(Error::Refused { rule, .. }) if rule.name() == "identity"));
    assert!(site.operate(&["first"], &["revoke", "replica/r", "--undo"]).status.success());
    let limits = site.operate(&["first"], &["limits", "show"]);
    assert!(stdout(&limits).contains("7000sat"), "{}", stderr(&limits));

    // The journal is readable while the signers run, at both.
    for name in ["first", "second"] {
        let config = format!("{name}.toml");
        let journal = |command: &[&str]| site.ok(&[&["journal"], command, &["--config", &config]].concat());
        let newest = journal(&["tail", "-n", "3"]);
        let count = |call: &str| newest.lines().filter(|line| line.contains(call)).count();
        // Nobody waits for the entry of a refusal, so it may come last.
        assert_eq!((count("set-revoked"), count("REFUSED by identity")), (2, 1), "{newest}");
        let refused = journal(&["tail", "--refused", "-n", "1", "--json"]);
        let refused: serde_json::Value = serde_json::from_str(&refused).unwrap();
        assert_eq!((&refused["call"], &refused["rule"]), (&"announce-term".into(), &"identity".into()));
        let since = refused["commit"].to_string();
        let exported = journal(&["export", "--since", &since]);
        assert!(exported.lines().count() < 3 && !exported.contains("announce-term"), "{exported}");
        assert!(journal(&["export"]).lines().next().unwrap().contains("guard-arrives"));
        let verified = journal(&["verify"]);
        assert!(verified.contains("every page is authentic") && verified.contains("before"), "{verified}");
    }

    second.stop();
    first.stop();
    let back = ["guard", "move", "--from", "first.toml", "--to", "file.toml"];
    assert!(site.ok(&back).contains("moved the guard"));
    site.refuses(&["run", "--config", "second.toml"], 69, "the guard was moved to");
    let _alone = site.run("file");
    assert!(matches!(site.announce("file", 5), Err(Error::StaleTerm { newest: 6 })));
    let journal = site.ok(&["journal", "export", "--config", "file.toml"]);
    let calls = ["announce-term", "guard-leaves", "guard-arrives"];
    assert!(calls.iter().all(|call| journal.contains(call)) && !journal.contains("set-pause"), "{journal}");
    site.ok(&["journal", "verify", "--config", "file.toml"]);
}

#[test]
fn only_the_nodes_own_keys_can_join() {
    let site = Site::new();
    let database = Database::start();
    let guard = database.guard(&site, "node");
    configure(&site, "first", "first", &guard);
    configure(&site, "empty", "empty", &database.guard(&site, "empty"));
    site.file("other", "other", "file");
    let join = |name: &'static str| ["join", "--config", name];

    site.fails(&join("other.toml"), 78, "has no shared guard");
    site.init("first");
    site.init("other");
    configure(&site, "second", "second", &guard);
    fs::create_dir(site.path("second")).unwrap();
    // Another node's seed, behind the right passphrase or not.
    fs::copy(site.path("other/file.sealed"), site.path("second/file.sealed")).unwrap();
    site.fails(&join("second.toml"), 77, "belongs to node");

    fs::create_dir(site.path("empty")).unwrap();
    fs::copy(site.path("first/file.sealed"), site.path("empty/file.sealed")).unwrap();
    site.fails(&join("empty.toml"), 69, "is empty");
    assert!(!site.path("second/node_id").exists() && !site.path("empty/node_id").exists());
}

/// The same token serves both signers, as a network HSM would.
#[test]
fn signers_can_share_a_token() {
    let (site, database) = (Site::with_tokens(&["one"]), Database::start());
    let id = prepare_two_with_tokens(&site, &database);
    let mut first = site.run("first");
    assert_eq!(site.ok(&["join", "--config", "second.toml"]), id.to_string());
    let _second = site.run("second");
    patiently(|| site.announce("first", 2)).unwrap();
    assert_eq!(patiently(|| site.announce("second", 1)), Err(Error::StaleTerm { newest: 2 }));
    let keys = prove_keys(&site, "first", &id);
    assert_eq!(prove_keys(&site, "second", &id), keys);
    first.kill();
    assert_eq!(prove_keys(&site, "second", &id), keys);
}

#[test]
fn a_cloned_token_can_join_and_another_one_cannot() {
    let (mut site, database) = (Site::with_tokens(&["one"]), Database::start());
    let id = prepare_two_with_tokens(&site, &database);
    assert!(Command::new("cp").arg("-a").args([site.path("tokens"), site.path("clone")]).status().unwrap().success());
    fs::write(site.path("clone.conf"), format!("directories.tokendir = {}\n", site.path("clone").display())).unwrap();
    let mut first = site.run("first");
    let join = ["join", "--config", "second.toml"];

    // The same label and PIN, but the keys of another node.
    let other = Site::with_tokens(&["one"]);
    other.token("other", "one");
    other.init("other");
    site.environment = vec![("SOFTHSM2_CONF".into(), other.path("softhsm2.conf").display().to_string())];
    site.refuses(&join, 69, "the PKCS#11 token shows no private key");
    assert!(!site.path("second/node_id").exists());

    site.environment = vec![("SOFTHSM2_CONF".into(), site.path("clone.conf").display().to_string())];
    assert_eq!(site.ok(&join), id.to_string());
    let _second = site.run("second");
    patiently(|| site.announce("first", 2)).unwrap();
    let keys = prove_keys(&site, "first", &id);
    first.kill();
    fs::remove_dir_all(site.path("tokens")).unwrap();
    assert_eq!(prove_keys(&site, "second", &id), keys);
}

/// Creates a node at the signer `first`, and brings `second` what it needs to join.
fn prepare_two_with_tokens(site: &Site, database: &Database) -> PublicKey {
    let guard = database.guard(site, "node");
    let custody = format!(
        "backend = \"pkcs11\"\n[custody.pkcs11]\nmodule = \"{MODULE}\"\n\
         token = \"pkcs11:token=one\"\npin_file = \"pin\"\n{guard}"
    );
    ["first", "second"].iter().for_each(|name| site.configure(name, name, "regtest", &custody));
    let id = site.init("first");
    site.fails(&["join", "--config", "second.toml"], 66, "second/seed.sealed is missing");
    fs::create_dir(site.path("second")).unwrap();
    fs::copy(site.path("first/seed.sealed"), site.path("second/seed.sealed")).unwrap();
    id
}

/// Checks that a signer's token signs as the node, in term 2. Returns the wallet's keys, which derive from the seed.
fn prove_keys(site: &Site, name: &str, id: &PublicKey) -> String {
    let [certificate, key, ca] = ["operator-alice.pem", "operator-alice.key", "ca.pem"].map(|file| site.path(file));
    let operator = Credentials::load(&certificate, &key, &ca).unwrap();
    let terms = v1::Order { message_hash: sha256::Hash::hash(b"hello").to_byte_array().to_vec(), ..Default::default() };
    let order = sign_terms(&operator, &id.serialize(), Duration::from_secs(600), terms).unwrap();
    let request = v1::SignMessageRequest { term: 2, message: b"hello".to_vec(), order: Some(order) };
    let signed = patiently(|| site.ask(name, async |mut signer| signer.sign_message(request.clone()).await)).unwrap();
    assert!(message_signing::verify(b"hello", &signed.signature, id));
    let info =
        patiently(|| site.ask(name, async |mut signer| signer.get_node_info(v1::GetNodeInfoRequest {}).await)).unwrap();
    assert!(info.identity_in_token);
    info.wallet_descriptor
}

/// Repeats a call as a replica does. On a busy machine, a signer gives up on its guard or its token after a few seconds.
pub fn patiently<T>(call: impl Fn() -> Result<T, Error>) -> Result<T, Error> {
    let deadline = Instant::now() + Duration::from_secs(60);
    loop {
        match call() {
            Err(Error::Unavailable { .. }) if Instant::now() < deadline => thread::sleep(Duration::from_millis(100)),
            answer => return answer,
        }
    }
}
