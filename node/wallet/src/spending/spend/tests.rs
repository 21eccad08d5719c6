//! Which coins payments and fee bumps take, and which they leave.

mod chains;
mod fundings;
mod many_coins;
mod rivals;
mod taproot;

use std::{collections::HashMap, sync::Arc};

use bitcoin::{Network, WPubkeyHash, Witness, constants::genesis_block, hashes::Hash};
use lightning::chain::{BestBlock, Listen};

use super::*;
use crate::{
    Bump, DoubleSpent,
    tests::{CHANGE, Memory, RECEIVE, block, kept, open, pay},
};

const COIN: u64 = 100_000;
const LARGE: u64 = 4_900_000_000;

/// Opens a wallet with these confirmed coins, and returns both.
fn funded(values: &[u64]) -> (Wallet, Vec<OutPoint>) {
    let wallet = open(&Arc::new(Memory::default()));
    let payment = |(salt, sat): (u32, &u64)| pay(wallet.new_address().script_pubkey(), *sat, salt);
    let payments: Vec<_> = (0..).zip(values).map(payment).collect();
    let coins = payments.iter().map(|tx| OutPoint { txid: tx.compute_txid(), vout: 0 }).collect();
    mine(&wallet, payments);
    (wallet, coins)
}

fn mine(wallet: &Wallet, txdata: Vec<Transaction>) {
    let tip = wallet.best_block();
    wallet.block_connected(&block(tip.block_hash, tip.height, txdata), tip.height + 1);
}

fn stranger() -> ScriptBuf {
    ScriptBuf::new_p2wpkh(&WPubkeyHash::from_byte_array([9; 20]))
}

fn rate(sat_per_vb: u32) -> FeeRate {
    FeeRate::from_sat_per_vb_u32(sat_per_vb)
}

fn spend(pays: Pays, coins: &[OutPoint], reserve: u64) -> Spend {
    Spend { pays, coins: coins.to_vec(), without: vec![], feerate: rate(2), reserve: kept(reserve), height: 1 }
}

fn amount(sat: u64) -> Pays {
    Pays::Amount(stranger(), Amount::from_sat(sat))
}

/// Tells the wallet that the transaction was sent, with witnesses of the real size.
fn sent(wallet: &Wallet, psbt: &Psbt) -> Transaction {
    let mut tx = psbt.unsigned_tx.clone();
    tx.input.iter_mut().for_each(|input| input.witness = Witness::from_slice(&[&[0; 71][..], &[0; 33]]));
    wallet.saw_unconfirmed(&tx);
    wallet.release_coins(&wallet.promised_to(&tx));
    tx
}

fn send(wallet: &Wallet, sat: u64, reserve: u64) -> Result<Transaction, WalletError> {
    Ok(sent(wallet, &wallet.build_spend(&spend(amount(sat), &[], reserve))?))
}

fn paid(psbt: &Psbt) -> u64 {
    let of = psbt.unsigned_tx.output.iter().filter(|output| output.script_pubkey == stranger());
    of.map(|output| output.value.to_sat()).sum()
}

#[test]
fn chosen_coins_and_no_others_are_spent() {
    let (wallet, coins) = funded(&[COIN; 3]);
    let psbt = wallet.build_spend(&spend(amount(10_000), &coins[1..2], 0)).unwrap();
    assert_eq!(spent(&psbt.unsigned_tx), BTreeSet::from([coins[1]]));
    // The first coin is promised now, and the second does not exist.
    for coin in [coins[1], OutPoint { vout: 7, ..coins[0] }] {
        let refused = wallet.build_spend(&spend(amount(10_000), &[coin], 0)).unwrap_err();
        assert!(matches!(refused, WalletError::Coin(named, _) if named == coin), "{refused}");
    }
    let too_little = wallet.build_spend(&spend(amount(COIN), &coins[..1], 0));
    assert!(matches!(too_little, Err(WalletError::Build(_))));
}

#[test]
fn a_claim_takes_a_promised_coin_only_while_it_is_offered() {
    let (wallet, coins) = funded(&[COIN]);
    let claim = || wallet.reserve_for(lightning::chain::ClaimId([1; 32]), &[OutPoint::null()].into(), &coins);
    let psbt = wallet.build_spend(&spend(amount(10_000), &[], 0)).unwrap();
    assert_eq!(wallet.promised_to(&psbt.unsigned_tx), coins);
    wallet.offer_to_claims(&coins);
    assert!(send(&wallet, 10_000, 0).is_err());
    assert!(wallet.renew_promise(&coins) && !claim());
    wallet.offer_to_claims(&coins);
    assert_eq!(wallet.claim_coins().len(), 1);
    assert!(claim() && !wallet.renew_promise(&coins));
}

#[test]
fn the_change_of_a_contested_transaction_waits_for_a_block_even_after_a_takeover() {
    let kv = Arc::new(Memory::default());
    let wallet = open(&kv);
    mine(&wallet, vec![pay(wallet.new_address().script_pubkey(), COIN, 1)]);
    let rebuilt = send(&wallet, 10_000, 0).unwrap();
    wallet.mark_contested(rebuilt.compute_txid());
    let next = open(&kv);
    assert!(next.awaits_enough(&send(&next, 10_000, 0).unwrap_err()));
    mine(&next, vec![rebuilt]);
    send(&next, 10_000, 0).unwrap();
}

#[test]
fn the_change_of_a_contested_transactions_child_waits_too() {
    let (wallet, _) = funded(&[COIN]);
    let parent = send(&wallet, 10_000, 0).unwrap();
    let child = send(&wallet, 10_000, 0).unwrap();
    wallet.mark_contested(parent.compute_txid());
    assert!(wallet.awaits_enough(&send(&wallet, 10_000, 0).unwrap_err()));
    mine(&wallet, vec![parent]);
    assert_eq!(send(&wallet, 10_000, 0).unwrap().input[0].previous_output.txid, child.compute_txid());
}

#[test]
fn a_repeat_keeps_its_coin_and_adds_another_for_a_higher_fee() {
    let (wallet, coins) = funded(&[COIN, 2 * COIN]);
    for (sat_per_vb, count) in [(2, 1), (50, 2)] {
        let repeat = Spend { feerate: rate(sat_per_vb), ..spend(amount(COIN - 300), &[], 0) };
        let psbt = wallet.build_spend_with(&repeat, coins[0]).unwrap();
        wallet.release(&psbt.unsigned_tx);
        let taken = spent(&psbt.unsigned_tx);
        assert!(taken.contains(&coins[0]) && taken.len() == count, "{taken:?}");
        assert!(psbt.fee().unwrap() >= repeat.feerate * psbt.unsigned_tx.weight());
    }
}

#[test]
fn no_spend_takes_the_reserve() {
    let (wallet, coins) = funded(&[COIN, COIN, 20_000]);
    let refused = send(&wallet, 2 * COIN, 20_000).unwrap_err();
    assert!(matches!(refused, WalletError::Reserve { .. }), "{refused}");
    let refused = wallet.build_spend(&spend(amount(1000), &coins, 20_000)).unwrap_err();
    assert!(matches!(refused, WalletError::ReserveCoins { .. }), "{refused}");
    assert_eq!(wallet.balance().spendable_sat, 2 * COIN + 20_000, "a refused spend promises no coins");

    let psbt = wallet.build_spend(&spend(Pays::Everything(stranger()), &[], 20_000)).unwrap();
    assert_eq!(spent(&psbt.unsigned_tx), BTreeSet::from([coins[0], coins[1]]));
    assert_eq!(paid(&psbt) + psbt.fee().unwrap().to_sat(), 2 * COIN);
    wallet.release(&psbt.unsigned_tx);
    let refused = wallet.build_spend(&spend(Pays::Everything(stranger()), &[], 3 * COIN)).unwrap_err();
    assert!(matches!(refused, WalletError::Reserve { .. }), "{refused}");
}

#[test]
fn a_funding_leaves_the_reserve_of_its_channel_as_a_coin_of_its_own() {
    let (wallet, _) = funded(&[LARGE]);
    let pending = Reserve { confirmed: Amount::ZERO, ..kept(COIN) };
    let funding = wallet.build_payment(stranger(), Amount::from_sat(1_000_000), 500, 1, pending).unwrap();
    mine(&wallet, vec![sent(&wallet, &funding)]);
    for _ in 0..3 {
        send(&wallet, 100_000_000, COIN).unwrap();
        assert_eq!(wallet.balance().confirmed_sat, COIN);
    }
}

#[test]
fn a_withdrawal_waits_until_the_only_coin_is_divided() {
    let (wallet, _) = funded(&[LARGE]);
    let waits = |pays| {
        let refused = wallet.build_spend(&spend(pays, &[], COIN));
        assert!(matches!(refused, Err(WalletError::ReserveUnconfirmed { .. })), "{refused:?}");
    };
    waits(amount(1000));
    waits(Pays::Everything(stranger()));
    let withdrawal = spend(amount(1000), &[], COIN);
    let quoted = wallet.quote_withdrawal(&withdrawal).unwrap();
    let divide = || wallet.build_division(kept(COIN), rate(20), 1).unwrap();
    let division = sent(&wallet, &divide().unwrap());
    assert!(divide().is_none());
    mine(&wallet, vec![division]);
    assert!(divide().is_none());
    assert_eq!(wallet.quote(&withdrawal).unwrap(), quoted);
    sent(&wallet, &wallet.build_spend(&spend(Pays::Everything(stranger()), &[], COIN)).unwrap());
    assert_eq!((wallet.balance().confirmed_sat, wallet.balance().pending_sat), (COIN, 0));
}

#[test]
fn coins_that_cost_their_value_in_a_spike_are_no_reserve() {
    let (wallet, coins) = funded(&[[2000; 60].as_slice(), &[COIN, LARGE]].concat());
    let psbt = wallet.build_spend(&spend(Pays::Everything(stranger()), &[], COIN)).unwrap();
    assert_eq!(coins.iter().filter(|coin| !spent(&psbt.unsigned_tx).contains(coin)).collect::<Vec<_>>(), [&coins[60]]);
}

#[test]
fn confirmed_coins_come_first_and_then_short_chains() {
    let (wallet, _) = funded(&[LARGE]);
    let long: BTreeSet<_> = (0..30).map(|_| send(&wallet, 10_000, 0).unwrap().compute_txid()).collect();
    mine(&wallet, vec![pay(wallet.new_address().script_pubkey(), 10 * COIN, 77)]);
    for _ in 0..10 {
        let tx = send(&wallet, 10_000, 0).unwrap();
        assert!(tx.input.iter().all(|input| !long.contains(&input.previous_output.txid)));
    }
    let order: Vec<_> = wallet.unconfirmed().iter().map(Transaction::compute_txid).collect();
    for (at, tx) in wallet.unconfirmed().iter().enumerate() {
        assert!(!order[at..].contains(&tx.input[0].previous_output.txid), "a child comes before its parent");
    }
}

#[test]
fn nothing_is_built_on_a_transaction_that_another_may_replace() {
    let (wallet, _) = funded(&[COIN]);
    let sweep = pay(wallet.own_script(), LARGE, 9);
    wallet.saw_unconfirmed(&sweep);
    assert_eq!(wallet.balance().spendable_sat, COIN);
    assert!(matches!(send(&wallet, 2 * COIN, 0), Err(WalletError::Build(_))));
    let chosen = wallet.build_spend(&spend(amount(1000), &[OutPoint { txid: sweep.compute_txid(), vout: 0 }], 0));
    assert!(matches!(chosen, Err(WalletError::Coin(..))));

    // A miner may still take the original of a replacement.
    let original = send(&wallet, 10_000, 0).unwrap();
    let bump = wallet.build_bump(original.compute_txid(), rate(10), Reserve::default(), true, None).unwrap();
    sent(&wallet, bump.psbt());
    assert!(matches!(send(&wallet, 10_000, 0), Err(WalletError::Build(_))));
    mine(&wallet, vec![original, sweep]);
    send(&wallet, LARGE + 10_000, 0).unwrap();
}

#[test]
fn a_spend_that_lost_its_coin_is_told_from_one_that_was_replaced() {
    let (wallet, coins) = funded(&[COIN, LARGE]);
    let from = |coin| sent(&wallet, &wallet.build_spend(&spend(amount(10_000), &[coin], 0)).unwrap());
    let (robbed, original) = (from(coins[0]), from(coins[1]));
    let bump = wallet.build_bump(original.compute_txid(), rate(10), Reserve::default(), true, None).unwrap();
    let bump = sent(&wallet, bump.psbt());
    // Earlier releases spent the change of a replacement. This pays the same payee as the original does.
    let mut child = pay(stranger(), 10_000, 5);
    let change = bump.output.iter().position(|output| output.script_pubkey != stranger()).unwrap();
    child.input[0].previous_output = OutPoint { txid: bump.compute_txid(), vout: change as u32 };
    wallet.saw_unconfirmed(&child);
    assert!(wallet.double_spent().is_empty(), "each of them may still confirm");

    // A reorganisation replaces the first deposit with a payment to its sender.
    let genesis = genesis_block(Network::Regtest).block_hash();
    let second = wallet.transaction(coins[1].txid).unwrap();
    wallet.block_connected(&block(genesis, 77, vec![pay(ScriptBuf::new(), COIN, 0), second]), 1);
    mine(&wallet, vec![original.clone()]);
    let lost = wallet.double_spent();
    let of = |tx: &Transaction| lost.get(&tx.compute_txid()).copied();
    let failed = |confirmations| Some(DoubleSpent { confirmations, has_payees: true });
    assert_eq!([of(&robbed), of(&child), of(&original)], [failed(2), failed(1), None]);
    let substitutes = [&robbed, &child, &bump].map(|tx| wallet.substitute(tx.compute_txid(), None, |_| true));
    assert_eq!(substitutes, [None, None, Some(original.compute_txid())]);
    assert_eq!((wallet.unconfirmed().len(), wallet.balance().pending_sat), (0, 0));
}

#[test]
fn a_checked_payment_takes_no_coins_and_no_addresses() {
    let (wallet, _) = funded(&[COIN]);
    let check = |sat, reserve| wallet.preview(&spend(amount(sat), &[], reserve));
    for _ in 0..3 {
        check(COIN / 2, 0).unwrap();
    }
    assert!(matches!(check(COIN, 0), Err(WalletError::Build(_))));
    assert!(matches!(check(COIN / 2, COIN), Err(WalletError::Reserve { .. })));
    assert_eq!(wallet.balance().spendable_sat, COIN);
    assert_eq!(wallet.next_indexes()[1], 0);
}

#[test]
fn refused_spends_use_up_no_addresses() {
    let (wallet, _) = funded(&[LARGE]);
    let pending = Reserve { confirmed: Amount::ZERO, ..kept(COIN) };
    for _ in 0..30 {
        send(&wallet, 1000, COIN).unwrap_err();
        let psbt = wallet.build_payment(stranger(), Amount::from_sat(1000), 500, 1, pending).unwrap();
        wallet.release(&psbt.unsigned_tx);
    }
    assert_eq!(wallet.next_indexes()[1], 2, "one for the change, one for the reserve");
}

#[test]
fn a_bump_pays_for_the_ancestors_too() {
    for replaceable in [true, false] {
        let (wallet, _) = funded(&[LARGE]);
        let mut chain: Vec<_> = (0..5).map(|_| send(&wallet, 10_000, 0).unwrap()).collect();
        let last = chain[4].compute_txid();
        let bump = wallet.build_bump(last, rate(50), Reserve::default(), replaceable, None).unwrap();
        chain.truncate(if replaceable { 4 } else { 5 });
        chain.push(sent(&wallet, bump.psbt()));
        let fees: Amount = chain.iter().map(|tx| wallet.fee(tx).unwrap()).sum();
        let seen = fees.to_sat() as f64 * 4.0 / chain.iter().map(|tx| tx.weight().to_wu()).sum::<u64>() as f64;
        assert!((50.0..51.0).contains(&seen), "miners see {seen} sat/vB");
    }
}

#[test]
fn a_child_pays_for_a_stuck_transaction_of_others() {
    let (wallet, _) = funded(&[COIN]);
    let close = pay(wallet.own_script(), COIN, 9);
    wallet.saw_unconfirmed(&close);
    let bump = wallet.build_bump(close.compute_txid(), rate(20), Reserve::default(), false, None).unwrap();
    let Bump::Child(child) = bump else { panic!("{bump:?}") };
    assert_eq!(spent(&child.unsigned_tx), BTreeSet::from([OutPoint { txid: close.compute_txid(), vout: 0 }]));
    let needed = rate(20) * (close.weight() + child.unsigned_tx.weight());
    assert!((needed..needed * 2).contains(&child.fee().unwrap()), "{} for {needed}", child.fee().unwrap());
    let child = sent(&wallet, &child);
    assert_eq!(wallet.unconfirmed_packages(), [vec![close.clone()], vec![close, child]]);
}

#[test]
fn a_scan_finds_missed_transactions_once() {
    let kv = Arc::new(Memory::default());
    let address = open(&Arc::new(Memory::default())).new_address();
    let genesis = genesis_block(Network::Regtest).block_hash();
    let missed = block(genesis, 1, vec![pay(address.script_pubkey(), COIN, 1)]);
    let tip = block(missed.block_hash(), 2, vec![]);
    let birthday = BestBlock { block_hash: tip.block_hash(), height: 2 };
    let wallet = Wallet::open(RECEIVE, CHANGE, Network::Regtest, &HashMap::new(), birthday, kv).unwrap();
    assert_eq!(wallet.balance().confirmed_sat, 0);
    assert_eq!(wallet.scan(&missed, 1).unwrap(), [missed.txdata[0].compute_txid()]);
    assert_eq!((wallet.balance().confirmed_sat, wallet.best_block()), (COIN, birthday));
    assert!(wallet.scan(&missed, 1).unwrap().is_empty(), "it is known now");
    assert!(wallet.scan(&missed, 3).unwrap().is_empty(), "the wallet ignores blocks above its tip");
    assert!(matches!(wallet.scan(&missed, 2), Err(WalletError::Reorganised(2))));
    assert!(crate::tests::all_addresses(&wallet, false)[0].is_used);
}
