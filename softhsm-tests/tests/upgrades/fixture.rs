//! What a release has left behind, in two files.
//!
//! - `fixtures/<commit>.tar.gz` has the database, the signer's folder with its guard and sealed seed, shares of the seed, a
//!   channel backup, the block chain and the storage of the peer, alice. From d57b3a5 on, it also has the gateway's tokens and
//!   answers, and the folders of `holdfast init`. From 91acd22 on, it has a seed behind Vault and the command's key files.
//!   All keys in it are for regtest.
//! - `fixtures/<commit>.jsonl` has commands, and what the release answered to them. Both use today's names of commands
//!   and keys.

use std::{
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use anyhow::Result;
use holdfast_local::{Custody, Deployment, process::Launch, programs::Programs};
use holdfast_softhsm_tests::Scene;
use ldk_node::lightning_types::payment::PaymentPreimage;
use serde_json::{Value, json};
use tokio::task::block_in_place;

/// The payment that alice holds, and the one that we hold.
pub const OUTBOUND: PaymentPreimage = PaymentPreimage([1; 32]);
pub const INBOUND: PaymentPreimage = PaymentPreimage([2; 32]);
pub const HELD_MSAT: u64 = 7_000_000;

/// The archive's content, relative to the deployment's folder.
pub const FILES: [&str; 12] = [
    "alice",
    "blocks.hex",
    "channel-backup.json",
    "database.sql",
    "gateway",
    "init",
    "shares",
    "signer-1/data",
    "signer-1/passphrase",
    "signer-1/seed.sealed",
    super::key_files::FOLDER,
    super::vault::FOLDER,
];

pub fn file(commit: &str, extension: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("tests/upgrades/fixtures/{commit}.{extension}"))
}

pub fn unpack(name: &str, into: &Path) -> Result<()> {
    let [archive, into] = [file(name, "tar.gz").as_path(), into].map(|path| path.display().to_string());
    Launch::new("tar", ["-xpzf", &archive, "--no-same-owner", "-C", &into]).run().map(drop)
}

/// The deployment that writes or opens the fixture with this name. It has today's limits, whatever the fixture's node lacked.
pub async fn install(programs: Programs, name: &str) -> Scene {
    let builder = Deployment::builder().replicas(1).counterparties(&["alice"]).custody(Custody::File).admin_gateways();
    let builder = builder.without_anchors(if name.ends_with("-unprotected") { &["alice"] } else { &[] });
    // An upgrade does not switch receipts on, because old payments would show as unpaid.
    let builder = builder.without_receipts();
    // The fixture's events must not expire.
    let builder = builder.durable(false).default_allowance().node_tables("[events]\nkeep_days = 36500\n");
    Scene::install(builder, programs).await.unwrap()
}

pub fn run(scene: &Scene, line: &str) -> Value {
    answer(&mut command(scene, line))
}

/// A line of `holdfast`, or of `holdfast-signer` if it begins so, with `--json`. `$HERE` is the deployment's folder.
pub fn command(scene: &Scene, line: &str) -> Command {
    let (identity, here) = (scene.operator().credentials(), scene.folder().display().to_string());
    let (program, rest) = match line.strip_prefix("holdfast-signer ") {
        Some(rest) => (&scene.programs().signer, rest),
        None => (&scene.programs().cli, line),
    };
    let mut command = Command::new(program);
    command
        .args(rest.split(' ').map(|word| word.replace("$HERE", &here).replace("$SIGNER", &scene.signer().endpoint())));
    if rest == line {
        command.args(["--timeout", "60s", "--endpoint", &scene.replicas()[0].api()]);
    }
    if rest == line || rest.contains("$SIGNER") {
        command.arg("--cert").arg(&identity.certificate).arg("--key").arg(&identity.key).arg("--ca").arg(&identity.ca);
    }
    command.arg("--json").stdin(Stdio::null());
    command
}

/// Runs a command, and returns its exit code and all JSON values that it printed.
pub fn answer(command: &mut Command) -> Value {
    let output = block_in_place(|| command.output()).unwrap();
    let text = String::from_utf8(if output.stdout.is_empty() { output.stderr } else { output.stdout }).unwrap();
    let printed: Result<Vec<Value>, _> = serde_json::Deserializer::from_str(&text).into_iter().collect();
    let printed = printed.unwrap_or_else(|error| panic!("{command:?}: {error}: {text}"));
    json!({ "exit": output.status.code(), "printed": printed })
}

/// What a command prints. Panics if it fails.
#[track_caller]
pub fn ok(scene: &Scene, line: &str) -> Value {
    let answer = run(scene, line);
    assert_eq!(answer["exit"], 0, "{line}: {answer}");
    answer["printed"][0].clone()
}

/// Neither side learns the other's address, so that nobody dials it when the fixture is opened.
pub async fn connect_alice(scene: &Scene, node_id: &str) {
    scene.alice().visit(node_id.parse().unwrap(), &scene.replicas()[0].peer_address()).await.unwrap();
}
