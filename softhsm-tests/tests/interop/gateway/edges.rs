//! The fields that the gateway obeys, at their edges and in combination.
//!
//! Both nodes get the same deposits, invoices, payments and forwards. Each has its own ids, indexes and times, so a request
//! takes those from its node, and only figures that must be the same are compared. A refusal's text is not compared.

use std::time::UNIX_EPOCH;

use anyhow::{Context, Result};
use base64::{Engine, prelude::BASE64_STANDARD};
use bitcoin::{Address, Amount, Network};
use holdfast_proto::{node::v1, scid};
use holdfast_softhsm_tests::{
    Scene,
    rest::{Rest, number, text},
    secret,
};
use serde_json::{Value, json};

use super::setting;
use crate::{
    peer::Kind,
    stage::{Side, Stage, builder},
};

/// Each is one block deeper than the next, and the last is unconfirmed.
const DEPOSITS_SAT: [i64; 4] = [10_001, 10_002, 10_004, 10_008];
const SEND: &str = "POST /v2/router/send";

/// Parts of the names of those requests whose answers differ, and the reason. lnd-api.md sends its readers here.
const DIFFERENCES: &[(&[&str], &str)] = &[
    (
        &["/v1/utxos?min_confs=-1&max_confs=2", "/v2/wallet/utxos min_confs=-1", "/v1/transactions min_confs=-1"],
        "LND refuses a negative depth, and the gateway takes it for 0",
    ),
    (
        &[
            "/v1/channels?peer=AgAA",
            "/v1/channels?active_only=true&inactive_only=true",
            "/v1/channels?public_only=true&private_only=true",
            "creation_date_start=T3&creation_date_end=T2",
        ],
        "LND refuses filters that nothing can match, and the gateway lists nothing",
    ),
    (&["creation_date_start=T3&creation_date_end=T3"], "LND refuses a period of one second"),
    (&["cltv_expiry=17"], "LND refuses too few blocks, and the gateway raises them"),
    (
        &["NODE/5?cltv_limit=80", "NODE/5?cltv_limit=2017"],
        "LND refuses the limit, and the gateway's route is within it",
    ),
    (&["sat cltv_limit=10"], "LND refuses the limit, and the gateway finds no route within it"),
    (&["fee_rate=9e-7"], "LND refuses less than 1 ppm, and the gateway rounds it"),
    (&["expiry=-1", "timeout_seconds=-1"], "LND takes a negative time for its default"),
    (&["route payment_addr="], "LND fills a short secret up with zeros"),
    (&["outgoing_chan_ids=[1]"], "LND lets the payment fail, and the gateway names the unknown channel"),
    (&["label=(500 bytes)"], "the node's labels have at most 255 bytes"),
    (&["scid_alias=true"], "LDK has the channel type with an alias only for private channels"),
    (&["the base fee of one channel"], "the node's channels with one peer all charge the highest of their fees"),
];

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs LND: run `make interop`"]
async fn lnd_and_the_gateway_obey_fields_alike() -> Result<()> {
    Kind::Lnd.program()?;
    // A payment in a circle borrows the allowance.
    let scene = Scene::start(builder(&[]).admin_gateways().default_allowance()).await?;
    let peer = Kind::Lnd.create(&scene, "peer").await?;
    let stage = &Stage::with(Kind::Lnd, scene, peer).await?;
    let gateway = stage.start_gateway("gateway", "").await?;
    let (ours, lnd) = (Rest::with_role(&gateway, "admin", &[])?, Rest::plain(&setting(stage, "restlisten=")?)?);
    let channels =
        [stage.open(Side::Theirs).await?, stage.open_as(Side::Ours, v1::OpenChannelRequest::default()).await?];
    stage.receive_first(100_000_000).await?;
    let ids = channels.each_ref().map(|it| scid::parse(&it.short_channel_id).unwrap_or_default());
    let mut nodes = [(&ours, &lnd, &stage.peer_id), (&lnd, &ours, &stage.our_id)].map(|(rest, other, peer_id)| Node {
        stage,
        rest,
        other,
        peer_id,
        channels: ids,
        answers: Vec::new(),
    });

    stage.step("deposits", deposit(stage, [&ours, &lnd])).await?;
    for node in &mut nodes {
        stage.step("wallet", node.wallet()).await?;
        stage.step("channels", node.channels()).await?;
        stage.step("lists", node.lists()).await?;
        stage.step("new invoices", node.new_invoices()).await?;
        stage.step("routes", node.routes()).await?;
        stage.step("payments", node.payments()).await?;
    }
    for node in &mut nodes {
        stage.step("forwards", node.forwards()).await?;
    }
    for node in &mut nodes {
        stage.step("policies", node.policies(&channels[0])).await?;
        stage.step("withdrawals and opens", node.spending()).await?;
    }

    let [ours, lnds] = nodes.map(|node| node.answers);
    let mut surprises = Vec::new();
    for (ours, lnds) in ours.iter().zip(&lnds) {
        if (ours.seen != lnds.seen) != DIFFERENCES.iter().flat_map(|it| it.0).any(|it| ours.name.contains(it)) {
            surprises.push(format!("{}: {} {}, and LND: {} {}", ours.name, ours.seen, ours.why, lnds.seen, lnds.why));
        }
    }
    assert!(surprises.is_empty(), "{}", surprises.join("\n"));
    println!("  {} requests, with {} known differences", ours.len(), DIFFERENCES.len());
    // The signers refuse the invoices that expire after more than a year.
    stage.check_journal(&["invoice"])
}

async fn deposit(stage: &Stage, nodes: [&Rest; 2]) -> Result<()> {
    for (turn, sat) in DEPOSITS_SAT.into_iter().enumerate() {
        if turn > 0 {
            stage.mine(1).await?;
        }
        for node in nodes {
            let address = text(&node.get("/v1/newaddress").await?["address"]).parse::<Address<_>>()?;
            stage.bitcoind().pay(&[(address.require_network(Network::Regtest)?, Amount::from_sat(sat as u64))]).await?;
            let coins = async || Ok(deposits(&node.get("/v1/utxos?max_confs=9").await?["utxos"], "amount_sat"));
            stage.until("a deposit", coins, |coins| coins.contains(&sat)).await?;
        }
    }
    Ok(())
}

struct Node<'a> {
    stage: &'a Stage,
    rest: &'a Rest,
    other: &'a Rest,
    peer_id: &'a str,
    /// The public and the private channel between the two.
    channels: [u64; 2],
    answers: Vec<Answer>,
}

struct Answer {
    name: String,
    /// What must be the same at both.
    seen: Value,
    /// The text of a refusal.
    why: String,
}

impl Node<'_> {
    /// Sends a request, and notes the part of the answer that `see` picks.
    async fn ask(&mut self, name: String, route: &str, body: Value, see: impl AsyncFn(&Value) -> Value) -> Result<()> {
        let (status, answer) = self.rest.call(route, body).await?;
        let (seen, why) = match status == 200 && answer.get("error").is_none() {
            true => (see(&answer).await, String::new()),
            false => (json!("refused"), answer.to_string()),
        };
        self.answers.push(Answer { name, seen, why });
        Ok(())
    }

    /// Sends each query. The `values` replace their names in it, so that both nodes' requests have the same name.
    async fn get(
        &mut self,
        path: &str,
        queries: &str,
        values: &[(&str, String)],
        see: impl Fn(&Value) -> Value,
    ) -> Result<()> {
        for name in queries.split_whitespace().map(|query| format!("{path}?{query}")) {
            let route = values.iter().fold(format!("GET {name}"), |route, (key, value)| route.replace(key, value));
            self.ask(name, &route, Value::Null, async |answer| see(answer)).await?;
        }
        Ok(())
    }

    /// Sends `base` with each set of further fields.
    async fn post(&mut self, path: &str, base: &Value, sets: Value, see: impl AsyncFn(&Value) -> Value) -> Result<()> {
        for fields in list(&sets) {
            self.ask(name(path, fields), &format!("POST {path}"), with(base, fields), &see).await?;
        }
        Ok(())
    }

    async fn wallet(&mut self) -> Result<()> {
        let queries =
            "min_confs=-1 min_confs=0 min_confs=1 min_confs=2 min_confs=3 min_confs=4 account=default&min_confs=3";
        self.get("/v1/balance/blockchain", queries, &[], |it| it["unconfirmed_balance"].clone()).await?;

        let coins = |it: &Value| json!(sorted(deposits(&it["utxos"], "amount_sat")));
        let queries = "min_confs=0 max_confs=1 min_confs=1 min_confs=2&max_confs=2 min_confs=3&max_confs=2 \
            min_confs=-1&max_confs=2 max_confs=-1 min_confs=1&max_confs=2147483647&account=default";
        self.get("/v1/utxos", queries, &[], coins).await?;
        let sets = json!([
            {}, { "min_confs": 2 }, { "max_confs": 2 }, { "min_confs": 3, "max_confs": 2 }, { "min_confs": -1 },
            { "unconfirmed_only": true }, { "unconfirmed_only": true, "max_confs": 1 }
        ]);
        self.post("/v2/wallet/utxos", &json!({}), sets, async |it| coins(it)).await?;

        let tip = self.stage.bitcoind().height().await?;
        let heights = [("FIRST", tip - 2), ("SECOND", tip - 1), ("TIP", tip), ("NEXT", tip + 1)];
        let queries = "start_height=FIRST start_height=SECOND&end_height=-1 start_height=FIRST&end_height=SECOND \
            start_height=SECOND&end_height=SECOND start_height=TIP&end_height=FIRST start_height=NEXT \
            start_height=-1&end_height=SECOND start_height=-1&end_height=-1 \
            start_height=FIRST&max_transactions=2 start_height=FIRST&index_offset=1&max_transactions=2 \
            start_height=FIRST&index_offset=3 start_height=FIRST&index_offset=4 start_height=FIRST&index_offset=9 \
            start_height=TIP&end_height=FIRST&max_transactions=1 start_height=TIP&end_height=FIRST&index_offset=2";
        let page = |it: &Value| json!([deposits(&it["transactions"], "amount"), it["first_index"], it["last_index"]]);
        self.get("/v1/transactions", queries, &heights.map(|(key, height)| (key, height.to_string())), page).await
    }

    async fn channels(&mut self) -> Result<()> {
        let peer = base64::prelude::BASE64_URL_SAFE.encode(hex::decode(self.peer_id)?);
        let values = [("PEER", peer), ("OTHER", "Ag".to_owned() + &"A".repeat(42))];
        let queries = "active_only=true inactive_only=true public_only=true private_only=true peer=PEER peer=OTHER peer=AgAA \
            active_only=true&inactive_only=true public_only=true&private_only=true \
            active_only=true&private_only=true&peer=PEER inactive_only=true&public_only=true";
        let privacy =
            |it: &Value| json!(sorted(list(&it["channels"]).iter().map(|it| it["private"] == true).collect()));
        self.get("/v1/channels", queries, &values, privacy).await?;
        let queries = "include_unannounced=false include_unannounced=true";
        self.get("/v1/graph", queries, &[], |it| json!(list(&it["edges"]).len())).await?;
        let queries = "include_channels=false include_channels=true";
        let has_channels = |it: &Value| json!(!list(&it["channels"]).is_empty());
        self.get("/v1/graph/node/PEER", queries, &[("PEER", self.peer_id.into())], has_channels).await
    }

    /// Makes four invoices and four payments, each in a second of its own. The second of each fails, and the last invoice
    /// stays open.
    async fn lists(&mut self) -> Result<()> {
        for sat in 1..=4 {
            self.next_second().await?;
            for (payer, payee) in [(self.other, self.rest), (self.rest, self.other)] {
                let invoice = payee.ok("POST /v1/invoices", json!({ "value": sat })).await?;
                if sat == 2 {
                    payee.ok("POST /v2/invoices/cancel", json!({ "payment_hash": invoice["r_hash"] })).await?;
                }
                if sat < 4 || std::ptr::eq(payer, self.rest) {
                    payer.ok(SEND, payment(&invoice)).await?;
                }
            }
        }
        // Each page begins at the first of the four, because the nodes' earlier entries differ.
        let common = "index_offset=I1 index_offset=I4 index_offset=I1&LENGTH=2 reversed=true&LENGTH=2 \
            reversed=true&index_offset=I4&LENGTH=2 reversed=true&index_offset=1 index_offset=9000000000 \
            reversed=true&index_offset=9000000000&LENGTH=1 creation_date_start=T2 creation_date_start=T2&creation_date_end=T3 \
            creation_date_start=T3&creation_date_end=T3 creation_date_start=T3&creation_date_end=T2 \
            creation_date_start=T1&creation_date_end=T3&reversed=true&LENGTH=1 creation_date_start=T1&index_offset=I2&LENGTH=1";
        for (kind, length, index, amount, all, flag) in [
            ("invoices", "num_max_invoices", "add_index", "value", "", "pending_only"),
            ("payments", "max_payments", "payment_index", "value_sat", "include_incomplete=true", "include_incomplete"),
        ] {
            let path = format!("/v1/{kind}");
            let newest = self.rest.get(&format!("{path}?reversed=true&{length}=4&{all}")).await?[kind].take();
            let of_each = |keys: [&'static str; 4], field: &str| {
                keys.into_iter().zip(list(&newest)).map(|(key, it)| (key, number(&it[field]).to_string())).collect()
            };
            let values: [Vec<_>; 2] =
                [of_each(["I1", "I2", "I3", "I4"], index), of_each(["T1", "T2", "T3", "T4"], "creation_date")];
            let page = |it: &Value| {
                let ends =
                    [list(&it[kind]).first(), list(&it[kind]).last()].map(|it| it.map_or(0, |it| number(&it[index])));
                let has_ends = ends == [number(&it["first_index_offset"]), number(&it["last_index_offset"])];
                json!([list(&it[kind]).iter().map(|it| number(&it[amount])).collect::<Vec<_>>(), has_ends])
            };
            let plain = common.replace("LENGTH", length);
            let flagged = plain.split_whitespace().map(|query| format!(" {query}&{flag}=true"));
            let flagged = flagged.filter(|it| kind == "payments" || !it.contains("reversed"));
            self.get(&path, &flagged.fold(plain.clone(), |all, it| all + &it), &values.concat(), page).await?;
        }
        let queries =
            "reversed=true&max_payments=1&omit_hops=true reversed=true&max_payments=1&count_total_payments=true";
        let extras = |it: &Value| {
            let has_hops = !list(&it["payments"][0]["htlcs"][0]["route"]["hops"]).is_empty();
            json!([has_hops, number(&it["total_num_payments"]) > 1])
        };
        self.get("/v1/payments", queries, &[], extras).await
    }

    async fn new_invoices(&mut self) -> Result<()> {
        let (other, hash) = (self.other, BASE64_STANDARD.encode([7; 32]));
        let decoded = async |it: &Value| {
            let read = other.get(&format!("/v1/payreq/{}", text(&it["payment_request"]))).await.unwrap_or_default();
            json!([
                read["num_msat"],
                read["expiry"],
                read["description"].as_str().map(str::len),
                read["description_hash"]
            ])
        };
        let sets = json!([
            {}, { "value": 1 }, { "value_msat": 1 }, { "value": -1 }, { "value_msat": -1 }, { "value": 1, "value_msat": 1 },
            { "value": 1_000_000_000 }, { "value": 1_000_000_001 }, { "value": i64::MAX },
            { "expiry": 1 }, { "expiry": -1 }, { "expiry": 31_536_000 }, { "expiry": 31_536_001 },
            { "memo": "m".repeat(639) }, { "memo": "m".repeat(640) }, { "memo": "m", "description_hash": hash },
            { "description_hash": "AAAA" }, { "cltv_expiry": 17 }, { "cltv_expiry": 1008 }, { "cltv_expiry": 65_536 },
        ]);
        self.post("/v1/invoices", &json!({}), sets.clone(), decoded).await?;
        for fields in list(&sets) {
            let base = json!({ "hash": BASE64_STANDARD.encode(secret().1) });
            self.post("/v2/invoices/hodl", &base, json!([fields]), decoded).await?;
        }
        self.post("/v2/invoices/hodl", &json!({}), json!([{}, { "hash": "AAAA" }]), decoded).await?;
        let sets = json!([{ "r_preimage": "AAAA" }, { "r_preimage": hash }, { "r_preimage": hash, "value": 1 }]);
        self.post("/v1/invoices", &json!({}), sets, async |it| it["r_hash"].clone()).await
    }

    async fn routes(&mut self) -> Result<()> {
        let tip = i64::from(self.stage.bitcoind().height().await?);
        let route =
            |it: &Value| json!([it["total_amt_msat"], number(&it["total_time_lock"]) - tip, list(&it["hops"]).len()]);
        let peer = base64::prelude::BASE64_URL_SAFE.encode(hex::decode(self.peer_id)?);
        let values = [("NODE", self.peer_id.to_owned()), ("PEER", peer), ("PUBLIC", self.channels[0].to_string())];
        let first = |it: &Value| route(&it["routes"][0]);
        let queries = "final_cltv_delta=0 final_cltv_delta=18 final_cltv_delta=500 amt_msat=1 cltv_limit=79 cltv_limit=80 \
            cltv_limit=81 cltv_limit=2017 final_cltv_delta=100&cltv_limit=99 fee_limit.fixed=0 fee_limit.percent=0 \
            ignored_nodes=PEER ignored_nodes=AgAA outgoing_chan_ids=1 use_mission_control=true";
        self.get("/v1/graph/routes/NODE/5", queries, &values, first).await?;
        self.get("/v1/graph/routes/NODE/0", "amt_msat=0 amt_msat=5001 amt_msat=-1 amt_msat=9000000000", &values, first)
            .await?;

        let base = json!({ "hop_pubkeys": [BASE64_STANDARD.encode(hex::decode(self.peer_id)?)], "amt_msat": 5000 });
        let sets = json!([
            {}, { "final_cltv_delta": 200 }, { "amt_msat": -1 }, { "amt_msat": 9_000_000_000_u64 }, { "outgoing_chan_id": 1 },
            { "hop_pubkeys": [] }, { "payment_addr": "AAAA" }
        ]);
        self.post("/v2/router/route", &base, sets, async |it| route(&it["route"])).await
    }

    async fn payments(&mut self) -> Result<()> {
        let with_amount = json!([
            { "amt": 5 }, { "amt_msat": 5000 }, { "fee_limit_sat": 1, "fee_limit_msat": 1000 }, { "fee_limit_sat": -1 },
            { "timeout_seconds": 0 }, { "timeout_seconds": -1 }, { "cltv_limit": 10 }, { "cltv_limit": 2016 },
            { "cltv_limit": 2017 }, { "max_parts": 1 }, { "max_parts": 1000 }, { "outgoing_chan_ids": [1] },
            { "dest": "AgAA" }, { "payment_hash": "AAAA" }, { "final_cltv_delta": 100 }, { "allow_self_payment": true },
            { "dest_custom_records": { "65535": "AA==" } }, { "dest_custom_records": { "65537": "AA==" } }
        ]);
        let without = json!([{}, { "amt": 5 }, { "amt_msat": 5001 }, { "amt": 5, "amt_msat": 5000 }, { "amt": -1 }]);
        for (sat, sets) in [(5, with_amount), (0, without)] {
            for fields in list(&sets) {
                let invoice = self.other.ok("POST /v1/invoices", json!({ "value": sat })).await?;
                let end = async |it: &Value| json!([it["result"]["status"], it["result"]["value_msat"]]);
                self.ask(name(&format!("pay {sat} sat"), fields), SEND, with(&payment(&invoice), fields), end).await?;
            }
        }
        Ok(())
    }

    /// The other node pays itself three times through this one.
    async fn forwards(&mut self) -> Result<()> {
        let us = BASE64_STANDARD.encode(hex::decode(text(&self.rest.get("/v1/getinfo").await?["identity_pubkey"]))?);
        // The other node pays through the channel that it has opened.
        let [into, out] =
            if self.peer_id == self.stage.peer_id { self.channels } else { [self.channels[1], self.channels[0]] };
        for sat in 1..=3 {
            self.next_second().await?;
            let invoice = self.other.ok("POST /v1/invoices", json!({ "value": sat * 10, "private": true })).await?;
            let circle = json!({
                "allow_self_payment": true, "outgoing_chan_ids": [into.to_string()], "last_hop_pubkey": us, "fee_limit_sat": 5
            });
            let paid = self.other.ok(SEND, with(&payment(&invoice), &circle)).await?;
            anyhow::ensure!(paid["result"]["status"] == "SUCCEEDED", "{paid}");
        }
        self.next_second().await?;
        let all =
            async || Ok(self.rest.ok("POST /v1/switch", json!({ "start_time": 1 })).await?["forwarding_events"].take());
        let all = self.stage.until("three forwards", all, |all| list(all).len() == 3).await?;
        let second = number(&all[1]["timestamp"]);
        let (into, out) = (into.to_string(), out.to_string());
        for (name, fields) in [
            ("all", json!({})),
            ("a page", json!({ "index_offset": 1, "num_max_events": 1 })),
            ("beyond the end", json!({ "index_offset": 5 })),
            ("too many", json!({ "num_max_events": 50_001 })),
            ("since", json!({ "start_time": second })),
            ("until", json!({ "end_time": second })),
            ("one second", json!({ "start_time": second, "end_time": second + 1 })),
            ("an end before the start", json!({ "start_time": second, "end_time": 1 })),
            ("a page since", json!({ "start_time": second, "index_offset": 1 })),
            (
                "a page of a channel",
                json!({ "incoming_chan_ids": [into, "1"], "index_offset": 1, "num_max_events": 1 }),
            ),
            ("the other channel", json!({ "incoming_chan_ids": [out] })),
            (
                "an unknown channel",
                json!({ "incoming_chan_ids": [into], "outgoing_chan_ids": ["1"], "index_offset": 1 }),
            ),
        ] {
            let page = async |it: &Value| {
                let amounts: Vec<_> = list(&it["forwarding_events"]).iter().map(|it| number(&it["amt_out"])).collect();
                json!([amounts, it["last_offset_index"]])
            };
            self.ask(format!("forwards: {name}"), "POST /v1/switch", fields, page).await?;
        }
        Ok(())
    }

    async fn policies(&mut self, channel: &v1::Channel) -> Result<()> {
        let (txid, index) = channel.funding_outpoint.split_once(':').context("no funding")?;
        let point = json!({ "funding_txid_str": txid, "output_index": index });
        let rest = self.rest;
        let fees = async |it: &Value| {
            let report = rest.get("/v1/fees").await.unwrap_or_default();
            let fees = list(&report["channel_fees"]).iter().find(|it| it["channel_point"] == channel.funding_outpoint);
            match list(&it["failed_updates"]).is_empty() {
                true => json!(fees.map(|it| [&it["base_fee_msat"], &it["fee_per_mil"]])),
                false => json!("refused"),
            }
        };
        let sets = json!([
            {}, { "base_fee_msat": 7, "fee_rate_ppm": 9 }, { "fee_rate": 0.000_001 }, { "fee_rate": 0.000_002_6 },
            { "fee_rate": 0.000_000_9 }, { "fee_rate": 0.5, "fee_rate_ppm": 1 }, { "fee_rate": -0.5 },
            { "time_lock_delta": 0 }, { "time_lock_delta": 48 }, { "time_lock_delta": 65_536 },
            { "max_htlc_msat": 9_000_000_000_u64 }, { "min_htlc_msat": 9000, "max_htlc_msat": 5000 },
            { "min_htlc_msat": 9000, "min_htlc_msat_specified": true, "max_htlc_msat": 5000 }
        ]);
        let one = json!({ "chan_point": point, "time_lock_delta": 80, "base_fee_msat": 7 });
        self.ask("the base fee of one channel".into(), "POST /v1/chanpolicy", one, fees).await?;
        self.post("/v1/chanpolicy", &json!({ "global": true, "time_lock_delta": 80 }), sets, fees).await
    }

    async fn spending(&mut self) -> Result<()> {
        let accepted = async |_: &Value| json!("accepted");
        let address = self.other.get("/v1/newaddress").await?["address"].take();
        let sets = json!([
            { "amount": 0 }, { "amount": -1 }, { "amount": 293 }, { "send_all": true }, { "addr": "" },
            { "target_conf": 6 }, { "sat_per_byte": 2 }, { "label": "l".repeat(501) }, { "min_confs": -1 },
            { "outpoints": [{ "txid_str": "07".repeat(32) }] }, { "label": "l".repeat(500) }
        ]);
        self.post(
            "/v1/transactions",
            &json!({ "addr": address, "amount": 20_000, "sat_per_vbyte": 2 }),
            sets,
            accepted,
        )
        .await?;
        let base = json!({ "node_pubkey_string": self.peer_id, "local_funding_amount": 500_000, "sat_per_vbyte": 2 });
        let sets = json!([
            { "local_funding_amount": 0 }, { "local_funding_amount": -1 }, { "local_funding_amount": 1000 },
            { "push_sat": 500_000 }, { "push_sat": -1 }, { "target_conf": 6 }, { "sat_per_byte": 2 },
            { "remote_max_htlcs": 484 }, { "node_pubkey_string": "02" }, { "scid_alias": true }
        ]);
        self.post("/v1/channels", &base, sets, accepted).await
    }

    /// LND's filters count in whole seconds.
    async fn next_second(&self) -> Result<()> {
        let began_s = UNIX_EPOCH.elapsed()?.as_secs();
        self.stage
            .until("the next second", async || Ok(UNIX_EPOCH.elapsed()?.as_secs()), |s| *s > began_s)
            .await
            .map(drop)
    }
}

fn payment(invoice: &Value) -> Value {
    json!({ "payment_request": invoice["payment_request"], "timeout_seconds": 30, "no_inflight_updates": true })
}

/// Names a request by its fields, and a long text by its length.
fn name(call: &str, fields: &Value) -> String {
    let field = |(key, value): (&String, &Value)| match value.as_str().map(str::len) {
        Some(length @ 100..) => format!(" {key}=({length} bytes)"),
        _ => format!(" {key}={value}"),
    };
    fields.as_object().into_iter().flatten().map(field).fold(call.to_owned(), |name, field| name + &field)
}

fn with(base: &Value, fields: &Value) -> Value {
    Value::Object([base, fields].into_iter().filter_map(Value::as_object).flat_map(Clone::clone).collect())
}

fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

/// Returns the amounts of those entries that are one of [`DEPOSITS_SAT`].
fn deposits(entries: &Value, amount: &str) -> Vec<i64> {
    list(entries).iter().map(|entry| number(&entry[amount])).filter(|sat| DEPOSITS_SAT.contains(sat)).collect()
}

fn sorted<T: Ord>(mut list: Vec<T>) -> Vec<T> {
    list.sort();
    list
}
