//! The peer shuts down and starts again while payments flow in both directions, and the channel stays open.
//! `HOLDFAST_RESTARTS` says how often.

use std::{
    cell::{Cell, RefCell},
    fs,
    time::{Duration, Instant},
};

use anyhow::{Result, ensure};
use futures::future::try_join_all;
use holdfast_local::{
    Outcome, Probe,
    wait::{unanswered, wait_for},
};
use holdfast_proto::node::{signed, v1};
use tokio::{task::spawn_blocking, time::sleep};

use crate::{
    peer::{self, Kind},
    stage::{SOON, Side, Stage, has_ended, setting},
};

const AMOUNT_MSAT: u64 = 400_000;
/// Each payer begins its next payment when its last one has ended, so every shutdown meets HTLCs in flight.
const PAYERS: [Side; 5] = [Side::Ours, Side::Ours, Side::Ours, Side::Theirs, Side::Theirs];

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs LND: run `make interop`"]
async fn p7_restarts_of_lnd_close_no_channel() {
    restarts_close_no_channel(Kind::Lnd).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Core Lightning: run `make interop`"]
async fn p7_restarts_of_cln_close_no_channel() {
    restarts_close_no_channel(Kind::Cln).await.unwrap();
}

async fn restarts_close_no_channel(kind: Kind) -> Result<()> {
    kind.program()?;
    let rounds = setting("HOLDFAST_RESTARTS", 30)?;
    let stage = &Stage::start(kind, &[]).await?;
    stage.step("a channel", stage.open(Side::Ours)).await?;
    let before_msat = stage.share_msat().await?;
    stage.send(800_000_000).await?;

    let load = Load { stage, succeeded: RefCell::default(), is_over: Cell::new(false) };
    let payers = try_join_all(PAYERS.map(|payer| Box::pin(load.keep_paying(payer))));
    stage.step("restarts under load", async { tokio::try_join!(payers, load.restart_peer(rounds)) }).await?;
    let books = stage.until("both sides to agree", async || differences(stage, before_msat).await, Vec::is_empty);
    stage.step("the books", books).await?;

    let log = String::from_utf8_lossy(&fs::read(stage.peer.daemon().process.log())?).into_owned();
    ensure!(!log.contains("sync error"), "the peer has rejected our channel_reestablish");
    let errors = log.matches("with error: internal error").count();
    println!("  {rounds} restarts, {} payments, {errors} internal errors", load.succeeded.borrow().len());
    stage.check_journal(&[])
}

struct Load<'a> {
    stage: &'a Stage,
    /// The payer and the start of each payment that has succeeded.
    succeeded: RefCell<Vec<(Side, Instant)>>,
    is_over: Cell<bool>,
}

impl Load<'_> {
    async fn restart_peer(&self, rounds: u32) -> Result<()> {
        let stage = self.stage;
        self.flows(0).await?;
        for restarts in 1..=rounds {
            // The shutdown should meet another step of a payment each time.
            sleep(Duration::from_millis(fastrand::u64(..200))).await;
            let running = stage.peer.clone();
            spawn_blocking(move || running.daemon().stop()).await??;
            peer::start(&*stage.peer).await?;
            // Our node pauses for seconds before it redials a peer that keeps leaving. Only the last round waits for that.
            if restarts < rounds {
                stage.until("a connection", async || stage.connect().await.map_err(unanswered), |()| true).await?;
            }
            self.flows(restarts).await?;
        }
        self.is_over.set(true);
        Ok(())
    }

    /// Waits until each side has completed a payment that began from now on.
    async fn flows(&self, restarts: u32) -> Result<()> {
        let now = Instant::now();
        let has_paid = |side| self.succeeded.borrow().iter().any(|(payer, began)| *payer == side && *began > now);
        wait_for(&format!("payments after {restarts} restarts"), SOON, async || {
            ensure!(!self.stage.channels().await?.is_empty(), "the channel has closed");
            let lacking = [Side::Ours, Side::Theirs].into_iter().find(|side| !has_paid(*side));
            Ok(lacking.map_or(Probe::Ready(()), |side| Probe::Waiting(format!("no payment of {side:?}"))))
        })
        .await
    }

    async fn keep_paying(&self, payer: Side) -> Result<()> {
        while !self.is_over.get() {
            let began = Instant::now();
            if self.pay(payer).await? {
                self.succeeded.borrow_mut().push((payer, began));
            } else {
                sleep(Duration::from_millis(200)).await;
            }
        }
        Ok(())
    }

    /// Returns whether the payment is known to have succeeded. Calls to the peer fail while it is down.
    async fn pay(&self, payer: Side) -> Result<bool> {
        let stage = self.stage;
        if payer == Side::Theirs {
            let invoice = stage.invoice(AMOUNT_MSAT, "load").await?.invoice;
            return Ok(matches!(stage.peer_pays(&invoice).outcome().await, Ok(Outcome::Succeeded { .. })));
        }
        let payee = stage.peer.clone();
        let Ok(invoice) = spawn_blocking(move || payee.invoice(AMOUNT_MSAT)).await? else { return Ok(false) };
        let paid = stage.api().await?.pay_invoice(stage.ordered(&invoice).await?).await;
        Ok(paid.is_ok_and(|payment| payment.get_ref().status() == v1::PaymentStatus::Succeeded))
    }
}

/// Empty if the peer has got exactly our successful payments, and our balance agrees. Waits for an idle channel first.
async fn differences(stage: &Stage, before_msat: i64) -> Result<Vec<String>> {
    let mut found = Vec::new();
    let share_msat = stage.share_msat().await?;
    let mut expected_msat = before_msat;
    for payment in stage.payments().await? {
        let moved_msat = if payment.status() == v1::PaymentStatus::Succeeded { payment.amount_msat() } else { 0 };
        if payment.direction() == v1::PaymentDirection::Inbound {
            expected_msat += moved_msat;
            continue;
        }
        let received_msat = signed(stage.peer.received_msat(&payment.payment_hash)?);
        let is_lost = payment.status() == v1::PaymentStatus::Failed && received_msat > 0;
        ensure!(!is_lost, "the peer has {received_msat} msat of a failed payment: {payment:?}");
        if !has_ended(&payment) || received_msat != moved_msat {
            found.push(format!("the peer has {received_msat} msat of {payment:?}"));
        }
        expected_msat -= moved_msat;
    }
    if share_msat != expected_msat {
        found.push(format!("we have {share_msat} msat, not {expected_msat}"));
    }
    Ok(found)
}
