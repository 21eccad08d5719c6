//! Both ends of a channel describe the same thing. So in every state, each entry of our lists must be the mirror image of
//! LND's, to the satoshi.

use std::{cell::Cell, collections::BTreeMap, fs, path::Path};

use anyhow::{Context, Result, ensure};
use base64::{Engine, prelude::BASE64_STANDARD};
use holdfast_local::{
    Probe,
    process::Launch,
    wait::{unanswered, wait_for},
};
use holdfast_softhsm_tests::{
    PROMPT,
    rest::{Lines, Rest, number, text},
    secret,
};
use serde_json::{Value, json};
use tokio::task::JoinHandle;

use super::setting;
use crate::{
    peer::Kind,
    stage::{Side, Stage},
};

/// Each call, a list in its answer, and the fields to compare.
const LISTS: [(&str, &str, &str); 5] = [
    (
        "/v1/getinfo",
        "",
        "num_pending_channels num_active_channels num_inactive_channels num_peers block_height block_hash synced_to_chain",
    ),
    (
        "/v1/balance/channels",
        "",
        "local_balance remote_balance unsettled_local_balance unsettled_remote_balance pending_open_local_balance \
         pending_open_remote_balance",
    ),
    (
        "/v1/channels",
        "channels",
        "active chan_id capacity local_balance remote_balance commit_fee fee_per_kw unsettled_balance private \
         commitment_type local_chan_reserve_sat remote_chan_reserve_sat pending_htlcs/0/amount pending_htlcs/0/hash_lock \
         pending_htlcs/0/expiration_height pending_htlcs/0/htlc_index",
    ),
    (
        "/v1/channels/pending",
        "pending_open_channels",
        "commit_fee fee_per_kw channel/capacity channel/local_balance channel/remote_balance channel/initiator \
         channel/private channel/commitment_type",
    ),
    (
        "/v1/channels/closed",
        "channels",
        "chan_id chain_hash closing_tx_hash capacity close_height close_type open_initiator close_initiator",
    ),
];

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs LND: run `make interop`"]
async fn lnd_and_the_gateway_agree_in_bad_states() -> Result<()> {
    Kind::Lnd.program()?;
    let stage = Stage::start(Kind::Lnd, &[]).await?;
    let gateway = stage.start_gateway("gateway", "").await?;
    let token = gateway.token("admin", &[])?;
    let both = Both {
        differ: Cell::new(false),
        stage: &stage,
        ours: Rest::of(&gateway)?.bearer(&token),
        lnd: Rest::plain(&setting(&stage, "restlisten=")?)?,
    };
    // The head of the answer comes only with the first event.
    let ours = both.ours.clone();
    let events = tokio::spawn(async move { ours.open("GET /v1/peers/subscribe", Value::Null).await });
    early_error(&stage, &gateway.address(), &gateway.certificate(), &token)?;
    early_error(&stage, &setting(&stage, "rpclisten=")?, &stage.peer.daemon().home.join("tls.cert"), "")?;
    stage.step("channels open", both.open()).await?;
    stage.step("the peer is away", both.lose_the_peer(events)).await?;
    stage.step("channels close", both.close()).await?;

    // LND's call fails, and ours says so in the field that clients check.
    stage.bitcoind().stop()?;
    ensure!(both.lnd.call("GET /v1/getinfo", Value::Null).await?.1["synced_to_chain"] != true);
    stage.until("the outage", async || both.ours.get("/v1/getinfo").await, |it| it["synced_to_chain"] == false).await?;
    ensure!(!both.differ.get(), "the views differ, as printed above");
    stage.bitcoind().start().await?;
    let refusal = stage.journal()?.into_iter().find(|entry| entry["rule"].is_string());
    ensure!(refusal.is_none(), "the signer refused an honest request: {refusal:?}");
    Ok(())
}

/// Tracks an unknown payment over gRPC. The status must be in the first frame.
fn early_error(stage: &Stage, address: &str, certificate: &Path, token: &str) -> Result<()> {
    let (request, config) = (stage.folder().join("request"), stage.folder().join("curl"));
    fs::write(&request, [&[0, 0, 0, 0, 34, 10, 32][..], &secret().1[..]].concat())?;
    let settings = format!(
        "url https://{address}/routerrpc.Router/TrackPaymentV2\ncacert {}\ndata-binary @{}\nhttp2\ninclude\nnoproxy *\n\
         header content-type:application/grpc\nheader te:trailers\nheader macaroon:{token}\n",
        certificate.display(),
        request.display()
    );
    fs::write(&config, settings)?;
    let printed = Launch::new("curl", ["--config", &config.display().to_string()]).run()?;
    ensure!(printed.lines().take_while(|line| !line.is_empty()).any(|line| line == "grpc-status: 5"), "{printed}");
    Ok(())
}

struct Both<'a> {
    stage: &'a Stage,
    ours: Rest,
    lnd: Rest,
    differ: Cell<bool>,
}

impl Both<'_> {
    async fn open(&self) -> Result<()> {
        self.stage.open(Side::Theirs).await?;
        let request = json!({ "node_pubkey_string": self.stage.peer_id, "local_funding_amount": 900_000, "push_sat": 50_000, "private": true });
        self.ours.ok("POST /v1/channels", request).await?;
        self.agree("a channel opens").await;
        self.stage.our_funding().await?;
        self.stage.mine(6).await?;
        self.stage.carries(0).await?;
        self.agree("both are open").await;

        let (preimage, hash) = secret();
        let invoice = self
            .ours
            .ok("POST /v2/invoices/hodl", json!({ "hash": BASE64_STANDARD.encode(hash), "value": 300_000 }))
            .await?;
        let paying = self.stage.peer_pays(text(&invoice["payment_request"]));
        self.stage.held(&hex::encode(hash)).await?;
        self.agree("a payment is held").await;
        self.ours.ok("POST /v2/invoices/settle", json!({ "preimage": BASE64_STANDARD.encode(preimage) })).await?;
        paying.succeeds().await?;
        self.stage.carries(0).await?;
        self.agree("it is settled").await;
        Ok(())
    }

    async fn lose_the_peer(&self, events: JoinHandle<Result<Lines>>) -> Result<()> {
        for front in self.stage.fronts() {
            front.process().kill()?;
        }
        self.stage
            .until("LND to be alone", async || self.lnd.get("/v1/getinfo").await, |it| it["num_peers"] == 0)
            .await?;
        self.agree("they are apart").await;
        let (mut events, event) = (events.await??, |kind: &str| json!({ "pub_key": self.stage.peer_id, "type": kind }));
        while events.result().await? != event("PEER_OFFLINE") {}
        for front in self.stage.fronts() {
            front.start().await?;
        }
        while events.result().await? != event("PEER_ONLINE") {}
        self.stage.carries(0).await?;
        self.agree("they are together again").await;
        Ok(())
    }

    async fn close(&self) -> Result<()> {
        let mut channels = self.stage.channels().await?;
        channels.sort_by_key(|channel| channel.initiator);
        for (channel, force) in channels.iter().zip([false, true]) {
            let route = format!("DELETE /v1/channels/{}?force={force}", channel.funding_outpoint.replace(':', "/"));
            self.ours.open(&route, Value::Null).await?.result().await?;
            let waiting = self.pending("waiting_close_channels").await?;
            let txid = text(&waiting["closing_txid"]).parse()?;
            let tx = self.stage.unconfirmed(txid).await?;
            let sat = number(&waiting["channel"]["local_balance"]);
            ensure!(tx.output.iter().any(|output| output.value.to_sat() == sat.unsigned_abs()), "{waiting} {tx:?}");
            ensure!(number(&waiting["limbo_balance"]) == sat, "{waiting}");
            self.stage.mine(6).await?;
            // After a force-close, each end is done when it has its own money.
            if !force {
                self.agree("a channel has closed").await;
            }
        }
        let closing = self.pending("pending_force_closing_channels").await?;
        let closed = async || anyhow::Ok(self.ours.get("/v1/channels/closed").await?["channels"][1].clone());
        ensure!(closed().await?.is_null(), "a channel is both pending and closed");
        let sweeps = async || Ok(self.ours.get("/v2/wallet/sweeps/pending").await?["pending_sweeps"][0].clone());
        self.stage.mine(u32::try_from(number(&closing["blocks_til_maturity"]) - 1)?).await?;
        ensure!(sweeps().await?.is_null());
        self.stage.mine(1).await?;
        let sweep = self.stage.until("the sweep", sweeps, Value::is_object).await?;
        ensure!(number(&sweep["amount_sat"]) == number(&closing["limbo_balance"]), "{sweep} {closing}");
        let closed = closed().await?;
        ensure!(
            closed["close_type"] == "LOCAL_FORCE_CLOSE" && closed["settled_balance"] == closing["limbo_balance"],
            "{closed}"
        );
        Ok(())
    }

    async fn pending(&self, list: &str) -> Result<Value> {
        let first = async || Ok(self.ours.get("/v1/channels/pending").await?[list][0].clone());
        self.stage.until(list, first, Value::is_object).await
    }

    /// Prints a difference and goes on, so that one run shows all.
    async fn agree(&self, when: &str) {
        let differences = async || {
            let (mut ours, mut lnds) =
                (view(&self.ours, str::to_owned).await?, view(&self.lnd, mirror).await.map_err(unanswered)?);
            ours.retain(|field, value| lnds.get(field) != Some(&*value) || lnds.remove(field).is_none());
            Ok(Probe::when(ours.is_empty() && lnds.is_empty(), (), || format!("{ours:?}, but LND: {lnds:?}")))
        };
        if let Err(error) = wait_for(when, PROMPT, differences).await {
            println!("  {error:#}");
            self.differ.set(true);
        }
    }
}

async fn view(node: &Rest, turn: fn(&str) -> String) -> Result<BTreeMap<String, String>> {
    let mut view = BTreeMap::new();
    for (path, list, fields) in LISTS {
        let answer = node.get(path).await?;
        let entries = if list.is_empty() { vec![answer] } else { answer[list].as_array().context(list)?.clone() };
        for entry in entries {
            let point = &entry.get("channel").unwrap_or(&entry)["channel_point"];
            for field in fields.split_whitespace() {
                let value = entry.pointer(&format!("/{}", turn(field)));
                ensure!(value.is_some() || field.starts_with("pending_htlcs"), "{path} has no {field}");
                view.insert(format!("{path} {point} {field}"), turn(&json!(value).to_string()));
            }
        }
    }
    Ok(view)
}

fn mirror(text: &str) -> String {
    let pairs = [("local", "remote"), ("remote", "local"), ("LOCAL", "REMOTE"), ("REMOTE", "LOCAL")];
    pairs.into_iter().find(|(from, _)| text.contains(from)).map_or(text.into(), |(from, to)| text.replace(from, to))
}
