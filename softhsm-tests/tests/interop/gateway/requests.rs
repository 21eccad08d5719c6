//! The requests that both get. They begin with those of BTCPay Server, in its order and its spelling.

use anyhow::{Context, Result};
use base64::{
    Engine,
    prelude::{BASE64_STANDARD, BASE64_URL_SAFE},
};
use bitcoin::hashes::{Hash, sha256};
use holdfast_softhsm_tests::{
    rest::{Rest, text, until_state},
    secret,
};
use serde_json::{Value, json};

use crate::stage::Stage;

pub struct Answer {
    pub to: String,
    pub status: u16,
    pub body: Value,
}

struct Asker<'a> {
    stage: &'a Stage,
    node: &'a Rest,
    other: &'a Rest,
    answers: Vec<Answer>,
}

pub async fn all(stage: &Stage, node: &Rest, other: &Rest) -> Result<Vec<Answer>> {
    let mut asker = Asker { stage, node, other, answers: Vec::new() };
    asker.a_store_opens().await?;
    asker.a_sale().await?;
    asker.a_payout().await?;
    asker.hold_invoices().await?;
    asker.mistakes().await?;
    asker.a_new_channel().await?;
    Ok(asker.answers)
}

fn payment(invoice: &Value) -> Value {
    json!({ "payment_request": invoice["payment_request"], "timeout_seconds": 30, "no_inflight_updates": true })
}

impl Asker<'_> {
    async fn ask(&mut self, to: &str, route: &str, body: Value) -> Result<Value> {
        let (status, body) = self.node.call(route, body).await?;
        self.answers.push(Answer { to: to.into(), status, body: body.clone() });
        Ok(body)
    }

    async fn get(&mut self, to: &str, path: &str) -> Result<Value> {
        self.ask(to, &format!("GET {path}"), Value::Null).await
    }

    fn heard(&mut self, to: &str, body: Value) {
        self.answers.push(Answer { to: to.into(), status: 200, body });
    }

    async fn a_store_opens(&mut self) -> Result<()> {
        self.get("info", "/v1/getinfo").await?;
        self.get("wallet balance", "/v1/balance/blockchain").await?;
        self.get("channel balance", "/v1/balance/channels").await?;
        self.get("channels", "/v1/channels?active_only=True").await?;
        self.get("address", "/v1/newaddress?type=WITNESS_PUBKEY_HASH").await.map(drop)
    }

    async fn a_sale(&mut self) -> Result<()> {
        let before = self.node.ok("POST /v1/invoices", json!({})).await?;
        let described = BASE64_STANDARD.encode(sha256::Hash::hash(b"a sale"));
        let request = json!({ "value_msat": "2000500", "memo": "a sale", "description_hash": described, "expiry": "900", "private": true });
        let added = self.ask("new invoice", "POST /v1/invoices", request).await?;
        let route = format!("GET /v1/invoices/subscribe?add_index={}", text(&before["add_index"]));
        let mut stream = self.node.open(&route, Value::Null).await?;
        let hash = BASE64_STANDARD.decode(text(&added["r_hash"]))?;
        let path = format!("/v1/invoice/?r_hash={}", BASE64_URL_SAFE.encode(&hash));
        self.get("open invoice", &path).await?;
        self.get("decoded invoice", &format!("/v1/payreq/{}", text(&added["payment_request"]))).await?;
        self.ask("own invoice", "POST /v2/router/send", payment(&added)).await?;
        self.other.ok("POST /v2/router/send", payment(&added)).await?;
        self.heard("settled in the stream", until_state(&mut stream, "SETTLED").await?);
        self.get("settled invoice", &format!("/v1/invoice/{}", hex::encode(&hash))).await?;
        self.get("invoices", "/v1/invoices?pending_only=False&num_max_invoices=1&reversed=True").await?;
        self.ask("cancel too late", "POST /v2/invoices/cancel", json!({ "payment_hash": added["r_hash"] }))
            .await
            .map(drop)
    }

    async fn a_payout(&mut self) -> Result<()> {
        let invoice = self.other.ok("POST /v1/invoices", json!({ "value": 1500 })).await?;
        let track =
            format!("/v2/router/track/{}", BASE64_URL_SAFE.encode(BASE64_STANDARD.decode(text(&invoice["r_hash"]))?));
        self.get("unknown payment", &track).await?;
        self.ask("payment", "POST /v2/router/send", payment(&invoice)).await?;
        self.get("tracked payment", &track).await?;
        self.ask("second payment", "POST /v2/router/send", payment(&invoice)).await?;
        self.get("payments", "/v1/payments?include_incomplete=True&max_payments=1&reversed=True").await?;

        let nowhere = json!({ "payment_request": self.stage.counterparty("alice").invoice(3_000_000_000, "").await? });
        self.ask("payment without a route", "POST /v2/router/send", payment(&nowhere)).await?;
        let cancelled = self.other.ok("POST /v1/invoices", json!({ "value": 1500 })).await?;
        self.other.ok("POST /v2/invoices/cancel", json!({ "payment_hash": cancelled["r_hash"] })).await?;
        self.ask("refused payment", "POST /v2/router/send", payment(&cancelled)).await.map(drop)
    }

    async fn hold_invoices(&mut self) -> Result<()> {
        for (end, ended) in [("SETTLED", "settled hold invoice"), ("CANCELED", "cancelled invoice")] {
            let (preimage, hash) = secret();
            let settle = json!({ "preimage": BASE64_STANDARD.encode(preimage) });
            let request =
                json!({ "hash": BASE64_STANDARD.encode(hash), "value": 3000, "memo": "held", "cltv_expiry": 144 });
            let invoice = self.ask("new hold invoice", "POST /v2/invoices/hodl", request.clone()).await?;
            self.ask("same hash", "POST /v2/invoices/hodl", request).await?;
            self.ask("settle too early", "POST /v2/invoices/settle", settle.clone()).await?;
            let route = format!("GET /v2/invoices/subscribe/{}", BASE64_URL_SAFE.encode(hash));
            let mut stream = self.node.open(&route, Value::Null).await?;
            let (other, request) = (self.other.clone(), payment(&invoice));
            let paying = tokio::spawn(async move { other.ok("POST /v2/router/send", request).await });
            self.heard("held invoice", until_state(&mut stream, "ACCEPTED").await?);
            if end == "CANCELED" {
                let cancel = json!({ "payment_hash": BASE64_STANDARD.encode(hash) });
                self.ask("cancel", "POST /v2/invoices/cancel", cancel.clone()).await?;
                self.ask("cancel again", "POST /v2/invoices/cancel", cancel).await?;
            } else {
                self.ask("settle", "POST /v2/invoices/settle", settle.clone()).await?;
            }
            self.heard(ended, until_state(&mut stream, end).await?);
            self.ask("settle afterwards", "POST /v2/invoices/settle", settle).await?;
            paying.await??;
        }
        Ok(())
    }

    async fn mistakes(&mut self) -> Result<()> {
        self.get("unknown invoice", &format!("/v1/invoice/{}", hex::encode(secret().1))).await?;
        let unknown = json!({ "payment_hash": BASE64_STANDARD.encode(secret().1) });
        self.ask("cancel of an unknown invoice", "POST /v2/invoices/cancel", unknown).await?;
        self.ask("two amounts", "POST /v1/invoices", json!({ "value": 1, "value_msat": 1000 })).await?;
        let (open, fixed) = (json!({}), json!({ "value": 5 }));
        self.ask("no amount", "POST /v2/router/send", payment(&self.other.ok("POST /v1/invoices", open).await?))
            .await?;
        let mut request = payment(&self.other.ok("POST /v1/invoices", fixed).await?);
        request["amt"] = json!(6);
        self.ask("another amount", "POST /v2/router/send", request).await.map(drop)
    }

    async fn a_new_channel(&mut self) -> Result<()> {
        let alice = self.stage.counterparty("alice");
        let request = json!({ "addr": { "pubkey": alice.node_id().to_string(), "host": alice.address() } });
        self.ask("connect", "POST /v1/peers", request).await?;
        let request = json!({
            "node_pubkey_string": alice.node_id().to_string(), "local_funding_amount": "500000", "sat_per_vbyte": "5", "private": true
        });
        let point = self.ask("open", "POST /v1/channels", request).await?;
        let mut txid =
            BASE64_STANDARD.decode(point["funding_txid_bytes"].as_str().with_context(|| point.to_string())?)?;
        txid.reverse();
        let (txid, mempool) = (hex::encode(txid).parse()?, async || self.stage.bitcoind().mempool().await);
        self.stage.until("the funding in the mempool", mempool, |txids| txids.contains(&txid)).await?;
        self.get("pending channels", "/v1/channels/pending").await?;
        self.get("peers", "/v1/peers").await?;
        self.get("fees", "/v1/fees").await?;
        self.get("coins", "/v1/utxos?min_confs=1&max_confs=1000").await?;
        self.get("backup", "/v1/channels/backup").await?;
        self.ask("signature", "POST /v1/signmessage", json!({ "msg": "aGk=" })).await?;
        let signature = self.other.ok("POST /v1/signmessage", json!({ "msg": "aGk=" })).await?["signature"].take();
        for (to, msg) in [("signed message", "aGk="), ("other message", "aG8=")] {
            self.ask(to, "POST /v1/verifymessage", json!({ "msg": msg, "signature": signature })).await?;
        }
        Ok(())
    }
}
