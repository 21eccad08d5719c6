//! What the wallet learns from bitcoind's mempool. It counts a deposit as a coin only once a block contains it.

use std::{collections::HashSet, slice, time::SystemTime};

use bitcoin::{Address, Amount, OutPoint, Transaction, TxIn, Txid};
use holdfast_model::{Deposit, DepositStanding};

use crate::{
    coins::Coin,
    storage::records::Kv,
    transactions::{deposits::DepositTracker, history::Listed, unconfirmed::Unconfirmed},
    wallet::{Inner, Wallet},
};

/// The namespace of the coins that unconfirmed deposits spend, by txid. With them, the next leader notices a replacement.
const INPUTS: &str = "deposit-inputs";
/// How many lists of the mempool must lack a transaction. It is also missing just before its broadcast, and after its block.
const DROPPED_AFTER: u32 = 3;

impl Wallet {
    /// Whether a transaction pays to the wallet, or spends one of its coins.
    pub fn is_affected_by(&self, tx: &Transaction) -> bool {
        let inner = self.lock();
        tx.output.iter().any(|output| inner.wallet.is_mine(&output.script_pubkey))
            || tx.input.iter().any(|input| is_ours(&inner, input))
    }

    /// Reports the deposits of a transaction in the mempool. If it is a withdrawal that a restored database has lost, the
    /// wallet adopts it. Otherwise, the next withdrawal could replace it.
    pub fn saw_in_mempool(&self, tx: &Transaction) {
        let mut inner = self.lock();
        let is_new = inner.wallet.tx_graph().get_tx(tx.compute_txid()).is_none();
        if is_new && tx.input.iter().all(|input| is_ours(&inner, input)) {
            self.report_unknown_payments(&inner, slice::from_ref(tx));
            // The mempool can show a new funding before its broadcast has returned.
            let is_promised = tx.input.iter().all(|input| inner.wallet.is_outpoint_locked(input.previous_output));
            drop(inner);
            if !is_promised {
                // It may be a replacement whose original is lost too.
                self.mark_contested(tx.compute_txid());
            }
            return self.saw_unconfirmed(tx);
        }
        self.deposited(&mut inner, |deposits, address| deposits.saw(tx, address));
        inner.deposits.keep(tx, SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs());
    }

    /// The deposits in the mempool that [`Wallet::transactions`] lacks.
    pub fn incoming_transactions(&self) -> Vec<Listed> {
        let inner = self.lock();
        let new = inner.deposits.kept().filter(|(txid, _)| inner.wallet.tx_graph().get_tx(**txid).is_none());
        new.map(|(txid, (tx, time_s))| Listed {
            txid: *txid,
            tx: tx.clone(),
            block: None,
            time_s: *time_s,
            spent_sat: None,
        })
        .collect()
    }

    /// The transactions of deposits in the mempool that only an earlier leader has seen.
    pub fn unread_deposits(&self) -> Vec<Txid> {
        let inner = self.lock();
        let mut txids: HashSet<_> = inner.deposits.in_mempool().map(|deposit| deposit.outpoint.txid).collect();
        inner.deposits.kept().for_each(|(txid, _)| _ = txids.remove(txid));
        txids.into_iter().filter(|txid| inner.wallet.tx_graph().get_tx(*txid).is_none()).collect()
    }

    /// The outputs of deposits in the mempool, which [`Wallet::coins`] lacks.
    pub fn incoming_coins(&self) -> Vec<Coin> {
        let inner = self.lock();
        let new = inner.deposits.in_mempool().filter(|it| inner.wallet.tx_graph().get_tx(it.outpoint.txid).is_none());
        let coin = |deposit: &Deposit| Coin {
            outpoint: deposit.outpoint,
            value: Amount::from_sat(deposit.amount_sat),
            address: deposit.address.parse::<Address<_>>().ok().map(Address::assume_checked),
            height: None,
            is_change: false,
            is_promised: false,
            is_immature: false,
        };
        new.map(coin).collect()
    }

    /// Notes which deposits, and which of the wallet's transactions, the mempool still has.
    pub fn saw_mempool(&self, listed: &HashSet<Txid>) {
        let mut inner = self.lock();
        inner.deposits.listed(listed);
        let missing = inner.wallet.view().unconfirmed.iter().filter(|txid| !listed.contains(*txid));
        let unlisted = missing.map(|txid| (*txid, inner.unlisted.get(txid).map_or(1, |lists| lists + 1))).collect();
        inner.unlisted = unlisted;
    }

    /// The wallet's unconfirmed transactions that the mempool lacks, parents first.
    pub fn dropped(&self) -> Vec<Txid> {
        let inner = self.lock();
        if inner.unlisted.is_empty() {
            return Vec::new();
        }
        let all = Unconfirmed::of(&inner.wallet).in_order();
        all.iter()
            .map(Transaction::compute_txid)
            .filter(|txid| inner.unlisted.get(txid) >= Some(&DROPPED_AFTER))
            .collect()
    }

    /// The sum of the deposits in the mempool that [`Wallet::balance`] does not count.
    pub fn incoming_sat(&self) -> u64 {
        let inner = self.lock();
        let is_counted = |deposit: &Deposit| inner.wallet.tx_graph().get_tx(deposit.outpoint.txid).is_some();
        inner.deposits.in_mempool().filter(|deposit| !is_counted(deposit)).map(|deposit| deposit.amount_sat).sum()
    }

    /// The sum of others' deposits that a reorganisation has returned to the mempool. [`Wallet::balance`] counts them as
    /// pending.
    pub fn reorganised_sat(&self) -> u64 {
        let inner = self.lock();
        let coin = |deposit: &Deposit| {
            let known = inner.wallet.get_tx(deposit.outpoint.txid)?.tx_node;
            let was_mined = !known.anchors.is_empty() && !known.tx.input.iter().any(|input| is_ours(&inner, input));
            inner.wallet.get_utxo(deposit.outpoint).filter(|_| was_mined)
        };
        inner.deposits.in_mempool().filter_map(coin).map(|coin| coin.txout.value.to_sat()).sum()
    }
}

fn is_ours(inner: &Inner, input: &TxIn) -> bool {
    inner.wallet.scripts().txout(input.previous_output).is_some()
}

/// Stores the inputs of the `changed` deposits that are unconfirmed, and removes those of the others.
pub(crate) fn store_inputs(kv: &Kv, deposits: &DepositTracker, changed: &[Deposit]) {
    let mut done = HashSet::new();
    for deposit in changed.iter().rev().filter(|deposit| done.insert(deposit.outpoint.txid)) {
        let key = deposit.outpoint.txid.to_string();
        let stored = match deposit.standing {
            DepositStanding::Unconfirmed => {
                // Cannot fail: a list of strings.
                let inputs = serde_json::to_vec(deposits.inputs(&deposit.outpoint)).expect("outpoints encode");
                kv.write(INPUTS, "", &key, inputs)
            }
            _ => kv.remove(INPUTS, "", &key, false),
        };
        if let Err(error) = stored {
            tracing::error!(%error, "the commit buffer refused the inputs of a deposit");
        }
    }
}

/// Empty for a deposit that an earlier release has seen.
pub(crate) fn stored_inputs(kv: &Kv, txid: Txid) -> Vec<OutPoint> {
    let stored = kv.read(INPUTS, "", &txid.to_string()).ok();
    stored.and_then(|bytes| serde_json::from_slice(&bytes).ok()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use std::{
        collections::BTreeMap,
        sync::{Arc, Mutex},
    };

    use bitcoin::{ScriptBuf, WPubkeyHash, hashes::Hash};
    use lightning::chain::Listen;

    use super::*;
    use crate::{
        Reserve,
        tests::{Memory, block, open, pay},
    };

    /// A wallet's records, and its table of deposits.
    #[derive(Default)]
    struct Database {
        kv: Arc<Memory>,
        rows: Arc<Mutex<BTreeMap<OutPoint, Deposit>>>,
    }

    impl Database {
        fn lead(&self) -> Wallet {
            let (rows, committed) = (self.rows.clone(), self.rows.lock().unwrap().values().cloned().collect());
            let tell = move |deposit: Deposit| drop(rows.lock().unwrap().insert(deposit.outpoint, deposit));
            open(&self.kv).with_deposits(6, committed, Box::new(tell))
        }

        fn standing(&self, tx: &Transaction) -> DepositStanding {
            self.rows.lock().unwrap()[&OutPoint { txid: tx.compute_txid(), vout: 0 }].standing
        }
    }

    fn mine(wallet: &Wallet, txdata: Vec<Transaction>) {
        let tip = wallet.best_block();
        wallet.block_connected(&block(tip.block_hash, tip.height, txdata), tip.height + 1);
    }

    #[test]
    fn a_replaced_deposit_counts_once_and_is_gone_after_a_takeover() {
        let database = Database::default();
        let first = database.lead();
        let to = first.new_address().script_pubkey();
        let (original, replacement) = (pay(to.clone(), 50_000, 1), pay(to, 49_000, 1));
        first.saw_in_mempool(&original);
        assert_eq!((first.incoming_sat(), first.balance().spendable_sat), (50_000, 0));
        first.saw_mempool(&[replacement.compute_txid()].into());
        first.saw_in_mempool(&replacement);
        assert_eq!(first.incoming_sat(), 49_000);
        let shown = |listed: &Listed| (listed.txid, first.movement_of(listed).change_sat());
        assert_eq!(
            Vec::from_iter(first.incoming_transactions().iter().map(shown)),
            [(replacement.compute_txid(), 49_000)]
        );
        assert_eq!(Vec::from_iter(first.incoming_coins().iter().map(|coin| coin.value.to_sat())), [49_000]);

        let next = database.lead();
        assert!(next.unread_deposits().contains(&replacement.compute_txid()));
        next.saw_in_mempool(&replacement);
        assert!(!next.unread_deposits().contains(&replacement.compute_txid()));
        mine(&next, vec![replacement.clone()]);
        assert!(next.incoming_transactions().is_empty() && next.incoming_coins().is_empty());
        let standings = [&original, &replacement].map(|tx| database.standing(tx));
        assert_eq!(standings, [DepositStanding::Gone, DepositStanding::Mined]);
        assert_eq!((next.incoming_sat(), next.balance().confirmed_sat), (0, 49_000));
        assert!(database.kv.0.lock().unwrap().keys().all(|key| key.primary != INPUTS));
    }

    #[test]
    fn a_reorganised_deposit_counts_once_and_can_be_taken_back() {
        let wallet = Database::default().lead();
        let (fork, deposit) = (wallet.best_block(), pay(wallet.new_address().script_pubkey(), 50_000, 1));
        let look = || (wallet.balance().pending_sat + wallet.incoming_sat(), wallet.reorganised_sat());
        mine(&wallet, vec![deposit.clone()]);
        wallet.block_connected(&block(fork.block_hash, 77, vec![]), fork.height + 1);
        wallet.saw_in_mempool(&deposit);
        assert_eq!(look(), (50_000, 50_000));
        mine(&wallet, vec![deposit]);
        assert_eq!(look(), (0, 0));
    }

    /// Its parent may have been replaced, which no block shows.
    #[test]
    fn a_deposit_that_stays_out_of_the_mempool_is_gone_until_it_returns() {
        let database = Database::default();
        let wallet = database.lead();
        let [dropped, waiting] = [1, 2].map(|salt| pay(wallet.new_address().script_pubkey(), 50_000, salt));
        [&dropped, &waiting].into_iter().for_each(|tx| wallet.saw_in_mempool(tx));
        wallet.saw_mempool(&[waiting.compute_txid()].into());
        for _ in 0..Deposit::WATCHED_BLOCKS {
            assert_eq!(database.standing(&dropped), DepositStanding::Unconfirmed);
            mine(&wallet, vec![]);
        }
        let standings = [&dropped, &waiting].map(|tx| database.standing(tx));
        assert_eq!(standings, [DepositStanding::Gone, DepositStanding::Unconfirmed]);
        wallet.saw_in_mempool(&dropped);
        assert_eq!((database.standing(&dropped), wallet.incoming_sat()), (DepositStanding::Unconfirmed, 100_000));
    }

    #[test]
    fn a_restored_wallet_skips_the_addresses_and_adopts_the_withdrawal_that_it_has_lost() {
        let (lost, restored) = (Database::default().lead(), Database::default().lead());
        let last = (0..100).map(|_| lost.new_address()).last().unwrap();
        restored.skip_to(lost.next_indexes());
        assert_eq!(restored.new_address().index, 100);
        for wallet in [&lost, &restored] {
            mine(wallet, vec![pay(last.script_pubkey(), 50_000, 1)]);
        }
        let payee = ScriptBuf::new_p2wpkh(&WPubkeyHash::from_byte_array([9; 20]));
        let sent = lost.build_payment(payee, Amount::from_sat(30_000), 250, 1, Reserve::default()).unwrap().unsigned_tx;
        lost.saw_unconfirmed(&sent);
        assert!(restored.is_affected_by(&sent));
        restored.saw_in_mempool(&sent);
        assert_eq!(restored.balance().pending_sat, lost.balance().pending_sat);
        assert_eq!(restored.balance().spendable_sat, 0, "its coin is spent, and a lost original may void its change");
    }
}
