//! Has the programs of a release write a fixture. It uses only their command lines, because the API's messages may differ.

use std::{cell::RefCell, fs};

use bitcoin::{Address, Amount, Txid, consensus::encode::serialize_hex};
use holdfast_local::{Probe, process::Launch, programs::Programs};
use holdfast_softhsm_tests::{PROMPT, Scene, onchain::outpoint, rest::text};
use ldk_node::lightning_invoice::{Bolt11InvoiceDescription, Description};
use ldk_node::lightning_types::payment::PaymentHash;
use serde_json::{Value, json};
use tokio::task::block_in_place;

use crate::upgrades::fixture::{self, HELD_MSAT, INBOUND, OUTBOUND, ok, run};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a part of `make release-fixtures`"]
async fn write_the_fixture_of_a_release() {
    let programs = crate::upgrades::release();
    let commit = programs.file_name().unwrap().to_str().unwrap();
    assert!(!fixture::file(commit, "tar.gz").exists(), "{commit} has a fixture, which must stay as it is");
    let scene = fixture::install(Programs::in_folder(&programs), commit).await;
    block_in_place(|| super::vault::record(scene.programs(), scene.folder())).unwrap();
    scene.create_keys().await.unwrap();
    scene.start_holdfast().await.unwrap();
    let writer = Writer { scene: &scene, keyed: RefCell::default() };
    writer.open_a_channel().await;
    writer.pay_and_be_paid().await;
    super::gateway::record(&scene).await.unwrap();
    super::init::record(&scene).unwrap();
    writer.leave_payments_in_flight().await;

    let here = |file: &str| scene.folder().join(file);
    scene
        .signer()
        .run(&["backup", "--shares", "3", "--threshold", "2", "--out", here("shares").to_str().unwrap()])
        .unwrap();
    ok(&scene, "channel-backup export --out $HERE/channel-backup.json");
    let answers: String = writer.answers().iter().map(|answer| format!("{answer}\n")).collect();
    fs::write(fixture::file(commit, "jsonl"), answers).unwrap();

    scene.replicas()[0].kill().unwrap();
    // Everything stays stopped.
    scene.skip_last_ledger_check();
    scene.signer().stop().unwrap();
    scene.alice().halt().await.unwrap();
    fs::write(here("database.sql"), scene.postgres().dump().unwrap()).unwrap();
    let mut blocks = String::new();
    for height in 1..=scene.bitcoind().height().await.unwrap() {
        blocks += &(serialize_hex(&scene.bitcoind().block(height).await.unwrap()) + "\n");
    }
    fs::write(here("blocks.hex"), blocks).unwrap();
    let archive = fixture::file(commit, "tar.gz");
    let arguments = ["-czf", archive.to_str().unwrap(), "--numeric-owner", "-C", scene.folder().to_str().unwrap()];
    Launch::new("tar", arguments.into_iter().chain(fixture::FILES)).run().unwrap();
}

struct Writer<'a> {
    scene: &'a Scene,
    /// The commands that were run with an idempotency key.
    keyed: RefCell<Vec<String>>,
}

impl Writer<'_> {
    async fn open_a_channel(&self) {
        let (scene, alice) = (self.scene, self.scene.alice());
        self.until("info", |info| info["block_height"] != 0).await;
        let ours = self.once("address");
        let ours = text(&ours["address"]).parse::<Address<_>>().unwrap().assume_checked();
        let coin = Amount::from_sat(5_000_000);
        let theirs = alice.new_address().await.unwrap();
        let deposit =
            scene.bitcoind().pay(&[(ours.clone(), coin), (ours, coin), (theirs.clone(), coin)]).await.unwrap();
        self.mine(deposit).await;

        fixture::connect_alice(scene, text(&ok(scene, "info")["node_id"])).await;
        self.until("peer list", |list| list["peers"][0]["connected"] == true).await;
        let opened = self.unfinished(&format!("channel open {} 2000000sat", alice.node_id()));
        self.mine(outpoint(text(&opened["funding_outpoint"])).unwrap().txid).await;
        self.until("channel list", |list| list["channels"][0]["usable"] == true).await;

        let sent = self.unfinished(&format!("wallet send {theirs} 50000sat --label rent"));
        let bumped = self.once(&format!("wallet bump {} --fee-rate 20", text(&sent["txid"])));
        self.mine(text(&bumped["txid"]).parse().unwrap()).await;
        let other = alice.new_address().await.unwrap();
        let batch = self.unfinished(&format!("wallet send-many {theirs}=30000sat {other}=20000sat"));
        self.mine(text(&batch["txid"]).parse().unwrap()).await;
    }

    async fn pay_and_be_paid(&self) {
        let (scene, alice) = (self.scene, self.scene.alice());
        self.once(&format!("pay {} --label tea", alice.invoice(150_000_000, "tea").await.unwrap()));
        self.unfinished(&format!("payment keysend {} 2000sat", alice.node_id()));
        let nothing = Bolt11InvoiceDescription::Direct(Description::empty());
        let any = alice.node().bolt11_payment().receive_variable_amount(&nothing, 3600).unwrap();
        assert_eq!(self.once(&format!("pay {any} --amount 3000000sat"))["status"], "failed");
        let offer = alice.node().bolt12_payment().receive(4_000_000, "cake", None, None).unwrap();
        assert_eq!(self.unfinished(&format!("pay {offer} --note thanks"))["status"], "succeeded");

        let refund = self.unfinished("refund create 3000sat sorry");
        alice.node().bolt12_payment().request_refund_payment(&text(&refund["refund"]).parse().unwrap()).unwrap();
        self.until("payments", |list| list["payments"][0]["status"] == "succeeded").await;

        self.once("offer create 6000sat coffee");
        let invoice = self.once("invoice create 5000sat milk");
        scene.settle(alice, text(&invoice["invoice"])).await.unwrap();
    }

    async fn leave_payments_in_flight(&self) {
        let (scene, alice) = (self.scene, self.scene.alice());
        let theirs = alice.hold_invoice(HELD_MSAT, OUTBOUND.into()).await.unwrap();
        assert_eq!(self.once(&format!("pay {theirs} --wait 1ms"))["status"], "pending");
        let holds = async || Ok(Probe::when(alice.holds(OUTBOUND.into()), (), || "no HTLC".into()));
        scene.wait_for("alice to hold our payment", PROMPT, holds).await.unwrap();

        let ours = ok(scene, &format!("invoice create {HELD_MSAT}msat --hash {}", PaymentHash::from(INBOUND)));
        alice.pay(text(&ours["invoice"])).await.unwrap();
        self.until("payments", |list| list["payments"][0]["status"] == "held").await;
    }

    /// Each command with its answer, and whether today's must have the same values, or only the same keys.
    fn answers(&self) -> Vec<Value> {
        let scene = self.scene;
        let alice = scene.alice().node_id();
        let payments = ok(scene, "payments")["payments"].as_array().unwrap().clone();
        let share = fs::read_dir(scene.folder().join("shares")).unwrap().next().unwrap().unwrap().file_name();
        let verify = format!("holdfast-signer verify-share $HERE/shares/{}", share.display());
        let mut values = self.keyed.take();
        values.extend(
            [
                "payments",
                "offer list",
                "wallet utxos",
                "wallet addresses",
                "wallet labels",
                "wallet descriptors",
                "channel-backup export",
                "watch --from oldest --count 20",
                "channel list",
                &verify,
            ]
            .map(str::to_owned),
        );
        values.extend(payments.iter().map(|payment| format!("payment show {}", text(&payment["payment_id"]))));

        let mut keys = vec![
            format!("decode {}", text(&payments[0]["invoice"])),
            format!("decode {}", text(&ok(scene, "offer list")["offers"][0]["offer"])),
            format!("graph route {alice} 5000sat"),
            format!("payment show {}", "0".repeat(64)),
        ];
        let both = ["info", "balance", "wallet rescan 100", "pki show $HERE/pki/ca.pem", "channel-backup status"];
        keys.extend(both.map(str::to_owned));
        keys.push("channel-backup export --out $HERE/again.json".into());
        values.push("invoice list".into());
        keys.extend(
            [
                "peer list",
                "leader show",
                "graph show",
                "forward list",
                "front list",
                "ledger check",
                "signer status",
                "signer limits show",
                "order sign push 5sat",
                "holdfast-signer status --signer $SIGNER",
                "holdfast-signer list --config $HERE/signer-1/signer.toml",
                "holdfast-signer check --config $HERE/signer-1/signer.toml",
                "holdfast-signer journal tail --config $HERE/signer-1/signer.toml",
            ]
            .map(str::to_owned),
        );
        let all = values.iter().map(|line| (line, "values")).chain(keys.iter().map(|line| (line, "keys")));
        all.map(|(line, same)| json!({ "command": line, "same": same, "answer": run(scene, line) })).collect()
    }

    /// Runs a command with an idempotency key of its own.
    fn once(&self, line: &str) -> Value {
        let key = format!("key-{}", self.keyed.borrow().len());
        self.with_key(line, &key)
    }

    /// Runs a command that leaves a key file, and then gets its answer without touching that file.
    fn unfinished(&self, line: &str) -> Value {
        self.with_key(line, &super::key_files::record(self.scene, line).unwrap())
    }

    fn with_key(&self, line: &str, key: &str) -> Value {
        let line = format!("{line} --idempotency-key {key}");
        let answer = run(self.scene, &line);
        assert!(answer["printed"][0]["error"].is_null(), "{line}: {answer}");
        self.keyed.borrow_mut().push(line);
        answer["printed"][0].clone()
    }

    /// Gives a transaction six confirmations.
    async fn mine(&self, txid: Txid) {
        let bitcoind = self.scene.bitcoind();
        self.scene.unconfirmed(txid).await.unwrap();
        bitcoind.mine(6).await.unwrap();
        let height = bitcoind.height().await.unwrap();
        self.scene.alice().sync().await.unwrap();
        self.until("info", |info| info["block_height"] == height).await;
    }

    async fn until(&self, line: &str, holds: impl Fn(&Value) -> bool) {
        let look = async || {
            let answer = run(self.scene, line);
            Ok(Probe::when(answer["exit"] == 0 && holds(&answer["printed"][0]), (), || answer.to_string()))
        };
        self.scene.wait_for(line, PROMPT * 2, look).await.unwrap();
    }
}
