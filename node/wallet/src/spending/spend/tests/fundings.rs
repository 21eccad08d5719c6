//! A funding keeps its txid, so a child must be able to raise its fee.

use super::*;

fn fund(wallet: &Wallet, sat: u64) -> Result<Transaction, WalletError> {
    Ok(sent(wallet, &wallet.build_spend(&funding(sat, BTreeSet::new()))?))
}

fn funding(sat: u64, awaited: BTreeSet<OutPoint>) -> Spend {
    spend(Pays::Funding { outputs: amount(sat).payments(), awaited }, &[], 0)
}

#[test]
fn a_funding_takes_more_confirmed_coins_than_a_withdrawal_would_to_avoid_change() {
    let (wallet, coins) = funded(&[&[LARGE][..], &[COIN; 10]].concat());
    send(&wallet, 20 * COIN, 0).unwrap();
    assert_eq!(wallet.preview(&spend(amount(8 * COIN), &[], 0)).unwrap().inputs.len(), 1);
    assert!(spent(&fund(&wallet, 8 * COIN).unwrap()).iter().all(|coin| coins.contains(coin)));
}

#[test]
fn a_funding_waits_for_the_change_of_a_withdrawal_and_of_its_descendants() {
    let (wallet, _) = funded(&[LARGE, COIN]);
    let withdrawal = send(&wallet, 20 * COIN, 0).unwrap();
    let careful = |sat, fundings: &[Txid]| funding(sat, wallet.withdrawal_change(|txid| fundings.contains(&txid)));
    for build in [Wallet::preview, Wallet::build_spend] {
        assert!(matches!(build(&wallet, &careful(50 * COIN, &[])), Err(WalletError::WithdrawalChange)));
        let too_large = build(&wallet, &careful(LARGE, &[]));
        assert!(matches!(too_large, Err(WalletError::Build(_))), "no block would help");
    }
    assert!(wallet.preview(&careful(COIN / 2, &[])).is_ok(), "a confirmed coin is enough");

    // An older node has funded a channel from that change.
    let older = fund(&wallet, 50 * COIN).unwrap();
    let next = || wallet.preview(&careful(50 * COIN, &[older.compute_txid()]));
    assert!(matches!(next(), Err(WalletError::WithdrawalChange)));
    mine(&wallet, vec![withdrawal]);
    assert!(next().is_ok(), "the change of a funding holds up no customer");
}

#[test]
fn a_funding_waits_for_change_rather_than_spend_many_small_coins() {
    let (wallet, _) = funded(&[&[LARGE][..], &[2000; 200]].concat());
    send(&wallet, 20 * COIN, 0).unwrap();
    let refusal = wallet.preview(&funding(2 * COIN, wallet.withdrawal_change(|_| false)));
    assert!(matches!(refusal, Err(WalletError::Wasteful { .. })), "{refusal:?}");
}

#[test]
fn a_child_can_bump_a_funding_however_closely_a_coin_fits() {
    for surplus in [220, 400, 1281, 1282, 3000] {
        let (wallet, _) = funded(&[COIN, COIN / 2]);
        let funding = fund(&wallet, COIN - surplus).unwrap();
        assert_eq!(funding.output.len(), 2);
        let bump = wallet.build_bump(funding.compute_txid(), rate(50), kept(0), false, None).unwrap();
        let child = sent(&wallet, bump.psbt());
        let fees = wallet.fee(&funding).unwrap() + wallet.fee(&child).unwrap();
        assert_eq!((fees / (funding.weight() + child.weight())).to_sat_per_vb_floor(), 50);
        assert_eq!(wallet.fee_child(funding.compute_txid()), Some(child.compute_txid()));
    }
}

#[test]
fn a_second_bump_adds_a_coin_to_the_child_but_leaves_the_reserve() {
    let (wallet, coins) = funded(&[COIN, COIN / 2]);
    let funding = fund(&wallet, COIN - 3000).unwrap().compute_txid();
    assert!(wallet.build_bump(funding, rate(50), kept(COIN / 2), false, None).is_err());
    let child = sent(&wallet, wallet.build_bump(funding, rate(5), kept(0), false, None).unwrap().psbt());
    let drains = Some(&child.output[0].script_pubkey);
    let bump = |reserve| wallet.build_bump(child.compute_txid(), rate(50), kept(reserve), true, drains);
    assert!(bump(COIN / 2).is_err());
    assert_eq!(spent(&bump(0).unwrap().psbt().unsigned_tx), [child.input[0].previous_output, coins[1]].into());
}
