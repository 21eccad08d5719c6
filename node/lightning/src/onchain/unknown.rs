//! Passes the payments that the wallet does not know on to [`Restore`], unless the database has them as pending.

use std::sync::Arc;

use bitcoin::Transaction;
use holdfast_wallet::TellUnknownPayment;

use crate::{calls::pending::PendingSend, channels::fundings, commit::kv::BufferedKv, restore::Restore};

pub fn reporter(kv: Arc<BufferedKv>, restore: Arc<Restore>) -> Box<TellUnknownPayment> {
    Box::new(move |tx: &Transaction| {
        let txid = tx.compute_txid();
        let is_pending = PendingSend::all(&kv).iter().any(|pending| pending.tx.compute_txid() == txid);
        if !is_pending && !fundings::is_stored(&kv, txid) {
            restore.saw_unknown_payment(tx);
        }
    })
}
