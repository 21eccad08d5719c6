//! Repeats of withdrawals that the signers have signed, and whose record the node lacks.
//!
//! A restored database loses records, and version 0.6 discarded transactions that bitcoind rejected. The first signature
//! has tied the order to one coin. A new transaction spends that coin too, so only one of the two can confirm.

use std::fmt::Display;

use bitcoin::{OutPoint, Txid, hashes::Hash};
use holdfast_proto::{
    error::Error,
    node::v1,
    signer::v1::{OrderOutcome, OrderState},
};
use holdfast_wallet::Pays;
use lightning::chain::channelmonitor::ANTI_REORG_DELAY;

use super::{Onchain, send::answer, stranded::StrandedWithdrawal};
use crate::{
    calls::{mempool::unavailable, pending::PendingSend},
    clock::unix_now,
    gateways::is_denial,
    restore::{MAY_BE_LOST, may_be_done},
};

impl Onchain {
    /// Runs `send`, unless lost commits have sent this withdrawal. If they may have, the caller gets no refusal, because
    /// they would read that as "not sent".
    pub async fn unless_lost(
        &self,
        request: &v1::SendCoinsRequest,
        send: impl Future<Output = Result<v1::SendCoinsResponse, Error>>,
    ) -> Result<v1::SendCoinsResponse, Error> {
        let (restore, key) = (&self.channels.restore, &request.idempotency_key);
        if restore.loss_accepted_ms().is_none()
            || PendingSend::exists(&self.kv, key)
            || self.calls.reader().payment_key(key).await?.is_some()
        {
            return send.await;
        }
        if request.order.is_empty() && !key.is_empty() && restore.is_undecided() {
            return Err(may_be_done(MAY_BE_LOST));
        }
        let outcome = self.calls.outcome_of_order(&request.order).await.map_err(cannot_tell)?;
        let answer = match outcome.state() {
            OrderState::Unknown | OrderState::Unpaid if restore.may_lack_orders() => {
                let remedy = "look for it on the chain, and run `holdfast database decide --rest --failed`";
                Err(may_be_done(format!("the lost guard may have signed this withdrawal: {remedy}")))
            }
            OrderState::Unknown | OrderState::Unpaid => send.await,
            OrderState::Uncertain => Err(may_be_sent("the signers cannot tell")),
            OrderState::InUse | OrderState::CarriedOut => match self.sent_as(request, &outcome)? {
                // A first call under this key may still wait for its commit.
                Some(sent) => self.calls.committed().await.map(|()| sent),
                None if outcome.coin.is_some() => send.await.map_err(no_denial),
                None => Err(may_be_sent("its order has paid")),
            },
        };
        match coin(&outcome) {
            Some(coin) if answer.is_err() && !self.wallet.knows(coin.txid) => {
                StrandedWithdrawal { key: key.clone(), coin, asked_s: unix_now() }.put(&self.kv);
            }
            _ => StrandedWithdrawal::delete(&self.kv, key),
        }
        answer
    }

    /// The lost withdrawals whose repeats the node can neither answer nor send.
    pub fn stranded_withdrawals(&self) -> Vec<StrandedWithdrawal> {
        StrandedWithdrawal::prune(&self.kv, unix_now())
    }

    /// Returns the coin that a new transaction for this request must spend, if the signers have signed one before.
    pub(super) async fn tied_coin(&self, request: &v1::SendCoinsRequest) -> Result<Option<OutPoint>, Error> {
        let is_restored = self.channels.restore.loss_accepted_ms().is_some();
        let outcome = match self.calls.outcome_of_order(&request.order).await {
            // Signers whose guard is behind cannot tell. They sign only for the cold wallet.
            Err(Error::Refused { .. }) if !is_restored => return Ok(None),
            outcome => outcome.map_err(cannot_tell)?,
        };
        let Some((coin, signed)) = coin(&outcome).zip(Txid::from_slice(&outcome.txid).ok()) else {
            let has_paid = is_restored && outcome.state() == OrderState::CarriedOut;
            return if has_paid { Err(may_be_sent("its order has paid")) } else { Ok(None) };
        };
        if !is_restored {
            if self.wallet.sent(signed).is_some() {
                // Another request has used this order.
                return Ok(None);
            }
            if self.wallet.double_spent().get(&coin.txid).is_some_and(|it| it.confirmations >= ANTI_REORG_DELAY) {
                let why = "its order is tied to replaced change, so its payee was not paid: send again with a new key";
                return Err(Error::refused("double-spent", why));
            }
        }
        // The wallet adopts such a transaction once it has read the mempool.
        if self.bitcoind.in_mempool(signed).await.map_err(unavailable)? {
            return Err(may_be_sent(format!("the mempool has {signed}")));
        }
        Ok(Some(coin))
    }

    /// Answers a request whose key is lost, if the wallet has its order's transaction and that pays all that it asks for.
    fn sent_as(
        &self,
        request: &v1::SendCoinsRequest,
        outcome: &OrderOutcome,
    ) -> Result<Option<v1::SendCoinsResponse>, Error> {
        let (payees, _) = self.parse_send(request)?;
        let pays_all = |txid: &Txid| {
            self.wallet.sent(*txid).is_some_and(|(tx, _)| match payees.pays() {
                Pays::Several(outputs) => outputs.iter().all(|output| tx.output.contains(output)),
                _ => payees.paid_sat(&tx) > 0,
            })
        };
        // The signers name the last version that they have signed, and an earlier one may have prevailed.
        let earlier = coin(outcome).map(|coin| self.wallet.spenders(coin)).unwrap_or_default();
        let versions = Txid::from_slice(&outcome.txid).into_iter().chain(earlier).filter(pays_all);
        let known = versions.filter_map(|txid| self.paying(txid).ok()).find(|txid| self.wallet.knows(*txid));
        let Some((tx, fee)) = known.and_then(|txid| self.wallet.sent(txid)) else { return Ok(None) };
        // The wallet could not tell it from a funding. A merge stays irreplaceable, because its originals may be lost.
        if !self.is_send(tx.compute_txid()) && self.wallet.payee_count(&tx) == payees.scripts().count() {
            self.record_send(tx.compute_txid(), payees.drains().as_deref(), &[]);
        }
        Ok(Some(answer(&tx, fee, payees.paid_sat(&tx))))
    }
}

/// Turns an error on which a client may refund into one on which they must not.
pub(super) fn no_denial(error: Error) -> Error {
    if is_denial(&error) { may_be_sent(format!("the node cannot replace it: {error}")) } else { error }
}

/// Signers that refuse to tell an order's outcome may still have signed for it.
fn cannot_tell(error: Error) -> Error {
    if is_denial(&error) { may_be_sent(format!("the signers cannot tell: {error}")) } else { error }
}

fn may_be_sent(why: impl Display) -> Error {
    let remedy = "ask again after the next block, or look for it in the signers' journal";
    may_be_done(format!("the database has lost this withdrawal, and it may be sent ({why}): {remedy}"))
}

fn coin(outcome: &OrderOutcome) -> Option<OutPoint> {
    let coin = outcome.coin.as_ref()?;
    Some(OutPoint::new(Txid::from_slice(&coin.txid).ok()?, coin.vout))
}
