//! Deposits to taproot addresses.

use bdk_wallet::descriptor::ExtendedDescriptor;

use super::*;
use crate::Form;

#[test]
fn taproot_coins_pay_for_their_own_size() {
    let kv = Arc::default();
    let wallet = open(&kv);
    wallet.new_address();
    let [paid, _] = [(); 2].map(|()| wallet.new_taproot_address().script_pubkey());
    let descriptor: ExtendedDescriptor = wallet.taproot_descriptor().parse().unwrap();
    assert_eq!(descriptor.at_derivation_index(1).unwrap().script_pubkey(), paid);
    mine(&wallet, vec![pay(paid, COIN, 1)]);

    let next = open(&kv);
    let listed = Vec::from_iter(
        crate::tests::all_addresses(&next, false).iter().map(|given| (given.form, given.received.to_sat())),
    );
    assert_eq!(listed, [(Form::Taproot, 0), (Form::Taproot, COIN), (Form::P2wpkh, 0)]);
    let usable = (next.balance().confirmed_sat, next.balance().spendable_sat, next.claim_coins().len());
    assert_eq!((usable, next.unpaid_in_a_row()), ((COIN, COIN, 1), 1));
    assert_eq!(next.quote(&spend(amount(10_000), &[], 0)).unwrap().to_sat(), 2 * 130);
}

#[test]
fn blocks_that_only_an_earlier_release_has_seen_are_searched_again() {
    // That release continues the chain, or first follows a reorganisation.
    for first in [2, 1] {
        let kv = Arc::default();
        let wallet = open(&kv);
        let deposit = pay(wallet.new_taproot_address().script_pubkey(), COIN, 1);
        let genesis = wallet.best_block();
        mine(&wallet, vec![]);
        assert_eq!(open(&kv).overlooked_height(), None);
        let missed = block(if first == 1 { genesis } else { wallet.best_block() }.block_hash, 7, vec![deposit]);
        {
            let mut inner = wallet.lock();
            inner.wallet.apply_block(&bitcoin::Block { header: missed.header, txdata: vec![] }, first).unwrap();
            wallet.record(&mut inner);
        }
        let newer = block(missed.block_hash(), 8, vec![]);
        open(&kv).block_connected(&newer, first + 1);
        for (height, block) in (first..).zip([missed, newer]) {
            assert_eq!(open(&kv).overlooked_height(), Some(height));
            open(&kv).scan(&block, height).unwrap();
        }
        assert_eq!((open(&kv).overlooked_height(), open(&kv).balance().confirmed_sat), (None, COIN));
    }
}

#[test]
fn an_overlooked_deposit_is_reported_although_an_earlier_release_stored_its_transaction() {
    let kv = Arc::default();
    let wallet = open(&kv);
    let mut both = pay(wallet.new_address().script_pubkey(), COIN, 1);
    both.output.extend(pay(wallet.new_taproot_address().script_pubkey(), 2 * COIN, 2).output);
    let missed = block(wallet.best_block().block_hash, 7, vec![both]);
    {
        let mut inner = wallet.lock();
        inner.wallet.apply_block(&missed, 1).unwrap();
        wallet.record(&mut inner);
    }
    // Mined and confirmed, and only once.
    for expected in [vec![2 * COIN; 2], vec![]] {
        let (tell, told) = std::sync::mpsc::channel();
        let next = open(&kv).with_deposits(1, vec![], Box::new(move |deposit| tell.send(deposit.amount_sat).unwrap()));
        next.scan(&missed, 1).unwrap();
        assert_eq!(Vec::from_iter(told.try_iter()), expected);
    }
}

#[test]
fn a_search_that_begins_before_a_fork_reports_no_deposit_again() {
    let kv = Arc::default();
    let wallet = open(&kv);
    let deposit = pay(wallet.new_taproot_address().script_pubkey(), COIN, 1);
    let seen = block(wallet.best_block().block_hash, 7, vec![deposit]);
    wallet.block_connected(&seen, 1);
    mine(&wallet, vec![]);
    {
        let mut inner = wallet.lock();
        inner.wallet.apply_block(&block(seen.block_hash(), 8, vec![]), 2).unwrap();
        wallet.record(&mut inner);
    }
    let next = open(&kv).with_deposits(1, vec![], Box::new(|deposit| panic!("reported again: {deposit:?}")));
    assert_eq!(next.overlooked_height(), Some(1));
    next.scan(&seen, 1).unwrap();
    assert_eq!(next.overlooked_height(), Some(2));
}
