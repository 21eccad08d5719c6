//! A program that cannot start says why in one line and exits with a code from sysexits. It creates nothing and loses
//! nothing.
//!
//! `docs/reference/errors.md` lists the errors.

use std::{
    fs,
    path::{Path, PathBuf},
    process::{Command, ExitStatus, Output, Stdio},
    time::{Duration, Instant, SystemTime},
};

use holdfast_local::{Deployment, Probe, wait::wait_for, web};
use holdfast_proto::{
    identity::Role,
    node::v1::NewAddressRequest,
    pki::{self, Issued},
};
use holdfast_softhsm_tests::{BRIEF, PROMPT, Scene};

const NO_INPUT: i32 = 66;
const UNAVAILABLE: i32 = 69;
const NO_PERMISSION: i32 = 77;
const CONFIG: i32 = 78;

/// Counts the leader's reports to the signer.
const REPORTS: &str = "holdfast_signer_call_seconds_count{call=\"keep-term\"}";

/// A misconfigured replica must fail when it starts, not during a takeover.
#[tokio::test(flavor = "multi_thread")]
async fn a_misconfigured_replica_exits_with_one_clear_line() {
    let scene = Scene::start(Deployment::builder().replicas(2).durable(false)).await.unwrap();
    let standby = &scene.replicas()[1];
    standby.stop().unwrap();
    let bad =
        BadNode { program: scene.programs().node.clone(), good: fs::read_to_string(standby.configuration()).unwrap() };
    let folder = tempfile::tempdir().unwrap();
    let dir = folder.path();

    // Its configuration.
    let missing = dir.join("missing.toml");
    ends(&run(&bad.program, &missing), NO_INPUT, &["missing.toml", "No such file"]);
    ends(&run_with(&bad.program, &["run"]), NO_INPUT, &["/etc/holdfast/node.toml"]);
    bad.ends("network = ", "netwrok = ", CONFIG, &["netwrok", "unknown field"]);
    bad.ends("network = \"regtest\"\n", "", CONFIG, &["missing field `network`"]);
    bad.ends("network = \"regtest\"", "network = \"testnet\"", CONFIG, &["testnet"]);

    bad.ends(
        "password_file = ",
        "password_file = \"gone\" # ",
        NO_INPUT,
        &["postgres.password_file", "gone", "No such file"],
    );

    // Its certificate.
    let authority = &scene.folder().join("pki-authority");
    let issue = |role, name, lifetime| pki::issue(authority, role, name, dir, lifetime).unwrap();
    let day = Duration::from_secs(24 * 60 * 60);
    bad.ends_as(&issue(Role::Operator, "imposter", day), CONFIG, &["operator/imposter", "role replica"]);
    let short = issue(Role::Replica, "late", BRIEF);
    // It is valid through its last second.
    until(pki::show(&short.certificate).unwrap().not_after + Duration::from_secs(1)).await;
    bad.ends_as(&short, UNAVAILABLE, &["replica-late.pem", "expired", "issue a new one"]);
    let elsewhere = dir.join("elsewhere");
    pki::init(&elsewhere, "elsewhere.example").unwrap();
    let mut stranger = pki::issue(&elsewhere, Role::Replica, "stranger", &dir.join("out"), day).unwrap();
    stranger.ca = issue(Role::Replica, "known", day).ca;
    bad.ends_as(&stranger, CONFIG, &["replica-stranger.pem", "not issued by the CA"]);
    let exposed = issue(Role::Replica, "exposed", day);
    Command::new("chmod").args(["644", &exposed.key.display().to_string()]).status().unwrap();
    bad.ends_as(&exposed, CONFIG, &["may be read by others", "chmod 600"]);

    // The parts that it connects to.
    bad.ends("network = \"regtest\"", "network = \"signet\"", CONFIG, &["bitcoind is on a network other than signet"]);
    let client = scene.postgres().client().await.unwrap();
    let query = async |sql: &str| client.batch_execute(sql).await.unwrap();
    query("UPDATE holdfast.node SET node_id = set_byte(node_id, 5, get_byte(node_id, 5) # 1)").await;
    bad.ends("", "", CONFIG, &["this database belongs to node", "not to"]);
    query("UPDATE holdfast.node SET node_id = set_byte(node_id, 5, get_byte(node_id, 5) # 1)").await;
    query("INSERT INTO holdfast.schema_version (version, name) VALUES (9999, 'of the future')").await;
    bad.ends("", "", CONFIG, &["schema is version 9999, newer than this program's", "run a newer program"]);
    query("DELETE FROM holdfast.schema_version WHERE version = 9999").await;
    let taken = scene.replicas()[0].health();
    bad.ends(&standby.health(), &taken, UNAVAILABLE, &["listening on", &taken]);

    // The leader still leads, and the standby starts again.
    standby.start().await.unwrap();
    assert!(scene.info().await.unwrap().leading);
}

/// The replica sees only the copy. It learns from the signer that the node has a leader.
#[tokio::test(flavor = "multi_thread")]
async fn p3_a_replica_with_an_old_copy_of_the_database_does_not_replace_the_leader() {
    let scene = Scene::start(Deployment::builder().replicas(2).durable(false)).await.unwrap();
    let standby = &scene.replicas()[1];
    standby.stop().unwrap();
    let backup = scene.postgres().back_up().await.unwrap();
    let (leader, mut client) = scene.leader().await.unwrap();
    client.new_address(NewAddressRequest::default()).await.unwrap();
    let term = scene.info().await.unwrap().term;
    // The leader reports its last commit to the signer every second. The second report from now includes the address.
    let mut heard = None;
    let told = async || {
        let page = web::get(&scene.signer().health(), "/metrics").await?.body;
        let count = page.lines().find_map(|line| line.strip_prefix(REPORTS)?.trim().parse::<u64>().ok());
        let count = count.unwrap_or(0);
        let is_told = count >= *heard.get_or_insert(count) + 2;
        Ok(Probe::when(is_told, (), || format!("{count} reports")))
    };
    wait_for("the signer to know the commit", PROMPT, told).await.unwrap();

    let copy = scene.postgres().start_copy(&backup, scene.logs()).await.unwrap();
    let old =
        BadNode { program: scene.programs().node.clone(), good: fs::read_to_string(standby.configuration()).unwrap() };
    let (port, other) = (format!("port = {}\n", scene.postgres().port()), format!("port = {}\n", copy.port()));
    let alive = format!("replica {} is alive", leader.name());
    old.ends(&port, &other, CONFIG, &["the database is an old copy", &alive, "point [postgres] at the database"]);
    client.new_address(NewAddressRequest::default()).await.unwrap();
    assert_eq!(scene.info().await.unwrap().term, term);

    // If there is no leader, the copy counts as a restored backup, and the replica leads.
    leader.kill().unwrap();
    // The copy ends before the scene does.
    scene.skip_last_ledger_check();
    fs::write(standby.configuration(), old.good.replacen(&port, &other, 1)).unwrap();
    standby.start().await.unwrap();
    assert!(scene.info().await.unwrap().term > term);
}

/// If a part is unavailable, the replica waits, and `/readyz` names the part.
#[tokio::test(flavor = "multi_thread")]
async fn a_replica_waits_for_a_missing_part_and_names_it() {
    let scene = Scene::start(Deployment::builder().replicas(2).durable(false)).await.unwrap();
    let standby = &scene.replicas()[1];
    let names = async |what: &str, name: &str| {
        let asked = async || {
            let answer = web::get(&standby.health(), "/readyz").await?;
            let named = answer.status == 503 && answer.body.contains(name);
            Ok(Probe::when(named, (), || format!("{} {}", answer.status, answer.body)))
        };
        scene.wait_for(&format!("/readyz to name {what}"), PROMPT, asked).await.unwrap();
        assert!(standby.process().is_running(), "the replica must wait, not end");
    };
    scene.signer().kill().unwrap();
    names("the signer", "signer: ").await;
    scene.signer().start().await.unwrap();
    standby.ready().await.unwrap();
    scene.bitcoind().stop().unwrap();
    names("bitcoind", "bitcoind: ").await;
    scene.bitcoind().start().await.unwrap();
    standby.ready().await.unwrap();
    let password = fs::read(scene.postgres().password_file()).unwrap();
    fs::write(scene.postgres().password_file(), "wrong").unwrap();
    standby.kill().unwrap();
    standby.process().start().unwrap();
    names("Postgres and the password", "postgres: ").await;
    let answer = web::get(&standby.health(), "/readyz").await.unwrap();
    assert!(answer.body.contains("password authentication failed"), "{}", answer.body);
    fs::write(scene.postgres().password_file(), password).unwrap();
    standby.ready().await.unwrap();
}

/// The signer never replaces a missing file.
#[tokio::test(flavor = "multi_thread")]
async fn a_misconfigured_signer_exits_with_one_clear_line() {
    let scene = Scene::start(Deployment::builder().replicas(1).durable(false)).await.unwrap();
    // The signer never comes back.
    scene.skip_last_ledger_check();
    scene.signer().process().kill().unwrap();
    let signer = BadSigner::of(&scene);
    let data = scene.signer().data().to_owned();

    signer.ends("network = ", "netwrok = ", CONFIG, &["netwrok"]);
    signer.ends("token=holdfast", "token=elsewhere", UNAVAILABLE, &["elsewhere"]);
    signer.ends("label = \"holdfast\"", "label = \"other\"", UNAVAILABLE, &["other"]);
    signer.ends("pin_file = \"", "pin_file = \"/nowhere", UNAVAILABLE, &["/nowhere"]);
    let pin = fs::read(scene.token().pin_file()).unwrap();
    fs::write(scene.token().pin_file(), "0000").unwrap();
    signer.ends("", "", NO_PERMISSION, &["PIN"]);
    fs::write(scene.token().pin_file(), pin).unwrap();

    for (file, exit) in [("node_id", NO_INPUT), ("guard", UNAVAILABLE), ("seed.sealed", UNAVAILABLE)] {
        let (here, away) = (data.join(file), data.join("away"));
        fs::rename(&here, &away).unwrap();
        signer.ends("", "", exit, &[file]);
        assert!(!here.exists(), "the signer must not create a new {file}");
        fs::rename(&away, &here).unwrap();
    }
    // The recorded id is another node's.
    let recorded = fs::read_to_string(data.join("node_id")).unwrap();
    fs::write(data.join("node_id"), "0279be667ef9dcbbac55a06295ce870b07029bfcdb2dce28d959f2815b16f81798\n").unwrap();
    signer.ends("", "", NO_PERMISSION, &["0279be667ef9dcbbac55a06295ce870b07029bfcdb2dce28d959f2815b16f81798"]);
    fs::write(data.join("node_id"), recorded).unwrap();

    scene.signer().start().await.unwrap();
}

/// Runs a replica with a broken configuration.
struct BadNode {
    program: PathBuf,
    /// A configuration that works.
    good: String,
}

impl BadNode {
    /// With `from` replaced by `to`, it exits with this code, and its error contains all of `said`.
    fn ends(&self, from: &str, to: &str, exit: i32, said: &[&str]) {
        assert!(self.good.contains(from), "the configuration does not contain {from}");
        let file = tempfile::Builder::new().suffix(".toml").tempfile().unwrap();
        fs::write(file.path(), self.good.replacen(from, to, 1)).unwrap();
        ends(&run(&self.program, file.path()), exit, said);
    }

    /// The same with another certificate.
    fn ends_as(&self, identity: &Issued, exit: i32, said: &[&str]) {
        let (start, rest) = self.good.split_once("[tls]\n").unwrap();
        let (_, rest) = rest.split_once('[').unwrap();
        let [certificate, key, ca] = [&identity.certificate, &identity.key, &identity.ca].map(|file| file.display());
        let tls = format!("certificate = \"{certificate}\"\nkey = \"{key}\"\nca = \"{ca}\"\n");
        let file = tempfile::Builder::new().suffix(".toml").tempfile().unwrap();
        fs::write(file.path(), format!("{start}[tls]\n{tls}[{rest}")).unwrap();
        ends(&run(&self.program, file.path()), exit, said);
    }
}

/// Runs a signer with a broken configuration.
struct BadSigner {
    program: PathBuf,
    good: String,
    softhsm: PathBuf,
}

impl BadSigner {
    fn of(scene: &Scene) -> Self {
        let good = fs::read_to_string(scene.signer().configuration()).unwrap();
        Self { program: scene.programs().signer.clone(), good, softhsm: scene.token().configuration().to_owned() }
    }

    fn ends(&self, from: &str, to: &str, exit: i32, said: &[&str]) {
        assert!(self.good.contains(from), "the configuration does not contain {from}");
        let file = tempfile::Builder::new().suffix(".toml").tempfile().unwrap();
        fs::write(file.path(), self.good.replacen(from, to, 1)).unwrap();
        let mut command = Command::new(&self.program);
        command.env("SOFTHSM2_CONF", &self.softhsm).args(["run", "--config"]).arg(file.path());
        ends(&finish(command), exit, said);
    }
}

/// Checks the exit code, and that the error contains all of `said`.
fn ends(output: &Output, exit: i32, said: &[&str]) {
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(exit), "{stderr}");
    for text in said {
        assert!(stderr.contains(text), "the error must contain `{text}`: {stderr}");
    }
    assert!(!stderr.contains("panicked"), "{stderr}");
}

fn run(program: &Path, config: &Path) -> Output {
    run_with(program, &["run", "--config", &config.display().to_string()])
}

fn run_with(program: &Path, arguments: &[&str]) -> Output {
    let mut command = Command::new(program);
    command.args(arguments);
    finish(command)
}

/// Waits for its end.
fn finish(mut command: Command) -> Output {
    let mut child = command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
    let deadline = Instant::now() + PROMPT;
    loop {
        let ended: Option<ExitStatus> = child.try_wait().unwrap();
        if ended.is_some() || Instant::now() > deadline {
            // If it is still running, the failure must show its output.
            let _ = child.kill();
            return child.wait_with_output().unwrap();
        }
        std::thread::sleep(Duration::from_millis(10));
    }
}

async fn until(moment: SystemTime) {
    while SystemTime::now() < moment {
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}
