//! Has the signers drop the orders of a revoked token's failed payments, which a hijacked replica could still pay.
//!
//! The signers know no tokens, and a failure alone drops nothing, because a retry uses the same approval. So each failure
//! leaves a record until its order has expired.
//!
//! If an invoice expires while its order waits for approvers, no retry can use that order, so it is dropped at once.

use std::{sync::Arc, time::Duration};

use holdfast_proto::{
    error::Error,
    node::v1::FailureReason,
    signer::v1::{GiveUp, approve_request::What, give_up},
};
use lightning::{offers::offer::Offer, util::ser::Writeable};
use serde::{Deserialize, Serialize};
use tokio::{
    task::block_in_place,
    time::{sleep, timeout},
};

use super::{
    Sending,
    accepted::{Accepted, Record, Stage},
    job::{Job, damaged},
};
use crate::{calls::idempotency::fingerprint, clock::unix_now};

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
        let name = hex::encode(fingerprint(&[id.as_slice(), unused.token.as_bytes(), unused.order.as_bytes()]));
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
            let unused = serde_json::from_slice::<Unused>(&kv.get(NAMESPACE, &name)?).ok();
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
