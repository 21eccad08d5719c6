//! Holds back the event of a payment to us until it has its receipt, and that of an on-chain deposit until it is proven.
//!
//! The leader normally writes a payment's event only with the receipt: see [`demand_receipts`]. A compromised leader
//! may not. Later events then overtake the one that is overdue. The cursor stays before it: a
//! subscriber that starts again gets some events twice, and misses none.

use std::{collections::HashSet, mem, sync::Arc, time::Duration};

use holdfast_client::v1::{self, event::Subject};
use holdfast_ops::tick;
use tokio::time::sleep;
use tonic::Status;

use crate::{
    feed::{Entry, Subscription},
    gateway::{Gateway, POLL},
    receiving::{
        is_withheld,
        receipts::{Claim, Receipts, Verdict},
    },
};

/// With this many overdue events, a subscriber reads no further ones.
const MOST_OVERDUE: usize = 10_000;
/// How many earlier events a gateway looks at when it starts.
const LOOK_BACK: i64 = 10_000;
const DEMAND_INTERVAL: Duration = Duration::from_secs(3);

/// A subscription that reports no payment to us without its receipt, and no deposit without its proof, if the gateway needs those.
pub struct Confirmed<'a> {
    gateway: &'a Gateway,
    events: Subscription<'a>,
    /// Oldest first.
    overdue: Vec<Arc<Entry>>,
    has_deposits: bool,
}

impl<'a> Confirmed<'a> {
    pub fn new(gateway: &'a Gateway, events: Subscription<'a>) -> Self {
        Self { gateway, events, overdue: vec![], has_deposits: true }
    }

    /// Leaves out the events of on-chain deposits, so that they delay nothing.
    pub fn without_deposits(self) -> Self {
        Self { has_deposits: false, ..self }
    }

    /// For a client without a cursor: it also gets the earlier payments that are confirmed from now on.
    pub fn with_overdue(mut self) -> Self {
        self.overdue = receipts(self.gateway).map(|it| it.overdue.borrow().clone()).unwrap_or_default();
        let cursor = self.events.cursor();
        self.overdue.retain(|entry| entry.event.sequence <= cursor);
        self
    }

    /// Whether to send a listed payment as settled now. One that awaits its receipt becomes an event.
    pub fn replays(&mut self, payment: &v1::Payment) -> bool {
        self.overdue.retain(|entry| Claim::of_event(&entry.event).is_none_or(|it| it.hash != payment.payment_hash));
        if is_withheld(payment) {
            let (kind, subject) = (v1::EventKind::PaymentSucceeded.into(), Some(Subject::Payment(payment.clone())));
            self.overdue.push(Entry::new(v1::Event { kind, subject, ..Default::default() }));
        }
        payment.status() == v1::PaymentStatus::Succeeded
    }

    pub fn awaited_hashes(&self) -> HashSet<String> {
        self.overdue.iter().filter_map(|entry| Some(Claim::of_event(&entry.event)?.hash)).collect()
    }

    /// All events through this one were returned, or never will be.
    pub fn cursor(&self) -> i64 {
        self.overdue.first().map_or(self.events.cursor(), |oldest| oldest.event.sequence.saturating_sub(1))
    }

    /// Whether it has yet to read this event from the log.
    pub fn is_before(&self, sequence: i64) -> bool {
        self.events.cursor() < sequence
    }

    /// The next events. There may be none.
    pub async fn next(&mut self) -> Result<Vec<Arc<Entry>>, Status> {
        Ok(self.decided().await?.0)
    }

    /// The next events that are true, and those that have no proof.
    async fn decided(&mut self) -> Result<(Vec<Arc<Entry>>, Vec<Arc<Entry>>), Status> {
        let (gateway, overdue) = (self.gateway, &self.overdue);
        let one_is_decided = async {
            // Only the leader's next answer decides on a deposit, and the verdicts below ask for it.
            if overdue.iter().any(|entry| is_deposit(entry)) {
                return sleep(POLL).await;
            }
            while judge(gateway, overdue).await.iter().all(|verdict| *verdict == Verdict::Awaited) {
                sleep(POLL).await;
            }
        };
        let new = tokio::select! {
            new = self.events.next(), if overdue.len() < MOST_OVERDUE => new?,
            () = one_is_decided, if !overdue.is_empty() => vec![],
        };
        let has_deposits = self.has_deposits;
        self.overdue.extend(new.into_iter().filter(|entry| has_deposits || !is_deposit(entry)));
        let verdicts = judge(gateway, &self.overdue).await;
        let (mut proven, mut unproven) = (vec![], vec![]);
        for (entry, verdict) in mem::take(&mut self.overdue).into_iter().zip(verdicts) {
            match verdict {
                Verdict::True => proven.push(entry),
                Verdict::Awaited => self.overdue.push(entry),
                Verdict::Unproven => unproven.push(entry),
            }
        }
        Ok((proven, unproven))
    }
}

/// Tells the leader to give each payment its index and its event only with its receipt. Runs until dropped.
pub async fn demand_receipts(gateway: Arc<Gateway>) {
    let Some(receipts) = receipts(&gateway) else { return };
    let request = v1::DemandReceiptsRequest {};
    loop {
        let answer = gateway.node.call(&request, |mut client, q| async move { client.demand_receipts(q).await }).await;
        let at_node = answer.map_or(0, |answer| answer.overdue_count.max(0));
        let here = holdfast_proto::node::count(receipts.overdue.borrow().len());
        gateway.metrics.overdue.set(at_node.saturating_add(here.into()));
        tick::next(DEMAND_INTERVAL).await;
    }
}

/// Asks for each payment's receipt, so that the node stores it before the signers forget. Runs until dropped.
pub async fn collect_receipts(gateway: Arc<Gateway>) {
    let Some(receipts) = receipts(&gateway) else { return };
    loop {
        if let Err(error) = collect(&gateway, receipts).await {
            tracing::warn!(error = error.message(), "cannot collect receipts");
        }
        sleep(POLL).await;
    }
}

async fn collect(gateway: &Gateway, receipts: &Receipts) -> Result<(), Status> {
    let after = gateway.feed.subscribe().await?.cursor().saturating_sub(LOOK_BACK).max(0);
    let events = match gateway.feed.subscribe_at(Some(after), false).await {
        Ok(events) => events,
        Err(_) => gateway.feed.subscribe_at(None, true).await?,
    };
    let mut events = Confirmed::new(gateway, events).without_deposits();
    loop {
        let (_, unproven) = events.decided().await?;
        for claim in unproven.iter().filter_map(|entry| Claim::of_event(&entry.event)) {
            if is_own(gateway, &claim.hash).await {
                tracing::info!(payment_hash = claim.hash, "the node has paid itself, so the payment stays unpaid here");
                continue;
            }
            tracing::warn!(payment_hash = claim.hash, "the signers do not confirm a payment: it stays unpaid");
            gateway.metrics.unproven.inc();
        }
        receipts.overdue.send_replace(events.overdue.clone());
    }
}

/// Whether the replica calls it a rebalance or an internal payment. A lie only hides a report that it could have left out.
async fn is_own(gateway: &Gateway, hash: &str) -> bool {
    let request = v1::GetPaymentRequest {
        payment_id: hash.into(),
        direction: v1::PaymentDirection::Outbound.into(),
        ..Default::default()
    };
    let sent =
        gateway.node.call(&request, |mut client, request| async move { client.get_payment(request).await }).await;
    sent.is_ok_and(|it| it.direction() == v1::PaymentDirection::Outbound && it.status() != v1::PaymentStatus::Failed)
}

fn is_deposit(entry: &Entry) -> bool {
    matches!(entry.event.subject, Some(Subject::Deposit(_)))
}

/// While no leader answers, each claim is awaited.
async fn judge(gateway: &Gateway, entries: &[Arc<Entry>]) -> Vec<Verdict> {
    let Some(deposits) = gateway.deposits() else { return judge_payments(gateway, entries).await };
    let (of_payments, of_deposits) =
        tokio::join!(judge_payments(gateway, entries), deposits.judge_events(&gateway.node, entries));
    let either = |(payment, deposit): (Verdict, Verdict)| if payment == Verdict::True { deposit } else { payment };
    of_payments.into_iter().zip(of_deposits).map(either).collect()
}

async fn judge_payments(gateway: &Gateway, entries: &[Arc<Entry>]) -> Vec<Verdict> {
    let Some(receiving) = &gateway.receiving else { return vec![Verdict::True; entries.len()] };
    let claims: Vec<_> = entries.iter().map(|entry| Claim::of_event(&entry.event)).collect();
    receiving.judge(&gateway.node, &claims).await.unwrap_or_else(|error| {
        tracing::warn!(error = error.message(), "cannot get receipts");
        claims.iter().map(|claim| if claim.is_some() { Verdict::Awaited } else { Verdict::True }).collect()
    })
}

fn receipts(gateway: &Gateway) -> Option<&Receipts> {
    gateway.receiving.as_ref()?.receipts.as_ref()
}
