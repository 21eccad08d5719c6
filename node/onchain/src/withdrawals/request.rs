//! Parses the request of a withdrawal: whom it pays, under which key, and with which orders.

use std::{collections::HashSet, str::FromStr};

use bitcoin::{Amount, OutPoint, ScriptBuf, Transaction, TxOut, consensus};
use holdfast_proto::{
    Message,
    error::Error,
    node::{AMOUNT_MISSING, signed, v1},
    signer::v1::{Order, Payout, SignedOrder, order::What},
};
use holdfast_requests::calls::{idempotency::Key, limits, parse};
use holdfast_wallet::Pays;

use crate::{Onchain, labels};

/// A well-formed request.
pub(super) struct Request {
    pub message: v1::SendCoinsRequest,
    pub payees: Payees,
    pub key: Option<Key>,
}

impl Request {
    /// Fails unless the request has either an amount or `send_all`. Call it only for a new request: version 0.8 took a
    /// missing amount for everything, and its stored requests and their repeats must keep their outcome.
    pub(super) fn must_say_how_much(&self) -> Result<(), Error> {
        match (self.payees.amount_sat, self.message.send_all) {
            (None, false) => Err(Error::misuse("amount_sat", AMOUNT_MISSING)),
            (Some(sat), true) => Err(Error::misuse(
                "send_all",
                format!("excludes an amount, and the request has {sat}sat: give only one"),
            )),
            (Some(_), false) | (None, true) => Ok(()),
        }
    }
}

impl Onchain {
    pub(super) fn parse_send(&self, request: v1::SendCoinsRequest) -> Result<Request, Error> {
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
        Ok(Request { message: request, payees: Payees { first: script, amount_sat, more }, key })
    }

    pub(crate) fn payouts(&self, field: &str, payouts: &[v1::Payout]) -> Result<Vec<TxOut>, Error> {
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

/// Whom a transaction pays.
#[derive(Clone)]
pub(super) struct Payees {
    first: ScriptBuf,
    /// `None`: the first one gets everything.
    pub amount_sat: Option<u64>,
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

pub fn coins(utxos: &[String]) -> Result<Vec<OutPoint>, Error> {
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

/// The first payee's order comes last.
pub(super) fn order(request: &v1::SendCoinsRequest, index: u32) -> &[u8] {
    request.more_payouts.get(index as usize).map_or(&request.order, |payout| &payout.order).as_slice()
}

/// What a request's orders say. Only the signers verify them.
pub(super) fn orders(request: &v1::SendCoinsRequest) -> impl Iterator<Item = Order> {
    (0..=request.more_payouts.len() as u32).filter_map(move |index| {
        let signed = SignedOrder::decode(order(request, index)).ok()?;
        Order::decode(signed.order.as_slice()).ok()
    })
}

pub(super) fn ordered(request: &v1::SendCoinsRequest) -> impl Iterator<Item = Payout> {
    orders(request).filter_map(|order| match order.what? {
        What::Payout(payout) => Some(payout),
        _ => None,
    })
}

pub(super) fn response(tx: &Transaction, fee: Amount, amount_sat: u64) -> v1::SendCoinsResponse {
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
