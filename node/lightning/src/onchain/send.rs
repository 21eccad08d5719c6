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
    approval::order,
    batch::show_all,
    errors::{CHANGE_UNCONFIRMED, internal, wallet_error},
    labels::{self, Kind},
    publish::{Publishing, ReservedCoins},
    unsent::Attempt,
};
use crate::{
    calls::{
        idempotency::{Asked, Key},
        limits, parse,
        waiting::{WaitingWithdrawal, Withdrawal, failure_mark},
    },
    clock::unix_now,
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
                    let sent = this.send_now(&request, payees, key, token.as_deref(), None).await;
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

    /// Whether the node knows the coins of an earlier attempt of this request.
    pub(crate) fn has_attempt(&self, request: &v1::SendCoinsRequest) -> Result<bool, Error> {
        Ok(self.parse_send(request)?.1.is_some_and(|key| self.unsent.get(&key).is_some()))
    }

    /// Answers a request whose key is lost, if the wallet has this transaction and it pays all that the request asks for.
    pub(crate) fn sent_as(
        &self,
        request: &v1::SendCoinsRequest,
        txid: Txid,
    ) -> Result<Option<v1::SendCoinsResponse>, Error> {
        let (payees, _) = self.parse_send(request)?;
        let Some((tx, fee)) = self.wallet.sent(txid) else { return Ok(None) };
        let pays_all = match payees.pays() {
            Pays::Several(outputs) => outputs.iter().all(|output| tx.output.contains(output)),
            _ => payees.paid_sat(&tx) > 0,
        };
        Ok((pays_all && self.wallet.knows(txid)).then(|| answer(&tx, fee, &payees)))
    }

    /// Returns once the transaction is durable.
    pub(super) async fn send_now(
        &self,
        request: &v1::SendCoinsRequest,
        mut payees: Payees,
        key: Option<Key>,
        token: Option<&str>,
        waiting: Option<&WaitingWithdrawal>,
    ) -> Result<v1::SendCoinsResponse, Error> {
        self.unsent.wait_for_repeats(key.as_ref()).await;
        let earlier = key.as_ref().and_then(|key| self.unsent.get(key));
        let can_wait = waiting.is_some();
        let last = request.more_payouts.len() as u32;
        // The signers have admitted the orders before the awaited one.
        let further = waiting.map_or(0, |waiting| waiting.awaited)..last;
        if can_wait && !further.is_empty() {
            self.calls.show_order(order(request, further.start)).await?;
        }
        let scripts = payees.scripts().map(|script| script.to_hex_string()).collect();
        let turns = self.calls.turns_to_pay(scripts).await;
        if !further.is_empty() {
            let _turn = self.calls.turn_to_pay_out().await;
            self.choose_within_fee(request, &payees, earlier.as_ref(), can_wait)?;
        }
        let mut turn = None;
        let mut is_last_admitted = false;
        let signing = async {
            // This can take long, so it holds neither coins nor the turn.
            let pending = show_all(further, |index| self.calls.show_order(order(request, index))).await?;

            turn = Some(self.calls.turn_to_pay_out().await);
            if let Some(waiting) = waiting {
                self.calls.show_order(order(request, waiting.awaited)).await?;
                // "Everything" does not include later deposits, which nobody has approved.
                if payees.amount_sat.is_none() {
                    let all = self.choose_coins(request, &payees, earlier.as_ref(), true)?;
                    if payees.paid_sat(&all.coins.psbt.unsigned_tx) > waiting.amount_sat {
                        payees.amount_sat = Some(waiting.amount_sat);
                    }
                }
            }
            let chosen = self.choose_within_fee(request, &payees, earlier.as_ref(), can_wait)?;
            // The last transaction of our own chain must be in the mempool, or nobody could bump the chain.
            let limit = self.bitcoind.cluster_limit().await;
            if limit.is_ok_and(|limit| self.wallet.overfills_cluster(&chosen.coins.psbt.unsigned_tx, limit)) {
                let why = "the wallet has too many unconfirmed transactions in a row: try again after the next block";
                return Err(Error::refused(CHANGE_UNCONFIRMED, why));
            }
            // Only now, so that a withdrawal that the wallet refuses leaves no order at the signers.
            self.show_last_order(request, pending, payees.paid_sat(&chosen.coins.psbt.unsigned_tx), token).await?;
            is_last_admitted = true;
            Ok::<_, Error>((self.store_and_sign(&chosen, key.as_ref(), earlier).await?, chosen))
        };
        let (tx, Chosen { coins, fee }) = match signing.await {
            // The orders of a withdrawal that has waited are dropped when its record fails.
            Err(error @ (Error::Refused { .. } | Error::Misuse { .. })) if !can_wait && !is_pending(&error) => {
                drop(turn);
                self.return_orders(request, 0..last + u32::from(is_last_admitted)).await;
                return Err(error);
            }
            signed => signed?,
        };
        // A handover may have begun meanwhile.
        self.calls.must_run()?;
        labels::set(&*self.kv, Kind::Transaction, &tx.compute_txid().to_string(), labels::check(&request.label)?)?;
        let drains = payees.amount_sat.is_none().then_some(&payees.first);
        let sent = answer(&tx, fee, &payees);
        let withdrawal = Some((token, &sent));
        self.enqueue(coins, &tx, Publishing { drains, withdrawal, ..Publishing::default() }, key)?;
        // Only now, or the next withdrawal would find neither these coins nor their change, and fail for good.
        drop((turn, turns));
        self.published().await?;
        Ok(sent)
    }

    /// Commits the choice of coins, and then has the transaction signed.
    async fn store_and_sign(
        &self,
        chosen: &Chosen<'_>,
        key: Option<&Key>,
        earlier: Option<Attempt>,
    ) -> Result<Transaction, Error> {
        let Some(key) = key else { return self.sign_withdrawal(&chosen.coins).await };
        let coins = chosen.coins.psbt.unsigned_tx.input.iter().map(|input| input.previous_output).collect();
        self.unsent.set(key, Some(Attempt { coins, at_s: unix_now() }));
        self.calls.committed().await?;
        let signed = self.sign_withdrawal(&chosen.coins).await;
        if matches!(signed, Err(Error::Refused { .. })) {
            self.unsent.set(key, earlier);
        }
        signed
    }

    /// Frees what the orders of a refused request hold of a tier. The signers keep those that they have signed for.
    async fn return_orders(&self, request: &v1::SendCoinsRequest, indexes: Range<u32>) {
        if let Err(error) = show_all(indexes, |index| self.calls.return_order(order(request, index))).await {
            tracing::info!(%error, "the orders of a refused withdrawal may count against their tier until midnight");
        }
    }

    fn choose_within_fee(
        &self,
        request: &v1::SendCoinsRequest,
        payees: &Payees,
        earlier: Option<&Attempt>,
        can_wait: bool,
    ) -> Result<Chosen<'_>, Error> {
        let chosen = self.choose_coins(request, payees, earlier, can_wait)?;
        self.must_spare_other_orders(request, payees, &chosen.coins.psbt.unsigned_tx)?;
        let fee = chosen.fee;
        if let Some(most_sat) = request.max_fee_sat.filter(|most_sat| signed(fee.to_sat()) > *most_sat) {
            return Err(Error::misuse(
                "max_fee_sat",
                format!("is {most_sat}, and the fee would be {}sat", fee.to_sat()),
            ));
        }
        Ok(chosen)
    }

    fn choose_coins(
        &self,
        request: &v1::SendCoinsRequest,
        payees: &Payees,
        earlier: Option<&Attempt>,
        can_wait: bool,
    ) -> Result<Chosen<'_>, Error> {
        let spend = Spend {
            pays: payees.pays(),
            coins: coins(&request.utxos)?,
            feerate: parse::fee_rate_or("fee_rate_sat_per_vb", request.fee_rate_sat_per_vb, self.fees.usual())?,
            reserve: self.channels.exposure().reserve(),
            height: self.channels.manager.current_best_block().height,
        };
        let build = || self.wallet.build_spend(&spend).inspect_err(|refusal| self.channels.divide_after(refusal));
        let again = earlier.and_then(|earlier| self.wallet.build_spend_again(&spend, &earlier.coins));
        let built = match again.map_or_else(build, Ok) {
            Err(refusal) if self.wallet.awaits_enough(&refusal) => {
                let why = "it needs a coin that a claim or another transaction holds: try again after the next block";
                return Err(Error::refused(CHANGE_UNCONFIRMED, why));
            }
            // The awaited coins may have become free since the refusal.
            Err(_) if can_wait => build(),
            built => built,
        };
        let coins = ReservedCoins::new(&self.wallet, built.map_err(wallet_error)?);
        Ok(Chosen { fee: coins.psbt.fee().map_err(internal)?, coins })
    }

    /// Answers a repeated request. Broadcasts the transaction again, in case it never reached the network.
    pub(super) fn sent_before(&self, first: Txid, payees: &Payees) -> Result<v1::SendCoinsResponse, Error> {
        let txid = self.paying(first)?;
        let (tx, fee) = self.wallet.sent(txid).ok_or_else(|| {
            Error::Internal(format!("{txid} was sent under this key, but the wallet does not have it"))
        })?;
        if !self.wallet.knows(txid) || self.wallet.unconfirmed().iter().any(|waiting| waiting.compute_txid() == txid) {
            self.broadcaster.broadcast_transactions(&[&tx]);
        }
        let first_txid = if txid == first { String::new() } else { first.to_string() };
        Ok(v1::SendCoinsResponse { first_txid, ..answer(&tx, fee, payees) })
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

/// A transaction that the wallet has built for a request.
struct Chosen<'a> {
    coins: ReservedCoins<'a>,
    fee: Amount,
}

/// Whom a transaction pays.
pub(super) struct Payees {
    first: ScriptBuf,
    /// `None`: the first one gets everything.
    amount_sat: Option<u64>,
    more: Vec<TxOut>,
}

impl Payees {
    fn pays(&self) -> Pays {
        let Some(sat) = self.amount_sat else { return Pays::Everything(self.first.clone()) };
        let first = TxOut { script_pubkey: self.first.clone(), value: Amount::from_sat(sat) };
        Pays::Several([first].into_iter().chain(self.more.clone()).collect())
    }

    fn paid_sat(&self, tx: &Transaction) -> u64 {
        let scripts: HashSet<_> = self.scripts().collect();
        tx.output
            .iter()
            .filter(|output| scripts.contains(&output.script_pubkey))
            .map(|output| output.value.to_sat())
            .sum()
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

fn answer(tx: &Transaction, fee: Amount, payees: &Payees) -> v1::SendCoinsResponse {
    v1::SendCoinsResponse {
        txid: tx.compute_txid().to_string(),
        fee_sat: signed(fee.to_sat()),
        amount_sat: signed(payees.paid_sat(tx)),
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
