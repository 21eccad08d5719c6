//! Nutshell, a Cashu mint. A user's coin is spent exactly if its melt was paid, and never stays pending.

use std::{fs, time::Duration};

use anyhow::{Context, Result};
use bitcoin::{
    hashes::{Hash, sha256},
    secp256k1::PublicKey,
};
use holdfast_local::{
    Probe,
    ports::Port,
    process::{Launch, Process},
    wait::unanswered,
};
use holdfast_softhsm_tests::{
    PROMPT, Scene,
    rest::{Rest, text},
    secret,
};
use ldk_node::lightning_types::payment::PaymentHash;
use serde_json::{Value, json};

use crate::gateways::{installed, routes, tracking::hash};

const COIN_SAT: usize = 1024;

#[tokio::test(flavor = "multi_thread")]
async fn nutshell_neither_loses_nor_freezes_a_coin() -> Result<()> {
    let (python, kills) = (installed("python.sh", "nutshell"), super::kills()?);
    let scene = Scene::with_channels().await?;
    let (alice, gateway) = (scene.alice(), scene.start_gateway("gateway", "").await?);
    let (home, port) = (scene.folder().join("nutshell"), Port::lease()?);
    fs::create_dir(&home)?;
    let settings = format!(
        "CASHU_DIR=.\nMINT_LISTEN_PORT={}\nMINT_PRIVATE_KEY={}\nMINT_RATE_LIMIT=false\nMINT_LND_ENABLE_MPP=true\n\
         MINT_BACKEND_BOLT11_SAT=LndRestWallet\nMINT_LND_REST_ENDPOINT=https://{}\nMINT_LND_REST_CERT={}\n\
         MINT_LND_REST_MACAROON={}\n",
        port.number(),
        hex::encode(secret().0),
        gateway.address(),
        gateway.certificate().display(),
        gateway.token("spend", &["--max-payment", "800sat"])?,
    );
    fs::write(home.join(".env"), settings)?;
    let launch = Launch::new("env", ["--chdir", &home.display().to_string(), &format!("{python}/bin/mint")]);
    let (process, rest) =
        (Process::new("nutshell", launch, scene.logs()), Rest::unpooled(&port.address().to_string())?);
    process.start()?;
    let answers = async || rest.get("/v1/info").await.map(|_| Probe::Ready(())).map_err(unanswered);
    process.ready(Duration::from_secs(120), answers).await?;
    let mint = Mint { scene: &scene, rest };
    let mut coins = mint.buy(kills.max(1) + 1).await?;
    let shared = coins.remove(0);

    assert!(!mint.melt(&coins[0], &alice.invoice(900_000, "more than the token allows").await?).await?);
    let held = PaymentHash(secret().1);
    let invoice = alice.hold_invoice(500_000, held).await?;
    let (is_spent, ()) = tokio::try_join!(mint.melt(&coins[0], &invoice), async {
        let is_held = async || Ok(Probe::when(alice.holds(held), (), String::new));
        scene.wait_for("alice to hold the payment", PROMPT, is_held).await?;
        gateway.process().kill()?;
        gateway.start().await?;
        alice.fail(held).await
    })?;
    assert!(!is_spent);

    for (number, coin) in (0..).zip(&coins) {
        let invoice = alice.invoice(500_000, "a melt").await?;
        let (is_spent, ()) = tokio::try_join!(mint.melt(coin, &invoice), async {
            tokio::time::sleep(Duration::from_millis(number * 70 % 400)).await;
            scene.take_over().await
        })?;
        scene.in_flight(0).await?;
        assert_eq!(
            (is_spent, alice.await_received_msat(hash(&invoice), PROMPT).await?),
            (true, vec![500_000]),
            "melt {number}"
        );
    }

    // The mint pays a part of an invoice that is beyond its token's limit. Another payer adds the rest after a takeover.
    let (invoice, other) = (alice.invoice(2_000_000, "shared").await?, Rest::with_role(&gateway, "spend", &[])?);
    assert!(!mint.melt_part(&shared, &invoice, Some(900_000)).await?);
    let (is_spent, rest) = tokio::try_join!(mint.melt_part(&shared, &invoice, Some(600_000)), async {
        routes::one_has_left(&scene).await?;
        scene.take_over().await?;
        other.ok(routes::SEND, routes::part(&other, &[alice], &invoice, 1_400_000).await?).await
    })?;
    scene.in_flight(0).await?;
    assert_eq!((is_spent, alice.await_received_msat(hash(&invoice), PROMPT).await?), (true, vec![2_000_000]), "{rest}");
    Ok(())
}

struct Mint<'a> {
    scene: &'a Scene,
    rest: Rest,
}

impl Mint<'_> {
    /// Bob pays for them. A test needs no privacy, so they are not blinded.
    async fn buy(&self, count: usize) -> Result<Vec<Value>> {
        let request = json!({ "unit": "sat", "amount": count * COIN_SAT });
        let quote = self.rest.ok("POST /v1/mint/quote/bolt11", request).await?;
        self.scene.settle(self.scene.bob(), text(&quote["request"])).await?;
        let id = self.rest.get("/v1/keysets").await?["keysets"][0]["id"].clone();
        let secrets: Vec<_> = (0..count).map(|_| hex::encode(secret().0)).collect();
        let outputs: Vec<_> =
            secrets.iter().map(|it| json!({ "id": id, "amount": COIN_SAT, "B_": point(it) })).collect();
        let request = json!({ "quote": quote["quote"], "outputs": outputs });
        // It refuses until it has heard of the payment.
        let sign = async || {
            let (status, answer) = self.rest.call("POST /v1/mint/bolt11", request.clone()).await?;
            Ok(Probe::when(status == 200, answer.clone(), || answer.to_string()))
        };
        let signed = self.scene.wait_for("the mint to sign", PROMPT, sign).await?;
        let pairs = secrets.iter().zip(signed["signatures"].as_array().context("no signatures")?);
        Ok(pairs.map(|(secret, it)| json!({ "id": id, "amount": COIN_SAT, "secret": secret, "C": it["C_"] })).collect())
    }

    /// Returns whether the coin is spent in the end.
    async fn melt(&self, coin: &Value, invoice: &str) -> Result<bool> {
        self.melt_part(coin, invoice, None).await
    }

    async fn melt_part(&self, coin: &Value, invoice: &str, msat: Option<u64>) -> Result<bool> {
        let options = msat.map(|msat| json!({ "mpp": { "amount": msat } }));
        let request = json!({ "unit": "sat", "request": invoice, "options": options });
        let quote = self.rest.ok("POST /v1/melt/quote/bolt11", request).await?;
        let answer =
            self.rest.call("POST /v1/melt/bolt11", json!({ "quote": quote["quote"], "inputs": [coin] })).await?;
        let has_ended = async || {
            // Makes the mint track the payment. Both calls fail while its gateway is down.
            self.rest.get(&format!("/v1/melt/quote/bolt11/{}", text(&quote["quote"]))).await.map_err(unanswered)?;
            let coins = json!({ "Ys": [point(text(&coin["secret"]))] });
            let states = self.rest.ok("POST /v1/checkstate", coins).await.map_err(unanswered)?;
            let state = text(&states["states"][0]["state"]);
            Ok(Probe::when(state != "PENDING", state == "SPENT", || format!("pending after {answer:?}")))
        };
        let is_spent = self.scene.wait_for("the end of a melt", PROMPT, has_ended).await?;
        assert!(
            self.scene.payments().await?.iter().any(|it| it.payment_hash == hash(invoice).to_string()),
            "not sent: {answer:?}"
        );
        Ok(is_spent)
    }
}

/// The point of a coin's secret (NUT-00).
fn point(secret: &str) -> String {
    let seed = sha256::Hash::hash(format!("Secp256k1_HashToCurve_Cashu_{secret}").as_bytes());
    let candidate =
        |counter: u32| format!("02{}", sha256::Hash::hash(&[&seed[..], &counter.to_le_bytes()[..]].concat()));
    (0..256).map(candidate).find(|point| point.parse::<PublicKey>().is_ok()).unwrap()
}
