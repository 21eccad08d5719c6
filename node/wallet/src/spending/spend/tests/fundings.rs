//! A funding keeps its txid, so a child must be able to raise its fee.

use super::*;

fn fund(wallet: &Wallet, sat: u64) -> Result<Transaction, WalletError> {
    Ok(sent(wallet, &wallet.build_spend(&spend(Pays::Funding(amount(sat).payments()), &[], 0))?))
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
