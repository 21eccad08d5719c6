//! Finds payments out of the wallet that it has no record of. The node records each of its own before it broadcasts it.

use std::collections::HashSet;

use bitcoin::{OutPoint, Transaction, TxIn};

use crate::wallet::{Inner, Wallet};

/// Hears of such a payment. It runs under the wallet's lock, before any caller can see that the coins are spent.
pub type TellUnknownPayment = dyn Fn(&Transaction) + Send + Sync;

impl Wallet {
    /// Reports each transaction of a new block or of the mempool that the wallet has never seen, that spends only the
    /// wallet's coins, and that pays more than change. A deposit address counts, because a customer is credited for it.
    /// A [rescan](Self::scan) reports none.
    ///
    /// Claims, rescues and the watchtower also spend coins without a record here. But each of their transactions spends
    /// an output of a channel too, or pays only the wallet's change addresses.
    pub fn with_unknown_payments(mut self, tell: Box<TellUnknownPayment>) -> Self {
        self.tell_unknown = Some(tell);
        self
    }

    /// Call it before the wallet takes in these transactions. Parents must precede their children.
    pub(crate) fn report_unknown_payments(&self, inner: &Inner, transactions: &[Transaction]) {
        let Some(tell) = &self.tell_unknown else { return };
        let (wallet, mut change) = (&inner.wallet, HashSet::new());
        for tx in transactions {
            let is_own = |TxIn { previous_output: coin, .. }: &TxIn| {
                wallet.scripts().txout(*coin).is_some() || change.contains(coin)
            };
            if tx.input.is_empty() || !tx.input.iter().all(is_own) {
                continue;
            }
            let (txid, mut pays_others) = (tx.compute_txid(), false);
            for (vout, output) in (0..).zip(&tx.output) {
                if wallet.is_mine(&output.script_pubkey) {
                    change.insert(OutPoint { txid, vout });
                }
                pays_others |= !wallet.is_change(&output.script_pubkey);
            }
            // Until a block has it, the wallet takes any spend of a claim's coin for that claim, and does not record it.
            let is_claim = tx.input.iter().any(|input| inner.reservations.has(&input.previous_output));
            if pays_others && !is_claim && wallet.tx_graph().get_tx(txid).is_none() {
                tell(tx);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Mutex};

    use bitcoin::{Amount, Block, ScriptBuf, TxOut, Txid, hashes::Hash};
    use lightning::chain::Listen;

    use super::*;
    use crate::tests::{block, open, pay};

    /// A wallet with one confirmed coin.
    struct Watched {
        wallet: Wallet,
        coin: OutPoint,
        told: Arc<Mutex<Vec<Txid>>>,
    }

    impl Watched {
        fn new() -> Self {
            let told = Arc::<Mutex<Vec<Txid>>>::default();
            let list = told.clone();
            let tell = move |tx: &Transaction| list.lock().unwrap().push(tx.compute_txid());
            let wallet = open(&Arc::default()).with_unknown_payments(Box::new(tell));
            let deposit = pay(wallet.new_address().script_pubkey(), 50_000, 1);
            let this = Self { wallet, coin: OutPoint::new(deposit.compute_txid(), 0), told };
            this.mine(&[&deposit]);
            this
        }

        fn mine(&self, transactions: &[&Transaction]) -> Block {
            let tip = self.wallet.best_block();
            let mined = block(tip.block_hash, tip.height, transactions.iter().copied().cloned().collect());
            self.wallet.block_connected(&mined, tip.height + 1);
            mined
        }

        fn told(&self) -> Vec<Txid> {
            self.told.lock().unwrap().clone()
        }
    }

    fn spend(coins: &[OutPoint], script_pubkey: ScriptBuf, sat: u64) -> Transaction {
        let input = coins.iter().map(|coin| TxIn { previous_output: *coin, ..TxIn::default() }).collect();
        let output = vec![TxOut { script_pubkey, value: Amount::from_sat(sat) }];
        Transaction { input, output, ..pay(ScriptBuf::new(), 0, 1) }
    }

    fn stranger() -> ScriptBuf {
        ScriptBuf::new().to_p2wsh()
    }

    #[test]
    fn p6_an_unknown_payment_is_reported_once_from_the_mempool_or_a_block() {
        for is_seen_early in [true, false] {
            let it = Watched::new();
            let payment = spend(&[it.coin], stranger(), 49_000);
            if is_seen_early {
                it.wallet.saw_in_mempool(&payment);
                assert_eq!(it.told(), [payment.compute_txid()]);
            }
            it.mine(&[&payment]);
            assert_eq!(it.told(), [payment.compute_txid()]);
        }
    }

    #[test]
    fn p6_a_split_is_no_payment_but_its_child_in_the_same_block_is() {
        let it = Watched::new();
        let split = spend(&[it.coin], it.wallet.own_script(), 49_000);
        let payment = spend(&[OutPoint::new(split.compute_txid(), 0)], stranger(), 48_000);
        it.mine(&[&split, &payment]);
        assert_eq!(it.told(), [payment.compute_txid()]);
    }

    #[test]
    fn p6_a_payment_to_a_deposit_address_is_reported() {
        let it = Watched::new();
        let payment = spend(&[it.coin], it.wallet.new_address().script_pubkey(), 49_000);
        it.mine(&[&payment]);
        assert_eq!(it.told(), [payment.compute_txid()]);
    }

    #[test]
    fn p7_a_claim_that_takes_a_coin_for_its_fee_is_not_reported() {
        let it = Watched::new();
        let htlc = OutPoint::new(Txid::from_byte_array([9; 32]), 0);
        let claim = spend(&[htlc, it.coin], stranger(), 60_000);
        it.wallet.saw_in_mempool(&claim);
        it.mine(&[&claim]);
        assert!(it.told().is_empty());
    }

    #[test]
    fn p7_an_original_that_confirms_instead_of_its_bump_is_not_reported() {
        let it = Watched::new();
        let [original, bump] = [49_000, 48_000].map(|sat| spend(&[it.coin], stranger(), sat));
        it.wallet.saw_unconfirmed(&original);
        it.wallet.saw_unconfirmed(&bump);
        it.wallet.saw_in_mempool(&original);
        it.mine(&[&original]);
        assert!(it.told().is_empty());
    }

    #[test]
    fn p7_what_a_rescan_finds_is_not_reported() {
        let it = Watched::new();
        let payment = spend(&[it.coin], stranger(), 49_000);
        // The wallet has passed this block without seeing the payment.
        let passed = Block { txdata: vec![payment.clone()], ..it.mine(&[]) };
        assert_eq!(it.wallet.scan(&passed, 2).unwrap(), [payment.compute_txid()]);
        assert!(it.told().is_empty());
    }
}
