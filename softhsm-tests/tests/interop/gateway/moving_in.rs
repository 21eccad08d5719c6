//! A busy client moves from a real LND to a gateway.

use anyhow::{Result, ensure};
use base64::{Engine, prelude::BASE64_STANDARD};
use holdfast_local::Gateway;
use holdfast_softhsm_tests::{
    PROMPT,
    rest::{Rest, number, text},
};
use ldk_node::lightning_types::payment::PaymentHash;
use serde_json::{Value, json};
use tokio::task::block_in_place;

use super::setting;
use crate::{
    peer::Kind,
    stage::{Side, Stage, hash},
};

const AMOUNT_MSAT: u64 = 1_000_000;
const ROUNDS: usize = 20;
/// More than one page of the import.
const UNPAID: usize = 1100;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs LND: run `make interop`"]
async fn lnd_hands_a_busy_client_over_and_no_payment_is_missing_or_doubled() -> Result<()> {
    Kind::Lnd.program()?;
    let stage = Stage::start(Kind::Lnd, &["alice"]).await?;
    let (gateway, alice) = (stage.start_gateway("gateway", "").await?, stage.alice());
    let (ours, lnd) = (Rest::with_role(&gateway, "spend", &[])?, Rest::plain(&setting(&stage, "restlisten=")?)?);
    stage.open(Side::Ours).await?;
    stage.send(100_000_000).await?;
    stage.open_beyond(alice, false).await?;
    let first = alice.invoice(100_000_000, "so that she can pay").await?;
    stage.until("LND to pay", async || stage.peer.pay(&first), |outcome| outcome.is_success()).await?;
    for _ in 0..UNPAID {
        lnd.ok("POST /v1/invoices", json!({ "value": 1, "expiry": 1 })).await?;
    }

    let mut withdrawals = Vec::new();
    let client = async {
        for _ in 0..ROUNDS {
            let withdrawal = alice.invoice(AMOUNT_MSAT, "a withdrawal").await?;
            ensure!(pay(&lnd, &withdrawal).await?["result"]["status"] == "SUCCEEDED");
            withdrawals.push(withdrawal);
            stage.settle(alice, &stage.peer.invoice(AMOUNT_MSAT)?).await?;
        }
        Ok(())
    };
    let busy = import_command(&stage, &gateway, &[])?;
    let (worked, imported) =
        tokio::join!(client, tokio::task::spawn_blocking(move || (0..3).try_for_each(|_| busy.run().map(drop))));
    worked.and(imported?)?;
    a_deleted_payment_needs_the_operator(&stage, &gateway, &lnd).await?;
    let report = block_in_place(|| import_command(&stage, &gateway, &[])?.run())?;
    println!("{report}");
    assert!(report.contains("switch now"));

    for (list, entries, fields) in [
        (
            "/v1/invoices?num_max_invoices=5000",
            "invoices",
            ["r_hash", "add_index", "settle_index", "state", "amt_paid_msat"],
        ),
        ("/v1/payments", "payments", ["payment_hash", "payment_index", "status", "fee_msat", "payment_preimage"]),
    ] {
        let booked = |page: Value| -> Vec<_> {
            page[entries].as_array().into_iter().flatten().map(|it| fields.map(|field| it[field].clone())).collect()
        };
        let theirs = booked(lnd.get(list).await?);
        assert!(theirs.len() > ROUNDS && booked(ours.get(list).await?).starts_with(&theirs), "{list}");
    }
    // The client has missed the last two deposits, and repeats every withdrawal.
    let mut deposits =
        ours.open(&format!("GET /v1/invoices/subscribe?settle_index={}", ROUNDS - 1), Value::Null).await?;
    for index in [ROUNDS, ROUNDS + 1] {
        assert_eq!(number(&deposits.result().await?["settle_index"]), index as i64);
    }
    for withdrawal in &withdrawals {
        assert!(pay(&ours, withdrawal).await?.to_string().contains("invoice is already paid"));
    }
    withdrawals.push(alice.invoice(AMOUNT_MSAT, "after the move").await?);
    assert_eq!(pay(&ours, &withdrawals[ROUNDS]).await?["result"]["status"], "SUCCEEDED");
    for withdrawal in &withdrawals {
        let hash = PaymentHash(hex::FromHex::from_hex(hash(withdrawal)?)?);
        assert_eq!(alice.await_received_msat(hash, PROMPT).await?, [AMOUNT_MSAT]);
    }
    let settled = lnd.get("/v1/invoices?reversed=true&num_max_invoices=1").await?["invoices"][0].take();
    let preimage = &settled["r_preimage"];
    let again = json!({
        "dest": BASE64_STANDARD.encode(stage.node_id().await?.serialize()), "amt": 1, "payment_hash": settled["r_hash"],
        "dest_custom_records": { "5482373484": preimage }, "timeout_seconds": 60, "no_inflight_updates": true
    });
    assert_eq!(
        lnd.ok("POST /v2/router/send", again).await?["result"]["status"],
        "FAILED",
        "a keysend with an imported hash"
    );
    let deposit = ours.ok("POST /v1/invoices", json!({ "value": 1000, "private": true })).await?;
    assert!(stage.peer.pay(text(&deposit["payment_request"]))?.is_success());
    let [added, settled] = [deposits.result().await?, deposits.result().await?];
    assert_eq!((&added["r_hash"], &settled["r_hash"]), (&deposit["r_hash"], &deposit["r_hash"]));
    assert!(number(&settled["settle_index"]) > ROUNDS as i64);
    stage.check_journal(&[])
}

async fn a_deleted_payment_needs_the_operator(stage: &Stage, gateway: &Gateway, lnd: &Rest) -> Result<()> {
    let (hash, paying) = stage.peer_pays_held(AMOUNT_MSAT).await?;
    let import = |flags: &[&str]| block_in_place(|| import_command(stage, gateway, flags)?.run());
    assert!(import(&[])?.contains(&hash));
    assert!(import(&["--failed", &hash]).is_err(), "LND still has it");
    stage.ok(&["invoice", "cancel", &hash]);
    assert!(!paying.outcome().await?.is_success());
    lnd.ok("DELETE /v1/payments?failed_payments_only=true", Value::Null).await?;
    assert!(import(&[])?.contains("deleted at LND: 1"));
    import(&["--failed", &hash]).map(drop)
}

fn import_command(stage: &Stage, gateway: &Gateway, flags: &[&str]) -> Result<holdfast_local::process::Launch> {
    let certificate = stage.peer.daemon().home.join("tls.cert").display().to_string();
    Ok(gateway.command(
        &[&["import-lnd", "--address", &setting(stage, "rpclisten=")?, "--tls-cert", &certificate], flags].concat(),
    ))
}

async fn pay(rest: &Rest, invoice: &str) -> Result<Value> {
    let request =
        json!({ "payment_request": invoice, "fee_limit_sat": 100, "timeout_seconds": 60, "no_inflight_updates": true });
    Ok(rest.call("POST /v2/router/send", request).await?.1)
}
