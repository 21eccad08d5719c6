//! The tokens of a release keep their roles, limits and revocations, and get the same answers.

use std::{fs, process::Command};

use anyhow::{Context, Result};
use holdfast_softhsm_tests::{
    Scene,
    rest::{Rest, text},
};
use serde_json::{Value, json};

const CALLS: &str = "gateway/calls.json";
const KEYSEND: &str = "POST /holdfast/v1/payments/keysend";

pub async fn record(scene: &Scene) -> Result<()> {
    let gateway = scene.start_gateway("gateway", "").await?;
    let [read, invoice, admin] = ["read", "invoice", "admin"].map(|role| gateway.token(role, &[]).unwrap());
    let spend =
        gateway.token("spend", &["--max-payment", "9000sat", "--max-daily", "5000sat", "--expiry", "36500d"])?;
    let mut new = Command::new(&scene.programs().gateway);
    let new = new.args(["token", "new", "gone", "--role", "read", "--config"]).arg(gateway.configuration()).output()?;
    let (revoked, hint) = (String::from_utf8(new.stdout)?.trim().to_owned(), String::from_utf8(new.stderr)?);
    gateway.command(&["token", "revoke", hint.split_whitespace().last().context("no id")?]).run()?;
    // It reads the revocations when it starts.
    gateway.stop()?;
    gateway.start().await?;

    let (rest, alice) = (Rest::of(&gateway)?, scene.alice().node_id().to_string());
    let pay = |sat: u64| {
        let unique = format!("{sat:064}");
        json!({ "node_id": alice, "amount_msat": sat * 1000, "preimage": unique, "idempotency_key": sat.to_string() })
    };
    scene.whole_payment(text(&rest.bearer(&spend).ok(KEYSEND, pay(1000)).await?["payment_id"])).await?;
    let mut calls = Vec::new();
    for (token, route, body, status, same) in [
        (&spend, KEYSEND, pay(1000), 200, "values"),
        (&spend, KEYSEND, pay(6000), 400, "keys"),
        (&spend, KEYSEND, pay(10_000), 403, "values"),
        (&invoice, KEYSEND, pay(2000), 403, "keys"),
        (&invoice, "POST /v1/invoices", json!({ "amount": 1 }), 400, "keys"),
        (&read, "POST /v1/invoices", json!({}), 403, "keys"),
        (&admin, "POST /v1/signmessage", json!({ "msg": "dGVh" }), 200, "values"),
        (&revoked, "GET /v1/getinfo", Value::Null, 401, "keys"),
        (&read, "GET /v1/getinfo", Value::Null, 200, "keys"),
        (&read, "GET /v1/channels", Value::Null, 200, "keys"),
        (&read, "GET /v1/transactions", Value::Null, 200, "keys"),
        (&read, "GET /v1/invoices?num_max_invoices=1", Value::Null, 200, "values"),
        (&read, "GET /v1/payments?max_payments=4&include_incomplete=true", Value::Null, 200, "values"),
        (&read, "GET /holdfast/v1/ledger", Value::Null, 200, "keys"),
    ] {
        let answer = rest.bearer(token).call(route, body.clone()).await?;
        assert_eq!(answer.0 / 100, status / 100, "{route}: {answer:?}");
        calls.push(json!({ "token": token, "route": route, "body": body, "same": same, "answer": answer }));
    }
    // The certificate would expire.
    ["tls.cert", "tls.key"].iter().try_for_each(|file| fs::remove_file(gateway.certificate().with_file_name(file)))?;
    Ok(fs::write(scene.folder().join(CALLS), serde_json::to_vec(&calls)?)?)
}

pub async fn answers_are_the_same(scene: &Scene, commit: &str) -> Result<()> {
    let (gateway, mut found) = (scene.start_gateway("gateway", "").await?, Vec::new());
    for then in serde_json::from_slice::<Vec<Value>>(&fs::read(scene.folder().join(CALLS))?)? {
        let route = text(&then["route"]);
        let (status, now) = Rest::of(&gateway)?.bearer(text(&then["token"])).call(route, then["body"].clone()).await?;
        assert_eq!(then["answer"][0], status, "{route}: {now}");
        super::compare::compare(commit, route, &then["answer"][1], &now, then["same"] == "values", &mut found);
    }
    assert!(found.is_empty(), "the gateway's answers differ:\n{}", found.join("\n"));
    Ok(())
}
