//! What lives give to transactions.
//!
//! A signature never expires. So the first one ties an order to one coin, which every replacement must spend, and only a
//! final spend of that coin ends the grant.

use std::collections::{BTreeMap, BTreeSet};

use bitcoin::{OutPoint, Script, Transaction, TxOut, Txid, hashes::Hash};
use serde::{Deserialize, Serialize};

use super::{Life, REMEMBERED_MS, choose, former, listed};
use crate::{
    chain::{FINAL, Progress},
    channel::{Bytes, TxId},
    closing,
    orders::Purpose,
    spending::{
        Books,
        totals::{self, Charge},
    },
};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Tie {
    txid: TxId,
    vout: u32,
    spend: Option<Spend>,
}

/// A confirmed transaction that spends the coin.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Spend {
    height: u32,
    txid: TxId,
    /// How much it pays the order's payee.
    msat: u64,
}

impl Tie {
    pub(super) fn coin(&self) -> OutPoint {
        OutPoint::new(Txid::from_byte_array(self.txid.0), self.vout)
    }
}

impl Life {
    fn is_tied_to(&self, transaction: &Transaction) -> bool {
        self.tie.as_ref().is_some_and(|tie| transaction.input.iter().any(|input| input.previous_output == tie.coin()))
    }

    fn tie_to(mut self, books: &mut dyn Books, coin: OutPoint, txid: Txid) {
        self.tie.get_or_insert_with(|| {
            Box::new(Tie { txid: Bytes(coin.txid.to_byte_array()), vout: coin.vout, spend: None })
        });
        self.proof = Some(Bytes(txid.to_byte_array()));
        self.kept_ms = self.kept_ms.max(books.now_ms() + REMEMBERED_MS);
        self.store(books);
    }
}

/// Lets orders pay for up to `msat` that a transaction sends to a script, and returns how much.
pub fn pay(books: &mut dyn Books, transaction: &Transaction, txid: Txid, script: &Script, msat: u64) -> u64 {
    let Some(first) = transaction.input.first() else { return 0 };
    let gives = |books: &dyn Books, life: &Life| match life.tie.is_none() || life.is_tied_to(transaction) {
        true => life.granted_msat.saturating_add(life.room_msat(books)),
        false => 0,
    };
    let mut rest_msat = msat;
    for mut life in choose(books, &Purpose::payout(script), msat, gives) {
        let part_msat = rest_msat.min(gives(books, &life));
        if part_msat > life.granted_msat {
            life.grant(books, part_msat - life.granted_msat);
        }
        if part_msat > 0 {
            life.tie_to(books, first.previous_output, txid);
            rest_msat -= part_msat;
        }
    }
    msat - rest_msat
}

/// Whether an order for this script would pay more if a daily total had room.
pub(crate) fn lacks_room(books: &dyn Books, script: &Script) -> bool {
    listed(books, &Purpose::payout(script)).any(|life| life.room_msat(books) < life.rest_msat(books))
}

/// What an order has paid for a new channel.
pub(crate) struct OrderedChannel {
    pub(crate) msat: u64,
    /// Whether the order's author has a cap.
    pub(crate) is_capped: bool,
}

/// Lets an order pay for a new channel of this capacity, and watches the first coin of its funding.
pub(crate) fn fund(books: &mut dyn Books, transaction: &Transaction, sat: u64) -> OrderedChannel {
    let payee = Purpose::open(sat);
    let msat = sat.saturating_mul(1000);
    let txid = transaction.compute_txid();
    let Some(first) = transaction.input.first() else { return OrderedChannel { msat: 0, is_capped: false } };
    // The money stays ours, so no cap counts it.
    let gives = |books: &dyn Books, life: &Life| {
        if life.rest_msat(books).min(totals::left_msat(books, life.tier().as_slice())) < msat { 0 } else { msat }
    };
    let Some(mut life) = choose(books, &payee, msat, gives).into_iter().next() else {
        // This life pays nothing. It only notices if the funding is replaced.
        Life::of(books, Purpose::of(b"unordered-open", txid.as_byte_array())).tie_to(
            books,
            first.previous_output,
            txid,
        );
        return OrderedChannel { msat: former::draw_pooled(books, &payee, msat), is_capped: false };
    };
    let is_capped = life.terms.as_ref().and_then(|terms| terms.cap.as_ref()?.limit_sat(books)).is_some();
    life.grant_from(books, Vec::from_iter(life.tier()), msat);
    life.tie_to(books, first.previous_output, txid);
    OrderedChannel { msat, is_capped }
}

/// Lets the fee limits of a transaction's orders pay for up to this much of its fee, and returns how much.
///
/// Fees never return, because a replacement without the order's output can pay them too.
pub(crate) fn pay_fee(books: &mut dyn Books, transaction: &Transaction, msat: u64, is_replacement: bool) -> u64 {
    let lives = transaction.output.iter().flat_map(payees).flat_map(|payee| listed(books, &payee));
    let ids: Vec<Purpose> = lives.filter(|life| life.is_tied_to(transaction)).map(|life| life.id).collect();
    let mut rest_msat = msat;
    // The unused order for a bump or a close must not pay for the withdrawals and channels that others order.
    let for_miners = (is_replacement || ids.is_empty()).then(Purpose::ordered_fees);
    for id in ids.into_iter().chain(for_miners) {
        let Some(mut life) = Life::get(books, &id).cloned() else { continue };
        let limit_msat = life.valid_terms(books).map_or(0, |terms| terms.fee_msat).saturating_sub(life.fees_msat);
        let part_msat = rest_msat.min(limit_msat).min(totals::left_msat(books, &life.totals()));
        Charge::new(books, life.totals(), part_msat);
        life.fees_msat += part_msat;
        life.store(books);
        rest_msat -= part_msat;
    }
    msat - rest_msat + former::draw_pooled(books, &Purpose::ordered_fees(), rest_msat)
}

/// Ends the grants whose coins are spent for good. Call it once the records have the new blocks.
pub fn follow_chain(books: &mut dyn Books, progress: &Progress<'_>) {
    let tied: Vec<Life> = Life::all(books).filter(|life| life.tie.is_some()).cloned().collect();
    // The orders of a batch share their transaction, which is read only once.
    let mut paid = BTreeMap::new();
    let mut replaced = BTreeSet::new();
    for mut life in tied {
        let Some(tie) = &mut life.tie else { continue };
        tie.spend.take_if(|spend| progress.replaces(spend.height));
        if let Some((height, txid, transaction)) = progress.spender(&tie.coin()) {
            // Only version 0.6 has tied pushes to their funding.
            let msat = if life.payee == Purpose::push() && life.proof == Some(Bytes(txid.to_byte_array())) {
                life.granted_msat
            } else {
                paid.entry(txid).or_insert_with(|| paid_msat(transaction)).get(&life.payee).copied().unwrap_or(0)
            };
            tie.spend = Some(Spend { height, txid: Bytes(txid.to_byte_array()), msat });
        }
        if let Some(spend) = tie.spend.filter(|spend| spend.height + FINAL <= books.chain().height + 1) {
            life.tie = None;
            replaced.extend(life.proof.take().filter(|signed| *signed != spend.txid));
            if spend.msat > 0 {
                life.spend(spend.msat.min(life.granted_msat));
                life.proof = Some(spend.txid);
                life.terms = None;
            }
            life.give_back(books, u64::MAX);
        }
        life.store(books);
    }
    if !replaced.is_empty() {
        closing::forget_fundings(books, &replaced);
    }
}

fn paid_msat(transaction: &Transaction) -> BTreeMap<Purpose, u64> {
    let mut paid = BTreeMap::<_, u64>::new();
    for output in &transaction.output {
        for payee in payees(output) {
            let msat = paid.entry(payee).or_default();
            *msat = msat.saturating_add(output.value.to_sat().saturating_mul(1000));
        }
    }
    paid
}

/// An output may be a withdrawal or a new channel.
fn payees(output: &TxOut) -> [Purpose; 2] {
    [Purpose::payout(&output.script_pubkey), Purpose::open(output.value.to_sat())]
}
