//! Has the signers drop the orders of a revoked token's failed payments, which a hijacked replica could still pay.
//!
//! The signers know no tokens, and a failure alone drops nothing, because a retry uses the same approval. So each failure
//! leaves a record until its order has expired.
//!
//! If an invoice expires while its order waits for approvers, no retry can use that order, so it is dropped at once.

use std::{sync::Arc, time::Duration};

use holdfast_commit::stored;
use holdfast_proto::{
    error::Error,
    node::v1::FailureReason,
    signer::v1::{GiveUp, approve_request::What, give_up},
};
use holdfast_requests::{calls::idempotency::fingerprint, clock::unix_now};
use lightning::{offers::offer::Offer, util::ser::Writeable};
use serde::{Deserialize, Serialize};
use tokio::{
    task::block_in_place,
    time::{sleep, timeout},
};

use super::{
    Sending,
    accepted::Accepted,
    job::{Job, damaged},
    record::{Record, Stage},
};

const NAMESPACE: &str = "unused-orders";
/// An order expires within a day, and applies for another.
const KEPT_S: u64 = 49 * 3600;
/// After this time, most payments have left the channels' commitments.
const PAUSE: Duration = Duration::from_secs(2);
const RETRY: Duration = Duration::from_secs(30);
const PRUNE: Duration = Duration::from_secs(3600);

#[derive(Serialize, Deserialize)]
struct Unused {
    token: String,
    payee: Payee,
    /// In hex, if it may still wait for approvers.
    order: String,
    until_s: u64,
    /// Whether the order is dropped even if its token stays valid.
    #[serde(default)]
    has_invoice_expired: bool,
}

impl Unused {
    /// A standby reads all records whose names end alike when one of them changes. So each hour has its own last character.
    fn name(&self, id: [u8; 32]) -> String {
        const HOURS: &[u8] = b"abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ";
        let mut name = hex::encode(fingerprint(&[id.as_slice(), self.token.as_bytes(), self.order.as_bytes()]));
        name.push(char::from(HOURS[(self.until_s / 3600 % HOURS.len() as u64) as usize]));
        name
    }
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Payee {
    Hash([u8; 32]),
    Offer(String),
}

impl Accepted {
    pub(super) fn note_failed_job(&self, id: [u8; 32], record: &Record, reason: FailureReason) {
        let payee = match &record.job {
            Job::Send(transfer) => Payee::Hash(transfer.hash),
            Job::RequestInvoice { offer, .. } => Payee::Offer(offer.clone()),
            Job::AwaitInvoice | Job::Routed(_) => return,
        };
        match &record.stage {
            Stage::Unapproved { order } if reason == FailureReason::InvoiceExpired => {
                let token = record.token.clone().unwrap_or_default();
                let until_s = unix_now() + KEPT_S;
                self.keep_unused(
                    id,
                    &Unused { token, payee, order: order.clone(), until_s, has_invoice_expired: true },
                );
            }
            stage => self.note_unused_order(id, record.token.as_deref(), payee, stage),
        }
    }

    pub(super) fn note_unused_order(&self, id: [u8; 32], token: Option<&str>, payee: Payee, stage: &Stage) {
        let Some(token) = token else { return };
        let is_revoked = self.gateways.must_not_be_revoked(Some(token)).is_err();
        let order = match stage {
            Stage::Unapproved { order } if is_revoked => order.clone(),
            _ => String::new(),
        };
        let until_s = unix_now() + KEPT_S;
        self.keep_unused(id, &Unused { token: token.to_owned(), payee, order, until_s, has_invoice_expired: false });
    }

    fn keep_unused(&self, id: [u8; 32], unused: &Unused) {
        let name = unused.name(id);
        // Cannot fail: it has only texts and numbers.
        self.kv.stage(NAMESPACE, &name, serde_json::to_vec(unused).expect("the record is valid JSON"));
        if self.must_drop(unused) {
            self.gateways.revoked.notify_one();
        }
    }

    fn must_drop(&self, unused: &Unused) -> bool {
        unused.has_invoice_expired || self.gateways.must_not_be_revoked(Some(&unused.token)).is_err()
    }
}

impl Sending {
    /// Runs until dropped.
    pub async fn follow_revocations(self: Arc<Self>) {
        loop {
            sleep(PAUSE).await;
            let pause = if self.drop_revoked_orders().await { PRUNE } else { RETRY };
            let _ = timeout(pause, self.accepted.gateways.revoked.notified()).await;
        }
    }

    /// Also deletes the expired records. Returns whether no order of a revoked token is left.
    pub async fn drop_revoked_orders(&self) -> bool {
        let (kv, mut is_done) = (&self.accepted.kv, true);
        let revoked = |name: String| {
            let unused = stored::read_or_skip(kv, NAMESPACE, &name, stored::json::<Unused>);
            let Some(unused) = unused.filter(|it| it.until_s > unix_now()) else {
                kv.delete(NAMESPACE, &name);
                return None;
            };
            self.accepted.must_drop(&unused).then_some((name, unused))
        };
        let due: Vec<_> = block_in_place(|| kv.names(NAMESPACE).into_iter().filter_map(revoked).collect());
        for (name, unused) in due {
            match self.give_up_order(&unused).await {
                Ok(()) => kv.delete(NAMESPACE, &name),
                Err(error) => {
                    tracing::debug!(%error, token = unused.token, "cannot drop an unused order yet");
                    is_done = false;
                }
            }
        }
        is_done
    }

    /// This gives up all orders for the payee, so no other payment may rely on them.
    async fn give_up_order(&self, unused: &Unused) -> Result<(), Error> {
        self.calls.must_run()?;
        self.calls.must_sign()?;
        let order = hex::decode(&unused.order).map_err(|_| damaged())?;
        self.calls.drop_order(&order).await?;
        let (_turn, is_needed, payee) = match &unused.payee {
            Payee::Hash(hash) => {
                let turn = self.beginning.take(&hex::encode(hash)).await;
                (Some(turn), self.accepted.get(hash).is_some(), give_up::Payee::PaymentHash(hash.to_vec()))
            }
            Payee::Offer(text) => {
                let offer = text.parse::<Offer>().map_err(|_| damaged())?.encode();
                (None, self.accepted.asks_for_invoice(text), give_up::Payee::Offer(offer))
            }
        };
        if is_needed {
            return Err(Error::unavailable("the outcome of another payment to this payee"));
        }
        self.calls.approve(&[], Some(What::GiveUp(GiveUp { payee: Some(payee) }))).await
    }
}

#[cfg(test)]
mod tests {
    use holdfast_model::{KvKey, Shelf};

    use super::*;

    /// A standby reads each changed shelf whole, and so does a takeover.
    #[test]
    fn new_failures_make_a_standby_read_few_of_the_old_ones() {
        let shelf = |until_s: u64| {
            let id = fingerprint(&[until_s.to_be_bytes().as_slice()]);
            let payee = Payee::Hash(id);
            let unused =
                Unused { token: "shop".into(), payee, order: String::new(), until_s, has_invoice_expired: false };
            Shelf::last(&KvKey { primary: NAMESPACE.into(), secondary: String::new(), key: unused.name(id) })
        };
        let kept: Vec<u8> = (0..KEPT_S).step_by(60).map(shelf).collect();
        let changed: Vec<u8> = (KEPT_S - 10..KEPT_S).map(shelf).collect();
        let read = kept.iter().filter(|it| changed.contains(it)).count();
        assert!(read <= kept.len() / 40, "it reads {read} of {}", kept.len());
    }
}
