//! The wallet's state, and how blocks and transactions change it.

use std::{
    cell::LazyCell,
    collections::{BTreeSet, HashMap, HashSet},
    sync::Arc,
    time::{SystemTime, UNIX_EPOCH},
};

use bdk_wallet::{AddressInfo, ChangeSet, KeychainKind, LocalOutput, descriptor::IntoWalletDescriptor};
use bitcoin::{
    Address, Amount, Block, Network, OutPoint, Script, ScriptBuf, Transaction, Txid,
    constants::{COINBASE_MATURITY, genesis_block},
    secp256k1::SECP256K1,
};
use holdfast_model::{Deposit, KvKey};
use lightning::chain::{BestBlock, Listen};
use parking_lot::{Mutex, MutexGuard};

use crate::{
    addresses::{
        lookahead::Lookahead,
        scripts::{AddressIndex, Form, KEYCHAINS},
        taproot::Taproot,
    },
    spending::{
        reservations::{ReservationError, Reservations},
        reserve::{Reserve, SpendableUtxos, Usable},
    },
    storage::{
        records::{Kv, Records, RecordsError},
        remains::Remains,
        warm::WarmWallet,
    },
    transactions::{
        conflicts::{conflicts, load_contested},
        deposits::{DepositTracker, may_change, spends},
        graph::Graph,
        mempool,
        unconfirmed::{Unconfirmed, parents},
        unknown::TellUnknownPayment,
    },
};

/// The node's wallet.
pub struct Wallet {
    inner: Mutex<Inner>,
    kv: Arc<Kv>,
    tell: Option<Box<TellDeposit>>,
    pub(crate) tell_unknown: Option<Box<TellUnknownPayment>>,
    pub(crate) lookahead: Mutex<Lookahead>,
}

/// How many addresses of each keychain the signer knows without being told.
pub const SIGNERS_WINDOW: u32 = 50_000;

/// Adds a changed deposit to the next commit.
pub type TellDeposit = dyn Fn(Deposit) + Send + Sync;

pub(crate) struct Inner {
    pub(crate) wallet: Graph,
    pub(crate) records: Records,
    pub(crate) reservations: Reservations,
    pub(crate) deposits: DepositTracker,
    pub(crate) taproot: Taproot,
    /// The promised coins that claims may take.
    pub(crate) offered: HashSet<OutPoint>,
    /// The transactions that [`Wallet::mark_contested`] has named.
    pub(crate) contested: HashSet<Txid>,
    /// How many lists of the mempool in succession have lacked each unconfirmed transaction.
    pub(crate) unlisted: HashMap<Txid, u32>,
}

impl Inner {
    /// Whether the next block may spend the coin. A block reward matures after a hundred blocks.
    pub(crate) fn is_mature(&self, coin: &LocalOutput) -> bool {
        let is_deep = |height: u32| self.wallet.latest_checkpoint().height() + 1 >= height + COINBASE_MATURITY;
        !self.wallet.view().rewards.contains(&coin.outpoint.txid)
            || coin.chain_position.confirmation_height_upper_bound().is_some_and(is_deep)
    }

    /// Whether a new transaction can spend the coin: it is confirmed or our own, and not promised.
    pub(crate) fn may_pay(&self, coin: &LocalOutput) -> bool {
        (coin.chain_position.is_confirmed() || coin.keychain == KeychainKind::Internal)
            && self.is_mature(coin)
            && !self.wallet.is_outpoint_locked(coin.outpoint)
    }

    /// Whether a claim can spend the coin.
    pub(crate) fn may_pay_claim(&self, coin: &LocalOutput) -> bool {
        self.may_pay(coin) || self.offered.contains(&coin.outpoint)
    }

    /// Whether a claim or an unsigned transaction holds the coin.
    pub(crate) fn is_taken(&self, coin: OutPoint) -> bool {
        self.wallet.is_outpoint_locked(coin) || self.reservations.has(&coin)
    }

    /// The coins that a withdrawal may use: confirmed ones, and change that nobody else can keep from confirming.
    pub(crate) fn spendable(&self, reserve: Reserve) -> SpendableUtxos {
        let (unconfirmed, reserved) = (LazyCell::new(|| Unconfirmed::of(&self.wallet)), self.reservations.coins());
        let (mut usable, mut awaited, mut lent) = (Vec::new(), Vec::new(), Amount::ZERO);
        for coin in self.wallet.list_unspent() {
            let (txid, plain) = (coin.outpoint.txid, Usable::new(coin.outpoint, &coin.txout));
            if reserved.contains(&coin.outpoint) {
                lent += plain.value;
            } else if !self.may_pay(coin) {
                continue;
            } else if coin.chain_position.is_confirmed() {
                usable.push(plain);
            } else if unconfirmed.is_firm(txid, &self.contested) {
                usable.push(Usable { cluster: unconfirmed.cluster_size([txid]), ..plain });
            } else {
                awaited.push(plain);
            }
        }
        SpendableUtxos { awaited, ..SpendableUtxos::new(usable, reserve, lent) }
    }

    pub(crate) fn new_address(&mut self, form: Form) -> AddressInfo {
        let keychain = KeychainKind::External;
        let index = self.wallet.scripts().next_index(keychain);
        self.wallet.scripts_mut().reveal_to(keychain, index);
        AddressInfo { index, keychain, address: self.wallet.address(AddressIndex { keychain, index, form }) }
    }

    /// The script of the next unused change address. After the last one that the signer knows, they repeat.
    pub(crate) fn own_script(&mut self) -> ScriptBuf {
        let place = self.wallet.scripts_mut().unused_change();
        self.wallet.scripts().script(AddressIndex { index: place.index % SIGNERS_WINDOW, ..place })
    }

    /// Like [`Self::own_script`], but the next call returns another one.
    pub(crate) fn take_own_script(&mut self) -> ScriptBuf {
        let (script, place) = (self.own_script(), self.wallet.scripts_mut().unused_change());
        self.wallet.scripts_mut().mark_used(place);
        script
    }

    /// Lets a later transaction use the change addresses of one that is never sent. Otherwise refusals would leave gaps,
    /// behind which a rescan finds nothing.
    pub(crate) fn free_addresses(&mut self, tx: &Transaction) {
        tx.output.iter().for_each(|output| self.free_address(&output.script_pubkey));
    }

    pub(crate) fn free_address(&mut self, script: &ScriptBuf) {
        if let Some(place) = self.wallet.scripts().place(script) {
            self.wallet.scripts_mut().unmark_used(place);
        }
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Balance {
    pub confirmed_sat: u64,
    /// Unconfirmed or immature coins.
    pub pending_sat: u64,
    /// Coins that the wallet may spend now: confirmed and mature ones and own change, without promised and reserved ones.
    pub spendable_sat: u64,
}

#[derive(Debug, thiserror::Error)]
pub enum WalletError {
    #[error(transparent)]
    Records(#[from] RecordsError),
    #[error(transparent)]
    Reservations(#[from] ReservationError),
    #[error("cannot make a wallet from the signer's descriptors: {0}")]
    Descriptor(#[from] bdk_wallet::descriptor::DescriptorError),
    #[error("the wallet in the database is not the signer's: {0}")]
    Load(#[from] Box<bdk_wallet::LoadError>),
    #[error("the wallet in the database is empty")]
    Empty,
    #[error("cannot add the block to the wallet's chain: {0}")]
    Chain(#[from] bdk_wallet::chain::local_chain::CannotConnectError),
    #[error("cannot build the transaction: {0}")]
    Build(#[from] bdk_wallet::error::CreateTxError),
    #[error("the transaction is not fully signed: {0}")]
    Unsigned(String),
    #[error(
        "it would leave {left} in the wallet, which keeps a reserve of {reserve} for the fees of closing channels: \
         send less, or deposit more"
    )]
    Reserve { left: Amount, reserve: Amount },
    #[error(
        "it needs the confirmed UTXOs that hold the wallet reserve of {reserve} for the fees of closing channels: try \
         again when the wallet's pending transactions are confirmed"
    )]
    ReserveUnconfirmed { reserve: Amount },
    #[error(
        "it would leave {left} in confirmed UTXOs of the wallet, which keeps {reserve} in such UTXOs for the fees of \
         closing channels: send less, or choose other UTXOs"
    )]
    ReserveCoins { left: Amount, reserve: Amount },
    #[error(
        "it needs {coins} UTXOs, and nodes relay no transaction that large: merge small UTXOs with `holdfast wallet \
         consolidate` first, or use a smaller amount"
    )]
    TooLarge { coins: usize },
    #[error(
        "it would spend {coins} small UTXOs for a fee of {}sat, because a larger UTXO is not confirmed yet: try again \
         after the next block, or choose the UTXOs yourself",
        .fee.to_sat()
    )]
    Wasteful { coins: usize, fee: Amount },
    #[error(
        "it needs the unconfirmed change of a withdrawal, whose fee could then no longer be raised: try again after the \
         next block has confirmed that withdrawal"
    )]
    WithdrawalChange,
    #[error("the chain was reorganised at height {0}: try again")]
    Reorganised(u32),
    #[error("the settled transaction {0} is damaged: restore its row in holdfast.settled_transactions from a backup")]
    Settled(Txid),
    #[error("UTXO {0} {1}")]
    Coin(OutPoint, &'static str),
    #[error("transaction {0} {1}")]
    Bump(Txid, String),
}

impl Wallet {
    /// Opens the wallet from the database's records. A new node gets a wallet that starts at `birthday`.
    pub fn open(
        receive: &str,
        change: &str,
        network: Network,
        loaded: &HashMap<KvKey, Vec<u8>>,
        birthday: BestBlock,
        kv: Arc<Kv>,
    ) -> Result<Self, WalletError> {
        let mut warm = WarmWallet::default();
        warm.follow(loaded, [])?;
        Self::take_over(warm, [receive, change], network, loaded, birthday, kv)
    }

    /// Like [`Self::open`], with a copy that has followed the database to its last commit. `loaded` may lack its records.
    pub fn take_over(
        warm: WarmWallet,
        [receive, change]: [&str; 2],
        network: Network,
        loaded: &HashMap<KvKey, Vec<u8>>,
        birthday: BestBlock,
        kv: Arc<Kv>,
    ) -> Result<Self, WalletError> {
        let parse = |text: &str| text.into_wallet_descriptor(SECP256K1, network.into()).map(|(public, _)| public);
        let descriptors = [parse(receive)?, parse(change)?];
        let (wallet, records) = match warm.of(&descriptors, network)? {
            Some(stored) => stored,
            None => {
                let [descriptor, change_descriptor] = descriptors.map(Some);
                let mut new = ChangeSet { descriptor, change_descriptor, network: Some(network), ..Default::default() };
                new.local_chain.blocks.insert(birthday.height, Some(birthday.block_hash));
                new.local_chain.blocks.insert(0, Some(genesis_block(network).block_hash()));
                let (wallet, mut records) = (Graph::load(new.clone(), Remains::default(), None)?, Records::default());
                records.write(&*kv, new);
                (wallet, records)
            }
        };
        let (reservations, deposits) = (Reservations::load(loaded)?, DepositTracker::new(1));
        let taproot = Taproot::load(loaded, &wallet.latest_checkpoint());
        let inner = Mutex::new(Inner {
            wallet,
            records,
            reservations,
            deposits,
            taproot,
            offered: HashSet::new(),
            contested: load_contested(loaded),
            unlisted: HashMap::new(),
        });
        let this = Self { inner, kv, tell: None, tell_unknown: None, lookahead: Mutex::default() };
        this.record(&mut this.lock());
        Ok(this)
    }

    /// Reports changes of deposits from now on. A deposit is confirmed when it is `confirmations` blocks deep. `committed` are
    /// the newest ones of earlier leaders, and those that may still change.
    pub fn with_deposits(self, confirmations: u32, mut committed: Vec<Deposit>, tell: Box<TellDeposit>) -> Self {
        {
            let mut inner = self.lock();
            // The store does not know the tip, so it returns the last deposits however old they are.
            let tip = inner.wallet.latest_checkpoint().height();
            committed.retain(|deposit| may_change(deposit, tip));
            let inputs = |txid| match inner.wallet.tx_graph().get_tx(txid) {
                Some(tx) => spends(&tx),
                None => mempool::stored_inputs(&*self.kv, txid),
            };
            let deposits = DepositTracker::load(confirmations, committed, inputs);
            inner.deposits = deposits;
        }
        Self { tell: Some(tell), ..self }
    }

    pub fn best_block(&self) -> BestBlock {
        let tip = self.lock().wallet.latest_checkpoint();
        BestBlock { block_hash: tip.hash(), height: tip.height() }
    }

    /// A new receive address.
    pub fn new_address(&self) -> AddressInfo {
        let mut inner = self.lock();
        let address = inner.new_address(Form::P2wpkh);
        self.record(&mut inner);
        address
    }

    /// Counts the addresses below these [indexes](Self::next_indexes) as given out. One call skips a limited number, because
    /// each takes time to derive.
    pub fn skip_to(&self, next_indexes: [u32; 2]) {
        let mut inner = self.lock();
        for (keychain, next) in KEYCHAINS.into_iter().zip(next_indexes) {
            let most = inner.wallet.scripts().next_index(keychain).saturating_add(SIGNERS_WINDOW);
            if let Some(last) = next.min(most).checked_sub(1) {
                inner.wallet.scripts_mut().reveal_to(keychain, last);
            }
        }
        self.record(&mut inner);
    }

    /// How many receive addresses were given out since the last one that received a payment.
    pub fn unpaid_in_a_row(&self) -> u32 {
        let inner = self.lock();
        let used = inner.wallet.scripts().last_paid(KeychainKind::External).map_or(0, |last| last + 1);
        inner.wallet.scripts().next_index(KeychainKind::External).saturating_sub(used)
    }

    /// A script of the wallet that the signer knows, for claims, sweeps and closed channels.
    pub fn own_script(&self) -> ScriptBuf {
        let mut inner = self.lock();
        let script = inner.own_script();
        self.record(&mut inner);
        script
    }

    pub fn balance(&self) -> Balance {
        let inner = self.lock();
        let spendable_sat = inner.spendable(Reserve::default()).value().to_sat();
        let mut balance = Balance { spendable_sat, ..Balance::default() };
        for coin in inner.wallet.list_unspent() {
            let is_confirmed = coin.chain_position.is_confirmed() && inner.is_mature(coin);
            *(if is_confirmed { &mut balance.confirmed_sat } else { &mut balance.pending_sat }) +=
                coin.txout.value.to_sat();
        }
        balance
    }

    /// Frees the coins that were promised to a transaction.
    pub fn release(&self, tx: &Transaction) {
        self.abandon(tx, &spends(tx));
    }

    /// Frees all promised coins except these. A previous leader may have died before it sent their transactions.
    pub fn release_all_but(&self, promised: &HashSet<OutPoint>) {
        let mut inner = self.lock();
        let forgotten: Vec<_> = inner.wallet.list_locked_outpoints().filter(|coin| !promised.contains(coin)).collect();
        for coin in forgotten {
            inner.wallet.unlock_outpoint(coin);
        }
        self.record(&mut inner);
    }

    /// Records a transaction that bitcoind accepted. Ignores those that are not the wallet's.
    pub fn saw_unconfirmed(&self, tx: &Transaction) {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |d| d.as_secs());
        let mut inner = self.lock();
        if inner.reservations.sent(&*self.kv, tx) {
            return;
        }
        // Among rivals, the one that was seen last counts, and a replacement can come within the same second. Its
        // originals stay in the wallet, so they count again if a block rules the replacement out.
        let last_seen = |txid| inner.wallet.tx_graph().get_tx_node(txid)?.last_seen;
        let rivals = conflicts(&inner.wallet, tx).into_iter().filter_map(last_seen);
        let seen_at = rivals.map(|at| at + 1).fold(now, u64::max);
        inner.wallet.apply_unconfirmed(tx, seen_at);
        let known = inner.wallet.get_tx(tx.compute_txid()).map(|tx| tx.chain_position.is_unconfirmed());
        if known.is_some() {
            // The transaction itself spends its coins now, so they need no promise.
            for input in &tx.input {
                inner.wallet.unlock_outpoint(input.previous_output);
            }
        }
        self.record(&mut inner);
        if known == Some(true) {
            self.deposited(&mut inner, |deposits, address| deposits.saw(tx, address));
        }
    }

    /// The wallet's own unconfirmed transactions, parents first.
    pub fn unconfirmed(&self) -> Vec<Transaction> {
        Unconfirmed::of(&self.lock().wallet).in_order()
    }

    /// The same as packages, which the leader broadcasts at its start and at each block.
    pub fn unconfirmed_packages(&self) -> Vec<Vec<Transaction>> {
        Unconfirmed::of(&self.lock().wallet).packages()
    }

    /// The unconfirmed ancestors of a transaction, parents before their children.
    pub fn unconfirmed_ancestors(&self, tx: &Transaction) -> Vec<Transaction> {
        Unconfirmed::of(&self.lock().wallet).ancestors(tx)
    }

    /// The unconfirmed transactions whose outputs this one spends.
    pub fn unconfirmed_parents(&self, tx: &Transaction) -> Vec<Transaction> {
        let txids: BTreeSet<Txid> = parents(tx).filter(|txid| self.is_unconfirmed(*txid)).collect();
        txids.into_iter().filter_map(|txid| self.transaction(txid)).collect()
    }

    pub fn is_unconfirmed(&self, txid: Txid) -> bool {
        self.lock().wallet.view().unconfirmed.contains(&txid)
    }

    /// Whether the signer knows the script as the wallet's. With a loss bound, only change counts.
    pub fn is_known_to_signer(&self, script: &ScriptBuf, has_bound: bool) -> bool {
        self.lock()
            .wallet
            .scripts()
            .place(script)
            .filter(|at| !has_bound || at.keychain == KeychainKind::Internal)
            .is_some_and(|at| at.form == Form::P2wpkh && at.index < SIGNERS_WINDOW)
    }

    pub fn is_mine(&self, script: &ScriptBuf) -> bool {
        self.lock().wallet.is_mine(script)
    }

    pub fn transaction(&self, txid: Txid) -> Option<Transaction> {
        self.lock().wallet.get_tx(txid).map(|tx| tx.tx_node.tx.as_ref().clone())
    }

    /// Whether one of the wallet's transactions spends an output, confirmed or not.
    pub fn has_spend_of(&self, outpoint: OutPoint) -> bool {
        let inner = self.lock();
        inner.wallet.tx_graph().outspends(outpoint).iter().any(|txid| inner.wallet.get_tx(*txid).is_some())
    }

    /// Whether one of the wallet's transactions in a block spends an output.
    pub fn has_confirmed_spend_of(&self, outpoint: OutPoint) -> bool {
        let inner = self.lock();
        let is_confirmed = |txid: &Txid| inner.wallet.get_tx(*txid).is_some_and(|tx| tx.chain_position.is_confirmed());
        inner.wallet.tx_graph().outspends(outpoint).iter().any(is_confirmed)
    }

    pub fn knows(&self, txid: Txid) -> bool {
        self.lock().wallet.get_tx(txid).is_some()
    }

    pub(crate) fn kv(&self) -> &Kv {
        &*self.kv
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock()
    }

    /// Reports changed deposits. Call it after [`Wallet::record`], under the same lock.
    pub(crate) fn deposited(
        &self,
        inner: &mut Inner,
        change: impl FnOnce(&mut DepositTracker, &dyn Fn(&Script) -> Option<String>) -> Vec<Deposit>,
    ) {
        let Some(tell) = &self.tell else { return };
        let Inner { wallet, deposits, .. } = inner;
        let address = |script: &Script| {
            // Change and the money of closed channels go to the other keychain.
            match wallet.scripts().place(script) {
                Some(AddressIndex { keychain: KeychainKind::External, .. }) => {
                    Address::from_script(script, wallet.network()).ok()
                }
                _ => None,
            }
            .map(|address| address.to_string())
        };
        let changed = change(deposits, &address);
        mempool::store_inputs(&*self.kv, deposits, &changed);
        changed.into_iter().for_each(tell);
    }

    pub(crate) fn record(&self, inner: &mut Inner) {
        if let Some(change) = inner.wallet.take_staged() {
            inner.records.write(&*self.kv, change);
        }
    }
}

impl Listen for Wallet {
    fn block_connected(&self, block: &Block, height: u32) {
        let mut inner = self.lock();
        self.report_unknown_payments(&inner, &block.txdata);
        if let Err(error) = inner.wallet.apply_block(block, height) {
            tracing::error!(%error, height, "the wallet cannot connect a block");
        }
        inner.taproot.connected(&*self.kv, (height, block.block_hash()).into());
        self.note_taproot_deposits(&inner, block);
        let spent: Vec<_> =
            inner.wallet.list_locked_outpoints().filter(|coin| inner.wallet.get_utxo(*coin).is_none()).collect();
        for coin in spent {
            inner.wallet.unlock_outpoint(coin);
        }
        inner.reservations.connected(&*self.kv, block, height);
        self.record(&mut inner);
        self.deposited(&mut inner, |deposits, address| deposits.connected(block, height, address));
    }

    fn filtered_block_connected(
        &self,
        _: &bitcoin::block::Header,
        _: &lightning::chain::transaction::TransactionData,
        _: u32,
    ) {
        // This block source never filters.
        tracing::error!("the wallet received a filtered block");
    }

    fn blocks_disconnected(&self, _: BestBlock) {
        // The first block of the better fork replaces all blocks above the fork.
    }
}
