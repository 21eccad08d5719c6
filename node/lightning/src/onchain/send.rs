//! Sends coins, once per idempotency key. A repeated request returns the first transaction, or the one that replaced
//! it, even from another leader.

use std::{collections::HashSet, ops::Range, str::FromStr, sync::Arc};

use bitcoin::{Amount, OutPoint, ScriptBuf, Transaction, TxOut, Txid, consensus, hashes::Hash};
use holdfast_proto::{
    error::Error,
    node::{signed, v1},
    quorum::is_pending,
};
use holdfast_wallet::{Pays, Spend};
use lightning::chain::chaininterface::BroadcasterInterface;

use super::{
    Onchain,
    approval::{order, orders},
    batch::show_all,
    errors::{internal, wallet_error},
    fate::Versions,
    labels,
    lost::no_denial,
    publish::ReservedCoins,
};
use crate::calls::{
    idempotency::{Asked, Key},
    limits,
    mempool::CHANGE_UNCONFIRMED,
    parse,
    pending::{SendDetails, WithdrawalDetails},
    waiting::{WaitingWithdrawal, Withdrawal, failure_mark},
};

impl Onchain {
    pub async fn send(self: &Arc<Self>, request: v1::SendCoinsRequest) -> Result<v1::SendCoinsResponse, Error> {
        self.send_or_repeat(request, None, true).await
    }

    pub(crate) async fn send_or_repeat(
        self: &Arc<Self>,
        request: v1::SendCoinsRequest,
        token: Option<String>,
        may_begin: bool,
    ) -> Result<v1::SendCoinsResponse, Error> {
        self.calls.must_run()?;
        let (payees, key) = self.parse_send(&request)?;
        self.catch_up(&request.idempotency_key).await?;
        let failed = key.as_ref().map(|key| failure_mark(&hex::encode(key.request)));
        let (key, this) = (key.map(|key| Key { former: Vec::from_iter(failed), ..key }), self.clone());
        let sent = self.calls.withdraw_once(key, move |asked| async move {
            match (asked, Withdrawal::get(&this.kv, &request.idempotency_key)?) {
                (Asked::Before(result), record) if Some(result) == failed => Err(record.map_or_else(
                    || Error::refused("denied", "the withdrawal under this key has failed: use a new key"),
                    |it| it.error(),
                )),
                (Asked::Before(txid), _) => this.sent_before(Txid::from_byte_array(txid), &payees),
                (Asked::Now(Some(key)), Some(it)) if hex::encode(key.request) == it.request => {
                    this.report(&request, it).await
                }
                (Asked::Now(_), Some(_)) => Err(Error::misuse("idempotency_key", "was used for another request")),
                (Asked::Now(key), None) if may_begin => {
                    let sent = Box::pin(this.send_now(&request, payees, key, token.as_deref(), None)).await;
                    match Withdrawal::get(&this.kv, &request.idempotency_key)? {
                        Some(it) => this.report(&request, it).await,
                        None => sent,
                    }
                }
                (Asked::Now(_), None) => Err(Error::unavailable("the idempotency key was in use: repeat the call")),
            }
        });
        sent.await
    }

    pub(super) fn parse_send(&self, request: &v1::SendCoinsRequest) -> Result<(Payees, Option<Key>), Error> {
        if request.send_when_approved && request.idempotency_key.is_empty() {
            return Err(Error::misuse("idempotency_key", "is needed with send_when_approved"));
        }
        let payee = parse::payee("address", &request.address)?;
        let script = parse::address_of(&payee, self.network)?.script_pubkey();
        labels::check(&request.label)?;
        let given_sat = request.amount_sat.map(|amount| limits::sat("amount_sat", amount)).transpose()?;
        let amount_sat = payee.amount_sat_or(given_sat).map_err(|why| Error::misuse("address", why))?;
        let amount_sat = amount_sat.map(|amount| limits::sat("address", signed(amount))).transpose()?;
        let more = self.payouts("more_payouts", &request.more_payouts)?;
        if !more.is_empty() && amount_sat.is_none() {
            return Err(Error::misuse("amount_sat", "is needed with more_payouts"));
        }
        if more.iter().any(|output| output.script_pubkey == script) {
            return Err(Error::misuse("more_payouts", "repeats the first address: add up its amounts"));
        }
        let key = key(&request.idempotency_key, amount_sat, &request.utxos, &script, &more)?;
        Ok((Payees { first: script, amount_sat, more }, key))
    }

    /// Returns once the transaction is durable.
    pub(super) async fn send_now(
        &self,
        request: &v1::SendCoinsRequest,
        payees: Payees,
        key: Option<Key>,
        token: Option<&str>,
        waiting: Option<&WaitingWithdrawal>,
    ) -> Result<v1::SendCoinsResponse, Error> {
        self.admit_withdrawal().await?;
        let scripts = payees.scripts().map(|script| script.to_hex_string()).collect();
        // A batch takes long to get its turns, so it first asks whether it still waits.
        if let (Some(waiting), [_, ..]) = (waiting, &request.more_payouts[..]) {
            self.calls.show_order(order(request, waiting.awaited)).await?;
        }
        let _turns = self.calls.turns_to_pay(scripts).await;
        if let Some(waiting) = waiting {
            self.calls.show_order(order(request, waiting.awaited)).await?;
        }
        let tied = self.tied_coin(request).await?;
        let mut attempt = Attempt { request, payees, token, waiting, tied, shown: 0 };
        match self.attempt(&mut attempt, key).await {
            Err(error) if tied.is_some() => Err(no_denial(error)),
            // The orders of a withdrawal that has waited are dropped when its record fails.
            Err(error @ (Error::Refused { .. } | Error::Misuse { .. })) if waiting.is_none() && !is_pending(&error) => {
                self.return_orders(request, 0..attempt.shown).await;
                Err(error)
            }
            sent => sent,
        }
    }

    async fn attempt(&self, attempt: &mut Attempt<'_>, key: Option<Key>) -> Result<v1::SendCoinsResponse, Error> {
        let Attempt { request, token, waiting, tied, .. } = *attempt;
        let last = request.more_payouts.len() as u32;
        // The signers have admitted the orders before the awaited one.
        let further = waiting.map_or(0, |waiting| waiting.awaited)..last;
        if !further.is_empty() {
            let _turn = self.turn().await;
            self.choose_within_fee(attempt).await?;
        }
        // This can take long, so it holds neither coins nor the turn.
        attempt.shown = last;
        let pending = show_all(further, |index| self.calls.show_order(order(request, index))).await?;

        let turn = self.turn().await;
        // "Everything" does not include later deposits, which nobody has approved.
        if let (Some(waiting), None) = (waiting, attempt.payees.amount_sat) {
            let all = self.choose_coins(attempt, &[])?;
            if attempt.payees.paid_sat(&all.psbt.unsigned_tx) > waiting.amount_sat {
                attempt.payees.amount_sat = Some(waiting.amount_sat);
            }
        }
        let (coins, fee) = self.choose_within_fee(attempt).await?;
        let amount_sat = attempt.payees.paid_sat(&coins.psbt.unsigned_tx);
        // One that may be sent must not begin to wait, because a cancellation would report it as failed.
        let may_wait = request.send_when_approved && tied.is_none();
        // Only now, so that a withdrawal that the wallet or bitcoind refuses leaves no order at the signers.
        self.show_last_order(request, pending, amount_sat, token, may_wait).await?;
        attempt.shown = last + 1;

        let withdrawal = Some(WithdrawalDetails {
            token: token.map(str::to_owned),
            order: hex::encode(&request.order),
            amount_sat: signed(amount_sat),
            fee_sat: signed(fee.to_sat()),
            has_rival: tied.is_some(),
        });
        let drains = attempt.payees.drains();
        let details = SendDetails { key, label: request.label.clone(), drains, withdrawal, ..SendDetails::default() };
        let coin_count = coins.psbt.inputs.len() as u64;
        match self.publish(turn, coins, details).await {
            Ok(tx) => Ok(answer(&tx, fee, amount_sat)),
            Err(Error::Refused { rule, why }) if rule == "onchain-fee" => {
                let ordered_sat = orders(request).map(|order| order.onchain_fee_sat).fold(0, u64::saturating_add);
                let remedy = smaller_parts(amount_sat, coin_count, fee.to_sat(), ordered_sat).unwrap_or_default();
                Err(Error::refused(rule, why + &remedy))
            }
            Err(error) => Err(error),
        }
    }

    /// Frees what the orders of a refused request hold of a tier. The signers keep those that they have signed for.
    async fn return_orders(&self, request: &v1::SendCoinsRequest, indexes: Range<u32>) {
        if let Err(error) = show_all(indexes, |index| self.calls.return_order(order(request, index))).await {
            tracing::info!(%error, "the orders of a refused withdrawal may count against their tier until midnight");
        }
    }

    /// Returns a transaction that bitcoind would accept, and its fee.
    async fn choose_within_fee(&self, attempt: &Attempt<'_>) -> Result<(ReservedCoins<'_>, Amount), Error> {
        let Attempt { request, payees, .. } = attempt;
        let (coins, _) = self.mempool().select(|without| self.choose_coins(attempt, without)).await?;
        self.must_spare_other_orders(request, payees, &coins.psbt.unsigned_tx)?;
        let fee = coins.psbt.fee().map_err(internal)?;
        if let Some(most_sat) = request.max_fee_sat.filter(|most_sat| signed(fee.to_sat()) > *most_sat) {
            return Err(Error::misuse(
                "max_fee_sat",
                format!("is {most_sat}, and the fee would be {}sat", fee.to_sat()),
            ));
        }
        Ok((coins, fee))
    }

    fn choose_coins(&self, attempt: &Attempt<'_>, without: &[OutPoint]) -> Result<ReservedCoins<'_>, Error> {
        let Attempt { request, payees, waiting, tied, .. } = attempt;
        let spend = Spend {
            pays: payees.pays(),
            coins: coins(&request.utxos)?,
            without: without.to_vec(),
            feerate: parse::fee_rate_or("fee_rate_sat_per_vb", request.fee_rate_sat_per_vb, self.fees.usual())?,
            reserve: self.channels.exposure().reserve(),
            height: self.channels.manager.current_best_block().height,
        };
        let build = || {
            let built = match tied {
                Some(coin) => self.wallet.build_spend_with(&spend, *coin),
                None => self.wallet.build_spend(&spend),
            };
            built.inspect_err(|refusal| self.channels.divide_after(refusal))
        };
        let built = match build() {
            Err(refusal) if self.wallet.awaits_enough(&refusal) => {
                let why = "it needs a coin that a claim or another transaction holds: try again after the next block";
                return Err(Error::refused(CHANGE_UNCONFIRMED, why));
            }
            // The awaited coins may have become free since the refusal.
            Err(_) if waiting.is_some() => build(),
            built => built,
        };
        Ok(ReservedCoins::new(&self.wallet, built.map_err(wallet_error)?))
    }

    /// Answers a repeated request. Broadcasts the transaction again, in case it never reached the network.
    pub(super) fn sent_before(&self, first: Txid, payees: &Payees) -> Result<v1::SendCoinsResponse, Error> {
        let Versions { paying: tx, fee, own } = self.versions_of(first)?;
        let txid = tx.compute_txid();
        if !self.wallet.knows(txid) || self.wallet.is_unconfirmed(txid) {
            self.broadcaster.broadcast_transactions(&[&tx]);
        }
        let first_txid = if txid == first { String::new() } else { first.to_string() };
        Ok(v1::SendCoinsResponse { first_txid, ..answer(&tx, fee, payees.paid_sat(&own)) })
    }

    pub(super) fn payouts(&self, field: &str, payouts: &[v1::Payout]) -> Result<Vec<TxOut>, Error> {
        let mut scripts = HashSet::new();
        let output = |payout: &v1::Payout| {
            let script_pubkey = parse::address(&payout.address, self.network)?.script_pubkey();
            // One order covers one output, and a repeated address is more often a mistake than a plan.
            if !scripts.insert(script_pubkey.clone()) {
                return Err(Error::misuse(field, "repeats an address: add up its amounts"));
            }
            Ok(TxOut { script_pubkey, value: Amount::from_sat(limits::sat("amount_sat", payout.amount_sat)?) })
        };
        let outputs: Vec<_> = payouts.iter().map(output).collect::<Result<_, _>>()?;
        match outputs.iter().try_fold(Amount::MAX_MONEY, |left, output| left.checked_sub(output.value)) {
            Some(_) => Ok(outputs),
            None => Err(Error::misuse(field, "add up to more than 21 million bitcoin")),
        }
    }
}

/// One try to send a withdrawal.
struct Attempt<'a> {
    request: &'a v1::SendCoinsRequest,
    payees: Payees,
    token: Option<&'a str>,
    waiting: Option<&'a WaitingWithdrawal>,
    /// The coin to which an earlier signature has tied the order.
    tied: Option<OutPoint>,
    /// How many of the request's orders the signers may have admitted.
    shown: u32,
}

/// Whom a transaction pays.
pub(super) struct Payees {
    first: ScriptBuf,
    /// `None`: the first one gets everything.
    amount_sat: Option<u64>,
    more: Vec<TxOut>,
}

impl Payees {
    pub(super) fn pays(&self) -> Pays {
        let Some(sat) = self.amount_sat else { return Pays::Everything(self.first.clone()) };
        let first = TxOut { script_pubkey: self.first.clone(), value: Amount::from_sat(sat) };
        Pays::Several([first].into_iter().chain(self.more.clone()).collect())
    }

    /// The script that gets everything, if one does.
    pub(super) fn drains(&self) -> Option<ScriptBuf> {
        self.amount_sat.is_none().then(|| self.first.clone())
    }

    /// How much of this transaction is for this request. A merge may also pay the same addresses for others.
    pub(super) fn paid_sat(&self, tx: &Transaction) -> u64 {
        let sat = |output: &TxOut| output.value.to_sat();
        match self.amount_sat {
            Some(first_sat) => first_sat + self.more.iter().map(sat).sum::<u64>(),
            None => tx.output.iter().filter(|output| output.script_pubkey == self.first).map(sat).sum(),
        }
    }

    pub(super) fn scripts(&self) -> impl Iterator<Item = &ScriptBuf> {
        self.more.iter().map(|output| &output.script_pubkey).chain([&self.first])
    }
}

pub(super) fn coins(utxos: &[String]) -> Result<Vec<OutPoint>, Error> {
    let wrong = |text| Error::misuse("utxos", format!("must each be txid:vout, one is {text:?}"));
    utxos.iter().map(|text| OutPoint::from_str(text).map_err(|_| wrong(text))).collect()
}

/// An idempotency key stands for the payee and the amount. Without an amount, the chosen outputs decide what is sent.
fn key(
    key: &str,
    amount_sat: Option<u64>,
    utxos: &[String],
    script: &ScriptBuf,
    more: &[TxOut],
) -> Result<Option<Key>, Error> {
    let mut more: Vec<_> = more.iter().map(consensus::serialize).collect();
    more.sort();
    let amount = amount_sat.map(u64::to_be_bytes);
    let mut asked: Vec<&[u8]> = vec![b"onchain".as_slice(), script.as_bytes()];
    match &amount {
        Some(amount) => asked.push(amount),
        // "Send everything" must differ from every amount.
        None => {
            asked.push(&[]);
            asked.extend(utxos.iter().map(|utxo| utxo.as_bytes()));
        }
    }
    asked.extend(more.iter().map(Vec::as_slice));
    Key::parse(key, &asked)
}

/// Advises a client whose withdrawal has so many coins that its fee exceeds its order. They can give no pass, and LND's
/// `SendCoins` has no fee limit. But each withdrawal orders a fee of its own.
fn smaller_parts(amount_sat: u64, coins: u64, fee_sat: u64, ordered_sat: u64) -> Option<String> {
    if fee_sat <= ordered_sat {
        return None;
    }
    // The outputs weigh about as much as one coin, and the fee may need another.
    let covered = (coins * ordered_sat / fee_sat).checked_sub(2).filter(|covered| *covered > 0)?;
    let part_sat = amount_sat / coins * covered;
    Some(format!(
        "; or withdraw in parts of at most {part_sat}sat, because its {coins} coins cost {fee_sat}sat, and each \
         withdrawal orders only {ordered_sat}sat for its fee"
    ))
}

pub(super) fn answer(tx: &Transaction, fee: Amount, amount_sat: u64) -> v1::SendCoinsResponse {
    v1::SendCoinsResponse {
        txid: tx.compute_txid().to_string(),
        fee_sat: signed(fee.to_sat()),
        amount_sat: signed(amount_sat),
        transaction: consensus::encode::serialize_hex(tx),
        ..Default::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_stands_for_payee_and_amount() {
        let asked_with = |address: &[u8], amount_sat, utxos: &[&str]| {
            let utxos: Vec<String> = utxos.iter().map(|utxo| (*utxo).to_owned()).collect();
            key("rent-april", amount_sat, &utxos, &ScriptBuf::from(address.to_vec()), &[])
                .unwrap()
                .map(|key| key.request)
        };
        let asked = |address: &[u8], amount_sat| asked_with(address, amount_sat, &[]);
        let first = asked(b"a", Some(5));
        assert!(first.is_some());
        assert_eq!(asked(b"a", Some(5)), first);
        for other in [asked(b"b", Some(5)), asked(b"a", Some(6)), asked(b"a", None)] {
            assert_ne!(other, first);
        }
        assert_ne!(asked(b"a", None), asked(b"a", Some(0)));
        assert_eq!(key("", Some(5), &[], &ScriptBuf::new(), &[]).unwrap(), None);
        // Another output is another amount, unless the amount is given.
        assert_ne!(asked_with(b"a", None, &["x:0"]), asked(b"a", None));
        assert_ne!(asked_with(b"a", None, &["x:0"]), asked_with(b"a", None, &["x:1"]));
        assert_eq!(asked_with(b"a", Some(5), &["x:0"]), first);
    }
}
