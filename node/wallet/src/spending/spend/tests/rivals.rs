//! Withdrawals that compete with a transaction which a restored database has lost.

use super::*;

/// Builds a withdrawal of which the wallet keeps no record.
fn forgotten(wallet: &Wallet, sat: u64, coins: &[OutPoint]) -> Transaction {
    let tx = wallet.build_spend(&Spend { feerate: rate(9), ..spend(amount(sat), coins, 0) }).unwrap().unsigned_tx;
    wallet.release_coins(coins);
    tx
}

fn send_from(wallet: &Wallet, pays: Pays, coins: &[OutPoint]) -> Transaction {
    sent(wallet, &wallet.build_spend(&spend(pays, coins, 0)).unwrap())
}

#[test]
fn a_lost_original_pays_for_its_repeat_although_that_has_another_parent() {
    let (wallet, coins) = funded(&[COIN; 2]);
    let original = forgotten(&wallet, 150_000, &coins);
    let parent = send_from(&wallet, amount(10_000), &coins[1..]);
    let repeat = sent(&wallet, &wallet.build_spend_with(&spend(amount(150_000), &[], 0), coins[0]).unwrap());
    mine(&wallet, vec![original.clone()]);
    assert_eq!(wallet.substitute(repeat.compute_txid(), None, |_| true), Some(original.compute_txid()));
    assert_eq!(wallet.substitute(repeat.compute_txid(), None, |rival| rival != original.compute_txid()), None);
    assert_eq!(wallet.substitute(parent.compute_txid(), None, |_| true), None);
}

#[test]
fn a_parents_payment_does_not_count_for_a_child_that_sends_everything_to_the_same_address() {
    let (wallet, coins) = funded(&[COIN]);
    let bump = forgotten(&wallet, 10_000, &coins);
    let parent = send_from(&wallet, amount(10_000), &coins);
    let child = send_from(&wallet, Pays::Everything(stranger()), &[]);
    mine(&wallet, vec![bump.clone()]);
    assert_eq!(wallet.substitute(parent.compute_txid(), None, |_| true), Some(bump.compute_txid()));
    assert_eq!(wallet.substitute(child.compute_txid(), Some(stranger().as_script()), |_| true), None);
}

#[test]
fn a_lost_original_may_confirm_until_all_coins_of_its_repeat_are_gone() {
    let (wallet, coins) = funded(&[COIN; 2]);
    let other = forgotten(&wallet, 10_000, &coins[1..]);
    let repeat = send_from(&wallet, amount(150_000), &coins).compute_txid();
    assert_eq!(wallet.coin_of_rival(repeat), None);
    wallet.mark_contested(repeat);
    mine(&wallet, vec![other]);
    mine(&wallet, vec![send_from(&wallet, amount(20_000), &coins[..1])]);
    (0..4).for_each(|_| mine(&wallet, vec![]));
    assert_eq!(wallet.double_spent()[&repeat].confirmations, 6);
    assert_eq!(wallet.coin_of_rival(repeat), Some(coins[0]));
    mine(&wallet, vec![]);
    assert_eq!(wallet.coin_of_rival(repeat), None);
}
