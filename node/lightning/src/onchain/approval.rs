//! Continues withdrawals that wait for approval, with or without their caller.
//!
//! A withdrawal's record is committed before its caller hears `approval-pending`, and its deletion before they hear any
//! other refusal. It reserves no coins: the wallet chooses coins and fee after the approval.

use std::sync::Arc;

use bitcoin::{Txid, hashes::Hash};
use holdfast_proto::{
    error::Error,
    node::v1,
    quorum::{PENDING, is_pending},
};

use super::Onchain;
use crate::calls::{
    idempotency::{Asked, Key},
    waiting::WaitingWithdrawal,
};

impl Onchain {
    /// Takes a step without the caller. Unlike a repeated call, it never begins a withdrawal that has ended.
    pub async fn resume(self: &Arc<Self>, request: &v1::SendCoinsRequest) -> Result<v1::SendCoinsResponse, Error> {
        let (payees, key) = self.parse_send(request)?;
        let (this, name) = (self.clone(), request.idempotency_key.clone());
        let step = self.calls.once(key, move |asked| async move {
            match (asked, WaitingWithdrawal::get(&this.kv, &name)?) {
                (Asked::Before(txid), _) => this.sent_before(Txid::from_byte_array(txid), &payees),
                (Asked::Now(key), Some(waiting)) => this.follow(waiting, key).await,
                (Asked::Now(_), None) => Err(Error::NotFound("the waiting withdrawal".into())),
            }
        });
        let sent = step.await;
        // A key stays used, by this request or by one of another kind, so this needs no turn.
        if self.calls.reader().payment_key(&request.idempotency_key).await?.is_some() {
            WaitingWithdrawal::delete(&self.kv, &request.idempotency_key);
        }
        sent
    }

    /// Uses the stored request, so that a repetition with another fee makes no second order.
    pub(super) async fn follow(
        &self,
        waiting: WaitingWithdrawal,
        key: Option<Key>,
    ) -> Result<v1::SendCoinsResponse, Error> {
        let (payees, stored) = self.parse_send(&waiting.request)?;
        if stored != key {
            return Err(Error::misuse("idempotency_key", "was used for another request"));
        }
        let sent = match self.calls.must_sign() {
            Ok(()) => self.send_now(&waiting.request, payees, key, Some(&waiting)).await,
            Err(paused) => Err(paused),
        };
        match sent {
            Err(Error::Refused { rule, why }) if rule == "paused" => Err(Error::refused(PENDING, why)),
            Err(error @ (Error::Refused { .. } | Error::Misuse { .. })) if !is_pending(&error) => {
                let key = &waiting.request.idempotency_key;
                tracing::warn!(%error, ?key, "a withdrawal that waited for approval has failed");
                WaitingWithdrawal::delete(&self.kv, key);
                self.calls.committed().await?;
                Err(error)
            }
            sent => sent,
        }
    }

    /// Shows the signers all orders, even if some wait for approval. Stores the request then, if its caller wants that.
    pub(super) async fn show_orders(&self, request: &v1::SendCoinsRequest, amount_sat: u64) -> Result<(), Error> {
        let mut pending = None;
        for index in 0..=request.more_payouts.len() as u32 {
            match self.calls.show_order(order(request, index)).await {
                Err(error) if is_pending(&error) => pending = Some((index, error)),
                decided => decided?,
            }
        }
        let Some((awaited, error)) = pending else { return Ok(()) };
        if request.send_when_approved {
            WaitingWithdrawal { request: request.clone(), awaited, amount_sat }.put(&self.kv);
            self.calls.committed().await?;
        }
        Err(error)
    }
}

/// The first payee's order comes last.
pub(super) fn order(request: &v1::SendCoinsRequest, index: u32) -> &[u8] {
    request.more_payouts.get(index as usize).map_or(&request.order, |payout| &payout.order).as_slice()
}
