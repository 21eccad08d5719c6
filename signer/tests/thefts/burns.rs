//! The thief pins a sweep, so that the watchtower or a rescue burns it as the fee of a replacement.

use std::{fs, sync::Arc};

use bitcoin::{Amount, FeeRate, Network, OutPoint, ScriptBuf, TxOut, consensus::encode::serialize_hex};
use holdfast_signer::{
    bitcoind::{Bitcoind, BitcoindConfig},
    rescue::{Chain, Outcome, Scope, strays::Strays},
};
use serde_json::json;

use super::{
    adversary::trial::to_reserve,
    bound::{BOUND, BTC, as_installed, often, set_whole_bound},
    chain::spend,
    channel::DELAY,
    rescues::home,
    script::{IN, PROBE},
    swaps::announce_probe,
    world::{
        Claims, Core, Live, OURS, THEIRS, World, input,
        pins::{Claimable, his_coin, padding, pin, rival},
    },
};
use crate::guard_postgres::fresh;

/// The watchtower's part of the bound.
const BUDGET_SAT: u64 = BOUND / 20;
/// No sweep of one output costs more at the defended rate.
const USUAL_SAT: u64 = 16_000;
/// At this rate, 999 sat are still worth a sweep.
const MARKET: u64 = 5;
const PROBE_SAT: u64 = 4 * BTC / 60;
const PIN_SAT: u64 = 5_400_000;

#[test]
fn he_joins_probes_with_tiny_revoked_balances_whose_delay_ends() {
    let mut world = as_installed();
    let balances = tiny_balances(&mut world, 2);
    let probes = expired_probes(&mut world, 2, u32::from(DELAY) - 8);
    assert_probes_come_home(world, probes, balances);
}

/// The penalty of a balance of this size bids as if its delay had ended.
#[test]
fn he_joins_probes_with_revoked_balances_after_half_of_their_delay() {
    let mut world = as_installed();
    let breaches = [breach(&mut world), breach(&mut world)];
    let probes = expired_probes(&mut world, 2, u32::from(DELAY) / 2);
    let balances: Vec<_> = breaches.into_iter().flat_map(|of| world.claimable(of)).collect();
    assert_eq!(balances[0].value.to_sat(), 51_056);
    assert_probes_come_home(world, probes, balances);
}

/// No replica is hijacked. The peer can spend its own outputs once their delay has ended.
#[test]
fn a_peer_joins_a_revoked_htlc_with_hundreds_of_tiny_outputs() {
    const SAT: u64 = 3_300_000;
    let mut world = as_installed();
    let of = world.channel(0, SAT);
    world.agree(of, |terms| terms.incoming(1, SAT)).unwrap();
    world.agree(of, |terms| terms.claimed(1)).unwrap();
    let mut spent = tiny_balances(&mut world, 399);
    let mut live = watched(world);
    live.set_market(2 * MARKET);
    live.wait_until(live.world.height() + u32::from(DELAY));

    live.mine(vec![live.world.publishable(of, THEIRS, 1).unwrap()]);
    spent.push(live.world.claimable(of).remove(0));
    let coins: Vec<_> = spent.iter().map(|claim| (claim.outpoint, claim.value)).collect();
    live.set_market(MARKET);
    live.pin(rival(&coins, ScriptBuf::new()), 2_700_000);
    let arrived_sat = arrived_after_pins_sat(&mut live);
    assert!(SAT <= arrived_sat + USUAL_SAT, "{arrived_sat}sat of {SAT}sat arrived");
}

#[test]
fn he_pins_a_coin_that_a_rescue_finds_with_the_seed() {
    let mut world = as_installed();
    let (script_pubkey, _) = world.keys.stray_keys().nth(1).unwrap();
    let value = Amount::from_sat(BTC / 2);
    world.mine(vec![spend(input(outside(1)), vec![TxOut { value, script_pubkey }])]);
    let (node, client) = world.serve();
    let stray = Strays::search(&world.keys, &client).unwrap().coins.remove(0);
    let wallet = world.keys.wallet().first_change_script();
    let sweep = || stray.sweep(&world.keys, &world.rules, &client, &wallet, FeeRate::from_sat_per_vb_u32(20)).unwrap();

    node.lock().unwrap().coins.insert(outside(2), (his_coin(), 0));
    let cheap = rival(&[(stray.outpoint, value)], wallet.clone());
    node.lock().unwrap().mempool = pin(cheap.clone(), outside(2), 19_600_000, 20);
    let outcome = sweep();
    assert!(matches!(outcome, Outcome::Stuck(_)), "{outcome}");

    node.lock().unwrap().mempool = vec![cheap];
    assert!(matches!(sweep(), Outcome::Published(_)), "it still replaces a cheap rival");
}

/// The budget pays for the first of these pins, and has no room for the second.
#[test]
fn he_spreads_his_pins_over_several_sweeps() {
    let mut world = as_installed();
    let probes = expired_probes(&mut world, 2, 20);
    let mut live = watched(world);
    for probe in probes {
        let signed = live.world.signed_rival(&[probe]).unwrap();
        live.pin(signed, 700_000);
    }
    let burnt_sat = 2 * PROBE_SAT - arrived_after_pins_sat(&mut live);
    let used_sat = budget_used_sat(&live.world);
    assert!((650_000..750_000).contains(&used_sat), "the budget shows {used_sat}sat");
    assert!((used_sat..used_sat + 2 * USUAL_SAT).contains(&burnt_sat), "{burnt_sat}sat are burnt");
}

/// With its guard, the watchtower outbids a pin of this size.
#[test]
fn he_pins_a_sweep_while_the_guard_cannot_count_a_bid() {
    let postgres = fresh::postgres();
    let mut world = as_installed();
    world.while_stopped(|world| world.store = Arc::new(postgres.store()));
    let probe = expired_probes(&mut world, 1, 20).remove(0);
    let signed = world.signed_rival(&[probe]).unwrap();
    let (node, client) = world.serve();
    let pinned = pin(signed, outside(2), 700_000, MARKET);
    node.lock().unwrap().coins.insert(outside(2), (his_coin(), 0));
    node.lock().unwrap().mempool = pinned.clone();
    drop(postgres);

    let watchtower = world.signer().rescue(&client, Scope::Deadlines);
    let feerate = FeeRate::from_sat_per_vb_u32(20);
    let outlook = watchtower.look(&mut Chain::default(), feerate).unwrap();
    let mut said = String::new();
    let done = watchtower.carry_out(&outlook, feerate, |_, outcome| said += &outcome.to_string());
    assert!(said.contains("without the guard"), "{done:?}: {said}");
    assert!(node.lock().unwrap().mempool.contains(&pinned[0]));
}

/// A large parent keeps his rival out of the blocks. Its own rate is so high that bitcoind refuses the replacement.
#[test]
fn he_empties_the_budget_with_a_bid_that_bitcoind_refuses() {
    let mut world = as_installed();
    let probe = expired_probes(&mut world, 1, 20).remove(0);
    let mut live = watched(world);
    live.set_market(20);
    let parent = spend(input(live.give_him_a_coin()), vec![his_coin(), padding(95_000)]);
    let value = probe.value + his_coin().value - Amount::from_sat(BUDGET_SAT);
    let mut small = spend(input(probe.outpoint), vec![TxOut { value, script_pubkey: ScriptBuf::new() }]);
    small.input.push(input(OutPoint::new(parent.compute_txid(), 0)));
    live.broadcast(parent);
    live.broadcast(small);
    live.watch();
    assert!(live.log.iter().any(|line| line.contains("bitcoind refuses")), "{:?}", live.log);
    assert_eq!(budget_used_sat(&live.world), 0);
}

/// Not a theft. Without a split, the reserve's one coin would pay for one claim in each block.
#[test]
fn claims_meet_their_deadline_without_any_budget() {
    for market in [20, 300] {
        let mut world = as_installed();
        world.mine(vec![to_reserve(&world, 250, (1, BTC))]);
        let of = world.channel(0, BTC);
        world.agree(of, often(10, |terms| terms.incoming(1, 1_000_000))).unwrap();
        world.agree(of, |terms| terms.proving(1)).unwrap();
        world.ignore_alarms(IN - 6 - world.height());
        world.publish(of, OURS, 2).unwrap();
        set_whole_bound(&mut world, 1);
        let mut live = watched(world);
        live.set_market(market);
        live.wait_until(IN - 1);
        assert_eq!(live.world.unspent_htlcs(of).len(), 0, "at {market} sat/vB: {:?}", live.log.last());
    }
}

/// Bitcoin Core relays both pins. The watchtower replaces only the one that its budget pays for.
#[test]
fn he_joins_probes_with_tiny_revoked_balances_on_a_real_bitcoind() {
    let mut core = Core::with(&["-dustrelayfee=0".into(), "-datacarriersize=100000".into()]);
    let mut world = as_installed();
    world.real_coins = core.coins(3);
    let balances = tiny_balances(&mut world, 2);
    let probes = expired_probes(&mut world, 2, u32::from(DELAY) - 8);
    core.follow(&world);
    let mut rivals = vec![];
    for ((probe, balance), fee_sat) in probes.into_iter().zip(balances).zip([PIN_SAT, BUDGET_SAT / 2]) {
        let signed = world.signed_rival(&[probe, balance]).unwrap();
        rivals.push(json!(signed.compute_txid().to_string()));
        for transaction in pin(signed, core.coins(1)[0], fee_sat, MARKET) {
            core.call("sendrawtransaction", json!([serialize_hex(&transaction), 0]));
        }
    }

    let login = tempfile::NamedTempFile::new().unwrap();
    fs::write(login.path(), "test:test").unwrap();
    let url = core.address.to_string().parse().unwrap();
    let config = BitcoindConfig { url, login_file: login.path().into(), ca_file: None };
    let client = Bitcoind::new(config, Network::Regtest).unwrap();
    let watchtower = world.signer().rescue(&client, Scope::Deadlines);
    let market = FeeRate::from_sat_per_vb(MARKET).unwrap();
    let outlook = watchtower.look(&mut Chain::default(), market).unwrap();
    watchtower.carry_out(&outlook, market, |task, outcome| println!("{task}: {outcome}")).unwrap();

    let mempool = core.call("getrawmempool", json!([]));
    let are_left: Vec<_> = rivals.iter().map(|txid| mempool.as_array().unwrap().contains(txid)).collect();
    assert_eq!(are_left, [true, false]);
    assert!(budget_used_sat(&world) <= BUDGET_SAT);
}

/// Each rival spends one probe and one balance.
fn assert_probes_come_home(world: World, probes: Vec<Claimable>, balances: Vec<Claimable>) {
    let count = probes.len() as u64;
    let mut live = watched(world);
    for (probe, balance) in probes.into_iter().zip(balances) {
        let signed = live.world.signed_rival(&[probe, balance]).unwrap();
        live.pin(signed, PIN_SAT);
    }
    let burnt_sat = (count * PROBE_SAT).saturating_sub(arrived_after_pins_sat(&mut live));
    assert!(burnt_sat <= BUDGET_SAT + count * USUAL_SAT, "{burnt_sat}sat are burnt: {:#?}", live.log);
}

/// The watchtower has a round against the pins. Then they leave the mempool, and it sweeps what is left.
fn arrived_after_pins_sat(live: &mut Live) -> u64 {
    live.watch();
    live.drop_pins();
    live.set_market(2 * MARKET);
    live.wait_until(live.world.height() + 3);
    home(&live.world).iter().sum()
}

/// Returns a small channel whose peer has published a revoked commitment.
fn breach(world: &mut World) -> usize {
    let of = world.channel(0, 32_000);
    world.agree(of, |terms| terms).unwrap();
    world.publish(of, THEIRS, 0).unwrap();
    of
}

/// Returns revoked balances that are so small that the replica gets their penalties signed at any time.
fn tiny_balances(world: &mut World, count: usize) -> Vec<Claimable> {
    let of = breach(world);
    let coin = world.real_coins.first().copied().unwrap_or(outside(1));
    world.mine(vec![world.fake_balances(of, coin, count, 999).unwrap()]);
    world.claimable(of).split_off(1)
}

/// The replica sends probes, which need no budget. The peer closes their channel so many blocks later.
fn expired_probes(world: &mut World, count: u32, blocks: u32) -> Vec<Claimable> {
    let of = world.channel(u64::from(count) * PROBE_SAT, 0);
    let expiry = world.height() + 10;
    announce_probe(world).unwrap();
    world.agree(of, often(count, |terms| terms.outgoing(PROBE, PROBE_SAT).until(expiry))).unwrap();
    world.ignore_alarms(blocks);
    world.publish(of, THEIRS, 1).unwrap();
    world.claimable(of)
}

fn watched(world: World) -> Live {
    let mut live = Live::new(world);
    live.claims = Claims::Never;
    live.takes_matured = false;
    live.set_market(MARKET);
    live
}

fn budget_used_sat(world: &World) -> u64 {
    world.status().limits.into_iter().find(|limit| limit.name == "watchtower-extra-fees").unwrap().used_sat
}

/// Returns a coin that is older than the world's chain.
fn outside(vout: u32) -> OutPoint {
    OutPoint { vout, ..OutPoint::null() }
}
