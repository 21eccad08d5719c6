//! Decides which transactions are settled.
//!
//! - A mined one is settled when it and the spenders of all its coins are [`DEPTH`] blocks deep.
//! - One that has lost is settled when the winner is as deep, and when all its coins are spent as deep. Until then, a new
//!   transaction could take one of those coins, and pay in its place.
//!
//! Transactions that have competed for a coin form a *family*, together with the descendants of the losers. A loser without
//! its winner would count again, so a family settles only as a whole.

use std::collections::{BTreeSet, HashSet};

use bitcoin::{OutPoint, Transaction, Txid};

use crate::{
    storage::records::BLOCKS_KEPT,
    transactions::{graph::Graph, unconfirmed::parents},
};

const DEPTH: u32 = BLOCKS_KEPT;
/// Payments wait for the commit of a move. So it ends with the family that reaches one of these limits.
const MOST_TRANSACTIONS: usize = 2000;
const MOST_BYTES: usize = 4 << 20;

/// Returns the oldest families that are settled.
pub(super) fn families(wallet: &Graph, must_stay: impl Fn(Txid, &Transaction) -> bool) -> Vec<Vec<Txid>> {
    let view = wallet.view();
    // Each family has a winner.
    let deep = view.positions.keys().filter(|txid| is_deep(wallet, txid));
    let deep: BTreeSet<_> = deep.map(|txid| (view.height(txid), *txid)).collect();
    let (mut families, mut seen) = (Vec::new(), HashSet::new());
    let (mut count, mut bytes) = (0, 0);
    for (_, txid) in deep {
        if count >= MOST_TRANSACTIONS || bytes >= MOST_BYTES {
            break;
        }
        if seen.contains(&txid) {
            continue;
        }
        let family = family(wallet, txid, &mut seen);
        let members = || family.iter().filter_map(|txid| wallet.tx_graph().get_tx_node(*txid));
        if members().all(|node| is_settled(wallet, node.txid, &node.tx) && !must_stay(node.txid, &node.tx)) {
            count += family.len();
            bytes += members().map(|node| node.tx.total_size()).sum::<usize>();
            families.push(family);
        }
    }
    families
}

/// Whether a transaction that is [`DEPTH`] blocks deep spends the output.
pub(super) fn is_spent_for_good(wallet: &Graph, coin: OutPoint) -> bool {
    wallet.scripts().spent(coin).is_some() || wallet.tx_graph().outspends(coin).iter().any(|txid| is_deep(wallet, txid))
}

fn family(wallet: &Graph, first: Txid, seen: &mut HashSet<Txid>) -> Vec<Txid> {
    let (graph, lost) = (wallet.tx_graph(), &wallet.view().lost);
    let (mut family, mut ahead) = (Vec::new(), vec![first]);
    while let Some(txid) = ahead.pop() {
        let Some(tx) = graph.get_tx(txid).filter(|_| seen.insert(txid)) else { continue };
        family.push(txid);
        ahead.extend(tx.input.iter().flat_map(|input| graph.outspends(input.previous_output)));
        ahead.extend(parents(&tx).filter(|parent| lost.contains(parent)));
        if lost.contains(&txid) {
            ahead.extend(graph.tx_spends(txid).flat_map(|(_, spenders)| spenders));
        }
    }
    family
}

fn is_settled(wallet: &Graph, txid: Txid, tx: &Transaction) -> bool {
    let (view, is_own) = (wallet.view(), |coin| wallet.scripts().txout(coin).is_some());
    if view.lost.contains(&txid) {
        let is_gone =
            |coin: OutPoint| !is_own(coin) || view.lost.contains(&coin.txid) || is_spent_for_good(wallet, coin);
        return wallet.double_spent().get(&txid).is_some_and(|lost| lost.confirmations >= DEPTH)
            && tx.input.iter().all(|input| is_gone(input.previous_output));
    }
    // If the wallet has missed a parent's block, only this transaction proves that the parent is mined.
    let has_block = |parent: Txid| wallet.tx_graph().get_tx(parent).is_none() || view.height(&parent).is_some();
    let mut outputs = (0..).map(|vout| OutPoint { txid, vout }).zip(&tx.output);
    is_deep(wallet, &txid)
        && parents(tx).all(has_block)
        && outputs.all(|(coin, output)| match is_own(coin) {
            true => is_spent_for_good(wallet, coin),
            // The wallet may have begun to watch the address later. Its next start then finds the coin.
            false => !wallet.is_mine(&output.script_pubkey),
        })
}

fn is_deep(wallet: &Graph, txid: &Txid) -> bool {
    wallet.view().height(txid).is_some_and(|height| height + DEPTH <= wallet.latest_checkpoint().height() + 1)
}
