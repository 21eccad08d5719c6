//! What the choice of coins costs. The sizes and the rival strategy are worked out here, without the product's code.

use bitcoin::{
    OutPoint, Txid, WPubkeyHash,
    hashes::Hash,
    key::rand::{Rng, SeedableRng, rngs::StdRng},
};
use proptest::{collection::vec, prelude::ProptestConfig, prop_assert, prop_oneof, proptest, test_runner::RngSeed};

use super::*;

fn coin(vout: u32, sat: u64) -> Usable {
    Usable {
        outpoint: OutPoint { txid: Txid::all_zeros(), vout },
        value: Amount::from_sat(sat),
        form: Form::P2wpkh,
        cluster: 0,
    }
}

fn coins(values: &[u64]) -> Vec<Usable> {
    (0..).zip(values).map(|(vout, sat)| coin(vout, *sat)).collect()
}

/// The chosen coins, the fee and the change.
fn choose(coins: &[Usable], sat: u64, sat_per_vb: u64) -> Option<(Vec<Usable>, u64, Option<u64>)> {
    let script_pubkey = ScriptBuf::new_p2wpkh(&WPubkeyHash::all_zeros());
    let payments = [TxOut { script_pubkey, value: Amount::from_sat(sat) }];
    let draft = Draft { payments: &payments, ..Draft::new(FeeRate::from_sat_per_kwu(sat_per_vb * 250)) };
    let plan = draft.choose(coins).ok()?;
    Some((plan.coins, plan.fee.to_sat(), plan.rest.map(Amount::to_sat)))
}

fn vbytes(inputs: usize, outputs: u64) -> u64 {
    11 + 68 * inputs as u64 + 31 * outputs
}

/// Pays from sorted coins, and returns the fee.
fn largest_first(values: &mut Vec<u64>, sat: u64, sat_per_vb: u64) -> Option<u64> {
    let (mut count, mut total) = (0, 0);
    while total < sat + sat_per_vb * vbytes(count, 1) {
        (count, total) = (count + 1, total + values.pop()?);
    }
    let change = (total - sat).saturating_sub(sat_per_vb * vbytes(count, 2));
    if change < 294 {
        return Some(total - sat);
    }
    values.insert(values.partition_point(|value| *value < change), change);
    Some(total - sat - change)
}

#[test]
fn a_second_coin_avoids_change_only_while_that_is_cheaper() {
    for (sat_per_vb, count) in [(10, 2), (100, 1)] {
        let coins = coins(&[30_000, 70_000 + sat_per_vb * vbytes(2, 1), 5_000_000]);
        assert_eq!(choose(&coins, 100_000, sat_per_vb).unwrap().0.len(), count);
    }
}

/// Deposits from 1,000 sat to 0.1 BTC, withdrawals from 10,000 sat to 0.3 BTC, and rates from 1 to 100 sat/vB, each
/// log-uniform. A coin that is left counts with its input at 10 sat/vB.
#[test]
fn a_thousand_withdrawals_from_twenty_thousand_coins_cost_less_than_largest_first() {
    let mut rng = StdRng::seed_from_u64(std::env::var("HOLDFAST_SEED").map_or(1, |seed| seed.parse().unwrap()));
    let mut draw = |least: f64, most: f64| rng.gen_range(least.ln()..most.ln()).exp() as u64;
    let mut theirs: Vec<u64> = (0..20_000).map(|_| draw(1e3, 1e7)).collect();
    theirs.sort_unstable();
    let (mut ours, mut our_fees, mut their_fees) = (coins(&theirs), 0, 0);
    let place = |coins: &[Usable], of: &Usable| {
        coins.binary_search_by_key(&(of.value, of.outpoint), |coin| (coin.value, coin.outpoint))
    };
    for vout in 20_000..21_000 {
        let (sat, sat_per_vb) = (draw(1e4, 3e7), draw(1.0, 101.0));
        their_fees += largest_first(&mut theirs, sat, sat_per_vb).unwrap();
        let (spent, fee, change) = choose(&ours, sat, sat_per_vb).unwrap();
        our_fees += fee;
        for coin in &spent {
            ours.remove(place(&ours, coin).unwrap());
        }
        if let Some(change) = change.map(|sat| coin(vout, sat)) {
            ours.insert(place(&ours, &change).unwrap_err(), change);
        }
    }
    println!("fees and coins left: {our_fees}, {}; largest first: {their_fees}, {}", ours.len(), theirs.len());
    assert!(our_fees + 680 * (ours.len() as u64) < their_fees + 680 * theirs.len() as u64);
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..Default::default() })]

    #[test]
    fn a_choice_pays_its_rate_and_never_wastes_more_than_largest_first(
        mut values in vec(prop_oneof![8 => 294u64..30_000, 1 => 294u64..9_000_000_000], 0..30),
        sat in 294u64..200_000,
        sat_per_vb in 1u64..60,
    ) {
        values.sort_unstable();
        let count = values.len();
        let (ours, theirs) = (choose(&coins(&values), sat, sat_per_vb), largest_first(&mut values, sat, sat_per_vb));
        prop_assert!(ours.is_some() == theirs.is_some());
        let Some(((spent, fee, change), their_fee)) = ours.zip(theirs) else { return Ok(()) };
        let (changes, later) = (u64::from(change.is_some()), 68 * sat_per_vb.min(10));
        prop_assert!(sum(&spent).to_sat() == sat + fee + change.unwrap_or(0));
        prop_assert!(fee >= sat_per_vb * vbytes(spent.len(), 1 + changes));
        prop_assert!(fee + later * ((count - spent.len()) as u64 + changes) <= their_fee + later * values.len() as u64);
    }
}
