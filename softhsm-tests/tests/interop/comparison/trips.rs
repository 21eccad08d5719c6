//! What the distance between sites costs: the time of a lone payment, and the rate under the load of [`pair`].
//!
//! The measured node has the round trip on three links: from its replica to the signers, from its replica to Postgres, and
//! from the signers to the guard's Postgres. The other node of the pair has none.

use std::time::Duration;

use anyhow::Result;
use holdfast_local::{Builder, programs::Programs};
use holdfast_softhsm_tests::{Scene, rest::Rest};
use serde_json::json;
use tokio::time::sleep;

use super::{
    contest::{self, pay, successes, until_paid},
    pair::{self, Load},
    sums::{Measured, median},
};
use crate::stage::setting;

const ROUND_TRIPS_MS: [u64; 3] = [0, 2, 10];
const LONE_PAYMENTS: usize = 21;
/// Long enough for a payment to leave the commitments.
const REST: Duration = Duration::from_millis(400);

/// The rate is that of `HOLDFAST_COUNT` payments of 1 sat.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "a benchmark: run `make bench ONLY=trips`"]
async fn between_sites() -> Result<()> {
    let load = Load { count: setting("HOLDFAST_COUNT", 2000)?, amount_msat: 1000 };
    println!("A payment's time includes its invoice.\nround trip | direction | median ms alone | payments a second");
    for ms in ROUND_TRIPS_MS {
        // Only several signers keep their guard in Postgres.
        let distant = || contest::builder().signers(2).distance(Duration::from_millis(ms));
        for (direction, payer, payee) in
            [("received", contest::builder(), distant()), ("sent", distant(), contest::builder())]
        {
            let (alone_ms, rate) = Box::pin(measure(payer, payee, load)).await?;
            println!("{ms:7} ms | {direction:<9} | {alone_ms:15.1} | {rate:17.1}");
        }
    }
    Ok(())
}

/// Returns the median ms of a lone payment, and the payments a second under load.
async fn measure(payer: Builder, payee: Builder, load: Load) -> Result<(f64, f64)> {
    let payer = Scene::install(payer, Programs::find()?).await?;
    let payee = Scene::install(payee, Programs::find()?).await?;
    let gateways = pair::join(&payer, &payee).await?;
    let from = Rest::with_role(&gateways[0], "spend", &[])?;
    let to = Rest::with_role(&gateways[1], "spend", &[])?;
    until_paid("the first payment", &from, &to, load.amount_msat, &json!({})).await?;

    // These come first, because the payments of the load stay in each commit for minutes.
    let mut outcomes = Vec::new();
    for _ in 0..LONE_PAYMENTS {
        sleep(REST).await;
        outcomes.push(pay(&from, &to, load.amount_msat).await);
    }
    let alone_ms = median(successes("Holdfast", outcomes)?.iter().map(|time| time.as_secs_f64() * 1e3).collect());

    let no_processes = Measured { programs: Vec::new(), postgres: Vec::new(), hub: None };
    Ok((alone_ms, pair::race("Holdfast", &no_processes, &from, &to, load).await?.rate()))
}
