//! Unmodified software for LND works while the leader is killed. `HOLDFAST_KILLS` says how often.

mod bos;
mod charge_lnd;
mod deposits;
pub mod ln_service;
mod lnbits;
mod nutshell;
mod rtl;

use std::{
    collections::BTreeSet,
    sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
};

use anyhow::{Context, Result};
use futures::future::try_join_all;
use holdfast_local::{Outcome, Probe};
use holdfast_proto::node::v1::{self, PaymentDirection, PaymentStatus};
use holdfast_softhsm_tests::{PROMPT, Scene};
use ldk_node::{lightning_invoice::Bolt11Invoice, lightning_types::payment::PaymentHash};

use self::{ln_service::LnService, lnbits::Lnbits};
use crate::gateways::secret;

/// Each call is made once. An error fails the test.
#[tonic::async_trait(?Send)]
trait Shop {
    fn name(&self) -> &str;

    async fn invoice(&self, sat: u64, hold: Option<[u8; 32]>) -> Result<String>;

    async fn settle(&self, preimage: [u8; 32]) -> Result<()>;

    async fn cancel(&self, hash: [u8; 32]) -> Result<()>;

    async fn pay(&self, invoice: &str) -> Result<()>;

    /// What it has received of these payments by its subscription, less what it has paid with fees.
    async fn balance_msat(&self, hashes: &BTreeSet<String>) -> Result<i64>;

    /// The errors that it has noticed by itself.
    async fn errors(&self) -> Result<Vec<String>>;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_oldest_and_the_newest_npm_library_notice_no_takeover() -> Result<()> {
    let [oldest, newest] = ["lightning", "ln-service"].map(|name| crate::gateways::installed("npm.sh", name));
    let scene = Scene::with_channels().await?;
    let gateway = scene.start_gateway("gateway", "").await?;
    let oldest = LnService::start(&scene, &gateway, "lightning", &oldest).await?;
    let newest = LnService::start(&scene, &gateway, "ln-service", &newest).await?;
    notice_no_takeover(&scene, &[&oldest, &newest]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn lnbits_notices_no_takeover() -> Result<()> {
    let folder = crate::gateways::installed("python.sh", "lnbits");
    let scene = Scene::with_channels().await?;
    let gateway = scene.start_gateway("gateway", "").await?;
    let both = try_join_all([false, true].map(|is_grpc| Lnbits::start(&scene, &gateway, &folder, is_grpc))).await?;
    notice_no_takeover(&scene, &[&both[0], &both[1]]).await
}

fn kills() -> Result<usize> {
    Ok(std::env::var("HOLDFAST_KILLS").map_or(Ok(2), |kills| kills.parse::<usize>())?)
}

async fn notice_no_takeover(scene: &Scene, shops: &[&dyn Shop]) -> Result<()> {
    let kills = kills()?;
    let (is_over, steps) = (AtomicBool::new(false), shops.iter().map(|_| AtomicUsize::new(0)).collect::<Vec<_>>());
    let killer = async {
        for _ in 0..kills {
            let before: Vec<_> = steps.iter().map(|steps| steps.load(Relaxed)).collect();
            let have_moved = async || {
                let have_moved = steps.iter().zip(&before).all(|(now, before)| now.load(Relaxed) > *before);
                Ok(Probe::when(have_moved, (), || format!("{steps:?} steps after {before:?}")))
            };
            scene.wait_for("every client to make a step", 3 * PROMPT, have_moved).await?;
            scene.take_over().await?;
        }
        is_over.store(true, Relaxed);
        Ok(())
    };
    let traders = shops.iter().zip(&steps).map(|(shop, steps)| {
        let is_over = &is_over;
        async move { trade(scene, *shop, steps, is_over).await.with_context(|| shop.name().to_owned()) }
    });
    let (hashes, ()) = scene.explain(tokio::try_join!(try_join_all(traders), killer))?;

    for (shop, hashes) in shops.iter().zip(hashes) {
        let agree = async || {
            let payments = scene.payments().await?;
            let ours: i64 = payments.iter().filter(|it| hashes.contains(&it.payment_hash)).map(change_msat).sum();
            let theirs = shop.balance_msat(&hashes).await?;
            Ok(Probe::when(ours == theirs && ours > 0, ours, || format!("we have {ours}, and it has {theirs}")))
        };
        let msat = scene.wait_for(&format!("the books of {}", shop.name()), PROMPT, agree).await?;
        assert_eq!(shop.errors().await?, [""; 0], "{}", shop.name());
        println!("{}: {} payments through {kills} kills, and {msat} msat in both books", shop.name(), hashes.len());
    }
    Ok(())
}

fn change_msat(payment: &v1::Payment) -> i64 {
    match (payment.status(), payment.direction()) {
        (PaymentStatus::Succeeded, PaymentDirection::Inbound) => payment.amount_msat(),
        (PaymentStatus::Succeeded, _) => -payment.amount_msat() - payment.fee_msat(),
        _ => 0,
    }
}

/// Returns the hashes of all its payments.
async fn trade(scene: &Scene, shop: &dyn Shop, steps: &AtomicUsize, is_over: &AtomicBool) -> Result<BTreeSet<String>> {
    let (bob, mut hashes) = (scene.bob(), BTreeSet::new());
    let mut step = |invoice: &str| {
        steps.fetch_add(1, Relaxed);
        hashes.insert(invoice.parse::<Bolt11Invoice>().unwrap().payment_hash().to_string());
    };
    loop {
        let invoice = shop.invoice(1000, None).await?;
        arrives(scene, &invoice, PaymentStatus::Succeeded).await?;
        step(&invoice);
        for is_settled in [true, false] {
            let (preimage, hash) = secret();
            let invoice = shop.invoice(700, Some(hash)).await?;
            arrives(scene, &invoice, PaymentStatus::Held).await?;
            let failures = bob.outcomes(PaymentHash(hash)).len();
            if is_settled {
                shop.settle(preimage).await?
            } else {
                shop.cancel(hash).await?
            }
            let end = async || {
                let outcome = bob.outcomes(PaymentHash(hash)).get(failures).cloned();
                Ok(outcome.map_or(Probe::Waiting("pending".into()), Probe::Ready))
            };
            assert_eq!(scene.wait_for("the end of a held payment", PROMPT, end).await?.is_success(), is_settled);
            step(&invoice);
        }
        let invoice = scene.alice().invoice(400_000, "a withdrawal").await?;
        shop.pay(&invoice).await?;
        let outcome = async || {
            let hash = PaymentHash(*invoice.parse::<Bolt11Invoice>().unwrap().payment_hash().as_ref());
            Ok(Probe::when(scene.alice().received_msat(hash) == [400_000], (), || "nothing".into()))
        };
        scene.wait_for("alice to be paid once", PROMPT, outcome).await?;
        step(&invoice);
        if is_over.load(Relaxed) {
            return Ok(hashes);
        }
    }
}

/// Bob pays until our node has the payment. An attempt fails while he is not connected.
async fn arrives(scene: &Scene, invoice: &str, status: PaymentStatus) -> Result<()> {
    let hash = PaymentHash(*invoice.parse::<Bolt11Invoice>().unwrap().payment_hash().as_ref());
    let (bob, mut attempts) = (scene.bob(), 0);
    let has_arrived = async || {
        let outcomes = bob.outcomes(hash);
        if outcomes.len() >= attempts && !outcomes.iter().any(Outcome::is_success) {
            if let Err(refusal) = bob.pay(invoice).await {
                return Ok(Probe::Waiting(format!("{refusal:#}")));
            }
            attempts = outcomes.len() + 1;
        }
        let request = v1::GetPaymentRequest { payment_id: hex::encode(hash.0), ..Default::default() };
        let payment = scene.leader().await?.1.get_payment(request).await?.into_inner();
        Ok(Probe::when(payment.status() == status, (), || format!("{payment:?} after {outcomes:?}")))
    };
    holdfast_local::wait::wait_for("bob's payment", 3 * PROMPT, has_arrived).await
}

/// On Node.js 26, older versions of `@grpc/grpc-js` cannot connect to an IP address.
fn by_name(gateway: &holdfast_local::Gateway) -> String {
    gateway.address().replace("127.0.0.1", "localhost")
}
