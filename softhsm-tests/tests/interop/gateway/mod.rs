//! The gateway beside a real LND. They have a channel with each other, so each can play the other's part.

mod compare;
mod edges;
mod force_closes;
mod fundings;
mod limits;
mod lncli;
mod moving_in;
mod requests;
mod routes;
mod states;

use std::fs;

use anyhow::{Context, Result};
use holdfast_proto::node::v1;
use holdfast_softhsm_tests::rest::Rest;

use crate::{
    peer::Kind,
    stage::{Side, Stage},
};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs LND: run `make interop`"]
async fn lnd_and_the_gateway_answer_alike() -> Result<()> {
    Kind::Lnd.program()?;
    let stage = Stage::start(Kind::Lnd, &["alice"]).await?;
    let gateway = stage.start_gateway("gateway", "").await?;
    let ours = Rest::of(&gateway)?.with_header("grpc-metadata-macaroon", gateway.token("admin", &["--preimages"])?);
    let lnd = Rest::plain(&setting(&stage, "restlisten=")?)?;
    stage.open_as(Side::Theirs, v1::OpenChannelRequest { announce: true, ..Default::default() }).await?;
    let half = stage.invoice(1_000_000_000, "half of the channel").await?;
    stage.until("LND to pay", async || stage.peer.pay(&half.invoice), |outcome| outcome.is_success()).await?;

    let ourselves = stage.step("the gateway's answers", requests::all(&stage, &ours, &lnd)).await?;
    let theirs = stage.step("LND's answers", requests::all(&stage, &lnd, &ours)).await?;
    let differences = compare::differences(&ourselves, &theirs);
    stage.step("lncli", lncli::daily_commands(&stage, &gateway)).await?;
    assert!(differences.is_empty(), "{}", differences.join("\n"));
    println!("  {} answers are alike", ourselves.len());
    stage.check_journal(&[])
}

fn setting(stage: &Stage, start: &str) -> Result<String> {
    let settings = fs::read_to_string(stage.peer.daemon().home.join("lnd.conf"))?;
    Ok(settings.lines().find_map(|line| line.strip_prefix(start)).with_context(|| format!("no {start}"))?.to_owned())
}
