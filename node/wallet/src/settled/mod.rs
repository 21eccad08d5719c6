//! Moves settled transactions out of memory, and takes them back.
//!
//! A transaction is settled when no block can change what the wallet says about it: [`choice`] has the rules. It then
//! becomes a [`row`], which the caller commits together with the wallet's records.
//!
//! No answer about the other transactions changes, because [`Remains`](crate::storage::remains::Remains) keeps the spent
//! outputs between the two, and the totals of the addresses. For example, a deposit pays two of our addresses, and a
//! withdrawal spends one of these coins. The withdrawal can settle, but the deposit stays for its other coin. A mark on
//! the first coin says that it is spent.
//!
//! A question about a settled transaction itself needs a [`Wallet::recall`] first, which undoes its move. So the code that
//! answers has no second way for old transactions. Only lists read the rows directly.
//!
//! A spent transaction settles after 2,016 blocks. Every replica keeps these in memory for good:
//!
//! | for each | bytes |
//! |---|--:|
//! | address that you give out, which a cold start derives again | 100, and 50 more once it is paid |
//! | change address | 300 |
//! | withdrawal, bump, consolidation or closed channel | 600 |
//! | label | 300, and its text |
//!
//! Uses `transactions`, `addresses` and `storage`.

mod choice;
mod row;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, HashSet};

use bitcoin::{OutPoint, Transaction, TxOut, Txid};
use holdfast_model::SettledTransaction;

use self::row::Settled;
use crate::{
    storage::{records, remains},
    transactions::{graph::Graph, history::Mined},
    wallet::{Wallet, WalletError},
};

impl Wallet {
    /// Forgets the oldest settled transactions, as many as one commit should carry, and returns their rows. Those that
    /// `must_stay` do not move. `book` returns the ledger's note about a mined one. Both run under the wallet's lock.
    ///
    /// It takes as long as the wallet is large, so call it seldom.
    pub fn settle(
        &self,
        must_stay: impl Fn(Txid, &Transaction) -> bool,
        mut book: impl FnMut(&Mined) -> Vec<u8>,
    ) -> Vec<SettledTransaction> {
        let inner = &mut *self.lock();
        let (wallet, mut rows, mut all) = (&mut inner.wallet, Vec::new(), Vec::new());
        if inner.records.is_old() {
            return rows;
        }
        for family in choice::families(wallet, must_stay) {
            for settled in family.iter().filter_map(|txid| Settled::of(wallet, *txid)) {
                let booked = wallet.view().mined.get(&settled.txid).map(&mut book);
                rows.push(settled.row(family[0], wallet.view().place(settled.txid), booked));
                all.push(settled);
            }
        }
        if all.is_empty() {
            return rows;
        }
        let (txids, tip) = (HashSet::from_iter(all.iter().map(|it| it.txid)), wallet.latest_checkpoint().height());
        let anchors = txids.iter().filter_map(|txid| wallet.tx_graph().all_anchors().get(txid)).flatten();
        let blocks: BTreeSet<_> = anchors.map(|anchor| anchor.block_id).collect();
        records::remove_transactions(self.kv(), &txids, blocks.iter().map(|block| block.height).collect(), tip);
        blocks.iter().for_each(|block| inner.taproot.forget(self.kv(), block.hash, tip));

        let links = links(wallet, &all, |txid| !txids.contains(txid));
        self.count_received(wallet, &all, true);
        wallet.remove(&txids, &links);
        remains::write_spent(self.kv(), wallet.scripts(), links.into_keys());
        rows
    }

    /// Takes back settled transactions, and returns those that the wallet did not have already. Pass whole families.
    /// After an error, nothing has changed.
    pub fn recall(&self, rows: &[SettledTransaction]) -> Result<HashSet<Txid>, WalletError> {
        let inner = &mut *self.lock();
        let wallet = &mut inner.wallet;
        let absent = rows.iter().filter(|row| wallet.tx_graph().get_tx(row.txid).is_none());
        let all = absent.map(Settled::parse).collect::<Result<Vec<_>, _>>()?;
        wallet.restore(
            all.iter().map(|it| (it.tx.clone(), it.anchor())).collect(),
            all.iter().flat_map(Settled::inputs).collect(),
            all.iter().flat_map(|it| it.own_inputs().chain(it.own_outputs())).collect(),
        );
        let links = links(wallet, &all, |_| true);
        links.iter().for_each(|(coin, output)| wallet.set_spent(*coin, output.clone()));
        remains::write_spent(self.kv(), wallet.scripts(), links.into_keys());
        self.count_received(wallet, &all, false);
        self.record(inner);
        Ok(all.iter().map(|it| it.txid).collect())
    }

    /// Adds the payments of these transactions to the totals of their addresses, or subtracts them.
    fn count_received(&self, wallet: &mut Graph, all: &[Settled], is_leaving: bool) {
        let mut changed = Vec::new();
        for settled in all {
            for (_, output) in settled.own_outputs() {
                let Some(place) = wallet.scripts().place(&output.script_pubkey) else { continue };
                // The address of a transaction that has lost stays used, but has received nothing.
                let total = wallet.scripts_mut().settled_mut(place);
                match (settled.anchor(), is_leaving) {
                    (Some(_), true) => (total.payments, total.sum) = (total.payments + 1, total.sum + output.value),
                    (Some(_), false) => {
                        total.payments = total.payments.saturating_sub(1);
                        total.sum = total.sum.checked_sub(output.value).unwrap_or_default();
                    }
                    (None, _) => {}
                }
                changed.push(place);
            }
        }
        remains::write_received(self.kv(), wallet.scripts().settled(), changed.into_iter());
    }
}

/// The spent outputs that these transactions have made or taken. Each has its content if exactly one of its two sides is in
/// the wallet and `stays` there.
fn links(wallet: &Graph, all: &[Settled], stays: impl Fn(&Txid) -> bool) -> BTreeMap<OutPoint, Option<TxOut>> {
    let link = |(coin, output): (OutPoint, TxOut)| {
        let has_maker = wallet.tx_graph().get_tx(coin.txid).is_some() && stays(&coin.txid);
        let mut spenders = wallet.tx_graph().outspends(coin).iter();
        let has_spender = spenders.any(|txid| wallet.view().height(txid).is_some() && stays(txid));
        (coin, (has_maker != has_spender).then_some(output))
    };
    all.iter().flat_map(|it| it.inputs().chain(it.spent_outputs())).map(link).collect()
}
