//! `lncli` opens channels to LND through the gateway: one with Electrum's PSBT, and two in a batch.

use std::{
    fs,
    io::{BufRead, BufReader, Write},
    process::{Command, Stdio},
};

use anyhow::{Context, Result, ensure};
use holdfast_softhsm_tests::electrum::Electrum;
use serde_json::json;
use tokio::task::block_in_place;

use crate::{peer::Kind, stage::Stage};

const CAPACITY_SAT: i64 = 400_000;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs LND: run `make interop`"]
async fn lnd_gets_channels_from_a_psbt_and_from_a_batch() -> Result<()> {
    let program = Kind::Lnd.program()?.with_file_name("lncli");
    let stage = Stage::start(Kind::Lnd, &["alice"]).await?;
    let mut cold = Electrum::with_coin(&stage, 1_000_000).await?;
    stage.mine(1).await?;
    stage.connect().await?;
    stage.connect_to(stage.alice().node_id(), stage.alice().address()).await?;
    let (gateway, macaroon) = (stage.start_gateway("gateway", "").await?, stage.folder().join("admin.macaroon"));
    fs::write(&macaroon, hex::decode(gateway.token("admin", &[])?)?)?;
    let lncli = |line: String| {
        let mut command = Command::new(&program);
        command.arg("--rpcserver").arg(gateway.address()).arg("--tlscertpath").arg(gateway.certificate());
        command.arg("--macaroonpath").arg(&macaroon).args(line.split(' '));
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()
    };
    let usable = async || anyhow::Ok(stage.channels().await?.iter().filter(|channel| channel.usable).count());

    let mut open = lncli(format!("openchannel --psbt --node_key {} --local_amt {CAPACITY_SAT}", stage.peer_id))?;
    let (mut input, output) = open.stdin.take().zip(open.stdout.take()).context("it has no pipes")?;
    let mut lines = BufReader::new(output).lines().map_while(Result::ok);
    let mut after = |words: &'static str| {
        let rest = block_in_place(|| lines.find_map(|line| Some(line.split_once(words)?.1.to_owned())));
        rest.map(|rest| rest.replace(|letter: char| !letter.is_alphanumeric(), "")).context(words)
    };
    let address = after("funding address")?;
    let psbt = cold.pay(&json!([[address, CAPACITY_SAT]]), 1000)?;
    writeln!(input, "{psbt}")?;
    after("PSBT verified")?;
    stage.take_over().await?;
    writeln!(input, "{}", cold.sign(&psbt)?)?;
    ensure!(cold.see(&stage, after("funding_txid")?.parse()?).await? == 599_000 && open.wait()?.success());
    stage.mine(6).await?;
    stage.until("the PSBT's channel", &usable, |count| *count == 1).await?;
    stage.send(1_000_000).await?;

    let channels = [stage.peer_id.clone(), stage.alice().node_id().to_string()].map(
        |peer| json!({ "node_pubkey": peer, "local_funding_amount": CAPACITY_SAT, "push_sat": 1000, "private": true }),
    );
    let batch = lncli(format!("batchopenchannel --sat_per_vbyte 3 {}", json!(channels)))?;
    ensure!(block_in_place(|| batch.wait_with_output())?.status.success());
    let txid = stage.our_funding().await?;
    ensure!(stage.bitcoind().mempool().await? == [txid], "the batch must be one transaction");
    stage.mine(6).await?;
    stage.until("the batch's channels", &usable, |count| *count == 3).await?;
    stage.ledger_is_equal().await?;
    stage.check_journal(&[])
}
