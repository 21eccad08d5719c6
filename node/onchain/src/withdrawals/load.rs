//! Gathers the facts about a withdrawal from the database, the wallet, the signers and bitcoind.

use bitcoin::{OutPoint, Txid, hashes::Hash};
use holdfast_proto::{error::Error, signer::v1::OrderState};
use holdfast_requests::{
    calls::{key_use::Stored, mempool::unavailable},
    spend::is_denial,
};
use holdfast_wallet::Pays;
use lightning::chain::channelmonitor::ANTI_REORG_DELAY;

use super::{
    origins,
    record::{Withdrawal, failure_mark},
    request::{Payees, Request},
    state::{Facts, Fate, KeyFact, Loss, OrderFacts, RequiredInput},
};
use crate::Onchain;

impl Onchain {
    /// Asks the signers only if the database has lost commits, and has neither the key nor a pending transaction.
    pub(super) async fn load(&self, request: &Request) -> Result<Facts, Error> {
        let mut facts = self.load_stored(request).await?;
        if matches!(facts.key, KeyFact::Unused) && self.restore.loss_accepted_ms().is_some() {
            facts.order = self.load_order(request).await?;
        }
        Ok(facts)
    }

    /// Returns only what is stored under the request's key.
    pub(super) async fn load_stored(&self, request: &Request) -> Result<Facts, Error> {
        let Some(key) = &request.key else { return Ok(Facts::default()) };
        let hash = hex::encode(key.request);
        let used = self.calls.use_of(&key.key).await?;
        let record = Withdrawal::get(&self.kv, &key.key)?;
        let is_free = used.conflict().is_none();
        let key = match used.stored {
            Stored::Done(row) if row.request == failure_mark(&hash) => KeyFact::Closed,
            Stored::Done(row) if key.matches(row.request) => {
                let first = Txid::from_byte_array(row.payment_id);
                let _held = self.settled.recall_versions(&[first]).await?;
                KeyFact::Signed { first, fate: self.fate(first)? }
            }
            Stored::Pending(pending) if pending.serves(key) => KeyFact::Pending(pending.error()),
            Stored::Found(found) if key.matches(found.request) => {
                // The signers know more versions of the transaction, as long as they can recognise the request.
                if self.restore.loss_accepted_ms().is_some() && !request.message.order.is_empty() {
                    KeyFact::Unused
                } else {
                    let _held = self.settled.recall_versions(&[found.txid]).await?;
                    match self.fate(found.txid)? {
                        fate @ Fate::Paying(_) => KeyFact::Signed { first: found.txid, fate },
                        _ => KeyFact::Unused,
                    }
                }
            }
            Stored::Unused if !is_free => KeyFact::Taken,
            Stored::Unused | Stored::Waited if record.as_ref().is_none_or(|it| it.request == hash) => KeyFact::Unused,
            _ => KeyFact::Taken,
        };
        Ok(Facts { key, record, order: OrderFacts::default() })
    }

    pub(super) async fn load_order(&self, request: &Request) -> Result<OrderFacts, Error> {
        let order = &request.message.order;
        let view = self.restore.view();
        let loss = view.loss_accepted_ms.map(|_| Loss {
            may_hide_request: order.is_empty() && request.key.is_some() && view.is_undecided,
            is_undecided: view.is_undecided,
            may_lack_orders: view.may_lack_orders,
        });
        let outcome = match self.calls.outcome_of_order(order).await {
            Err(error) if is_denial(&error) => {
                return Ok(OrderFacts { loss, refusal: Some(error), ..OrderFacts::default() });
            }
            outcome => outcome?,
        };
        let mut facts = OrderFacts { loss, state: outcome.state(), ..OrderFacts::default() };
        let signed = Txid::from_slice(&outcome.txid).ok();
        let coin = outcome.coin.and_then(|coin| Some(OutPoint::new(Txid::from_slice(&coin.txid).ok()?, coin.vout)));
        // This recalls the spenders of the coin too.
        let _held = self.settled.recall(&Vec::from_iter(signed.into_iter().chain(coin.map(|coin| coin.txid)))).await?;
        if loss.is_some() && matches!(facts.state, OrderState::InUse | OrderState::CarriedOut) {
            // The signers name the last version that they have signed, and an earlier one may have prevailed.
            let earlier = coin.map(|coin| self.wallet.spenders(coin)).unwrap_or_default();
            let candidates = Vec::from_iter(signed.into_iter().chain(earlier));
            let _held = self.settled.recall_versions(&candidates).await?;
            // A new withdrawal can be the very same transaction as a lost one, so only a key tells the two apart.
            let keyless = if request.key.is_none() { signed } else { None };
            facts.found = self.adopt_lost(&request.payees, keyless, candidates);
        }
        if let (Some(coin), Some(signed), None) = (coin, signed, facts.found) {
            let spent = self.wallet.double_spent().get(&coin.txid).map(|it| it.confirmations);
            facts.tie = Some(RequiredInput {
                coin,
                signed,
                is_in_wallet: self.wallet.sent(signed).is_some(),
                is_in_mempool: self.bitcoind.in_mempool(signed).await.map_err(unavailable)?,
                is_coin_gone: spent.is_some_and(|confirmations| confirmations >= ANTI_REORG_DELAY),
            });
        }
        Ok(facts)
    }

    /// Returns the wallet's version of an order's transaction, if that pays all that the request asks for.
    /// For a request without a key, `keyless` is the last transaction that the signers have signed for the order.
    fn adopt_lost(&self, payees: &Payees, keyless: Option<Txid>, candidates: Vec<Txid>) -> Option<Txid> {
        let pays_all = |txid: &Txid| {
            self.wallet.sent(*txid).is_some_and(|(tx, _)| match payees.pays() {
                Pays::Several(outputs) => outputs.iter().all(|output| tx.output.contains(output)),
                _ => payees.paid_sat(&tx) > 0,
            })
        };
        let versions = candidates.into_iter().filter(pays_all);
        let may_count = |txid: &Txid| self.wallet.knows(*txid) && !origins::serves_others(&self.kv, *txid, keyless);
        let txid = versions.filter_map(|txid| self.paying(txid).ok()).find(may_count)?;
        let (tx, _) = self.wallet.sent(txid)?;
        // The wallet could not tell it from a funding. A merge stays irreplaceable, because its originals may be lost.
        if !self.is_send(txid) && self.wallet.payee_count(&tx) == payees.scripts().count() {
            self.record_send(txid, payees.drains().as_deref(), &[]);
        }
        Some(txid)
    }
}
