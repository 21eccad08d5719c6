//! Payments that continue while replicas are killed, and a record of how each one ended.

use std::{
    fmt,
    str::FromStr,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use anyhow::{Context, Result, anyhow, bail};
use bitcoin::{hashes::Hash, secp256k1::PublicKey};
use holdfast_proto::{
    error::Error,
    node::{
        Word, duration, signed,
        v1::{self, PaymentStatus},
    },
};
use ldk_node::{lightning_invoice::Bolt11Invoice, lightning_types::payment::PaymentHash};
use tokio::{
    runtime::Handle,
    sync::{OwnedRwLockWriteGuard, RwLock, mpsc},
    task::JoinSet,
    time::{sleep, timeout},
};

use crate::{
    counterparty::{Counterparty, Outcome},
    deployment::Deployment,
    operator::{Client, Operator, is_passing},
    wait::{Probe, wait_for},
};

/// Every payment must end within this time, whatever is killed meanwhile.
const END: Duration = Duration::from_secs(120);
/// Pause after a payment that failed or could not begin, for example because the channels are reconnecting.
const BACKOFF: Duration = Duration::from_millis(50);
/// Pause before each payment while the load is throttled.
const THROTTLED_PAUSE: Duration = Duration::from_secs(3);

/// A payer or a payee.
#[derive(Clone)]
pub enum Party {
    Ours,
    Counterparty(Counterparty),
}

/// One party that pays another again and again.
#[derive(Clone, Debug)]
pub struct Lane {
    pub from: Party,
    pub to: Party,
    pub how: How,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum How {
    Invoice,
    Keysend,
}

/// A payment that has ended, as its payer saw it.
#[derive(Clone, Debug)]
pub struct Sent {
    pub from: String,
    pub to: String,
    pub hash: PaymentHash,
    pub amount_msat: u64,
    pub outcome: Outcome,
    pub began: Instant,
    pub ended: Instant,
}

/// Payments over several lanes at the same time.
pub struct Load {
    stop: Arc<AtomicBool>,
    beginning: Arc<RwLock<()>>,
    throttle: Arc<RwLock<()>>,
    lanes: JoinSet<Result<Vec<Sent>>>,
}

impl Load {
    /// Starts all lanes. `watcher` gets each payment as soon as it has ended.
    pub async fn start(
        deployment: &Deployment,
        lanes: Vec<Lane>,
        watcher: Option<mpsc::UnboundedSender<Sent>>,
    ) -> Result<Self> {
        Self::paced(deployment, lanes, watcher, Duration::ZERO).await
    }

    /// Like [`Self::start`], but a lane's payments succeed at most once in `pace`, and every other one is above the dust
    /// limit.
    pub async fn paced(
        deployment: &Deployment,
        lanes: Vec<Lane>,
        watcher: Option<mpsc::UnboundedSender<Sent>>,
        pace: Duration,
    ) -> Result<Self> {
        let node_id = deployment.node_id().await?;
        let stop = Arc::new(AtomicBool::new(false));
        let beginning = Arc::<RwLock<()>>::default();
        let throttle = Arc::<RwLock<()>>::default();
        let mut set = JoinSet::new();
        for (number, lane) in lanes.into_iter().enumerate() {
            let (operator, beginning) = (deployment.operator().clone(), Arc::clone(&beginning));
            let payer = Payer { lane, number, pace, node_id, operator, beginning, throttle: Arc::clone(&throttle) };
            let (stop, watcher, runtime) = (Arc::clone(&stop), watcher.clone(), Handle::current());
            // One thread for each lane, because the futures of async closures that borrow are not `Send`.
            set.spawn_blocking(move || runtime.block_on(payer.run(stop, watcher)));
        }
        Ok(Self { stop, beginning, throttle, lanes: set })
    }

    /// Counterparties begin no payment until the result is dropped. Those in flight and ours continue.
    ///
    /// ldk-node fails a payment by itself if its connection ends between finding a route and sending.
    pub async fn hold_counterparties(&self) -> OwnedRwLockWriteGuard<()> {
        Arc::clone(&self.beginning).write_owned().await
    }

    /// Each lane pays only every few seconds until the result is dropped. At full speed the lanes take all free processor
    /// time, so use this for slow steps between two faults.
    pub async fn throttle(&self) -> OwnedRwLockWriteGuard<()> {
        Arc::clone(&self.throttle).write_owned().await
    }

    /// Begins no more payments, waits until those in flight have ended, and returns all of them.
    pub async fn finish(mut self) -> Result<Vec<Sent>> {
        self.stop.store(true, Ordering::Relaxed);
        let mut all = Vec::new();
        while let Some(lane) = self.lanes.join_next().await {
            all.extend(lane.context("a lane panicked")??);
        }
        all.sort_by_key(|sent| sent.began);
        Ok(all)
    }

    /// The error of the first lane that gave up, if one did. Without an error, lanes run until [`Load::finish`].
    pub fn failed(&mut self) -> Option<anyhow::Error> {
        match self.lanes.try_join_next()? {
            Ok(Ok(_)) => Some(anyhow!("a lane ended by itself")),
            Ok(Err(error)) => Some(error),
            Err(error) => Some(error.into()),
        }
    }
}

impl Party {
    pub fn name(&self) -> &str {
        match self {
            Party::Ours => "ours",
            Party::Counterparty(counterparty) => counterparty.name(),
        }
    }
}

impl fmt::Debug for Party {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// All directions in which our node and two counterparties can pay each other. One pays us by keysend.
pub fn all_directions(one: &Counterparty, other: &Counterparty) -> Vec<Lane> {
    let (one, other) = (Party::Counterparty(one.clone()), Party::Counterparty(other.clone()));
    let lane = |from: &Party, to: &Party, how| Lane { from: from.clone(), to: to.clone(), how };
    vec![
        lane(&Party::Ours, &one, How::Invoice),
        lane(&Party::Ours, &other, How::Invoice),
        lane(&one, &Party::Ours, How::Invoice),
        lane(&other, &Party::Ours, How::Keysend),
        lane(&one, &other, How::Invoice),
        lane(&other, &one, How::Invoice),
    ]
}

struct Payer {
    lane: Lane,
    number: usize,
    pace: Duration,
    node_id: PublicKey,
    operator: Operator,
    beginning: Arc<RwLock<()>>,
    throttle: Arc<RwLock<()>>,
}

impl Payer {
    async fn run(self, stop: Arc<AtomicBool>, watcher: Option<mpsc::UnboundedSender<Sent>>) -> Result<Vec<Sent>> {
        let mut all = Vec::new();
        let mut round = 0;
        while !stop.load(Ordering::Relaxed) {
            drop(timeout(THROTTLED_PAUSE, self.throttle.read()).await);
            // All amounts differ, so that a wrong total is unlikely to look right.
            let base_msat = if !self.pace.is_zero() && round % 2 == 1 { 600_000 } else { 100_000 };
            let amount_msat = base_msat + 1_000 * (self.number as u64) + round % 997;
            round += 1;
            let Some(sent) = self.payment(amount_msat).await.with_context(|| format!("lane {:?}", self.lane))? else {
                sleep(BACKOFF).await;
                continue;
            };
            if let Outcome::Failed { .. } = sent.outcome {
                sleep(BACKOFF).await;
            }
            if let Some(watcher) = &watcher {
                // If nobody watches any more, `finish` still returns the payment.
                let _ = watcher.send(sent.clone());
            }
            if !self.pace.is_zero() && sent.outcome.is_success() {
                sleep(self.pace.saturating_sub(sent.began.elapsed())).await;
            }
            all.push(sent);
        }
        Ok(all)
    }

    /// Makes one payment and waits for its end. `None` if it could not begin.
    async fn payment(&self, amount_msat: u64) -> Result<Option<Sent>> {
        let began = Instant::now();
        let ended = match (&self.lane.from, &self.lane.to, self.lane.how) {
            (Party::Ours, Party::Counterparty(to), How::Invoice) => {
                let invoice = to.invoice(amount_msat, "load").await?;
                self.ours(&invoice).await?
            }
            (Party::Counterparty(from), to, How::Invoice) => {
                let invoice = match to {
                    Party::Ours => self.invoice(amount_msat).await?,
                    Party::Counterparty(to) => to.invoice(amount_msat, "load").await?,
                };
                self.theirs(from, from.pay(&invoice)).await?
            }
            (Party::Counterparty(from), Party::Ours, How::Keysend) => {
                self.theirs(from, from.keysend(self.node_id, amount_msat)).await?
            }
            _ => bail!("there is no such lane"),
        };
        let (from, to) = (self.lane.from.name().to_owned(), self.lane.to.name().to_owned());
        Ok(ended.map(|(hash, outcome)| Sent { from, to, hash, amount_msat, outcome, began, ended: Instant::now() }))
    }

    /// A counterparty pays. A payment that fails while it has no connection has never left it.
    async fn theirs(
        &self,
        from: &Counterparty,
        send: impl Future<Output = Result<PaymentHash>>,
    ) -> Result<Option<(PaymentHash, Outcome)>> {
        let beginning = self.beginning.read().await;
        let Ok(hash) = send.await else { return Ok(None) };
        drop(beginning);
        let is_cut_off = || from.channels().iter().all(|channel| !channel.is_usable);
        let was_cut_off = is_cut_off();
        let outcome = from.outcome(hash, END).await?;
        Ok((outcome.is_success() || !was_cut_off || !is_cut_off()).then_some((hash, outcome)))
    }

    async fn invoice(&self, amount_msat: u64) -> Result<String> {
        let ask = async |mut client: Client| {
            let request = v1::CreateInvoiceRequest {
                amount_msat: Some(signed(amount_msat)),
                description: "load".into(),
                ..Default::default()
            };
            client.create_invoice(request).await
        };
        Ok(self.operator.ask("an invoice of ours", END, ask).await?.invoice)
    }

    /// Our node pays. If the answer is lost, the payment's record tells how it ended. Without a record it never began,
    /// and we ask again.
    async fn ours(&self, invoice: &str) -> Result<Option<(PaymentHash, Outcome)>> {
        let parsed = Bolt11Invoice::from_str(invoice).map_err(|error| anyhow!("not an invoice: {error:?}"))?;
        let hash = PaymentHash(parsed.payment_hash().to_byte_array());
        let order = self.operator.order(self.node_id, invoice, None)?;
        let outcome = wait_for(&format!("our payment {hash} to end"), END, async || {
            let mut client = match self.operator.find_leader().await? {
                Probe::Ready((_, client)) => client,
                other => return Ok(other.map(|_| None)),
            };
            if let Some(payment) = record(&mut client, hash).await? {
                return Ok(end_of(&payment));
            }
            let wait = Some(duration(Duration::from_secs(10)));
            let request =
                v1::PayInvoiceRequest { invoice: invoice.to_owned(), wait, order: order.clone(), ..Default::default() };
            Ok(match timeout(Duration::from_secs(15), client.pay_invoice(request)).await {
                Ok(Ok(payment)) => end_of(&payment.into_inner()),
                Ok(Err(status)) if is_passing(&status) => Probe::Waiting(Error::from(status).to_string()),
                // Refused. If the payment began nevertheless, `Deployment::check_books` finds its record.
                Ok(Err(_)) => Probe::Ready(None),
                Err(_) => Probe::Waiting("our node does not answer".into()),
            })
        })
        .await?;
        Ok(outcome.map(|outcome| (hash, outcome)))
    }
}

/// Our node's record of a payment, if there is one.
async fn record(client: &mut Client, hash: PaymentHash) -> Result<Option<v1::Payment>> {
    let request = v1::GetPaymentRequest { payment_id: hash.to_string(), ..Default::default() };
    match timeout(Duration::from_secs(5), client.get_payment(request)).await? {
        Ok(payment) => Ok(Some(payment.into_inner())),
        Err(status) if is_passing(&status) => Err(Error::from(status).into()),
        Err(_) => Ok(None),
    }
}

fn end_of(payment: &v1::Payment) -> Probe<Option<Outcome>> {
    match payment.status() {
        PaymentStatus::Succeeded => {
            Probe::Ready(Some(Outcome::Succeeded { fee_msat: payment.fee_msat.unwrap_or(0).unsigned_abs() }))
        }
        PaymentStatus::Failed => Probe::Ready(Some(Outcome::Failed { reason: payment.failure_reason().word() })),
        status => Probe::Waiting(format!("{status:?}")),
    }
}
