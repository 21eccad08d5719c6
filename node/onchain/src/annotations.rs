//! Tells the ledger the idempotency key and the label of each output of a confirmed transaction.
//!
//! A fee bump can merge several withdrawals. So a key belongs to the outputs that its first transaction had.

use std::{cell::LazyCell, collections::HashMap, sync::Arc};

use bitcoin::{Address, Network, OutPoint, Transaction, TxOut, Txid};
use holdfast_commit::kv::BufferedKv;
use holdfast_lightning::{
    ledger::{Annotate, Annotation},
    settled::versions,
};
use holdfast_wallet::Wallet;

use crate::{
    labels::{self, Kind},
    withdrawals::events::followed,
};

/// Returns the ledger's source of annotations.
pub fn annotator(kv: Arc<BufferedKv>, wallet: Arc<Wallet>, network: Network) -> Box<Annotate> {
    Box::new(move |transactions: &[&Transaction]| {
        // Payments wait meanwhile, and most blocks have no withdrawal.
        let requests = LazyCell::new(|| requests_by_version(&kv));
        let mut all = HashMap::new();
        for tx in transactions {
            let txid = tx.compute_txid();
            let served = wallet.sent(txid).and_then(|_| (*requests).get(&txid));
            all.extend(annotate(&kv, &wallet, network, tx, served.map(Vec::as_slice).unwrap_or_default()));
        }
        all.retain(|_, annotation| *annotation != Annotation::default());
        all
    })
}

/// A withdrawal that has an idempotency key.
struct Request {
    key: String,
    first: Txid,
}

/// Returns the recent withdrawals under each transaction that may pay them.
fn requests_by_version(kv: &BufferedKv) -> HashMap<Txid, Vec<Request>> {
    let mut all = HashMap::<Txid, Vec<Request>>::new();
    for (key, first) in followed(kv) {
        for txid in versions(kv, first) {
            all.entry(txid).or_default().push(Request { key: key.clone(), first });
        }
    }
    all
}

/// An output has its own label, or else that of its address, its request or its transaction. The fee of a merge has no key.
fn annotate(
    kv: &BufferedKv,
    wallet: &Wallet,
    network: Network,
    tx: &Transaction,
    served: &[Request],
) -> Vec<(String, Annotation)> {
    let txid = tx.compute_txid();
    let of_transaction = |txid: Txid| labels::get(kv, Kind::Transaction, &txid.to_string());
    let annotation = |request: Option<&Request>, own_label: Option<String>| Annotation {
        idempotency_key: request.map(|request| request.key.clone()),
        label: own_label.or_else(|| of_transaction(request?.first)).or_else(|| of_transaction(txid)),
    };
    let payees = |request: &Request| match wallet.sent(request.first) {
        Some((first, _)) => wallet.payees(&first).into_iter().cloned().collect(),
        None => Vec::new(),
    };
    let owners = owners(&tx.output, &Vec::from_iter(served.iter().map(payees)));
    let only = if let [only] = served { Some(only) } else { None };
    let mut all = vec![(txid.to_string(), annotation(only, None))];
    for ((vout, output), owner) in (0..).zip(&tx.output).zip(owners) {
        let reference = OutPoint { txid, vout }.to_string();
        let label = labels::get(kv, Kind::Output, &reference).or_else(|| {
            let address = Address::from_script(&output.script_pubkey, network).ok()?;
            labels::get(kv, Kind::Address, &address.to_string())
        });
        all.push((reference, annotation(owner.map(|index| &served[index]), label)));
    }
    all
}

/// For each output, returns the index of the request that it pays. Each payee of a request takes one output.
fn owners(outputs: &[TxOut], requests: &[Vec<TxOut>]) -> Vec<Option<usize>> {
    let mut owners = vec![None; outputs.len()];
    let mut payees: Vec<(usize, &TxOut)> =
        requests.iter().enumerate().flat_map(|(index, all)| all.iter().map(move |payee| (index, payee))).collect();
    // The payee of a sweep gets less after a bump, so the second round ignores amounts.
    for is_exact in [true, false] {
        payees.retain(|(index, payee)| {
            let fits = |output: &TxOut| {
                output.script_pubkey == payee.script_pubkey && (!is_exact || output.value == payee.value)
            };
            let free = outputs.iter().zip(&mut owners).find(|(output, owner)| owner.is_none() && fits(output));
            let Some((_, owner)) = free else { return true };
            *owner = Some(*index);
            false
        });
    }
    owners
}

#[cfg(test)]
mod tests {
    use bitcoin::{Amount, ScriptBuf};

    use super::*;

    #[test]
    fn each_output_of_a_merge_belongs_to_one_request() {
        let to = |script: u8, sat| TxOut { value: Amount::from_sat(sat), script_pubkey: ScriptBuf::from(vec![script]) };
        let requests = [vec![to(1, 900)], vec![to(1, 500), to(2, 70)], vec![to(1, 500)]];
        let outputs = [to(1, 500), to(9, 500), to(1, 880), to(2, 70), to(1, 500)];
        assert_eq!(owners(&outputs, &requests), [Some(1), None, Some(0), Some(1), Some(2)]);
    }
}
