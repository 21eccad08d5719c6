use std::{collections::BTreeSet, sync::Arc};

use bitcoin::{Block, OutPoint, Transaction, constants::genesis_block};
use lightning::chain::Listen;
use proptest::{collection::vec, prelude::*, test_runner::RngSeed};

use super::*;
use crate::{
    History, Wallet,
    storage::records::BLOCKS_KEPT,
    tests::{Memory, Standby, block, open, pay, whole_list},
};

/// All that the wallet says. BDK's own wallet, which earlier releases use, must read the same from the records.
fn said(wallet: &Wallet, kv: &Memory) -> impl PartialEq + std::fmt::Debug + use<> {
    let (_, whole) = Records::load(&*kv.0.lock().unwrap()).unwrap().unwrap();
    let plain = bdk_wallet::Wallet::load().lookahead(0).load_wallet_no_persist(whole).unwrap().unwrap();
    let (indexes, tip, balance) = (wallet.next_indexes(), wallet.best_block(), wallet.balance());
    assert_eq!(indexes, KEYCHAINS.map(|keychain| plain.next_derivation_index(keychain)));
    let coins: BTreeSet<_> = wallet.coins().iter().map(|coin| coin.outpoint).collect();
    assert_eq!(coins, plain.list_unspent().map(|coin| coin.outpoint).collect());
    let height =
        |known: bdk_wallet::WalletTx<'_>| (known.tx_node.txid, known.chain_position.confirmation_height_upper_bound());
    let heights: BTreeSet<_> =
        wallet.transactions(&whole_list()).iter().map(|tx| (tx.txid, tx.block.map(|at| at.0))).collect();
    assert_eq!(heights, plain.transactions().map(height).collect());
    assert_eq!(balance.confirmed_sat, plain.balance().confirmed.to_sat());
    assert_eq!(balance.confirmed_sat + balance.pending_sat, plain.balance().total().to_sat());
    let History { transactions, coins_sat, .. } = wallet.history();
    assert_eq!(transactions.iter().map(|mined| mined.change_sat).sum::<i64>(), coins_sat.cast_signed());
    assert_eq!(transactions.len() + wallet.unconfirmed().len(), heights.len());
    let promised: BTreeSet<OutPoint> = wallet.lock().wallet.list_locked_outpoints().collect();
    assert_eq!(promised, plain.list_locked_outpoints().collect());
    (indexes, tip, balance, coins, heights, transactions, promised, wallet.double_spent())
}

/// Takes the transactions that are valid after these blocks.
fn valid(mempool: Vec<Transaction>, chain: &[Block]) -> Vec<Transaction> {
    let (outside, mut taken) = (pay(Default::default(), 0, 0).input[0].previous_output.txid, Vec::new());
    for tx in mempool {
        let coin = tx.input[0].previous_output;
        let mined: Vec<&Transaction> = chain.iter().flat_map(|block| &block.txdata).chain(&taken).collect();
        let exists = coin.txid == outside || mined.iter().any(|parent| parent.compute_txid() == coin.txid);
        if exists && mined.iter().all(|other| other.input[0].previous_output != coin) {
            taken.push(tx);
        }
    }
    taken
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 40, rng_seed: RngSeed::Fixed(1), ..Default::default() })]

    #[test]
    fn a_standby_takes_over_the_same_wallet_as_a_cold_start(steps in vec((0..13u8, 0..50usize), 1..60)) {
        let mut kv = Arc::new(Memory::default());
        let (mut leader, mut standby) = (open(&kv), Standby::default());
        let mut chain = vec![genesis_block(Network::Regtest)];
        let (mut mempool, mut backup): (Vec<Transaction>, _) = (Vec::new(), None);
        for (salt, (step, pick)) in (1..).zip(steps) {
            let coins = leader.coins();
            let coin = coins.get(pick % coins.len().max(1)).map(|coin| coin.outpoint);
            match (step, coin) {
                (0 | 1, _) => mempool.push(pay(leader.new_address().script_pubkey(), 1000 + u64::from(salt), salt)),
                (2 | 8, Some(coin)) => {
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
                    let offered = (pick..).zip(&mempool).filter(|(at, _)| at % 3 > 0).map(|(_, tx)| tx.clone());
                    let next = block(chain[chain.len() - 1].block_hash(), salt, valid(offered.collect(), &chain));
                    leader.block_connected(&next, chain.len() as u32);
                    chain.push(next);
                }
                (7, _) => match backup.take() {
                    None => backup = Some((kv.0.lock().unwrap().clone(), chain.clone())),
                    Some(older) => {
                        kv = Arc::new(Memory::default());
                        (*kv.0.lock().unwrap(), chain) = older;
                        (leader, mempool) = (open(&kv), Vec::new());
                    }
                },
                // A rival of a recent transaction, which may pay to a stranger. We may see it before a block has it.
                (9 | 10, _) if !mempool.is_empty() => {
                    let original = mempool[mempool.len() - 1 - pick % mempool.len().min(3)].clone();
                    let to = if pick % 4 == 0 { Default::default() } else { leader.own_script() };
                    let rival = Transaction { input: original.input.clone(), ..pay(to, 400, salt) };
                    if pick % 2 == 0 {
                        leader.forget(original.compute_txid());
                    }
                    if step == 9 {
                        leader.saw_unconfirmed(&rival);
                    }
                    mempool.push(rival);
                }
                _ => standby.follow(kv.0.lock().unwrap().clone()),
            }
            said(&leader, &kv);
        }
        standby.follow(kv.0.lock().unwrap().clone());
        prop_assert_eq!(said(&standby.take_over(&Arc::default()), &kv), said(&leader, &kv));
        prop_assert_eq!(said(&open(&kv), &kv), said(&leader, &kv));
    }
}

#[test]
fn only_a_change_that_takes_a_transaction_away_reads_the_whole_wallet_again() {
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
        let new = additions(changes.filter(|(_, old, new)| old != new));
        standby.seen = now.clone();
        new.and_then(|new| add(wallet, new)).is_some()
    };
    mine(BLOCKS_KEPT + 6, fork, 1);
    assert!(is_addition(), "a new address, a deposit, and a block that makes an old one go");
    mine(BLOCKS_KEPT + 6, fork, 2);
    assert!(is_addition(), "a reorganisation");
    kv.0.lock().unwrap().retain(|key, _| !key.key.starts_with("tx-"));
    assert!(!is_addition(), "a restore");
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
    let position = Graph::load(whole, Remains::default(), None).unwrap().get_tx(txid).unwrap().chain_position;
    assert_eq!(position, bdk_wallet::chain::ChainPosition::Unconfirmed { first_seen: Some(5), last_seen: Some(9) });
}
