//! The day, from the first channel to the morning after. It prints the use of the limits after each part.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use bitcoin::Address;
use futures::future::try_join_all;
use holdfast_local::{Counterparty, Deployment, Probe, market::Market};
use holdfast_softhsm_tests::PROMPT;

use super::{
    channels,
    customers::Customers,
    exchange::{Exchange, Limits},
    judge,
    plan::{Kind, Plan, Size},
};

/// In sat/vB. In the spike, mempools drop everything below the floor.
const CALM: u64 = 2;
const SPIKE: u64 = 300;
const FLOOR: u64 = 100;
/// Bitcoin Core takes no more than 25 unconfirmed transactions in a chain.
const PAYOUTS_PER_BLOCK: usize = 10;

pub async fn play(size: Size) -> Result<()> {
    let began = Instant::now();
    let names: Vec<_> = (0..=size.peers).map(|number| format!("peer-{number}")).collect();
    let names: Vec<_> = names.iter().map(String::as_str).collect();
    let builder = Deployment::builder().counterparties(&names).in_memory(&names).durable(false);
    let around = builder.infrastructure().await?;
    let (unreachable, peers) = around.counterparties().split_first().context("a peer")?;
    let plan = Plan::new(size);
    let market = Market::open(&around, CALM).await?;
    let exchange = around.explain(Exchange::install(&around, plan.cap_sat()).await)?;
    let customers = Customers::new(&exchange.backend, peers, unreachable);
    let mut day = Day { exchange: &exchange, customers, peers, market, plan, size, began };

    let played = day.play().await;
    // A refusal explains most other failures.
    let entries = judge::journal(&exchange).await.with_context(|| format!("the day has ended with {played:?}"));
    println!("{} entries in the journal, and no refusal", around.explain(entries)?);
    around.explain(played)
}

struct Day<'a> {
    exchange: &'a Exchange<'a>,
    customers: Customers<'a>,
    peers: &'a [Counterparty],
    market: Market<'a>,
    plan: Plan,
    size: Size,
    began: Instant,
}

impl Day<'_> {
    async fn play(&mut self) -> Result<()> {
        let (exchange, size) = (self.exchange, self.size);
        channels::open(exchange, self.peers, size).await?;
        let idle = self.report("the channels are open").await?;
        println!("the bound is {} sat, and the gateway's cap {} sat", idle.bound_sat, self.plan.cap_sat());

        self.customers.make_all(&self.plan.morning, size.at_once).await.context("in the morning")?;
        self.report("the morning is over").await?;
        let (payouts, fees_sat) = self.spike().await.context("in the fee spike")?;
        let ordered_sat = self.plan.ordered_by_evening_sat(fees_sat.iter().sum());
        println!("the payouts have paid {fees_sat:?} sat in fees, so {ordered_sat} sat should count");
        self.until("failed payments to leave the cap", PROMPT, |limits| limits.ordered_sat == ordered_sat).await?;
        self.midnight().await.context("around midnight")?;
        self.customers.make_all(&self.plan.next_day, size.at_once).await.context("on the next day")?;
        self.report("all payments have ended").await?;

        self.room_returns().await?;
        self.report("the room has returned").await?;
        let ended = self.customers.ended();
        ensure!(ended.len() == size.payments, "{} of {} payments were made", ended.len(), size.payments);
        judge::receipts(exchange, &ended).await?;
        judge::peers(self.peers, &ended).await?;
        judge::payouts(exchange, &payouts).await?;
        judge::watchtower(exchange).await?;
        channels::all_usable(exchange, self.peers, size).await?;
        exchange.cli(&["ledger", "check"]).await?;
        self.print_times();
        Ok(())
    }

    /// Returns the addresses and fees of the on-chain withdrawals. The spike lasts into the next day, because mempools and our
    /// commitments need hours of the monotonic clock to forget it, and that clock does not jump.
    async fn spike(&mut self) -> Result<(Vec<Address>, Vec<u64>)> {
        let exchange = self.exchange;
        self.market.spike(SPIKE, FLOOR).await?;
        self.market.settle().await?;
        self.knows_price(SPIKE).await?;
        if self.size.waits_for_commitments {
            // Our rate at most doubles with each block.
            for _ in 0..4 {
                self.market.mine(1).await?;
                exchange.synced().await?;
            }
            self.commitments_follow_the_spike().await?;
        }
        self.report("fees are high").await?;

        self.customers.make_all(&self.plan.spike, self.size.at_once).await?;
        let mut payouts = Vec::new();
        while payouts.len() < self.size.payouts {
            for _ in 0..PAYOUTS_PER_BLOCK.min(self.size.payouts - payouts.len()) {
                let (address, txid) = self.customers.pay_out().await?;
                payouts.push((address, judge::fee_sat(exchange, &txid).await?));
            }
            self.market.mine(1).await?;
            exchange.synced().await?;
        }
        self.report("the evening is over").await?;
        Ok(payouts.into_iter().unzip())
    }

    async fn midnight(&self) -> Result<()> {
        // An order must be used within an hour, so the long jump comes while no payment is under way.
        self.exchange.jump_to_before_midnight(600).await?;
        let held = try_join_all(self.plan.overnight.iter().map(|payment| self.customers.hold(*payment))).await?;
        let before = self.report("payees hold withdrawals").await?;
        let at_night_sat = self.plan.ordered_at_night_sat();
        ensure!(before.ordered_sat > at_night_sat, "midnight has come too early: {before:?}");

        self.exchange.jump_to_before_midnight(4).await?;
        self.customers.make_all(&self.plan.late, self.size.at_once).await?;
        self.until("the cap to renew", PROMPT, |limits| limits.ordered_sat <= at_night_sat).await?;
        try_join_all(held.into_iter().map(|held| self.customers.release(held))).await.map(drop)
    }

    async fn knows_price(&self, sat_per_vb: u64) -> Result<()> {
        self.exchange.synced().await?;
        let knows = async || {
            let rate = self.exchange.machines.replicas[0].metric("holdfast_claim_fee_rate_sat_per_vb").await?;
            Ok(Probe::when((rate / sat_per_vb as f64 - 1.0).abs() < 0.3, (), || format!("{rate} sat/vB")))
        };
        self.exchange.around.wait_for("the leader to know the market's price", 2 * PROMPT, knows).await
    }

    async fn commitments_follow_the_spike(&self) -> Result<()> {
        let have_followed = async || {
            let rates: Vec<_> = self.our_rates_per_kw().map(|rate| rate / 250).collect();
            Ok(Probe::when(rates.iter().all(|rate| *rate >= FLOOR), (), || format!("{rates:?} sat/vB")))
        };
        self.exchange.around.wait_for("our commitments to follow the spike", 6 * PROMPT, have_followed).await
    }

    async fn room_returns(&self) -> Result<()> {
        let is_back = |limits: &Limits| limits.at_risk_sat == 0 && limits.lost_today_sat == 0;
        self.until("the room in the bound to return", 2 * PROMPT, is_back).await
    }

    /// Of the commitments in the channels that the exchange has funded, as the peers see them.
    fn our_rates_per_kw(&self) -> impl Iterator<Item = u64> {
        let ours = self.peers.iter().flat_map(Counterparty::channels).filter(|channel| !channel.is_outbound);
        ours.map(|channel| channel.feerate_sat_per_1000_weight.into())
    }

    async fn until(&self, what: &str, deadline: Duration, wanted: impl Fn(&Limits) -> bool) -> Result<()> {
        let look = async || {
            let limits = self.exchange.limits().await?;
            Ok(Probe::when(wanted(&limits), (), || format!("{limits:?}")))
        };
        self.exchange.around.wait_for(what, deadline, look).await
    }

    /// Fails if anything has needed the daily allowance.
    async fn report(&self, moment: &str) -> Result<Limits> {
        let limits = self.exchange.limits().await?;
        let Limits { at_risk_sat, lost_today_sat, ordered_sat, .. } = limits;
        let seconds = self.began.elapsed().as_secs();
        println!("{seconds:4} s  {moment}: {at_risk_sat} sat at risk, {lost_today_sat} lost, {ordered_sat} ordered");
        ensure!(limits.without_order_sat == 0, "{moment}, and the daily allowance is in use: {limits:?}");
        Ok(limits)
    }

    fn print_times(&self) {
        use Kind::{CancelledDeposit, Deposit, RejectedWithdrawal, UnroutableWithdrawal, Withdrawal};
        for kind in [Deposit, Withdrawal, CancelledDeposit, RejectedWithdrawal, UnroutableWithdrawal] {
            let mut ended = self.customers.ended();
            ended.retain(|one| one.payment.kind == kind);
            ended.sort_by_key(|one| one.took);
            let sat: u64 = ended.iter().map(|one| one.payment.amount_sat).sum();
            println!("{kind:?}: {} with {sat} sat, median {:.2?}", ended.len(), ended[ended.len() / 2].took);
        }
    }
}
