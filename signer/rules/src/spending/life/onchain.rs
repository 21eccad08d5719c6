//! What lives give to transactions.
//!
//! A signature never expires. So the first one ties an order to one coin, which every replacement must
//! [exclude](crate::spending::exclusion). The tie never moves, and the grant ends only when such a transaction is final.

use std::collections::{BTreeMap, BTreeSet};

use bitcoin::{OutPoint, Script, Transaction, TxOut, Txid, consensus::serialize, hashes::Hash};
use serde::{Deserialize, Serialize};

use super::{OrderRecord, REMEMBERED_MS, choose, former, listed};
use crate::{
    bound::memory_limit::{self, Need},
    chain::{FINAL, Progress},
    channel::{Bytes, TxId},
    closing,
    orders::{Kind, Purpose},
    spending::{
        Books,
        budget::note,
        exclusion::Exclusion,
        totals::{self, Charge},
    },
};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct RequiredInput {
    txid: TxId,
    vout: u32,
    spend: Option<Spend>,
}

/// A confirmed transaction that excludes the coin.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Spend {
    height: u32,
    txid: TxId,
    /// How much it pays the order's payee.
    msat: u64,
}

impl RequiredInput {
    pub(super) fn coin(&self) -> OutPoint {
        OutPoint::new(Txid::from_byte_array(self.txid.0), self.vout)
    }
}

impl OrderRecord {
    fn covers(&self, exclusion: &Exclusion) -> bool {
        self.tie.as_ref().is_some_and(|tie| exclusion.excludes(&tie.coin()))
    }

    /// Records that a transaction with this first input pays its order.
    fn paid_by(self, books: &mut dyn Books, exclusion: &Exclusion, first: OutPoint) {
        if let Some(coin) = self.tie.as_ref().map(|tie| tie.coin()).filter(|coin| !exclusion.spends(coin)) {
            note_merge(books, exclusion.txid(), coin);
        }
        self.tie_to(books, first, exclusion.txid());
    }

    fn tie_to(mut self, books: &mut dyn Books, coin: OutPoint, txid: Txid) {
        self.tie.get_or_insert_with(|| {
            Box::new(RequiredInput { txid: Bytes(coin.txid.to_byte_array()), vout: coin.vout, spend: None })
        });
        self.proof = Some(Bytes(txid.to_byte_array()));
        self.kept_ms = self.kept_ms.max(books.now_ms() + REMEMBERED_MS);
        self.store(books);
    }
}

/// Lets orders pay for up to `msat` that a transaction sends to a script, and returns how much.
pub fn pay(books: &mut dyn Books, exclusion: &Exclusion, script: &Script, msat: u64) -> u64 {
    let Some(&first) = exclusion.coins().first() else { return 0 };
    let payee = Purpose::payout(script);
    // If it knowingly repeats just what its orders have granted, there is no choice that could make an outcome uncertain.
    // Sharing a coin is not enough: after a restore, a new withdrawal can take that of a forgotten one.
    let txid = Bytes(exclusion.txid().to_byte_array());
    let is_repeated =
        |life: &&OrderRecord| life.covers(exclusion) && (exclusion.is_replacement() || life.proof == Some(txid));
    let repeated: Vec<OrderRecord> = listed(books, &payee).filter(is_repeated).cloned().collect();
    if repeated.iter().map(|life| life.granted_msat).fold(0, u64::saturating_add) == msat {
        repeated.into_iter().for_each(|life| life.paid_by(books, exclusion, first));
        return msat;
    }

    let gives = |books: &dyn Books, life: &OrderRecord| match life.tie.is_none() || life.covers(exclusion) {
        true => life.granted_msat.saturating_add(life.room_msat(books)),
        false => 0,
    };
    let mut rest_msat = msat;
    for mut life in choose(books, &payee, msat, gives) {
        let part_msat = rest_msat.min(gives(books, &life));
        if part_msat > life.granted_msat {
            life.grant(books, part_msat - life.granted_msat);
        }
        if part_msat > 0 {
            life.paid_by(books, exclusion, first);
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
    let gives = |books: &dyn Books, life: &OrderRecord| {
        if life.rest_msat(books).min(totals::left_msat(books, life.tier().as_slice())) < msat { 0 } else { msat }
    };
    let Some(mut life) = choose(books, &payee, msat, gives).into_iter().next() else {
        // This life pays nothing. It only notices if the funding is replaced.
        OrderRecord::of(books, Purpose::of(b"unordered-open", txid.as_byte_array())).tie_to(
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
pub(crate) fn pay_fee(
    books: &mut dyn Books,
    outputs: &[TxOut],
    exclusion: &Exclusion,
    msat: u64,
    is_replacement: bool,
) -> u64 {
    let mut seen = BTreeSet::new();
    let distinct = outputs.iter().flat_map(payees).filter(|payee| seen.insert(*payee));
    let lives = distinct.flat_map(|payee| listed(books, &payee));
    let ids: Vec<Purpose> = lives.filter(|life| life.covers(exclusion)).map(|life| life.id).collect();
    let mut rest_msat = msat;
    // The unused order for a bump or a close must not pay for the withdrawals and channels that others order.
    let for_miners = (is_replacement || ids.is_empty()).then(Purpose::ordered_fees);
    for id in ids.into_iter().chain(for_miners) {
        let Some(mut life) = OrderRecord::get(books, &id).cloned() else { continue };
        let limit_msat = life.valid_terms(books).map_or(0, |terms| terms.fee_msat).saturating_sub(life.fees_msat);
        let part_msat = rest_msat.min(limit_msat).min(totals::left_msat(books, &life.totals()));
        Charge::new(books, life.totals(), part_msat);
        life.fees_msat += part_msat;
        life.store(books);
        rest_msat -= part_msat;
    }
    msat - rest_msat + former::draw_pooled(books, &Purpose::ordered_fees(), rest_msat)
}

/// Ends the grants whose coins are excluded for good. Call it once the records have the new blocks.
pub fn follow_chain(books: &mut dyn Books, progress: &Progress<'_>) {
    let tied: Vec<OrderRecord> = OrderRecord::all(books).filter(|life| life.tie.is_some()).cloned().collect();
    if tied.is_empty() {
        return;
    }
    let merges: Vec<_> = progress.transactions().filter(|(_, txid, _)| is_merge(books, *txid, None)).collect();
    // The orders of a batch share their transaction, which is read only once.
    let mut paid = BTreeMap::new();
    let mut replaced = BTreeSet::new();
    for mut life in tied {
        let Some(tie) = &mut life.tie else { continue };
        tie.spend.take_if(|spend| progress.replaces(spend.height));
        let merge = merges.iter().copied().find(|(_, txid, _)| is_merge(books, *txid, Some(tie.coin())));
        if let Some((height, txid, transaction)) = progress.spender(&tie.coin()).or(merge) {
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

/// Notes that a transaction excludes a coin without spending it, because its block will not show that.
///
/// If the notes have no room, the order stays in use after the merge has confirmed. It still pays only once.
fn note_merge(books: &mut dyn Books, txid: Txid, coin: OutPoint) {
    for key in [merge_key(txid, None), merge_key(txid, Some(coin))] {
        if memory_limit::check_note(books, &key, Need::CanWait).is_ok() {
            note(books, key, 0, REMEMBERED_MS);
        }
    }
}

/// Whether a transaction was noted for this coin, or for any.
fn is_merge(books: &dyn Books, txid: Txid, coin: Option<OutPoint>) -> bool {
    let key = merge_key(txid, coin);
    // These notes never move to the archive, and a block must not wait for that.
    let note = books.orders(key.bucket()).and_then(|notes| notes.0.get(&key));
    // A pass can name any note, and must not end a grant.
    note.is_some_and(|note| note.kind == Kind::Ordered)
}

fn merge_key(txid: Txid, coin: Option<OutPoint>) -> Purpose {
    Purpose::of(b"merge", &coin.map_or_else(|| serialize(&txid), |coin| serialize(&(txid, coin))))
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
