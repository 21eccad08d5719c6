//! Tests the confined program with the AWS backends.

use holdfast_proto::signer::v1::GetNodeInfoRequest;

use super::{
    moto::{ACCOUNT, REGION},
    proxy::Fault,
    world::World,
};
use crate::support::{Running, Site, free_port, stderr};

/// `signer.toml`, and the web identity of a pod. `table` returns the backend's settings without the endpoint.
fn pod(backend: &str, table: impl FnOnce(&World) -> String) -> (Site, World) {
    let mut site = Site::new();
    let world = World::new(&site.path(""), free_port());
    let (table, url) = (table(&world), world.proxy.url());
    let custody = format!("backend = '{backend}'\n[custody.{backend}]\n{table}\nendpoint = '{url}'\n");
    site.configure("signer", "data", "regtest", &custody);
    site.secret("token", b"eyJhbGciOiJub25lIn0.eyJzdWIiOiJob2xkZmFzdCJ9.");
    site.environment = vec![
        ("AWS_WEB_IDENTITY_TOKEN_FILE".into(), site.path("token").display().to_string()),
        ("AWS_ROLE_ARN".into(), format!("arn:aws:iam::{ACCOUNT}:role/holdfast-signer")),
        ("AWS_REGION".into(), REGION.into()),
        ("AWS_ENDPOINT_URL_STS".into(), url),
    ];
    (site, world)
}

fn with_kms() -> (Site, World) {
    pod("aws-kms", |world| format!("key = '{}'", world.moto.key()))
}

fn with_secret(name: &str) -> (Site, World) {
    pod("aws-secretsmanager", |_| format!("secret = '{name}'\naccount = '{ACCOUNT}'"))
}

/// Starts the signer, waits until it is ready, and returns the calls to AWS that it made.
fn start(site: &Site, world: &World) -> (Running, Vec<String>) {
    world.proxy.calls();
    (site.run("signer"), world.proxy.names())
}

#[test]
fn a_signer_with_kms_starts_with_one_decrypt() {
    let (site, world) = with_kms();
    site.init("signer");
    let (running, calls) = start(&site, &world);
    assert_eq!(calls, ["AssumeRoleWithWebIdentity", "Decrypt"]);
    drop(running);

    let again = site.output(&["init", "--config", "signer.toml"]);
    assert!(!again.status.success());
    // After a temporary error, the signer exits with EX_UNAVAILABLE, so that a service manager tries again; after a
    // permanent one, with EX_NOPERM.
    for (code, message, exit) in
        [("DisabledException", "", 69), ("AccessDeniedException", "no", 69), ("InvalidCiphertextException", "", 77)]
    {
        world.proxy.fail_call("Decrypt", Fault::Answer { status: 400, code, message });
        let run = site.output(&["run", "--config", "signer.toml"]);
        assert_eq!(run.status.code(), Some(exit), "{}", stderr(&run));
        world.proxy.heal();
    }
    unknown_errors_are_temporary(&site, &world, "Decrypt");
    start(&site, &world);
}

#[test]
fn the_daily_check_finds_a_withdrawn_permission_and_the_signer_reports_it() {
    let (kms, secret) = (with_kms(), with_secret("holdfast/seed"));
    for ((site, world), call) in [(kms, "Decrypt"), (secret, "GetSecretValue")] {
        site.init("signer");
        let _running = start(&site, &world);
        let check = ["check-custody", "--config", "signer.toml"];
        let problem = || {
            let info = site.ask("signer", async |mut signer| signer.get_node_info(GetNodeInfoRequest {}).await);
            let rehearsals = info.unwrap().setup.unwrap().rehearsals;
            rehearsals.into_iter().find(|it| it.name == "custody-check").unwrap().problem
        };
        assert!(problem().contains("never run"));

        site.ok(&check);
        assert_eq!(problem(), "");
        assert_eq!(world.proxy.names().iter().filter(|name| *name == call).count(), 1);

        world.proxy.fail_call(call, Fault::Answer { status: 400, code: "AccessDeniedException", message: "no" });
        site.refuses(&[&check[..], &["--dry-run"]].concat(), 69, "is not open to the signer's role");
        assert_eq!(problem(), "");
        site.refuses(&check, 69, "is not open to the signer's role");
        assert!(problem().contains("is not open to the signer's role"));
        assert_eq!(site.get("signer", "test", "/readyz").unwrap().0, 200);

        std::fs::remove_file(site.path("data/node_id")).unwrap();
        site.refuses(&check, 66, "no node id");
        assert!(problem().contains("no node id"));
    }
}

fn unknown_errors_are_temporary(site: &Site, world: &World, call: &'static str) {
    for status in [200, 400, 404, 408, 429] {
        world.proxy.fail_call(call, Fault::Bare(status));
        site.fails(&["run", "--config", "signer.toml"], 69, "custody unavailable");
    }
    world.proxy.heal();
}

#[test]
fn a_signer_with_a_secret_starts_with_one_read() {
    let (site, world) = with_secret("holdfast/seed");
    // Although the signer sends the seed to AWS, it must not be in the log, not even at the level `trace`.
    let init = site.command(&["init", "--config", "signer.toml"]).env("RUST_LOG", "trace").output().unwrap();
    assert!(init.status.success(), "{}", stderr(&init));
    let secret = world.proxy.calls().into_iter().find(|call| call.name == "PutSecretValue").unwrap();
    let document: serde_json::Value = serde_json::from_str(secret.body["SecretString"].as_str().unwrap()).unwrap();
    let seed = document["seed"].as_str().unwrap().to_owned();
    assert_eq!(seed.len(), 64);
    let (mut running, calls) = start(&site, &world);
    assert_eq!(calls, ["AssumeRoleWithWebIdentity", "GetSecretValue"]);
    assert!(!(stderr(&init) + &running.log()).contains(&seed));
    assert_eq!(site.files_with(&[&hex::decode(&seed).unwrap()]), [""; 0], "the seed is on the disk");
    unknown_errors_are_temporary(&site, &world, "GetSecretValue");
}

fn qualify(site: &Site) -> serde_json::Value {
    let output = site.output(&["qualify", "--json", "--config", "signer.toml"]);
    assert!(!site.path("data").exists());
    serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{}", stderr(&output)))
}

#[test]
fn qualify_tries_a_kms_key() {
    let (site, world) = with_kms();
    let report = qualify(&site);
    assert!(report["qualified"] == true && report["denials"] == serde_json::json!([]), "{report}");
    world.proxy.fail_call("Decrypt", Fault::Answer { status: 400, code: "AccessDeniedException", message: "no" });
    let report = qualify(&site);
    assert!(report["qualified"] == false && report.to_string().contains("needs kms:Decrypt"), "{report}");
}

#[test]
fn qualify_writes_no_secret_and_reads_no_seed() {
    let (site, world) = with_secret("seed");
    assert_eq!(qualify(&site)["qualified"], true);
    let denied = Fault::Answer { status: 400, code: "AccessDeniedException", message: "no" };
    world.proxy.fail_call("GetSecretValue", denied);
    assert_eq!(qualify(&site)["qualified"], false);
    assert!(world.proxy.names().iter().all(|call| !call.starts_with("Create") && !call.starts_with("Put")));

    let create = world.moto.secrets_manager().create_secret().name("seed").secret_string("a seed");
    world.moto.block_on(create.send()).unwrap();
    assert!(qualify(&site).to_string().contains("already holds a value"));
    assert!(!world.proxy.names().contains(&"GetSecretValue".to_owned()));
}
