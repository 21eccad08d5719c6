//! Servers as other people run them: behind a pooler, without a superuser, on Aurora, or with settings that change.

use std::process::{Child, Command, Stdio};
use std::time::Duration;

use holdfast_model::{Batch, Store};
use holdfast_postgres::server::{reserve_address, set};
use holdfast_postgres::{Purpose, Session};
use holdfast_store::postgres::{Copies, PgConfig, PgReader, PgServer, PgTls, SERVER_CERTIFICATE, ServerFacts};
use tokio::time::{sleep, timeout};

use crate::server::{Pair, Server, open, until};

const SOON: Duration = Duration::from_secs(20);

#[tokio::test(flavor = "multi_thread")]
async fn p2_with_copies_no_commit_counts_that_one_machine_could_lose() {
    let pair = Pair::of(Server::start(&[]).await).await;
    let admin = pair.primary.admin().await;
    let config = PgConfig { copies: Some(Copies::Standby), ..pair.config() };
    let (_leadership, store) = open(&config).await;
    let reader = PgReader::new(config.clone());
    let retries = || store.stats().retries.load(std::sync::atomic::Ordering::Relaxed);
    let batch = Batch::default();
    for (name, bad, good) in [("synchronous_standby_names", "", "*"), ("fsync", "off", "on")] {
        store.commit(&batch).await.unwrap();
        assert_eq!(reader.durability().await.unwrap().lack(Copies::Standby, "postgres"), None);
        set(&admin, name, bad).await;
        until(&admin, &format!("SELECT current_setting('{name}') = '{bad}'")).await;
        // A new session, so that all older ones have had the signal too.
        until(&pair.primary.admin().await, &format!("SELECT current_setting('{name}') = '{bad}'")).await;
        let (before, mut commit) = (retries(), store.commit(&batch));
        let refused_twice = async {
            while retries() < before + 2 {
                sleep(Duration::from_millis(5)).await;
            }
        };
        tokio::select! {
            _ = &mut commit => panic!("confirmed with {name} = {bad}"),
            refused = timeout(SOON, refused_twice) => refused.unwrap(),
        }
        let why = reader.durability().await.unwrap().lack(Copies::Standby, "postgres").unwrap();
        assert!(why.contains(name), "{why}");
        set(&admin, name, good).await;
        timeout(SOON, commit).await.unwrap().unwrap();
    }
    until(&pair.standby.admin().await, "SELECT sequence = 4 FROM holdfast.last_batch").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn p2_a_reload_cannot_lower_synchronous_commit() {
    let server = Server::quick().await;
    let purpose = Purpose { name: "test", settings: "", reads_standby: false };
    let session = Session::connect(&server.config(), purpose).await.unwrap();
    let admin = server.admin().await;
    set(&admin, "synchronous_commit", "off").await;
    set(&admin, "work_mem", "5MB").await;
    until(&session.client, "SELECT current_setting('work_mem') = '5MB'").await;
    assert_eq!(session.client.query_one("SHOW synchronous_commit", &[]).await.unwrap().get::<_, &str>(0), "on");
}

/// Aurora cannot run here. These two functions behave as its manual says.
#[tokio::test(flavor = "multi_thread")]
async fn a_server_that_hides_its_log_serves_the_node() {
    let server = Server::quick().await;
    let managed = PgConfig { copies: Some(Copies::Managed), ..server.config() };
    let reader = PgReader::new(managed.clone());
    let why = reader.durability().await.unwrap().lack(Copies::Managed, "postgres").unwrap();
    assert!(why.contains("fsync"), "only Aurora keeps a commit without fsync: {why}");

    let aurora = "ALTER FUNCTION pg_catalog.pg_current_wal_lsn RENAME TO hidden;
        CREATE FUNCTION pg_catalog.pg_current_wal_lsn() RETURNS pg_lsn LANGUAGE plpgsql AS $$ BEGIN RAISE 'no'; END $$;
        CREATE FUNCTION pg_catalog.aurora_version() RETURNS text RETURN '15.4.0'";
    server.admin().await.batch_execute(aurora).await.unwrap();
    assert_eq!(reader.durability().await.unwrap().lack(Copies::Managed, "postgres"), None);
    let (_leadership, store) = open(&managed).await;
    store.commit(&Batch::default()).await.unwrap();
    assert_eq!(PgReader::new(server.config()).leadership(0).await.unwrap().term, 1);
    let config = server.config();
    assert!(!ServerFacts::of(&config.servers[0], &config).await.unwrap().archive_fails);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_archive_that_is_turned_off_does_not_fail() {
    let mut server = Server::quick().await;
    let config = server.config();
    let archive_fails = async || ServerFacts::of(&config.servers[0], &config).await.unwrap().archive_fails;
    let admin = server.admin().await;
    set(&admin, "archive_command", "false").await;
    set(&admin, "archive_mode", "on").await;
    server.crash();
    server.launch().await;
    let admin = server.admin().await;
    admin.batch_execute("CREATE TABLE written (); SELECT pg_switch_wal()").await.unwrap();
    until(&admin, "SELECT failed_count > 0 FROM pg_stat_archiver").await;
    assert!(archive_fails().await);

    set(&admin, "archive_command", "").await;
    set(&admin, "archive_mode", "off").await;
    // Unlike a crash, this keeps the statistics.
    assert!(server.command("pg_ctl").args(["stop", "--pgdata=data"]).output().unwrap().status.success());
    server.crash();
    server.launch().await;
    until(&server.admin().await, "SELECT failed_count > 0 FROM pg_stat_archiver").await;
    assert!(!archive_fails().await);
}

#[tokio::test(flavor = "multi_thread")]
async fn pgbouncer_is_refused_by_name() {
    let server = Server::quick().await;
    // Without the second setting, PgBouncer refuses our session's settings. With it, it drops them silently.
    for (mode, ignored) in [("session", ""), ("session", "options"), ("transaction", "options")] {
        let (_pooler, config) = PgBouncer::start(&server, mode, ignored);
        let refusal = async {
            loop {
                match PgReader::new(config.clone()).database_bytes().await.unwrap_err().to_string() {
                    why if why.contains("Connection refused") => sleep(Duration::from_millis(20)).await,
                    why => break why,
                }
            }
        };
        let why = timeout(SOON, refusal).await.unwrap();
        assert!(why.contains("PgBouncer") && why.contains("connect to Postgres itself"), "{mode} {ignored}: {why}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_certificate_from_openssls_defaults_is_refused_with_a_command_that_makes_a_good_one() {
    let mut server = Server::quick().await;
    let files = server.folder().join("made");
    std::fs::create_dir(&files).unwrap();
    for (setting, file) in [("ssl_cert_file", "server.crt"), ("ssl_key_file", "server.key")] {
        let sql = format!("ALTER SYSTEM SET {setting} = '{}'", server.folder().join(file).display());
        server.admin().await.batch_execute(&sql).await.unwrap();
    }
    let mut serve = async |script: &str, ca: &str| {
        let made = Command::new("sh").args(["-ec", script]).current_dir(&files).output().unwrap();
        assert!(made.status.success(), "{script}: {}", String::from_utf8_lossy(&made.stderr));
        for file in ["server.crt", "server.key"] {
            server.write_for_postgres(file, &std::fs::read_to_string(files.join(file)).unwrap());
        }
        server.admin().await.batch_execute("ALTER SYSTEM SET ssl = on").await.unwrap();
        server.crash();
        server.launch().await;
        let config = PgConfig {
            servers: vec![PgServer { host: "localhost".into(), port: server.port }],
            tls: PgTls::Require { ca_file: files.join(ca) },
            ..server.config()
        };
        ServerFacts::of(&config.servers[0], &config).await.map(drop)
    };
    let new = "openssl req -new -nodes -subj /CN=localhost -keyout server.key";

    let why = serve(&format!("{new} -x509 -out server.crt"), "server.crt").await.unwrap_err();
    assert!(why.starts_with(&format!("{SERVER_CERTIFICATE} is a CA certificate")), "{why}");

    let without_extensions = format!(
        "openssl req -new -nodes -x509 -subj /CN=root -keyout ca.key -out ca.crt
         {new} | openssl x509 -req -CA ca.crt -CAkey ca.key -out server.crt"
    );
    let why = serve(&without_extensions, "ca.crt").await.unwrap_err();
    assert!(why.split_once(':').unwrap().0.contains("subjectAltName"), "{why}");

    let advice: Vec<_> = why.split('`').map(|part| part.replace("HOST", "localhost")).collect();
    assert_eq!(serve(&advice[1], "server.crt").await, Ok(()));
    assert_eq!(serve(&format!("{} {}", advice[1], advice[3]), "ca.crt").await, Ok(()));
}

struct PgBouncer(Child);

impl PgBouncer {
    fn start(server: &Server, mode: &str, ignored: &str) -> (Self, PgConfig) {
        let port = reserve_address().port();
        let settings = format!(
            "[databases]\npostgres = host=127.0.0.1 port={} user=holdfast\n[pgbouncer]\nlisten_addr = 127.0.0.1\n\
             listen_port = {port}\nunix_socket_dir =\nauth_type = any\npool_mode = {mode}\n\
             ignore_startup_parameters = {ignored}\n",
            server.port
        );
        server.write_for_postgres("pgbouncer.ini", &settings);
        let mut command = server.command("/usr/bin/env");
        let process = command.args(["pgbouncer", "pgbouncer.ini"]).stderr(Stdio::null()).spawn().unwrap();
        (Self(process), PgConfig { servers: vec![PgServer { host: "127.0.0.1".into(), port }], ..server.config() })
    }
}

impl Drop for PgBouncer {
    fn drop(&mut self) {
        self.0.kill().unwrap();
        self.0.wait().unwrap();
    }
}

/// Managed services give their customers such a role.
#[tokio::test(flavor = "multi_thread")]
async fn the_documented_commands_work_for_an_administrator_who_is_no_superuser() {
    let server = Server::quick().await;
    server.admin().await.batch_execute("CREATE ROLE customer LOGIN CREATEDB CREATEROLE").await.unwrap();
    let text =
        std::fs::read_to_string(format!("{}/../../docs/how-to/postgres.md", env!("CARGO_MANIFEST_DIR"))).unwrap();
    let commands =
        text.lines().filter(|line| ["createuser ", "createdb ", "psql "].iter().any(|c| line.starts_with(c)));
    // The server's own superuser has the name that the page gives to the node's role.
    let script = commands.collect::<Vec<_>>().join("\n").replace(" --pwprompt", "").replace("holdfast", "node");
    let mut shell = Command::new("sh");
    shell.args(["-ec", &script]).env("PGHOST", "127.0.0.1").env("PGPORT", server.port.to_string());
    let ended = shell.env("PGUSER", "customer").output().unwrap();
    assert!(ended.status.success(), "{script}\n{}", String::from_utf8_lossy(&ended.stderr));
    until(&server.admin().await, "SELECT count(*) = 2 FROM pg_database WHERE datname IN ('node', 'node_guard')").await;
    let (_leadership, store) = open(&PgConfig { user: "node".into(), ..server.config_of("node") }).await;
    store.commit(&Batch::default()).await.unwrap();
}
