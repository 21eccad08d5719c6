use std::{collections::HashMap, sync::Arc};

use bitcoin::{BlockHash, OutPoint, Transaction};
use lightning::chain::{BestBlock, Listen};
use proptest::{collection::vec, prelude::*, test_runner::RngSeed};

use super::*;
use crate::{
    Wallet,
    tests::{CHANGE, Memory, RECEIVE, block, open, pay},
};

type Stored = HashMap<KvKey, Vec<u8>>;

#[derive(Default)]
struct Standby {
    warm: WarmWallet,
    seen: Stored,
}

impl Standby {
    fn follow(&mut self, now: Stored) {
        let keys = now.keys().chain(self.seen.keys().filter(|key| !now.contains_key(key)));
        let changes = keys.map(|key| (key, self.seen.get(key).map(Vec::as_slice), now.get(key).map(Vec::as_slice)));
        self.warm.follow(&now, changes.filter(|(_, old, new)| old != new)).unwrap();
        self.seen = now;
    }

    fn take_over(self) -> Wallet {
        let (birthday, kv) = (BestBlock::from_network(Network::Regtest), Arc::new(Memory::default()));
        Wallet::take_over(self.warm, [RECEIVE, CHANGE], Network::Regtest, &self.seen, birthday, kv).unwrap()
    }
}

/// All that the wallet says, by BDK's own methods. The view must agree with them.
fn said(wallet: &Wallet) -> impl PartialEq + std::fmt::Debug + use<> {
    let (indexes, tip, balance) = (wallet.next_indexes(), wallet.best_block(), wallet.balance());
    let inner = wallet.lock();
    let (viewed, plain): (&Viewed, &bdk_wallet::Wallet) = (&inner.wallet, &inner.wallet);
    let outputs: Vec<_> = plain.list_output().collect();
    assert_eq!(viewed.list_output().cloned().collect::<Vec<_>>(), outputs);
    assert!(outputs.iter().all(|output| viewed.get_utxo(output.outpoint) == plain.get_utxo(output.outpoint)));
    let position = |known: bdk_wallet::WalletTx<'_>| (known.tx_node.txid, known.chain_position);
    let positions: BTreeMap<_, _> = plain.transactions().map(position).collect();
    assert_eq!(viewed.transactions().map(|(txid, _, at)| (*txid, *at)).collect::<BTreeMap<_, _>>(), positions);
    assert_eq!(balance.confirmed_sat, plain.balance().confirmed.to_sat());
    assert_eq!(balance.confirmed_sat + balance.pending_sat, plain.balance().total().to_sat());
    let promised: std::collections::BTreeSet<OutPoint> = plain.list_locked_outpoints().collect();
    (indexes, tip, balance, outputs, positions, promised)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 40, rng_seed: RngSeed::Fixed(1), ..Default::default() })]

    #[test]
    fn a_standby_takes_over_the_same_wallet_as_a_cold_start(steps in vec((0..10u8, 0..50usize), 1..60)) {
        let mut kv = Arc::new(Memory::default());
        let (mut leader, mut standby) = (open(&kv), Standby::default());
        let mut chain: Vec<BlockHash> = vec![leader.best_block().block_hash];
        let (mut mempool, mut backup): (Vec<Transaction>, _) = (Vec::new(), None);
        for (salt, (step, pick)) in (1..).zip(steps) {
            let coins = leader.coins();
            let coin = coins.get(pick % coins.len().max(1)).map(|coin| coin.outpoint);
            match (step, coin) {
                (0 | 1, _) => mempool.push(pay(leader.new_address().script_pubkey(), 1000 + u64::from(salt), salt)),
                (2, Some(coin)) => {
                    let mut spend = pay(leader.own_script(), 500, salt);
                    spend.input[0].previous_output = coin;
                    leader.saw_unconfirmed(&spend);
                    mempool.retain(|tx| tx.input[0].previous_output != coin);
                    mempool.push(spend);
                }
                (3, Some(coin)) if pick % 3 == 0 => leader.release_all_but(&[coin].into()),
                (3, Some(coin)) => {
                    let mut inner = leader.lock();
                    inner.wallet.lock_outpoint(coin);
                    leader.record(&mut inner);
                }
                (4..=6, _) => {
                    // Some blocks replace the newest two.
                    chain.truncate(chain.len().saturating_sub(if pick % 5 == 0 { 2 } else { 0 }).max(1));
                    let next = block(chain[chain.len() - 1], salt, std::mem::take(&mut mempool));
                    leader.block_connected(&next, chain.len() as u32);
                    chain.push(next.block_hash());
                }
                (7, _) => match backup.take() {
                    None => backup = Some((kv.0.lock().unwrap().clone(), chain.clone())),
                    Some(older) => {
                        kv = Arc::new(Memory::default());
                        (*kv.0.lock().unwrap(), chain) = older;
                        (leader, mempool) = (open(&kv), Vec::new());
                    }
                },
                _ => standby.follow(kv.0.lock().unwrap().clone()),
            }
            said(&leader);
        }
        standby.follow(kv.0.lock().unwrap().clone());
        prop_assert_eq!(said(&standby.take_over()), said(&open(&kv)));
    }
}

#[test]
fn only_a_change_that_takes_something_away_reads_the_whole_wallet_again() {
    let kv = Arc::new(Memory::default());
    let leader = open(&kv);
    let mine = |height, previous, salt| {
        let deposits = (height > BLOCKS_KEPT).then(|| pay(leader.new_address().script_pubkey(), 1000, salt));
        let next = block(previous, salt, deposits.into_iter().collect());
        leader.block_connected(&next, height);
        next.block_hash()
    };
    let fork = (1..=BLOCKS_KEPT + 5).fold(leader.best_block().block_hash, |tip, height| mine(height, tip, height));
    let mut standby = Standby::default();
    standby.follow(kv.0.lock().unwrap().clone());
    let mut is_addition = || {
        let (now, before) = (kv.0.lock().unwrap().clone(), standby.seen.clone());
        let keys = now.keys().chain(before.keys());
        let changes = keys.map(|key| (key, before.get(key).map(Vec::as_slice), now.get(key).map(Vec::as_slice)));
        let (wallet, _) = standby.warm.0.as_mut().unwrap();
        let new = additions(changes.filter(|(_, old, new)| old != new), wallet.latest_checkpoint().height());
        standby.seen = now.clone();
        new.and_then(|new| add(wallet, new)).is_some()
    };
    mine(BLOCKS_KEPT + 6, fork, 1);
    assert!(is_addition(), "a new address, a deposit, and a block that makes an old one go");
    mine(BLOCKS_KEPT + 6, fork, 2);
    assert!(!is_addition());
}

#[test]
fn the_scripts_of_addresses_are_not_stored() {
    let kv = Arc::new(Memory::default());
    open(&kv).skip_to([300, 0]);
    let before = kv.written();
    assert_eq!(open(&kv).new_address().index, 300);
    assert!(kv.written() - before < 1500, "{} bytes", kv.written() - before);
}

#[test]
fn a_transaction_keeps_the_time_at_which_it_was_first_seen() {
    let kv = Arc::new(Memory::default());
    let deposit = pay(open(&kv).new_address().script_pubkey(), 1000, 1);
    let (txid, stored) = (deposit.compute_txid(), kv.0.lock().unwrap().clone());
    let (_, mut whole) = Records::load(&stored).unwrap().unwrap();
    whole.tx_graph.txs.insert(Arc::new(deposit));
    whole.tx_graph.first_seen.insert(txid, 5);
    whole.tx_graph.last_seen.insert(txid, 9);
    let position = read(whole, None).unwrap().get_tx(txid).unwrap().chain_position;
    assert_eq!(position, bdk_wallet::chain::ChainPosition::Unconfirmed { first_seen: Some(5), last_seen: Some(9) });
}
