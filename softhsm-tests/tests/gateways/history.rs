//! A naive client loses patience, asks another gateway, and refunds its user after "failed" or "unknown". It never loses or
//! freezes a satoshi.
//!
//! `HOLDFAST_SEED` chooses the calls and faults, but not their timing. `HOLDFAST_ROUNDS` makes the run longer, and
//! `HOLDFAST_PROGRAMS` names a folder with the programs of another release.

use std::{env, time::Duration};

use anyhow::{Result, ensure};
use bitcoin::Amount;
use fastrand::Rng;
use futures::future::try_join_all;
use holdfast_local::{Deployment, Gateway, Probe, programs::Programs, wait::wait_for};
use holdfast_proto::node::v1::PaymentStatus;
use holdfast_softhsm_tests::{PROMPT, Scene, rest::Rest};
use serde_json::{Value, json};
use tokio::{task::JoinHandle, time::sleep};

use super::{
    inquiries::{self, Inquiry},
    tracking::{self, hash},
};

const AMOUNT_MSAT: u64 = 1_000_000;
const BUDGET_MSAT: u64 = 1_000_000_000;

/// Begins before the calls, except for a takeover.
#[derive(Clone, Copy, Debug, PartialEq)]
enum NodeFault {
    NoLeader,
    SignerStalls,
    CommitsStall,
    Takeover,
}

/// Strikes the gateway that has taken the calls in.
#[derive(Clone, Copy, Debug, PartialEq)]
enum GatewayFault {
    None,
    Stalls,
    Dies,
}

#[tokio::test(flavor = "multi_thread")]
async fn p2_a_client_that_refunds_what_is_failed_or_unknown_loses_nothing() -> Result<()> {
    let number = |name, default| env::var(name).map_or(default, |text| text.parse::<u64>().expect(name));
    let (seed, rounds) = (number("HOLDFAST_SEED", 1), number("HOLDFAST_ROUNDS", 3));
    let builder = Deployment::builder().replicas(2).counterparties(&["alice"]).durable(false);
    let scene = Scene::install(builder, Programs::find()?).await?;
    scene.create_keys().await?;
    scene.start_holdfast().await?;
    scene.fund_all(4, Amount::from_sat(5_000_000)).await?;
    scene.open_channel_to(scene.alice(), 2_000_000).await?;
    let gateways = [scene.start_gateway("gateway-1", "").await?, scene.start_gateway("gateway-2", "").await?];
    let tokens = [
        gateways[0].token("spend", &["--max-daily", &format!("{BUDGET_MSAT}msat")])?,
        gateways[0].token("spend", &[])?,
    ];
    let (rng, first_day) = (Rng::with_seed(seed), tracking::today());
    let mut run = Run { scene: &scene, tokens, rng, paid: vec![], refunded: vec![], withdrawn: vec![] };

    let mut faults = (NodeFault::NoLeader, GatewayFault::Stalls);
    for round in 0..rounds {
        let first = run.rng.usize(..2);
        println!("HOLDFAST_SEED={seed}, round {round}: {faults:?}");
        run.round(round, faults, &gateways[first], &gateways[1 - first]).await?;
        run.judge(&gateways[0]).await?;
        let node = [NodeFault::NoLeader, NodeFault::SignerStalls, NodeFault::CommitsStall, NodeFault::Takeover];
        let gateway = [GatewayFault::None, GatewayFault::Stalls, GatewayFault::Dies];
        faults = (node[run.rng.usize(..node.len())], gateway[run.rng.usize(..gateway.len())]);
    }
    println!("{} paid, {} refunded, {} withdrawn", run.paid.len(), run.refunded.len(), run.withdrawn.len());
    let left_msat = BUDGET_MSAT - AMOUNT_MSAT * run.paid.len() as u64;
    tracking::budget_is(&scene, &Rest::of(&gateways[0])?.bearer(&run.tokens[0]), left_msat, first_day).await?;

    inquiries::a_reader_stops_no_call(&scene, &gateways).await?;
    inquiries::a_request_without_a_body_stalls_no_reader(&scene, &gateways[0]).await?;
    inquiries::a_pushed_failure_is_final(&scene, &gateways[0]).await?;
    tracking::a_repetition_gets_the_first_outcome(&scene, &gateways).await?;
    tracking::a_refusal_is_a_failure_and_stops_no_later_call(&scene, &gateways).await
}

struct Run<'a> {
    scene: &'a Scene,
    /// For payments, and for withdrawals.
    tokens: [String; 2],
    rng: Rng,
    /// The client's books: invoices, and the labels of withdrawals.
    paid: Vec<String>,
    refunded: Vec<String>,
    withdrawn: Vec<String>,
}

type Sent = JoinHandle<Result<(u16, Value)>>;

impl Run<'_> {
    async fn round(
        &mut self,
        round: u64,
        faults: (NodeFault, GatewayFault),
        taker: &Gateway,
        other: &Gateway,
    ) -> Result<()> {
        let (scene, label) = (self.scene, format!("withdrawal-{round}"));
        // Users who were refunded try again.
        let mut invoices = self.refunded.split_off(self.refunded.len().saturating_sub(3));
        while invoices.len() < 6 {
            invoices.push(scene.alice().invoice(AMOUNT_MSAT, "a melt").await?);
        }
        let (address, database) = (scene.alice().new_address().await?.to_string(), scene.postgres().client().await?);
        match faults.0 {
            NodeFault::NoLeader => scene.replicas().iter().try_for_each(|replica| replica.kill())?,
            NodeFault::SignerStalls => scene.signer().process().freeze()?,
            NodeFault::CommitsStall => database.batch_execute("BEGIN; LOCK holdfast.manager IN EXCLUSIVE MODE").await?,
            NodeFault::Takeover => {}
        }
        let rest = Rest::of(taker)?;
        let send = |token: &str, route: &'static str, body: Value| -> Sent {
            let rest = rest.bearer(token);
            tokio::spawn(async move { rest.call(route, body).await })
        };
        let withdrawal = json!({ "addr": address, "amount": 20_000, "sat_per_vbyte": 2, "label": label });
        let mut calls = vec![send(&self.tokens[1], "POST /v1/transactions", withdrawal)];
        for invoice in &invoices {
            // No route fits into one block.
            let request = json!({ "payment_request": invoice, "cltv_limit": u8::from(self.rng.u8(..4) == 0) });
            for _ in 0..self.rng.u8(1..3) {
                calls.push(send(&self.tokens[0], "POST /v2/router/send", request.clone()));
            }
        }
        let are_taken_in = async || {
            let unanswered = calls.iter().filter(|call| !call.is_finished()).count();
            let open = taker.metric("open_calls").await?;
            Ok(Probe::when(open >= unanswered as f64, (), || format!("{open} of {unanswered}")))
        };
        wait_for("the gateway to take the calls in", PROMPT, are_taken_in).await?;
        match faults.1 {
            GatewayFault::None => {}
            GatewayFault::Stalls => taker.process().freeze()?,
            GatewayFault::Dies => taker.process().kill()?,
        }
        // The others stay open, as behind a proxy that misses the hang-up.
        calls.iter().filter(|_| self.rng.u8(..3) == 0).for_each(JoinHandle::abort);

        let (asked, outage) = (Rest::of(other)?.bearer(&self.tokens[0]), Duration::from_millis(self.rng.u64(..1500)));
        let heal = async {
            if faults.0 == NodeFault::Takeover {
                return scene.take_over().await;
            }
            sleep(outage).await;
            match faults.0 {
                NodeFault::NoLeader => scene.start_replicas().await,
                NodeFault::SignerStalls => scene.signer().process().thaw(),
                _ => Ok(database.batch_execute("COMMIT").await?),
            }
        };
        // One way for all, because the denial for one question would cover up for the others.
        let (listed, inquiry) = (withdrawals(&asked), Inquiry::ALL[round as usize % Inquiry::ALL.len()]);
        let verdicts = try_join_all(invoices.iter().map(|invoice| inquiry.is_paid(&asked, invoice)));
        let ((), listed, verdicts) = scene.explain(tokio::try_join!(heal, listed, verdicts))?;
        self.withdrawn.extend(listed.into_iter().filter(|listed| *listed == label));
        for (invoice, is_paid) in invoices.into_iter().zip(verdicts) {
            if is_paid { self.paid.push(invoice) } else { self.refunded.push(invoice) }
        }

        match faults.1 {
            GatewayFault::None => {}
            GatewayFault::Stalls => taker.process().thaw()?,
            GatewayFault::Dies => taker.start().await?,
        }
        // The client no longer listens.
        futures::future::join_all(calls).await;
        Ok(())
    }

    /// Compares the client's books with what alice has got, and with the wallet.
    async fn judge(&mut self, gateway: &Gateway) -> Result<()> {
        let scene = self.scene;
        let have_ended = async || {
            let is_over = scene.payments().await?.iter().all(|it| it.status() != PaymentStatus::Pending);
            let received_msat: Vec<_> = self.paid.iter().map(|it| scene.alice().received_msat(hash(it))).collect();
            ensure!(received_msat.iter().all(|all| all.len() <= 1), "an invoice was paid twice: {received_msat:?}");
            let has_all = received_msat.iter().all(|all| *all == [AMOUNT_MSAT]);
            Ok(Probe::when(is_over && has_all, (), || format!("ended: {is_over}, received: {has_all}")))
        };
        scene.wait_for("all payments to end", PROMPT, have_ended).await?;
        scene.in_flight(0).await?;
        let lost_msat: u64 = self.refunded.iter().flat_map(|it| scene.alice().received_msat(hash(it))).sum();
        let sent = withdrawals(&Rest::of(gateway)?.bearer(&self.tokens[1])).await?;
        self.withdrawn.sort();
        ensure!(
            lost_msat == 0 && sent == self.withdrawn,
            "{lost_msat} msat were refunded and paid; the wallet has sent {sent:?}, and the client has booked {:?}",
            self.withdrawn
        );
        scene.mine(1).await
    }
}

/// Their labels, in order.
async fn withdrawals(rest: &Rest) -> Result<Vec<String>> {
    let list = async || rest.get("/v1/transactions").await.map(Probe::Ready);
    let list = wait_for("the list of transactions", 3 * PROMPT, list).await?;
    let labels = list["transactions"].as_array().into_iter().flatten().filter_map(|it| it["label"].as_str());
    let mut labels: Vec<_> = labels.filter(|label| label.starts_with("withdrawal-")).map(String::from).collect();
    labels.sort();
    Ok(labels)
}
