//! Asks for the signers' receipts, verifies them, and remembers the answers for all clients.

use std::{
    collections::{BTreeSet, HashMap},
    sync::Arc,
    time::Duration,
};

use holdfast_client::{
    Node, Pins,
    v1::{self, PaymentDirection, PaymentStatus, event::Subject},
};
use holdfast_proto::receipts::ASKED_AT_ONCE;
use parking_lot::{Mutex, MutexGuard};
use tokio::{
    sync::{self, watch},
    time::{Instant, sleep},
};
use tonic::Status;

use super::{Receiving, refuse};
use crate::feed::Entry;

/// A receipt comes one round trip to the peer after the node's claim. Answers and later events wait this long for it.
const USUAL_DELAY: Duration = Duration::from_secs(3);
/// After a failover, the peer has to reconnect first (P10).
const FAILOVER_DELAY: Duration = Duration::from_secs(15);
const FIRST_RETRY: Duration = Duration::from_millis(10);
const LONGEST_RETRY: Duration = Duration::from_secs(1);
const REMEMBERED: usize = 100_000;

/// A replica's word that this much has arrived.
pub struct Claim {
    pub hash: String,
    msat: i64,
}

impl Claim {
    pub fn of_invoice(invoice: &v1::Invoice) -> Option<Self> {
        let msat = invoice.received_msat.max(invoice.amount_msat).unwrap_or(0);
        (invoice.state() == v1::InvoiceState::Paid).then(|| Self { hash: invoice.payment_hash.clone(), msat })
    }

    pub fn of_payment(payment: &v1::Payment) -> Option<Self> {
        Self::inbound(payment).filter(|_| payment.status() == PaymentStatus::Succeeded)
    }

    pub fn of_event(event: &v1::Event) -> Option<Self> {
        let Some(Subject::Payment(payment)) = &event.subject else { return None };
        if event.kind() == v1::EventKind::PaymentSucceeded { Self::inbound(payment) } else { Self::of_payment(payment) }
    }

    fn inbound(payment: &v1::Payment) -> Option<Self> {
        // A client may go by either name, and no receipt covers two.
        let msat = if payment.payment_id == payment.payment_hash { payment.amount_msat.unwrap_or(0) } else { i64::MAX };
        (payment.direction() != PaymentDirection::Outbound).then(|| Self { hash: payment.payment_hash.clone(), msat })
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    True,
    Awaited,
    Unproven,
}

#[derive(Default)]
pub struct Receipts {
    known: Mutex<HashMap<String, Known>>,
    /// One question at a time, so that all subscribers share its answer.
    asking: sync::Mutex<()>,
    /// The events that have waited for longer than usual.
    pub overdue: watch::Sender<Vec<Arc<Entry>>>,
}

#[derive(Clone, Copy)]
struct Known {
    received_msat: Option<i64>,
    is_awaited: bool,
    /// As the last answer has named it.
    settle_sequence: Option<i64>,
    first_asked: Instant,
    last_asked: Instant,
}

impl Known {
    fn is_current(&self) -> bool {
        let lasts = ((self.last_asked - self.first_asked) / 2).clamp(FIRST_RETRY, LONGEST_RETRY);
        self.received_msat.is_some() || self.last_asked.elapsed() < lasts
    }

    fn verdict(&self, claim: &Claim) -> Verdict {
        match self.received_msat {
            Some(msat) if msat >= claim.msat => Verdict::True,
            None if self.is_awaited => Verdict::Awaited,
            _ => Verdict::Unproven,
        }
    }
}

impl Receiving {
    /// One verdict for each item. An item that claims nothing is true, and so is any if the gateway needs no receipts.
    pub async fn judge(&self, node: &Node, claims: &[Option<Claim>]) -> Result<Vec<Verdict>, Status> {
        self.judge_within(USUAL_DELAY, node, claims).await
    }

    /// Waits for the receipt of a payment that a client has just settled, even through a failover.
    pub(super) async fn await_receipt(&self, node: &Node, payment: &v1::Payment) -> Result<(), Status> {
        self.judge_within(FAILOVER_DELAY, node, &[Claim::of_payment(payment)]).await.map(drop)
    }

    /// The `delay` of each receipt counts from the gateway's first question for it.
    async fn judge_within(
        &self,
        delay: Duration,
        node: &Node,
        claims: &[Option<Claim>],
    ) -> Result<Vec<Verdict>, Status> {
        let Some(receipts) = &self.receipts else { return Ok(vec![Verdict::True; claims.len()]) };
        loop {
            if !receipts.stale(claims).is_empty() {
                let _turn = receipts.asking.lock().await;
                receipts.make_room();
                for hashes in receipts.stale(claims).chunks(ASKED_AT_ONCE) {
                    receipts.ask(node, &self.pins, hashes).await?;
                }
            }
            if let Some(verdicts) = receipts.verdicts(claims, delay) {
                return Ok(verdicts);
            }
            sleep(FIRST_RETRY).await;
        }
    }
}

impl Receipts {
    /// Returns the settle sequence that has come with a receipt after `since`. An older one may be from before a restore.
    pub(super) fn settle_sequence(&self, hash: &str, since: Instant) -> Option<i64> {
        self.known().get(hash).filter(|known| known.last_asked >= since)?.settle_sequence
    }

    fn stale(&self, claims: &[Option<Claim>]) -> Vec<String> {
        let (known, hashes) = (self.known(), claims.iter().flatten().map(|claim| &claim.hash));
        let stale: BTreeSet<_> = hashes.filter(|hash| !known.get(*hash).is_some_and(Known::is_current)).collect();
        stale.into_iter().cloned().collect()
    }

    /// `None` while a receipt is worth waiting for.
    fn verdicts(&self, claims: &[Option<Claim>], delay: Duration) -> Option<Vec<Verdict>> {
        let all = self.known();
        let verdict = |claim: &Claim| {
            let known = all.get(&claim.hash)?;
            let verdict = known.verdict(claim);
            (verdict != Verdict::Awaited || known.first_asked.elapsed() >= delay).then_some(verdict)
        };
        claims.iter().map(|claim| claim.as_ref().map_or(Some(Verdict::True), verdict)).collect()
    }

    async fn ask(&self, node: &Node, pins: &Pins, hashes: &[String]) -> Result<(), Status> {
        // One malformed event in the log must not make the leader refuse the question for ever.
        let is_hash = |hash: &&String| hex::decode(hash).is_ok_and(|bytes| bytes.len() == 32);
        let request = v1::GetReceiptsRequest { payment_hashes: hashes.iter().filter(is_hash).cloned().collect() };
        let answer = node.call(&request, |mut client, q| async move { client.get_receipts(q).await }).await;
        let answer = answer.map_err(|failure| failure.status())?;
        let valid = answer.receipts.iter().filter(|receipt| pins.check_receipt(receipt).map_err(refuse).is_ok());
        let received: HashMap<_, _> = valid.map(|receipt| (&receipt.payment_hash, receipt.amount_msat)).collect();
        // A receipt that does not verify stays awaited. If the pins are wrong, mending them then loses no event.
        let named = answer.receipts.iter().map(|receipt| &receipt.payment_hash);
        let awaited: BTreeSet<_> = named.chain(&answer.awaited_hashes).collect();
        let (mut known, now) = (self.known(), Instant::now());
        for hash in hashes {
            let first_asked = known.get(hash).map_or(now, |known| known.first_asked);
            let (received_msat, is_awaited) = (received.get(hash).copied(), awaited.contains(hash));
            let settle_sequence = answer.settle_sequences.get(hash).copied();
            known.insert(
                hash.clone(),
                Known { received_msat, is_awaited, settle_sequence, first_asked, last_asked: now },
            );
        }
        Ok(())
    }

    fn make_room(&self) {
        let mut known = self.known();
        if known.len() > REMEMBERED {
            known.retain(|_, known| known.last_asked.elapsed() < USUAL_DELAY);
        }
    }

    fn known(&self) -> MutexGuard<'_, HashMap<String, Known>> {
        self.known.lock()
    }
}
