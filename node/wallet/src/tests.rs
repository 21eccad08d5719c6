//! Tests of the whole wallet, and helpers for the tests of its modules.

use std::{
    collections::HashMap,
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering},
    },
};

use bitcoin::{
    Amount, Block, BlockHash, FeeRate, Network, OutPoint, ScriptBuf, Transaction, TxIn, TxOut, Txid, WPubkeyHash,
    absolute::LockTime, blockdata::block, constants::genesis_block, hashes::Hash,
};
use holdfast_model::{KvKey, Page, TransactionPlace, TransactionRange};
use lightning::{
    chain::{BestBlock, Listen},
    util::persist::KVStoreSync,
};

use crate::{Balance, GivenAddress, Pays, Reserve, Spend, Wallet, WalletError, WarmWallet};

pub(crate) const RECEIVE: &str = "wpkh([73c5da0a/84'/1'/0']tpubDC8msFGeGuwnKG9Upg7DM2b4DaRqg3CUZa5g8v2SRQ6K4NSkxUgd7HsL2XVWbVm39yBA4LAxysQAm397zwQSQoQgewGiYZqrA9DsP4zbQ1M/0/*)";
pub(crate) const CHANGE: &str = "wpkh([73c5da0a/84'/1'/0']tpubDC8msFGeGuwnKG9Upg7DM2b4DaRqg3CUZa5g8v2SRQ6K4NSkxUgd7HsL2XVWbVm39yBA4LAxysQAm397zwQSQoQgewGiYZqrA9DsP4zbQ1M/1/*)";

/// Stores records in memory, and counts the bytes written.
#[derive(Default)]
pub(crate) struct Memory(pub(crate) Mutex<HashMap<KvKey, Vec<u8>>>, AtomicUsize);

impl Memory {
    pub(crate) fn written(&self) -> usize {
        self.1.load(Ordering::Relaxed)
    }
}

impl KVStoreSync for Memory {
    fn read(&self, p: &str, s: &str, k: &str) -> Result<Vec<u8>, lightning::io::Error> {
        let key = KvKey { primary: p.into(), secondary: s.into(), key: k.into() };
        self.0.lock().unwrap().get(&key).cloned().ok_or(lightning::io::ErrorKind::NotFound.into())
    }
    fn write(&self, p: &str, s: &str, k: &str, v: Vec<u8>) -> Result<(), lightning::io::Error> {
        self.1.fetch_add(v.len(), Ordering::Relaxed);
        self.0.lock().unwrap().insert(KvKey { primary: p.into(), secondary: s.into(), key: k.into() }, v);
        Ok(())
    }
    fn remove(&self, p: &str, s: &str, k: &str, _: bool) -> Result<(), lightning::io::Error> {
        self.0.lock().unwrap().remove(&KvKey { primary: p.into(), secondary: s.into(), key: k.into() });
        Ok(())
    }
    fn list(&self, _: &str, _: &str) -> Result<Vec<String>, lightning::io::Error> {
        Ok(Vec::new())
    }
}

pub(crate) fn open(kv: &Arc<Memory>) -> Wallet {
    let genesis = genesis_block(Network::Regtest).block_hash();
    let birthday = BestBlock { block_hash: genesis, height: 0 };
    let loaded = kv.0.lock().unwrap().clone();
    Wallet::open(RECEIVE, CHANGE, Network::Regtest, &loaded, birthday, kv.clone()).unwrap()
}

/// A copy of the wallet that follows its records.
#[derive(Default)]
pub(crate) struct Standby {
    pub warm: WarmWallet,
    pub seen: HashMap<KvKey, Vec<u8>>,
}

impl Standby {
    pub(crate) fn follow(&mut self, now: HashMap<KvKey, Vec<u8>>) {
        let keys = now.keys().chain(self.seen.keys().filter(|key| !now.contains_key(key)));
        let changes = keys.map(|key| (key, self.seen.get(key).map(Vec::as_slice), now.get(key).map(Vec::as_slice)));
        self.warm.follow(&now, changes.filter(|(_, old, new)| old != new)).unwrap();
        self.seen = now;
    }

    pub(crate) fn take_over(self, kv: &Arc<Memory>) -> Wallet {
        let birthday = BestBlock::from_network(Network::Regtest);
        Wallet::take_over(self.warm, [RECEIVE, CHANGE], Network::Regtest, &self.seen, birthday, kv.clone()).unwrap()
    }
}

pub(crate) fn whole_list() -> TransactionRange {
    TransactionRange { places: TransactionPlace::between(0, None), oldest_first: false, limit: usize::MAX }
}

pub(crate) fn all_addresses(wallet: &Wallet, with_change: bool) -> Vec<GivenAddress> {
    wallet.addresses(with_change, &Page { after: None, limit: usize::MAX })
}

/// A reserve for channels that could close now.
pub(crate) fn kept(sat: u64) -> Reserve {
    let total = Amount::from_sat(sat);
    Reserve { total, confirmed: total, least_coin: total / 8 }
}

pub(crate) fn pay(script: ScriptBuf, sat: u64, salt: u32) -> Transaction {
    Transaction {
        version: bitcoin::transaction::Version::TWO,
        lock_time: LockTime::from_consensus(salt),
        input: vec![TxIn {
            previous_output: OutPoint { txid: Txid::from_byte_array([7; 32]), vout: salt },
            ..Default::default()
        }],
        output: vec![TxOut { value: Amount::from_sat(sat), script_pubkey: script }],
    }
}

pub(crate) fn block(previous: BlockHash, nonce: u32, txdata: Vec<Transaction>) -> Block {
    let header = block::Header {
        version: block::Version::TWO,
        prev_blockhash: previous,
        merkle_root: bitcoin::TxMerkleNode::all_zeros(),
        time: 0,
        bits: bitcoin::CompactTarget::from_consensus(0),
        nonce,
    };
    Block { header, txdata }
}

#[test]
fn a_reopened_wallet_continues_from_its_last_state() {
    let kv = Arc::new(Memory::default());
    let wallet = open(&kv);
    let first = wallet.new_address();
    let genesis = wallet.best_block().block_hash;
    wallet.block_connected(&block(genesis, 1, vec![pay(first.script_pubkey(), 50_000, 1)]), 1);
    assert_eq!(wallet.balance().confirmed_sat, 50_000);
    wallet.build_payment(first.script_pubkey(), Amount::from_sat(10_000), 250, 1, Reserve::default()).unwrap();
    assert_eq!(wallet.balance().spendable_sat, 0);

    let again = open(&kv);
    assert_eq!(again.balance(), wallet.balance());
    assert_eq!(again.best_block(), wallet.best_block());
    assert_ne!(again.new_address(), first);
}

#[test]
fn unpaid_addresses_are_counted_since_the_last_payment() {
    let wallet = open(&Arc::new(Memory::default()));
    assert_eq!(wallet.unpaid_in_a_row(), 0);
    let addresses: Vec<_> = (0..5).map(|_| wallet.new_address().script_pubkey()).collect();
    assert_eq!(wallet.unpaid_in_a_row(), 5);
    let genesis = wallet.best_block().block_hash;
    wallet.block_connected(&block(genesis, 1, vec![pay(addresses[2].clone(), 50_000, 1)]), 1);
    assert_eq!(wallet.unpaid_in_a_row(), 2);
    assert!(wallet.is_known_to_signer(&addresses[4], false) && !wallet.is_known_to_signer(&ScriptBuf::new(), false));
    assert!(wallet.is_known_to_signer(&wallet.own_script(), true) && !wallet.is_known_to_signer(&addresses[4], true));
}

#[test]
fn coins_promised_to_a_channel_are_not_promised_twice() {
    let kv = Arc::new(Memory::default());
    let wallet = open(&kv);
    let to = wallet.new_address().script_pubkey();
    let genesis = wallet.best_block().block_hash;
    wallet.block_connected(&block(genesis, 1, vec![pay(to.clone(), 50_000, 1)]), 1);
    let psbt = wallet.build_payment(to.clone(), Amount::from_sat(10_000), 250, 1, Reserve::default()).unwrap();
    assert!(wallet.build_payment(to.clone(), Amount::from_sat(10_000), 250, 1, Reserve::default()).is_err());
    assert!(wallet.claim_coins().is_empty());
    wallet.release(&psbt.unsigned_tx);
    assert_eq!(wallet.claim_coins().len(), 1);
    wallet.build_payment(to, Amount::from_sat(10_000), 250, 1, Reserve::default()).unwrap();
}

#[test]
fn a_reorganisation_removes_payments_in_stale_blocks() {
    let kv = Arc::new(Memory::default());
    let wallet = open(&kv);
    let to = wallet.new_address().script_pubkey();
    let genesis = wallet.best_block();
    let stale = block(genesis.block_hash, 1, vec![pay(to.clone(), 50_000, 1)]);
    wallet.block_connected(&stale, 1);
    wallet.blocks_disconnected(genesis);
    let better = block(genesis.block_hash, 2, vec![pay(to, 7_000, 2)]);
    wallet.block_connected(&better, 1);
    wallet.block_connected(&block(better.block_hash(), 3, vec![]), 2);
    assert_eq!(wallet.balance().confirmed_sat, 7_000);
    assert_eq!(wallet.best_block().height, 2);
}

#[test]
fn another_signers_wallet_is_refused() {
    let kv = Arc::new(Memory::default());
    open(&kv);
    let loaded = kv.0.lock().unwrap().clone();
    let birthday = BestBlock::from_network(Network::Regtest);
    let swapped = Wallet::open(CHANGE, RECEIVE, Network::Regtest, &loaded, birthday, kv.clone());
    assert!(matches!(swapped, Err(WalletError::Load(_))));
}

/// A block reward.
fn mined(script: ScriptBuf, sat: u64) -> Transaction {
    let mut tx = pay(script, sat, 0);
    tx.input[0].previous_output = OutPoint::null();
    tx
}

#[test]
fn an_immature_block_reward_is_pending_and_unusable() {
    const MINED: u64 = 5_000_000_000;
    let wallet = open(&Arc::new(Memory::default()));
    let to = wallet.new_address().script_pubkey();
    let genesis = wallet.best_block().block_hash;
    let mined = mined(to.clone(), MINED);
    let coin = OutPoint { txid: mined.compute_txid(), vout: 0 };
    let mut last = block(genesis, 1, vec![mined, pay(to.clone(), 50_000, 1)]);
    wallet.block_connected(&last, 1);
    let early = Balance { confirmed_sat: 50_000, pending_sat: MINED, spendable_sat: 50_000 };
    assert_eq!(wallet.balance(), early);
    assert_eq!(wallet.claim_coins().len(), 1, "it pays no fees either");
    let immature = || (wallet.immature_sat(), Vec::from_iter(wallet.coins().iter().map(|coin| coin.is_immature)));
    assert_eq!(immature(), (MINED, vec![true, false]));

    let send = |sat, coins: &[OutPoint], reserve, height| {
        let pays = Pays::Amount(to.clone(), Amount::from_sat(sat));
        let feerate = FeeRate::from_sat_per_vb(1).unwrap();
        wallet.build_spend(&Spend {
            pays,
            coins: coins.to_vec(),
            without: vec![],
            feerate,
            reserve: kept(reserve),
            height,
        })
    };
    let elsewhere = ScriptBuf::new_p2wpkh(&WPubkeyHash::from_byte_array([9; 20]));
    let feerate_sat_per_kw = 250;
    let all_but_change = Amount::from_sat(35_000);
    let refused = wallet.build_payment(elsewhere, all_but_change, feerate_sat_per_kw, 1, kept(20_000));
    assert!(matches!(refused, Err(WalletError::Reserve { .. })), "{refused:?}");
    assert!(matches!(send(10_000, &[coin], 0, 1), Err(WalletError::Coin(named, _)) if named == coin));

    for height in 2..=99 {
        last = block(last.block_hash(), height, vec![]);
        wallet.block_connected(&last, height);
        assert_eq!(wallet.balance(), early, "at {height}");
    }
    // The next block may spend it: it is a hundred blocks after the reward's own.
    wallet.block_connected(&block(last.block_hash(), 100, vec![]), 100);
    assert_eq!(immature(), (0, vec![false, false]));
    let all = MINED + 50_000;
    assert_eq!(wallet.balance(), Balance { confirmed_sat: all, pending_sat: 0, spendable_sat: all });
    send(MINED - 1_000, &[coin], 20_000, 100).unwrap();
}
