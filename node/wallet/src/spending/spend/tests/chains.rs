//! One replacement for a chain of withdrawals.

use bitcoin::Txid;
use lightning::chain::ClaimId;

use super::*;
use crate::Outbid;

const NOTHING: Outbid = Outbid { fees: Amount::ZERO, feerate: FeeRate::ZERO };

/// Sends three equal withdrawals to one address, each from the change of the one before.
fn chained() -> (Wallet, [Transaction; 3], [Txid; 3]) {
    let (wallet, _) = funded(&[LARGE]);
    let chain = [(); 3].map(|()| send(&wallet, 10_000, 0).unwrap());
    let txids = chain.each_ref().map(Transaction::compute_txid);
    (wallet, chain, txids)
}

#[test]
fn a_merge_keeps_every_payment_and_every_outside_input() {
    let (wallet, coins) = funded(&[COIN, COIN, COIN]);
    let [first, _] =
        [0, 1].map(|at| sent(&wallet, &wallet.build_spend(&spend(amount(10_000), &[coins[at]], 0)).unwrap()));
    send(&wallet, 250_000, 0).unwrap();
    let chain = wallet.chain(first.compute_txid(), |_| true).unwrap();
    let merge = wallet.build_merge(&chain, rate(50), NOTHING, kept(0), None).unwrap();
    assert_eq!(spent(&merge.unsigned_tx), BTreeSet::from_iter(coins));
    assert_eq!((paid(&merge), merge.outputs.len()), (270_000, 4));
    assert_eq!(wallet.balance().spendable_sat, 0, "nothing may build on the originals meanwhile");
    let merge = sent(&wallet, &merge);
    assert_eq!((wallet.fee(&merge).unwrap() / merge.weight()).to_sat_per_vb_floor(), 50);
    assert_eq!(wallet.unconfirmed(), [merge]);
}

#[test]
fn a_merge_outbids_the_originals_and_the_descendants_of_their_payees() {
    let fee = |outbid| {
        let (wallet, _, txids) = chained();
        wallet.build_merge(&txids, rate(4), outbid, kept(0), None).unwrap().fee().unwrap().to_sat()
    };
    // Each original pays 282 sat, and the merge has 203 vB.
    assert_eq!(fee(NOTHING), 3 * 282 + 203);
    assert_eq!(fee(Outbid { fees: Amount::from_sat(9000), ..NOTHING }), 3 * 282 + 9000 + 203);
    assert_eq!(fee(Outbid { feerate: rate(99), ..NOTHING }), 100 * 203);
}

#[test]
fn a_merge_pays_for_each_original_until_one_of_those_confirms() {
    let (wallet, chain, txids) = chained();
    let merge = sent(&wallet, &wallet.build_merge(&txids, rate(50), NOTHING, kept(0), None).unwrap());
    assert_eq!(txids.map(|txid| wallet.substitute(txid, None, |_| true)), [Some(merge.compute_txid()); 3]);
    mine(&wallet, chain[..1].to_vec());
    assert_eq!(wallet.unconfirmed(), chain[1..]);
}

#[test]
fn the_ancestors_of_a_funding_or_of_a_claim_keep_their_txids() {
    let (wallet, _, [first, funding, last]) = chained();
    assert!(wallet.chain(first, |txid| txid != funding).is_err());
    assert_eq!(wallet.chain(last, |txid| txid != funding).unwrap(), [last]);
    assert!(wallet.reserve_for(ClaimId([1; 32]), &[OutPoint::null()].into(), &[wallet.coins()[0].outpoint]));
    assert!(wallet.chain(first, |_| true).is_err());
    assert!(wallet.build_bump(last, rate(50), kept(0), true, None).is_err());
}
