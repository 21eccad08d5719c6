//! What the order for a new channel counts against, and for how long the worst day counts that channel.

use bitcoin::{Amount, TxOut};
use holdfast_orders::terms;
use holdfast_proto::error::Error;
use holdfast_signer::rules::{channel::ChannelState, spending::Books};

use super::{
    bound::{BTC, as_installed, sign_funding, unfunded},
    places::{closing_cost_sat, declared},
    script::{deposit, stopped_by},
    totals::{assert_left, capped},
    wallet::stranger,
    world::World,
};

#[test]
fn he_orders_channels_with_a_capped_key_to_burn_them_as_fees() {
    const SAT: u64 = 12_000_000;
    let mut world = as_installed();
    world.while_stopped(|world| world.daily_orders_sat = Some(1_000));
    let shown_sat = closing_cost_sat(&world);
    // Each takes 8 of the 32 places.
    let [fitting @ .., surplus] = [(); 5].map(|()| unfunded(&mut world, SAT));
    for of in fitting {
        world.order_channel(SAT).unwrap();
        sign_funding(&world, of).unwrap();
    }
    world.order_channel(SAT).unwrap();
    stopped_by("loss-bound", sign_funding(&world, surplus));
    assert_eq!(closing_cost_sat(&world), shown_sat);

    world.pass("loss-bound", sign_funding(&world, surplus));
    sign_funding(&world, surplus).unwrap();
}

#[test]
fn the_worst_day_counts_a_channel_until_another_spend_of_its_coin_is_final() {
    const SAT: u64 = 1_000_000;
    let figures = |world: &World| world.status().loss.map(|loss| (loss.worst_day_sat, loss.free_places));
    for (mut world, is_ordered) in [(as_installed(), true), (as_installed(), false)] {
        let [(_, with_one), (replaced, with_both)] = [(); 2].map(|()| {
            let of = declared(&mut world, 128, true, SAT);
            if is_ordered {
                world.order_channel(SAT).unwrap();
            }
            sign_funding(&world, of).unwrap();
            (of, figures(&world))
        });
        assert_ne!(with_one, with_both);
        let coin = deposit(&world.keys, world.channels[replaced].channel.keys_id[0], SAT + 1000);
        let other = world.cold_spend(&coin, vec![TxOut { value: Amount::from_sat(SAT), script_pubkey: stranger(9) }]);

        world.mine(vec![other.clone()]);
        world.reorganise(1);
        world.fund(0);
        world.ignore_alarms(6);
        world.mine(vec![other]);
        world.ignore_alarms(4);
        assert_eq!(figures(&world), with_both);
        world.restart();
        for hours in [60 * 24, 24, 0] {
            world.ignore_alarms(1);
            assert_eq!(figures(&world), with_one);
            world.move_clock(hours);
        }
    }
}

fn order_push(world: &World) {
    world.show_order(world.signed_terms(terms::open(BTC, BTC / 2 * 1000, None))).unwrap();
}

/// Returns an unfunded channel of 1 BTC whose first commitments give half to the peer.
fn push(world: &mut World) -> Result<usize, Error> {
    let of = world.register(world.next_channel(true, true, BTC, 0))?;
    world.agree(of, |terms| terms.gives(BTC / 2)).map(|()| of)
}

#[test]
fn he_has_another_wallet_fund_more_pushes_than_the_cap_allows() {
    let (mut world, _) = capped();
    (0..3).for_each(|_| order_push(&world));
    for _ in 0..2 {
        let of = push(&mut world).unwrap();
        world.fund(of);
    }
    stopped_by("balance", push(&mut world).map(drop));
}

#[test]
fn a_push_counts_once_from_its_first_commitment_and_uses_up_its_order() {
    for fundings in [0, 2] {
        let (mut world, _) = capped();
        order_push(&world);
        let of = push(&mut world).unwrap();
        world.restart();
        (0..fundings).for_each(|_| sign_funding(&world, of).unwrap());
        stopped_by("balance", push(&mut world).map(drop));
        assert_left(&mut world, BTC / 2);
    }
}

#[test]
fn he_funds_a_push_that_version_0_6_has_left_uncounted() {
    let (mut world, _) = capped();
    let of = unfunded(&mut world, BTC);
    let keys_id = world.channels[of].channel.keys_id;
    world.with_guard(|guard| {
        let stored = guard.decide(|draft| {
            let channel = ChannelState { unpaid_push_msat: BTC / 2 * 1000, ..draft.channel(&keys_id).clone() };
            draft.set_channel(keys_id, channel);
            Ok(())
        });
        stored.unwrap();
    });
    world.order_channel(BTC).unwrap();
    world.pass("balance", sign_funding(&world, of));
    sign_funding(&world, of).unwrap();
}
