//! The demo, step by step: open channels, pay, receive, forward, kill one of each part, and check every balance.

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, ensure};
use bitcoin::Amount;
use holdfast_local::{
    Client, Counterparty, Deployment, Front, Outcome, Signer,
    load::{Load, Sent, all_directions},
};
use holdfast_proto::node::{unix_ms, v1};
use tokio::{
    sync::mpsc,
    time::{Instant as TokioInstant, timeout_at},
};

use crate::narrator::{detail, progress, progress_done, sat, say};

const CAPACITY_SAT: u64 = 2_000_000;
/// The watchtower could close both channels with this, and claim all payments in flight.
const RESERVE_SAT: u64 = 5_000_000;
const FIRST_PAYMENT_MSAT: u64 = 150_000_000;
const DEADLINE: Duration = Duration::from_secs(60);

pub async fn tell(deployment: &Deployment, seconds: u64) -> Result<()> {
    let (alice, bob) = (deployment.counterparty("alice"), deployment.counterparty("bob"));
    introduce(deployment).await?;

    say("every node and our watchtower get bitcoin, and we open channels");
    deployment.fill_reserve(Amount::from_sat(RESERVE_SAT)).await?;
    deployment.fund_all(2, Amount::from_sat(3_000_000)).await?;
    for counterparty in [alice, bob] {
        deployment.open_channel_to(counterparty, CAPACITY_SAT).await?;
        detail(&format!("ours - {}: {}", counterparty.name(), sat(CAPACITY_SAT * 1000)));
    }

    say("we pay");
    for counterparty in [alice, bob] {
        let invoice = counterparty.invoice(FIRST_PAYMENT_MSAT, "a first payment").await?;
        let began = Instant::now();
        deployment.pay(&invoice).await?;
        detail(&format!("{} to {} in {}", sat(FIRST_PAYMENT_MSAT), counterparty.name(), millis(began.elapsed())));
    }

    deployment.balances().await?;

    say("we receive a payment");
    let invoice = deployment.invoice(25_000_000, "for a book").await?;
    detail(&paid(bob, &invoice.invoice, "bob pays us").await?);

    deployment.balances().await?;

    say("alice pays bob through us");
    deployment.route_known(alice, bob).await?;
    deployment.route_known(bob, alice).await?;
    detail(&paid(alice, &bob.invoice(5_000_000, "forwarded").await?, "alice pays bob").await?);

    let promise = deployment.invoice(42_000_000, "made before the kills").await?;
    say("we create an invoice for 42 000 sat, which nobody pays yet");

    let before = deployment.balances().await?;
    let node_id = deployment.node_id().await?;
    say("payments flow: we pay alice and bob, they pay us, and they pay each other through us");
    let (watcher, mut payments) = mpsc::unbounded_channel();
    let load = Load::start(deployment, all_directions(alice, bob), Some(watcher)).await?;
    let mut watched = Watched::default();
    watched.watch(&mut payments, Duration::from_secs(seconds)).await?;

    // Nothing starts a replica again while the story lasts.
    deployment.explain(deployment.standby().await)?;
    let (leader, _) = deployment.leader().await?;
    let (name, term) = (leader.name().to_owned(), deployment.info().await?.term);
    let wall = SystemTime::now();
    let killed = Instant::now();
    leader.kill()?;
    say(&format!("kill -9 {name}, the leader of term {term}, while payments flow"));
    deployment.explain(watched.watch_until_settled_after(&mut payments, killed).await)?;
    watched.watch(&mut payments, Duration::from_secs(seconds)).await?;
    let takeover = deployment.leader().await?;
    say(&format!("{} leads, and payments continue", takeover.0.name()));
    let without_leader = watched.longest_pause(killed);
    print_timeline(takeover.1, &watched, killed, wall, &name).await?;

    let signer = deployment.busy_signer().await?;
    let killed = Instant::now();
    signer.kill()?;
    say(&format!("kill -9 {}, which signs for our node, while payments flow", signer.name()));
    watched.watch(&mut payments, Duration::from_secs(seconds)).await?;
    let without_signer = watched.longest_pause(killed);
    let other = deployment.busy_signer().await?;
    say(&format!("{} signs, and payments continue", other.name()));

    let front = deployment.front_of(alice.node_id()).await?;
    let killed = Instant::now();
    front.kill()?;
    say(&format!("kill -9 {}, which holds the connection to alice, while payments flow", front.name()));
    watched.watch(&mut payments, Duration::from_secs(seconds)).await?;
    let without_front = watched.longest_pause(killed);
    let other = deployment.front_of(alice.node_id()).await?;
    say(&format!("alice is connected through {}, and payments continue", other.name()));

    let [lost, other] = deployment.bitcoinds() else { anyhow::bail!("the demo needs two bitcoinds") };
    let killed = Instant::now();
    lost.process().kill()?;
    say(&format!("kill -9 {}, which shows our node the chain, and mine a block", lost.process().name()));
    deployment.mine(1).await?;
    let (height, took) = (deployment.info().await?.block_height, millis(killed.elapsed()));
    watched.watch(&mut payments, Duration::from_secs(seconds)).await?;
    let without_bitcoind = watched.longest_pause(killed);
    say(&format!("block {height} came through {} after {took}, and payments continue", other.process().name()));

    say("no new payments; waiting for those in flight");
    let sent = load.finish().await?;
    let summary = deployment.check_books(&before, &sent).await?;
    ensure!(deployment.node_id().await? == node_id, "the node id has changed");

    say("alice pays the invoice that we created before the kills");
    detail(&paid(alice, &promise.invoice, "alice pays us").await?);
    say("the totals");
    let row = |what: &str, value: String| detail(&format!("{what:<44}{value:>20}"));
    row("payments settled", summary.succeeded.to_string());
    row("payments failed, and returned in full", summary.failed.to_string());
    row("we received", sat(summary.received_msat));
    row("we sent", sat(summary.sent_msat));
    row("we paid in fees", sat(summary.fees_paid_msat));
    row("we earned in fees", sat(summary.fees_earned_msat));
    row("channels closed", "0".into());
    row("longest pause after the leader's death", format!("{:.3} s", without_leader.as_secs_f64()));
    row("longest pause after the signer's death", format!("{:.3} s", without_signer.as_secs_f64()));
    row("longest pause after the front's death", format!("{:.3} s", without_front.as_secs_f64()));
    row("longest pause after the bitcoind's death", format!("{:.3} s", without_bitcoind.as_secs_f64()));
    detail("every payment ended once, and in the same way for payer and payee; all balances are correct to the");
    detail("millisatoshi, at our node and at those of alice and bob; the node id is the same");
    Ok(())
}

async fn introduce(deployment: &Deployment) -> Result<()> {
    let info = deployment.info().await?;
    say(&format!("our node is {}", info.node_id));
    detail(&format!("{} leads in term {}", info.replica, info.term));
    let signers: Vec<_> = deployment.signers().iter().map(Signer::name).collect();
    detail(&format!("{} sign for it over mTLS, and share a record of what they have signed", signers.join(" and ")));
    detail(
        "it has the protections that `holdfast init` writes: a daily loss limit, a watchtower, roles and pinned keys",
    );
    let fronts: Vec<_> = deployment.fronts().iter().map(Front::name).collect();
    detail(&format!("{} hold its connections to peers, and no key of the node", fronts.join(" and ")));
    let bitcoinds: Vec<_> = deployment.bitcoinds().iter().map(|bitcoind| bitcoind.process().name()).collect();
    detail(&format!("{} show it the chain; a third bitcoind mines, and serves all others", bitcoinds.join(" and ")));
    for counterparty in deployment.counterparties() {
        detail(&format!("{} is {}", counterparty.name(), counterparty.node_id()));
    }
    Ok(())
}

/// A counterparty pays an invoice. Returns a line that describes the payment.
async fn paid(payer: &Counterparty, invoice: &str, what: &str) -> Result<String> {
    let began = Instant::now();
    let hash = payer.pay(invoice).await?;
    match payer.outcome(hash, DEADLINE).await? {
        Outcome::Succeeded { fee_msat } => {
            Ok(format!("{what}: settled in {}, fee {}", millis(began.elapsed()), sat(fee_msat)))
        }
        Outcome::Failed { reason } => anyhow::bail!("{what}: {reason}"),
    }
}

/// The payments that have ended so far.
#[derive(Default)]
struct Watched {
    sent: Vec<Sent>,
    settled: usize,
    failed: usize,
}

impl Watched {
    async fn watch(&mut self, payments: &mut mpsc::UnboundedReceiver<Sent>, time: Duration) -> Result<()> {
        let end = TokioInstant::now() + time;
        while let Ok(payment) = timeout_at(end, payments.recv()).await {
            self.note(payment.context("all lanes ended")?);
        }
        progress_done();
        detail(&format!("{} payments settled, {} failed so far", self.settled, self.failed));
        Ok(())
    }

    async fn watch_until_settled_after(
        &mut self,
        payments: &mut mpsc::UnboundedReceiver<Sent>,
        killed: Instant,
    ) -> Result<()> {
        let end = TokioInstant::now() + DEADLINE;
        while self.first_after(killed).is_none() {
            let payment = timeout_at(end, payments.recv()).await.context("no payment settled after the kill")?;
            self.note(payment.context("all lanes ended")?);
        }
        progress_done();
        Ok(())
    }

    fn note(&mut self, payment: Sent) {
        match payment.outcome {
            Outcome::Succeeded { .. } => self.settled += 1,
            Outcome::Failed { .. } => self.failed += 1,
        }
        progress(&format!("{} settled, {} failed; {} -> {}", self.settled, self.failed, payment.from, payment.to));
        self.sent.push(payment);
    }

    /// The first payment that began and settled after the kill, so only through the new leader.
    fn first_after(&self, killed: Instant) -> Option<&Sent> {
        self.succeeded().filter(|sent| sent.began > killed).min_by_key(|sent| sent.ended)
    }

    /// Payments that were in flight when the leader was killed, and settled afterwards.
    fn survivors(&self, killed: Instant) -> impl Iterator<Item = &Sent> {
        self.succeeded().filter(move |sent| sent.began < killed && sent.ended > killed)
    }

    /// The longest time without a settled payment since `killed`.
    fn longest_pause(&self, killed: Instant) -> Duration {
        let mut ends: Vec<Instant> = self.succeeded().map(|sent| sent.ended).collect();
        ends.sort();
        let pauses = ends.windows(2).filter(|pair| pair[1] > killed).map(|pair| pair[1] - pair[0]);
        pauses.max().unwrap_or_default()
    }

    fn last_before(&self, killed: Instant) -> Option<&Sent> {
        self.succeeded().filter(|sent| sent.ended <= killed).max_by_key(|sent| sent.ended)
    }

    fn succeeded(&self) -> impl Iterator<Item = &Sent> {
        self.sent.iter().filter(|sent| matches!(sent.outcome, Outcome::Succeeded { .. }))
    }
}

async fn print_timeline(
    mut leader: Client,
    watched: &Watched,
    killed: Instant,
    wall: SystemTime,
    name: &str,
) -> Result<()> {
    let status = leader.get_leader(v1::GetLeaderRequest {}).await?.into_inner();
    let takeover = status.takeovers.first().context("the leader has no record of its takeover")?;
    let wall_ms = u64::try_from(wall.duration_since(UNIX_EPOCH)?.as_millis())?;
    let seconds = |at: Instant| at.saturating_duration_since(killed).as_secs_f64();
    let route = |sent: &Sent| format!("{} -> {}", sent.from, sent.to);

    let mut lines = vec![(0.0, format!("kill -9 {name}"))];
    lines.push((
        takeover.elect_time.as_ref().map_or(0, unix_ms).saturating_sub(wall_ms) as f64 / 1000.0,
        format!("{} leads in term {}", takeover.replica, takeover.term),
    ));
    if let Some(last) = watched.last_before(killed) {
        let before = killed.saturating_duration_since(last.ended).as_secs_f64();
        lines.push((-before, format!("the last payment before the kill settled: {}", route(last))));
    }
    if let Some(survivor) = watched.survivors(killed).min_by_key(|sent| sent.ended) {
        lines.push((
            seconds(survivor.ended),
            format!("a payment that was in flight at the kill settled: {}", route(survivor)),
        ));
    }
    let first = watched.first_after(killed).context("no payment settled after the kill")?;
    lines
        .push((seconds(first.ended), format!("the first payment that began after the kill settled: {}", route(first))));
    lines.sort_by(|a, b| a.0.total_cmp(&b.0));

    detail("");
    detail("seconds");
    for (at, what) in lines {
        detail(&format!("{at:+8.3}   {what}"));
    }
    let mut phases: Vec<_> = takeover.phases.iter().collect();
    phases.sort_by_key(|(name, _)| *name);
    if !phases.is_empty() {
        detail("");
        detail("phases of the takeover, in milliseconds");
        for (phase, took) in phases {
            let took = Duration::try_from(*took).unwrap_or_default();
            detail(&format!("{:8.1}   {phase}", took.as_secs_f64() * 1000.0));
        }
    }
    detail("");
    Ok(())
}

fn millis(duration: Duration) -> String {
    format!("{} ms", duration.as_millis())
}
