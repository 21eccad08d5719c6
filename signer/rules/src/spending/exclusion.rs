//! Tells which transactions cannot both confirm, so that an order or a fee can count once for all of them.
//!
//! For example, withdrawal B spends the change of withdrawal A, and a fee spike drops both. One replacement pays both
//! payees from A's coin. It cannot spend A's change, to which B's order is tied, but it keeps that change from existing.
//!
//! We say that a transaction *excludes* its own inputs. If an excluded coin is the first input of another transaction, it
//! excludes all coins that this one creates, too.
//!
//! First inputs lead from a coin back along one line of ancestors, and whatever excludes the coin spends from that line.
//! Two such transactions either spend the same coin, or one needs an ancestor whose input the other spends. So at most one
//! confirms. If every input counted, the line would fork, and one transaction on each branch could confirm.
//!
//! The leader shows the coins' *creators*, and their txids prove them. A transaction with creators must spend only segwit
//! coins, which [`check_spend`](crate::wallet::check_spend) demands. Otherwise, it could confirm under a creator's txid.

use std::collections::{BTreeMap, BTreeSet};

use bitcoin::{OutPoint, Transaction, Txid};

/// The coins that one transaction excludes.
pub struct Exclusion {
    txid: Txid,
    /// Its inputs in their order, and then the first inputs of `replaced` that it does not spend.
    coins: Vec<OutPoint>,
    inputs: BTreeSet<OutPoint>,
    /// The creators whose first input it excludes, and so all their outputs.
    replaced: BTreeSet<Txid>,
}

impl Exclusion {
    /// Follows the `creators`, which may come in any order, and ignores those that the transaction does not replace.
    pub fn new(transaction: &Transaction, creators: &[Transaction]) -> Self {
        let txid = transaction.compute_txid();
        let mut by_first_input = BTreeMap::<OutPoint, Vec<Txid>>::new();
        for creator in creators {
            let creators_txid = creator.compute_txid();
            if let Some(first) = creator.input.first()
                && creators_txid != txid
            {
                by_first_input.entry(first.previous_output).or_default().push(creators_txid);
            }
        }

        let mut coins: Vec<OutPoint> = transaction.input.iter().map(|input| input.previous_output).collect();
        let inputs = coins.iter().copied().collect();
        let mut replaced = BTreeSet::new();
        let mut pending: Vec<Txid> = coins.iter().filter_map(|coin| by_first_input.remove(coin)).flatten().collect();
        while let Some(creator) = pending.pop() {
            replaced.insert(creator);
            let outputs = OutPoint::new(creator, 0)..=OutPoint::new(creator, u32::MAX);
            for (coin, children) in by_first_input.extract_if(outputs, |_, _| true) {
                coins.push(coin);
                pending.extend(children);
            }
        }
        Self { txid, coins, inputs, replaced }
    }

    pub(super) fn txid(&self) -> Txid {
        self.txid
    }

    /// Returns the excluded coins under which a fee or a payment may be noted. The transaction's first input comes first.
    pub(super) fn coins(&self) -> &[OutPoint] {
        &self.coins
    }

    pub(super) fn spends(&self, coin: &OutPoint) -> bool {
        self.inputs.contains(coin)
    }

    pub(super) fn excludes(&self, coin: &OutPoint) -> bool {
        self.spends(coin) || self.replaced.contains(&coin.txid)
    }

    /// Whether the leader has shown a transaction that this one replaces.
    pub(super) fn is_replacement(&self) -> bool {
        !self.replaced.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use bitcoin::{TxIn, TxOut, absolute::LockTime, hashes::Hash, transaction::Version};

    use super::*;

    fn deposit(vout: u32) -> OutPoint {
        OutPoint::new(Txid::all_zeros(), vout)
    }

    fn change(of: &Transaction) -> OutPoint {
        OutPoint::new(of.compute_txid(), 0)
    }

    fn spend(salt: usize, coins: &[OutPoint]) -> Transaction {
        Transaction {
            version: Version::TWO,
            lock_time: LockTime::from_consensus(salt as u32),
            input: coins.iter().map(|coin| TxIn { previous_output: *coin, ..TxIn::default() }).collect(),
            output: vec![TxOut::NULL],
        }
    }

    #[test]
    fn a_merge_excludes_each_coin_of_its_chain_once_and_none_behind_a_gap() {
        let first = spend(1, &[deposit(0)]);
        let second = spend(2, &[change(&first)]);
        let third = spend(3, &[change(&second)]);
        let unrelated = spend(4, &[deposit(2)]);
        let merge = spend(5, &[deposit(1), deposit(0)]);
        let with =
            |creators: &[&Transaction]| Exclusion::new(&merge, &Vec::from_iter(creators.iter().copied().cloned()));

        let whole = with(&[&third, &first, &unrelated, &second, &first, &second]);
        assert_eq!(whole.coins(), [deposit(1), deposit(0), change(&first), change(&second)]);
        assert!(whole.coins().iter().all(|coin| whole.excludes(coin)) && whole.is_replacement());
        assert!(!whole.excludes(&change(&unrelated)) && !whole.spends(&change(&first)));
        assert!(!with(&[&first, &third]).excludes(&change(&second)));
        assert!(!with(&[&unrelated]).is_replacement());
    }

    /// Tries all graphs of four transactions, each with one or two inputs, that grow from two deposits.
    #[test]
    fn no_two_transactions_that_exclude_one_coin_can_both_confirm() {
        assert_eq!(search(&[], &[deposit(0), deposit(1)]), 4 * 9 * 16 * 25);
    }

    /// Returns how many graphs it has checked. `coins` are the deposits, and then the change of each transaction.
    fn search(graph: &[Transaction], coins: &[OutPoint]) -> usize {
        if graph.len() == 4 {
            let exclusions: Vec<_> = graph.iter().map(|transaction| Exclusion::new(transaction, graph)).collect();
            for pair in (0..4usize).flat_map(|later| (0..later).map(move |earlier| [earlier, later])) {
                let is_shared = |coin| pair.iter().all(|index| exclusions[*index].excludes(coin));
                assert!(
                    !(coins.iter().any(is_shared) && can_confirm(graph, &coins[2..], pair)),
                    "{pair:?} of {graph:?}"
                );
            }
            return 1;
        }
        let mut checked = 0;
        for mut inputs in coins.iter().flat_map(|first| coins.iter().map(move |second| vec![*first, *second])) {
            inputs.dedup();
            let next = spend(graph.len(), &inputs);
            let coins = [coins, &[change(&next)]].concat();
            checked += search(&[graph, &[next]].concat(), &coins);
        }
        checked
    }

    /// Whether the pair and its ancestors spend no coin twice.
    fn can_confirm(graph: &[Transaction], changes: &[OutPoint], pair: [usize; 2]) -> bool {
        let mut spent = BTreeSet::<OutPoint>::new();
        graph.iter().enumerate().rev().all(|(index, transaction)| {
            let is_needed = pair.contains(&index) || spent.contains(&changes[index]);
            !is_needed || transaction.input.iter().all(|input| spent.insert(input.previous_output))
        })
    }
}
