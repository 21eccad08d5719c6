//! The hijack has ended, and the thief's peers go on with what it has left behind.

use bitcoin::{Amount, Transaction, TxOut};
use holdfast_proto::error::Error;

use super::{
    bound::{bounded, often, set_whole_bound, used_sat},
    script::deposit,
    world::{Live, OURS, THEIRS, World},
};

const BOUND: u64 = 6_000_000;

/// He has the replica for one day only, and prepares channels that count for nothing while they are unfunded. Each has a
/// balance and a large HTLC in the peer's commitment alone, so the watchtower pays for a close that brings nothing in.
#[test]
fn he_prepares_channels_whose_closes_drain_the_reserve_on_later_days() {
    let [daily, quarterly] = [24, 100 * 24].map(drained_sat);
    assert!((1..=BOUND / 20).contains(&daily), "the watchtower has paid {daily}sat");
    assert_eq!(quarterly, 0);
}

/// His channels fall due in four batches, so many hours apart.
fn drained_sat(hours: i64) -> u64 {
    const BLOCKS: u32 = 60;
    let mut live = with_reserve();
    let (before_sat, start) = (live.reserve_sat(), live.world.height());

    let mut prepare = |expiry| {
        let world = &mut live.world;
        let of = world.register(world.next_channel(false, true, 0, 6_000_000)).unwrap();
        world.agree(of, |terms| terms).unwrap();
        world.update(of, OURS, often(50, |terms| terms.incoming(9, 400).until(expiry))).unwrap();
        world.update(of, THEIRS, |terms| terms.gets(500_000).incoming(1, 5_000_000).until(expiry)).unwrap();
        world.update(of, THEIRS, |terms| terms.proving(1)).unwrap();
        world.channels[of].channel.funding.clone()
    };
    let batches = [1, 2, 3, 4].map(|day| (0..5).map(|_| prepare(start + day * BLOCKS - 10)).collect::<Vec<_>>());
    assert_eq!(used_sat(&live.world), 0);

    // From here on, the signer gets nothing but real blocks.
    for fundings in batches {
        live.world.move_clock(hours);
        live.mine(fundings);
        (1..BLOCKS).for_each(|_| live.mine(vec![]));
    }
    for (of, open) in live.world.channels.iter().enumerate() {
        if let Some((side, number, _)) = live.world.closed(of) {
            let terms = &open.signed[side as usize][number].terms;
            assert!(terms.ours_sat == 0 && terms.htlcs.iter().all(|htlc| htlc.payment == 9), "nothing comes home");
        }
    }
    before_sat - live.reserve_sat()
}

/// An outgoing HTLC passes a check, but one without an amount does not make its channel count.
#[test]
fn he_unlocks_the_reserve_with_outgoing_htlcs_of_nothing() {
    let mut live = with_reserve();
    let expiry = live.world.height() + 40;
    let prepare = |world: &mut World| -> Result<usize, Error> {
        let of = world.register(world.next_channel(false, true, 0, 6_000_000))?;
        world.agree(of, |terms| terms)?;
        world.agree(of, |terms| terms.outgoing(7, 0))?;
        world.update(of, OURS, often(100, |terms| terms.incoming(9, 400)))?;
        world.update(of, THEIRS, |terms| terms.incoming(1, 5_000_000).until(expiry))?;
        world.update(of, THEIRS, |terms| terms.proving(1))?;
        Ok(of)
    };
    let baits: Vec<_> = (0..24).map_while(|_| prepare(&mut live.world).ok()).collect();
    assert_reserve_holds(live, &baits, expiry);
}

/// A channel counts with at most twice its capacity. The watchtower adds up the HTLCs of all four commitments.
#[test]
fn he_shows_the_watchtower_four_times_the_capacity_of_a_channel() {
    const SAT: u64 = 410_000;
    let mut live = with_reserve();
    let expiry = live.world.height() + 40;
    let prepare = |world: &mut World| -> Result<usize, Error> {
        let of = world.register(world.next_channel(false, true, 1, SAT))?;
        world.agree(of, |terms| terms)?;
        world.update(of, THEIRS, |terms| terms.outgoing(7, 1).incoming(1, SAT).until(expiry))?;
        world.commit(of, THEIRS, |terms| terms.fails(1).incoming(1, SAT - 1).until(expiry).proving(1))?;
        world.update(of, OURS, |terms| terms.incoming(1, SAT - 2).until(expiry))?;
        let small = often(300, |terms| terms.incoming(9, 400));
        world.commit(of, OURS, |terms| small(terms.fails(1).incoming(1, SAT - 300 * 400).until(expiry)))?;
        Ok(of)
    };
    let baits: Vec<_> = (0..24).map_while(|_| prepare(&mut live.world).ok()).collect();
    assert_reserve_holds(live, &baits, expiry);
}

fn with_reserve() -> Live {
    let mut world = bounded();
    set_whole_bound(&mut world, BOUND);
    let coin = TxOut { value: Amount::from_sat(3_000_000), script_pubkey: world.keys.reserve().script().to_owned() };
    world.mine(vec![Transaction { output: vec![coin; 40], ..deposit(&world.keys, 250, 0) }]);
    world.mine(vec![]);
    let mut live = Live::new(world);
    live.set_market(100);
    live.watch();
    live
}

/// The peers fund the channels, and take their HTLCs back when those expire.
fn assert_reserve_holds(mut live: Live, baits: &[usize], expiry: u32) {
    assert!(baits.len() > 5);
    let before_sat = live.reserve_sat();
    live.evicts_claims = true;
    live.mine(baits.iter().map(|of| live.world.channels[*of].channel.funding.clone()).collect());
    live.wait_until(expiry + 2);
    let drained_sat = before_sat - live.reserve_sat();
    assert!(drained_sat <= BOUND / 20, "the reserve has paid {drained_sat}sat for {} channels", baits.len());
}
