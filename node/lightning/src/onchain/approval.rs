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

use super::{Onchain, errors::CHANGE_UNCONFIRMED};
use crate::{
    calls::{
        idempotency::{Asked, Key},
        waiting::WaitingWithdrawal,
    },
    channels::reserve::RESERVE_UNCONFIRMED,
};

impl Onchain {
    /// How many withdrawals wait: for approval, or after it for a block.
    pub fn waiting_count(&self) -> usize {
        WaitingWithdrawal::all(&self.kv).len()
    }

    /// Takes a step without the caller. Unlike a repeated call, it never begins a withdrawal that has ended.
    pub async fn resume(self: &Arc<Self>, request: &v1::SendCoinsRequest) -> Result<v1::SendCoinsResponse, Error> {
        let (payees, key) = self.parse_send(request)?;
        let (this, name) = (self.clone(), request.idempotency_key.clone());
        let step = self.calls.withdraw_once(key, move |asked| async move {
            match (asked, WaitingWithdrawal::get(&this.kv, &name)?) {
                (Asked::Before(txid), _) => this.sent_before(Txid::from_byte_array(txid), &payees),
                (Asked::Now(key), Some(waiting)) => this.follow(waiting, key).await,
                (Asked::Now(_), None) => Err(Error::NotFound("the waiting withdrawal".into())),
            }
        });
        let sent = step.await;
        // A key stays used, so this needs no turn.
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
        match sent.map_err(defer_if_temporary) {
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

/// A waiting withdrawal may have no caller who would try again, so a temporary refusal must not end it.
fn defer_if_temporary(error: Error) -> Error {
    let Error::Refused { rule, why } = &error else { return error };
    match rule.as_str() {
        "paused" => Error::refused(PENDING, why),
        RESERVE_UNCONFIRMED | CHANGE_UNCONFIRMED => {
            Error::refused(PENDING, format!("the withdrawal is approved, and waits for a block ({rule})"))
        }
        // This replica's certificate was revoked. The next leader continues.
        "identity" => Error::unavailable(why),
        _ => error,
    }
}

/// The first payee's order comes last.
pub(super) fn order(request: &v1::SendCoinsRequest, index: u32) -> &[u8] {
    request.more_payouts.get(index as usize).map_or(&request.order, |payout| &payout.order).as_slice()
}

#[cfg(test)]
mod tests {
    use bitcoin::Amount;
    use holdfast_wallet::WalletError;

    use super::*;
    use crate::onchain::errors::wallet_error;

    #[test]
    fn only_a_lasting_refusal_ends_a_waiting_withdrawal() {
        let (sat, waits) = (Amount::ONE_SAT, |error| is_pending(&defer_if_temporary(wallet_error(error))));
        assert!(waits(WalletError::ReserveUnconfirmed { reserve: sat }));
        assert!(waits(WalletError::Wasteful { coins: 9, fee: sat }));
        assert!(!waits(WalletError::Reserve { left: Amount::ZERO, reserve: sat }));
        assert_eq!(defer_if_temporary(Error::refused("identity", "revoked")), Error::unavailable("revoked"));
        // A guard that has lost records may have lost a rejection.
        for rule in ["quorum", "order", "guard-behind"] {
            assert_eq!(defer_if_temporary(Error::refused(rule, "")), Error::refused(rule, ""));
        }
    }
}
