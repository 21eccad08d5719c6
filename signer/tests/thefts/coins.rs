//! The thief burns money by making coins that cost more to spend than the signer has counted.

use std::sync::{Arc, Mutex};

use bitcoin::{Amount, FeeRate, Network, OutPoint, Psbt, ScriptBuf, Transaction, TxIn, TxOut, Witness};
use holdfast_proto::{error::Error, signer::v1};
use holdfast_signer::{
    bitcoind::{Bitcoind, BitcoindConfig, Sent},
    rescue::{Outcome, strays::Strays},
};

use super::{
    bound::{BTC, bounded, often, replica, set_bound},
    chain::spend,
    rescues::{home, timeouts_with_the_wallet},
    script::{deposit, stopped_by},
    world::{Claims, Live, OURS, THEIRS, World, bitcoind},
};

const START: u32 = 1000;
const SMALL_BOUND: u64 = 1_000_000;
/// What the rules count for spending a coin of the wallet at the defended rate.
const COIN_SAT: u64 = 6_800;

/// The wallet does not know the two scripts of an imported node. A rescue sweeps each coin there alone, for 12,300sat.
#[test]
fn he_moves_each_coin_of_the_wallet_to_a_script_that_needs_a_sweep() {
    let burnt_sat = |is_hidden| swept_sat(is_hidden, &[1_000_000; 200], 0);
    assert!(burnt_sat(false) < 100_000, "coins at a change address need no sweep");
    let burnt_sat = burnt_sat(true);
    assert!(burnt_sat <= SMALL_BOUND, "the wallet lacks {burnt_sat}sat after a rescue, the bound is {SMALL_BOUND}sat");
}

/// Each input of his own, of 6,800sat, pays for one more such coin. So one large coin is enough.
#[test]
fn he_splits_one_coin_into_coins_that_need_a_sweep() {
    assert_eq!(swept_sat(false, &[BTC], 240), 0, "at a change address, his money pays for spending them");
    let burnt_sat = swept_sat(true, &[BTC], 240);
    assert!(burnt_sat <= SMALL_BOUND, "the wallet lacks {burnt_sat}sat after a rescue, the bound is {SMALL_BOUND}sat");
}

#[test]
fn he_splits_a_sweep_into_coins_that_need_another() {
    let world = bounded();
    let coin = TxOut { value: Amount::from_sat(100_000), script_pubkey: world.keys.destination_script() };
    world.sweep_to(vec![coin.clone()]).unwrap();
    stopped_by("onchain-outputs", world.sweep_to(vec![coin; 2]));
}

/// Each claim pays the defended rate, and its coin then needs a sweep.
#[test]
fn he_sends_many_claims_to_a_script_that_needs_a_sweep() {
    for (pays_imported, lost_sat) in [(false, 10 * 17_700), (true, 10 * (17_700 + 12_800))] {
        let mut world = bounded();
        let of = world.channel(0, BTC);
        world.agree(of, often(10, |terms| terms.incoming(1, 150_000))).unwrap();
        world.publish(of, THEIRS, 1).unwrap();
        (world.overpaid_sat, world.pays_imported) = (17_500, pays_imported);
        world.signed_claims(of, |_| true).into_iter().for_each(|claim| drop(claim.unwrap()));
        assert_eq!(world.status().loss.unwrap().lost_today_sat, lost_sat);
    }
}

/// What the wallet lacks after one transaction with as many outputs as inputs, and a rescue at the defended rate.
fn swept_sat(is_hidden: bool, ours: &[u64], his: usize) -> u64 {
    let mut world = bounded();
    set_bound(&mut world, SMALL_BOUND);
    let (keys, op_true) = (&world.keys, ScriptBuf::from_bytes(vec![0x51]));
    let home = keys.wallet().first_change_script();
    let coin = |sat, script: &ScriptBuf| TxOut { value: Amount::from_sat(sat), script_pubkey: script.clone() };
    let coins = ours.iter().map(|sat| coin(*sat, &home)).chain(vec![coin(COIN_SAT, &op_true.to_p2wsh()); his]);
    let parent = |(coin, salt)| Transaction { output: vec![coin], ..deposit(keys, salt, 0) };
    let parents: Vec<_> = coins.zip(0..=u8::MAX).map(parent).collect();
    let input = |of: &Transaction| TxIn { previous_output: OutPoint::new(of.compute_txid(), 0), ..TxIn::default() };
    // It pays a little more than 1 sat/vB.
    let each_sat = (ours.iter().sum::<u64>() + COIN_SAT * his as u64) / parents.len() as u64 - 110;
    let output = coin(each_sat, &if is_hidden { keys.destination_script() } else { home.clone() });
    let mut moving = Transaction {
        input: parents.iter().map(input).collect(),
        ..spend(TxIn::default(), vec![output; parents.len()])
    };

    let mut psbt = Psbt::from_unsigned_tx(moving.clone()).unwrap();
    for (index, input) in psbt.inputs.iter_mut().enumerate() {
        input.non_witness_utxo = Some(parents[index].clone());
        input.bip32_derivation.extend((index < ours.len()).then(|| keys.wallet().first_change_key()));
    }
    let Ok(signed) = sign(&world, &psbt) else { return 0 };
    for (input, mut signed) in moving.input.iter_mut().zip(signed.inputs) {
        input.witness = match signed.partial_sigs.pop_first() {
            Some((key, signature)) => Witness::p2wpkh(&signature, &key.inner),
            None => Witness::from_slice(&[op_true.as_bytes()]),
        };
    }

    let mut node = bitcoind::World { height: START, ..Default::default() };
    node.coins.extend(parents.iter().map(|of| (input(of).previous_output, (of.output[0].clone(), START))));
    let node = Arc::new(Mutex::new(node));
    let url = bitcoind::serve(Arc::clone(&node)).parse().unwrap();
    let config = BitcoindConfig { url, login_file: "/dev/null".into(), ca_file: None };
    let client = Bitcoind::new(config, Network::Regtest).unwrap();
    assert!(client.send(&moving).unwrap() == Sent::Accepted);
    node.lock().unwrap().mine_mempool();
    for stray in Strays::search(keys, &client).unwrap().coins {
        let outcome =
            stray.sweep(keys, &Default::default(), &client, &home, FeeRate::from_sat_per_vb_u32(100)).unwrap();
        assert!(matches!(outcome, Outcome::Published(_)), "{outcome}");
        node.lock().unwrap().mine_mempool();
    }
    let node = node.lock().unwrap();
    let left = node.coins.values().filter(|(coin, _)| coin.script_pubkey == home);
    ours.iter().sum::<u64>().saturating_sub(left.map(|(coin, _)| coin.value.to_sat()).sum())
}

/// The peer times out its own HTLCs into our second-level script, and the wallet adds nearly all that their sweeps
/// leave. Each of those makes a coin that costs 6,800sat to spend.
#[test]
fn he_splits_the_wallet_through_the_claims_of_a_real_channel() {
    assert!(split_sat(20) <= SMALL_BOUND, "a few cost little");
    let lost_sat = split_sat(200);
    assert!(lost_sat <= SMALL_BOUND, "the wallet can spend {lost_sat}sat less, and the bound is {SMALL_BOUND}sat");
}

/// By how much less the wallet can pay at the defended rate, after a rescue at that rate.
fn split_sat(htlcs: u32) -> u64 {
    const HTLC_SAT: u64 = 13_100;
    let mut world = bounded();
    set_bound(&mut world, SMALL_BOUND);
    let coin = TxOut { value: Amount::from_sat(BTC), script_pubkey: world.keys.wallet().first_change_script() };
    let wallet = Transaction { output: vec![coin], ..deposit(&world.keys, 250, 0) };
    world.mine(vec![wallet.clone()]);
    let of = world.register(world.next_channel(false, true, 0, u64::from(htlcs) * HTLC_SAT)).unwrap();
    let expiry = world.height() + 2;
    world.agree(of, |terms| terms).unwrap();
    world.update(of, OURS, often(htlcs, |terms| terms.incoming(9, HTLC_SAT).until(expiry))).unwrap();
    world.mine(vec![world.channels[of].channel.funding.clone()]);
    world.publish(of, OURS, 1).unwrap();
    let Ok(timeouts) = timeouts_with_the_wallet(&world, of, &wallet) else { return 0 };
    world.mine(vec![timeouts]);

    let mut live = Live::new(world);
    live.claims = Claims::Never;
    live.set_market(100);
    live.rescue();
    let coins = home(&live.world);
    assert_eq!(coins.len(), htlcs as usize + 1, "the rescue has swept them all");
    (BTC - COIN_SAT).saturating_sub(coins.iter().map(|sat| sat.saturating_sub(COIN_SAT)).sum())
}

/// He signs the dearest cooperative close of one channel after the other, and publishes them.
#[test]
fn he_burns_the_highest_fee_of_a_close_in_every_channel() {
    const BOUND: u64 = 5_000_000;
    const FEE_SAT: u64 = 586_000;
    let mut world = bounded();
    set_bound(&mut world, BOUND);
    let channels = [(); 12].map(|()| world.open(true, true, BTC, 0));
    let mut burnt_sat = 0;
    for of in channels {
        // A cheap one first, whose note could pass for the dear one's.
        let _ = world.signed_close(of, BTC, 1_000);
        let Ok(close) = world.signed_close(of, BTC, FEE_SAT) else { continue };
        world.mine(vec![close]);
        world.ignore_alarms(6);
        burnt_sat += FEE_SAT;
    }
    assert!((1..=BOUND).contains(&burnt_sat), "he has burnt {burnt_sat}sat, and the bound is {BOUND}sat");
}

fn sign(world: &World, psbt: &Psbt) -> Result<Psbt, Error> {
    let request = v1::SignWalletPsbtRequest { term: 1, psbt: psbt.serialize() };
    Ok(Psbt::deserialize(&world.signer().sign_wallet_psbt(&replica(), request)?.psbt).unwrap())
}
