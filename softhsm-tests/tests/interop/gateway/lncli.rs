//! LND's own command, which speaks gRPC and adds a caveat to its macaroon.

use std::fs;

use anyhow::{Context, Result, ensure};
use holdfast_local::{Gateway, process::Launch};
use holdfast_softhsm_tests::rest::{number, text};
use serde_json::Value;
use tokio::task::block_in_place;

use crate::{peer::Kind, stage::Stage};

const LISTS: [&str; 18] = [
    "state",
    "version",
    "walletbalance",
    "channelbalance",
    "listpeers",
    "listchannels",
    "pendingchannels",
    "closedchannels",
    "listinvoices",
    "listpayments",
    "listchaintxns",
    "listunspent",
    "feereport",
    "fwdinghistory",
    "getnetworkinfo",
    "newaddress p2wkh",
    "newaddress p2tr",
    "updatechanpolicy --base_fee_msat 500 --fee_rate_ppm 20 --time_lock_delta 80",
];

pub async fn daily_commands(stage: &Stage, gateway: &Gateway) -> Result<()> {
    let (program, macaroon) = (Kind::Lnd.program()?.with_file_name("lncli"), stage.folder().join("admin.macaroon"));
    ensure!(program.is_file(), "put lncli beside lnd");
    fs::write(&macaroon, hex::decode(gateway.token("admin", &[])?)?)?;
    let (address, certificate) = (gateway.address(), gateway.certificate());
    let login =
        format!("--rpcserver {address} --tlscertpath {} --macaroonpath {}", certificate.display(), macaroon.display());
    let lncli = |command: &str| {
        let printed = block_in_place(|| Launch::new(&program, format!("{login} {command}").split(' ')).run())?;
        let json = printed.find('{').map_or("", |start| &printed[start..]);
        let last = serde_json::Deserializer::from_str(json).into_iter::<Value>().map_while(Result::ok).last();
        last.with_context(|| format!("{command}: {printed}"))
    };

    ensure!(lncli("getinfo")?["identity_pubkey"] == stage.our_id);
    LISTS.into_iter().try_for_each(|command| lncli(command).map(drop))?;
    ensure!(number(&lncli("feereport")?["channel_fees"][0]["fee_per_mil"]) == 20);
    lncli(&format!("getnodeinfo {}", stage.peer_id))?;

    let added = lncli("addinvoice --amt 1200 --memo lncli")?;
    ensure!(stage.peer.pay(text(&added["payment_request"]))?.is_success());
    let lookup = async || lncli(&format!("lookupinvoice {}", text(&added["r_hash"])));
    stage.until("the invoice", lookup, |invoice| invoice["state"] == "SETTLED").await?;
    let invoice = stage.peer.invoice(1_300_000)?;
    let hash = lncli(&format!("decodepayreq {invoice}"))?["payment_hash"].take();
    ensure!(lncli(&format!("payinvoice --force --json {invoice}"))?["status"] == "SUCCEEDED");
    ensure!(lncli(&format!("trackpayment --json {}", text(&hash)))?["status"] == "SUCCEEDED");
    ensure!(stage.peer.received_msat(text(&hash))? == 1_300_000);

    let sent = lncli(&format!("sendcoins --force --addr {} --amt 40000 --sat_per_vbyte 3", stage.peer.new_address()?))?;
    let (txid, mempool) = (text(&sent["txid"]).parse()?, async || stage.bitcoind().mempool().await);
    stage.until("the transaction", mempool, |txids| txids.contains(&txid)).await?;

    let opened = lncli(&format!("openchannel --node_key {} --local_amt 300000", stage.peer_id))?;
    let txid = text(&opened["funding_txid"]).parse()?;
    stage.until("the funding", mempool, |txids| txids.contains(&txid)).await?;
    stage.mine(6).await?;
    let point = async || {
        let channels = lncli("listchannels --active_only")?["channels"].take();
        let mut points = channels.as_array().into_iter().flatten().map(|channel| text(&channel["channel_point"]));
        Ok(points.find(|point| point.starts_with(&txid.to_string())).map(str::to_owned))
    };
    let point = stage.until_some("the channel", point).await?;
    let txid = text(&lncli(&format!("closechannel --chan_point {point}"))?["closing_txid"]).parse()?;
    stage.until("the close", mempool, |txids| txids.contains(&txid)).await.map(drop)
}
