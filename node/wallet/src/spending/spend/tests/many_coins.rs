//! Wallets with many small deposits.

use std::{
    collections::HashSet,
    sync::mpsc,
    time::{Duration, Instant},
};

use holdfast_model::Deposit;

use super::*;
use crate::{Consolidation, Form};

/// All on one address, because deriving one for each takes longer than the test.
fn crowded(kv: &Arc<Memory>, values: impl IntoIterator<Item = u64>) -> Wallet {
    let wallet = open(kv);
    let script = wallet.new_address().script_pubkey();
    mine(&wallet, (0..).zip(values).map(|(salt, sat)| pay(script.clone(), sat, salt)).collect());
    wallet
}

#[test]
fn payments_leave_small_coins_alone_and_cost_what_their_quotes_said() {
    let wallet = crowded(&Arc::default(), [1000; 300].into_iter().chain([100_000_000]));
    // For the second, the small coins are the only confirmed ones.
    for sat in [1_000_000, 50_000] {
        let spend = Spend { feerate: rate(10), ..spend(amount(sat), &[], 0) };
        let quote = wallet.quote(&spend).unwrap();
        let tx = sent(&wallet, &wallet.build_spend(&spend).unwrap());
        assert_eq!((quote.to_sat(), wallet.fee(&tx), tx.vsize()), (1410, Some(quote), 141));
    }
    let all = Spend { feerate: rate(20), ..spend(Pays::Everything(stranger()), &[], 0) };
    assert_eq!(wallet.build_spend(&all).unwrap().inputs.len(), 1, "each of the others costs 1,360 sat");
}

#[test]
fn a_payment_waits_for_the_division_of_the_reserve_rather_than_take_many_small_coins() {
    let wallet = crowded(&Arc::default(), [1000; 300].into_iter().chain([LARGE]));
    assert!(matches!(send(&wallet, 50_000, COIN), Err(WalletError::ReserveUnconfirmed { .. })));
    let division = wallet.build_division(kept(COIN), rate(2), 1).unwrap().unwrap();
    mine(&wallet, vec![sent(&wallet, &division)]);
    assert_eq!(send(&wallet, 50_000, COIN).unwrap().input.len(), 1);
}

#[test]
fn a_bump_that_needs_more_money_adds_one_coin() {
    let wallet = crowded(&Arc::default(), [4000; 100].into_iter().chain([COIN, LARGE]));
    let exact = send(&wallet, COIN - 220, 0).unwrap();
    assert_eq!((exact.input.len(), exact.output.len()), (1, 1));
    let bump = wallet.build_bump(exact.compute_txid(), rate(50), Reserve::default(), true, None).unwrap();
    assert_eq!(bump.psbt().inputs.len(), 2);
}

#[test]
fn a_payment_waits_for_the_change_of_a_replacement_only_if_other_coins_cost_much() {
    for (small, waits) in [(1500, true), (COIN, false)] {
        let wallet = crowded(&Arc::default(), [small; 60].into_iter().chain([LARGE]));
        let original = send(&wallet, 100 * COIN, 0).unwrap().compute_txid();
        let bump = wallet.build_bump(original, rate(10), Reserve::default(), true, None).unwrap();
        let bump = sent(&wallet, bump.psbt());
        match send(&wallet, small * 19 / 2, 0) {
            Err(WalletError::Wasteful { coins: 11, .. }) if waits => {}
            Ok(tx) if !waits => assert_eq!(tx.input.len(), 10),
            other => panic!("{other:?}"),
        }
        mine(&wallet, vec![bump]);
        assert_eq!(send(&wallet, small * 19 / 2, 0).unwrap().input.len(), 1);
    }
}

#[test]
fn the_change_of_a_replacement_is_worth_waiting_for_but_a_deposit_is_not() {
    let (wallet, _) = funded(&[COIN]);
    let original = send(&wallet, 10_000, 0).unwrap().compute_txid();
    let bump = wallet.build_bump(original, rate(10), Reserve::default(), true, None).unwrap();
    let bump = sent(&wallet, bump.psbt());
    wallet.saw_unconfirmed(&pay(wallet.new_address().script_pubkey(), LARGE, 9));
    assert!(wallet.awaits_enough(&send(&wallet, 10_000, 0).unwrap_err()));
    assert!(!wallet.awaits_enough(&send(&wallet, COIN, 0).unwrap_err()));
    mine(&wallet, vec![bump]);
    send(&wallet, 10_000, 0).unwrap();
}

#[test]
fn a_division_that_is_being_signed_is_worth_waiting_for() {
    let (wallet, _) = funded(&[LARGE]);
    wallet.build_division(kept(COIN), rate(2), 1).unwrap().unwrap();
    assert!(wallet.awaits_enough(&send(&wallet, 50_000, COIN).unwrap_err()));
    assert!(!wallet.awaits_enough(&send(&wallet, LARGE, COIN).unwrap_err()));
}

#[test]
fn the_coin_of_a_claim_is_worth_waiting_for() {
    let (wallet, coins) = funded(&[LARGE]);
    assert!(wallet.reserve_for(lightning::chain::ClaimId([1; 32]), &[OutPoint::null()].into(), &coins));
    assert!(wallet.awaits_enough(&send(&wallet, 50_000, COIN).unwrap_err()));
    assert!(!wallet.awaits_enough(&send(&wallet, LARGE, COIN).unwrap_err()));
}

#[test]
fn a_bump_never_gives_the_whole_of_a_payment_to_miners() {
    let (wallet, _) = funded(&[COIN + 2000]);
    let reserve = Reserve { confirmed: Amount::ZERO, ..kept(COIN) };
    let all = wallet.build_spend(&Spend { reserve, ..spend(Pays::Everything(stranger()), &[], 0) }).unwrap();
    let txid = sent(&wallet, &all).compute_txid();
    let bump = |sat_per_vb| wallet.build_bump(txid, rate(sat_per_vb), reserve, true, Some(&stranger()));
    assert!(matches!(bump(15), Err(WalletError::Build(CreateTxError::CoinSelection(_)))));
    assert!(matches!(bump(2), Err(WalletError::Build(CreateTxError::FeeRateTooLow { .. }))));
    assert_eq!(paid(bump(10).unwrap().psbt()), 590);
}

#[test]
fn a_transaction_that_is_too_large_is_refused_until_coins_are_merged() {
    let wallet = crowded(&Arc::default(), [3000; 1650]);
    for pays in [amount(4_400_000), Pays::Everything(stranger())] {
        let refused = wallet.build_spend(&spend(pays, &[], 0));
        assert!(matches!(refused, Err(WalletError::TooLarge { .. })));
    }
    assert_eq!(wallet.balance().spendable_sat, 4_950_000);
    let merge = Consolidation { least: 2, most: 100, spared: 0, feerate: rate(1) };
    sent(&wallet, &wallet.build_consolidation(merge, Reserve::default()).unwrap().unwrap());
    wallet.quote(&spend(amount(4_400_000), &[], 0)).unwrap();
}

#[test]
fn the_coins_of_an_oversized_funding_come_back_for_good() {
    let kv = Arc::default();
    let wallet = crowded(&kv, [3000; 1650]);
    let usual = send(&wallet, 2780, 0).unwrap();
    let mut funding = pay(wallet.own_script(), 4_000_000, 0);
    funding.input =
        wallet.coins().iter().map(|coin| TxIn { previous_output: coin.outpoint, ..TxIn::default() }).collect();
    let funding = sent(&wallet, &Psbt::from_unsigned_tx(funding).unwrap());
    let child = send(&wallet, COIN, 0).unwrap();
    assert_eq!(wallet.forget_oversized(), HashSet::from([funding.compute_txid(), child.compute_txid()]));
    let next = open(&kv);
    assert_eq!((next.balance().spendable_sat, next.unconfirmed()), (1649 * 3000, vec![usual]));
}

#[test]
fn a_consolidation_leaves_the_reserve_the_largest_coins_and_dust() {
    let (wallet, coins) = funded(&[600, 5000, 6000, COIN, 3 * COIN, LARGE]);
    let merge = |least| {
        wallet.build_consolidation(Consolidation { least, most: 500, spared: 1, feerate: rate(5) }, kept(COIN)).unwrap()
    };
    assert!(merge(4).is_none());
    let tx = sent(&wallet, &merge(2).unwrap());
    assert_eq!(spent(&tx), BTreeSet::from([coins[1], coins[2], coins[4]]));
    assert_eq!((tx.output.len(), wallet.balance().pending_sat), (1, 311_000 - 5 * 246));
    assert!(merge(2).is_none());
}

#[test]
fn a_rescan_reports_only_the_deposits_that_were_missed() {
    let (tell, told) = mpsc::channel();
    let tell = move |deposit: Deposit| tell.send(deposit.amount_sat).unwrap();
    let wallet = open(&Arc::default()).with_deposits(1, vec![], Box::new(tell));
    let mut deposits = pay(wallet.new_address().script_pubkey(), 1000, 1);
    let unwatched = wallet.address_of(&wallet.given(100, Form::P2wpkh)).script_pubkey();
    deposits.output.push(TxOut { script_pubkey: unwatched, value: Amount::from_sat(2000) });
    let old = block(wallet.best_block().block_hash, 1, vec![deposits]);
    wallet.block_connected(&old, 1);
    wallet.skip_to([101, 0]);
    for _ in 0..2 {
        (0..=Deposit::WATCHED_BLOCKS).for_each(|_| mine(&wallet, vec![]));
        wallet.scan(&old, 1).unwrap();
    }
    assert_eq!(told.try_iter().collect::<Vec<_>>(), [1000, 1000, 2000, 2000], "each is mined and confirmed once");
    assert_eq!(wallet.balance().confirmed_sat, 3000);
}

#[test]
#[ignore = "a measurement: `make bench-coins`"]
fn the_times_of_a_wallet_with_twenty_thousand_coins() {
    let wallet = crowded(&Arc::default(), (0..20_000u64).map(|number| 1000 + number * 7_654_321 % 5_000_000));
    (0..Deposit::WATCHED_BLOCKS).for_each(|_| mine(&wallet, vec![]));
    let mut times: [Vec<Duration>; 3] = Default::default();
    for number in 1..=21 {
        let mut time = |step: usize, work: &dyn Fn()| {
            let began = Instant::now();
            work();
            times[step].push(began.elapsed());
        };
        let (sat, seen) = (u64::from(number) * 312_345, wallet.history_version());
        let mut block = wallet.unconfirmed();
        block.push(pay(wallet.new_address().script_pubkey(), sat, 20_000 + number));
        // With all that the leader asks the wallet while payments wait.
        time(0, &|| {
            mine(&wallet, block.clone());
            assert_eq!(wallet.history_since(seen).unwrap().transactions.len(), block.len());
            assert!(wallet.unconfirmed_packages().is_empty() && wallet.double_spent().is_empty());
        });
        time(1, &|| assert!(wallet.quote(&spend(amount(sat), &[], 329_400)).is_ok()));
        time(2, &|| assert!(send(&wallet, sat, 329_400).is_ok()));
    }
    for (what, mut times) in
        ["a block with a deposit", "the first quote after it", "a withdrawal"].into_iter().zip(times)
    {
        times.sort();
        println!("{what}: {:.1?} (median), from {:.1?} to {:.1?}", times[10], times[0], times[20]);
    }
}
