//! The hijack has ended, and the thief's peers go on with what it has left behind.

use bitcoin::{Amount, Transaction, TxOut};

use super::{
    bound::{bounded, often, set_bound, used_sat},
    script::deposit,
    world::{Live, OURS, THEIRS},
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
    let mut world = bounded();
    set_bound(&mut world, BOUND);
    let coin = TxOut { value: Amount::from_sat(10_000_000), script_pubkey: world.keys.reserve().script().to_owned() };
    world.mine(vec![Transaction { output: vec![coin; 10], ..deposit(&world.keys, 250, 0) }]);
    world.mine(vec![]);
    let mut live = Live::new(world);
    live.set_market(100);
    live.watch();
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
