//! Neither our HTLCs nor our rate take a commitment beyond the 500,000 sat that LND allows for its fee and its dust.

use holdfast_gossip::first_hop::{
    close_limits::CloseLimits,
    outbound::{add_htlc, sendable_msat},
};
use lightning::{
    ln::channel_state::{ChannelDetails, InboundHTLCDetails},
    routing::router::{PaymentParameters, RouteParameters},
    types::features::ChannelTypeFeatures,
};

use super::World;

const LARGE_SAT: u64 = 20_000;
const DUST_SAT: u64 = 353;

#[test]
fn the_node_stops_offering_htlcs_below_the_limit() {
    let (_world, real) = World::with_one_channel();
    for sat_per_vb in [1, 25, 100, 200, 250] {
        for (incoming, sat) in [(0, LARGE_SAT), (30, LARGE_SAT), (0, DUST_SAT), (483, DUST_SAT)] {
            let mut channel = channel(&real, sat_per_vb, incoming, sat);
            while channel.pending_outbound_htlcs.len() < 483 && sendable_msat(&channel, &CloseLimits::default()) > 0 {
                add_htlc(&mut channel, sat * 1000);
            }
            let (offered, case) = (channel.pending_outbound_htlcs.len() as u64, (sat_per_vb, incoming, sat));
            // LND counts a dust HTLC with its amount, and any other with the 43 vB of its output.
            let each_sat = if sat == DUST_SAT { sat } else { 43 * u64::from(sat_per_vb) };
            assert!(281 * u64::from(sat_per_vb) + (incoming + offered) * each_sat <= 500_000, "{offered}, {case:?}");
            assert!(incoming > 0 || offered >= if sat_per_vb == 1 { 483 } else { 19 }, "{offered}, {case:?}");
        }
    }
}

#[test]
fn the_parts_of_one_payment_stay_below_the_limit() {
    let (world, real) = World::with_one_channel();
    // At this rate, the limit pays for 51 HTLCs.
    let mut crowded = channel(&real, 200, 40, LARGE_SAT);
    (0..4).for_each(|_| add_htlc(&mut crowded, LARGE_SAT * 1000));
    let payee = PaymentParameters::from_node_id(real.counterparty.node_id, 80).with_max_path_count(32);
    let asked = RouteParameters::from_payment_params_and_value(payee, LARGE_SAT * 1000);
    let route = world.ours.node.payments.sending.accepted.router.route(None, &asked, &[&crowded]).unwrap();
    let parts = route.route_params.unwrap().payment_params.max_path_count;
    assert!((1..=51 - 44).contains(&parts), "{parts}");
}

#[test]
fn a_rise_waits_whole_and_only_for_a_channel_that_it_would_take_beyond_the_limit() {
    let (_world, real) = World::with_one_channel();
    let limits = CloseLimits::default();
    limits.expect_market_rates(200 * 250, 0);
    let next_rate = |channels: &[ChannelDetails]| limits.ceiling(channels).min(200 * 250) / 250;
    let (idle, busy) = (channel(&real, 100, 0, LARGE_SAT), channel(&real, 100, 60, LARGE_SAT));
    assert_eq!(next_rate(&[idle.clone(), channel(&real, 100, 40, LARGE_SAT)]), 200);
    assert_eq!(next_rate(&[idle.clone(), busy.clone()]), 100);
    assert_eq!([&idle, &busy].map(|it| limits.holds_back_rise(it)), [false, true]);
    assert!(limits.is_full(&busy), "it must empty, so that the rise can follow");

    // LDK would lower a channel to a rate that is half of its own, or less.
    let lagging = channel(&real, 40, 128, LARGE_SAT);
    assert!(limits.ceiling(&[channel(&real, 200, 0, LARGE_SAT), lagging]) > 100 * 250);

    let away = ChannelDetails { is_usable: false, ..busy.clone() };
    let theirs = ChannelDetails { is_outbound: false, ..busy.clone() };
    let risen = channel(&real, 200, 60, LARGE_SAT);
    let mut drained = ChannelDetails { outbound_capacity_msat: 1_600_000_000, ..idle.clone() };
    (0..60).for_each(|_| add_htlc(&mut drained, LARGE_SAT * 1000));
    for other in [away, theirs, risen, drained] {
        assert_eq!(next_rate(&[idle.clone(), other]), 200);
    }
}

#[test]
fn the_last_htlc_that_we_offer_leaves_room_for_four_that_cross_it() {
    let (_world, real) = World::with_one_channel();
    for incoming in 40..=51 {
        let mut channel = channel(&real, 200, incoming, LARGE_SAT);
        while sendable_msat(&channel, &CloseLimits::default()) > 0 {
            add_htlc(&mut channel, LARGE_SAT * 1000);
        }
        let offered = channel.pending_outbound_htlcs.len() as u64;
        assert!(offered == 0 || (281 + 43 * (incoming + offered + 4)) * 200 <= 500_000, "{offered} beside {incoming}");
    }
    assert!(sendable_msat(&channel(&real, 1000, 0, LARGE_SAT), &CloseLimits::default()) > 0);
}

#[test]
fn without_anchors_large_dust_and_a_rise_stay_below_the_limit() {
    let (_world, real) = World::with_one_channel();
    let without_anchors = |sat_per_vb, incoming, sat| ChannelDetails {
        channel_type: Some(ChannelTypeFeatures::only_static_remote_key()),
        ..channel(&real, sat_per_vb, incoming, sat)
    };
    let limits = CloseLimits::default();
    // At 400 sat/vB, an HTLC of 64,000 sat is dust, and the commitment has 181 vB.
    let parts = u64::from(limits.most_parts(&without_anchors(400, 0, LARGE_SAT)));
    assert!(parts > 0 && 181 * 400 + parts * 64_000 <= 500_000, "{parts} parts");

    limits.expect_market_rates(0, 100 * 250);
    let next_rate = |channel: ChannelDetails| limits.ceiling_without_anchors(&[channel]).min(100 * 250) / 250;
    assert_eq!(next_rate(without_anchors(10, 60, 100_000)), 100);
    assert_eq!(next_rate(without_anchors(10, 120, 100_000)), 10, "their outputs would cost too much");
    assert_eq!(next_rate(without_anchors(10, 40, 15_000)), 10, "they would become dust");
    assert_eq!(next_rate(channel(&real, 10, 120, 100_000)), 100, "it has anchors");
}

#[test]
fn a_held_rate_takes_no_poorer_channel_beyond_the_limit() {
    let (_world, real) = World::with_one_channel();
    let limits = CloseLimits::default();
    limits.expect_market_rates(200 * 250, 0);
    let busy = channel(&real, 100, 60, LARGE_SAT);
    // Its commitment has 5,613 vB. It cannot pay 200 sat/vB, but it can pay the 561,300 sat that 100 would cost.
    let mut poorer = ChannelDetails { outbound_capacity_msat: 760_000_000, ..channel(&real, 60, 64, 1_000) };
    (0..60).for_each(|_| add_htlc(&mut poorer, 1_000_000));
    assert_eq!(limits.ceiling(&[busy, poorer]), 60 * 250);
}

#[test]
fn the_parts_of_one_payment_leave_room_for_four_that_cross_them() {
    let (_world, real) = World::with_one_channel();
    // At this rate, the limit pays for 51 HTLCs.
    for (incoming, offered) in [(0, 24), (30, 0), (40, 4)] {
        let mut channel = channel(&real, 200, incoming, LARGE_SAT);
        (0..offered).for_each(|_| add_htlc(&mut channel, LARGE_SAT * 1000));
        let parts = u64::from(CloseLimits::default().most_parts(&channel));
        assert_eq!(incoming + offered + parts, 51 - 4, "{offered} beside {incoming}");
    }
}

/// Returns a large channel that we have funded, in which the peer has offered this many HTLCs.
fn channel(real: &ChannelDetails, sat_per_vb: u32, incoming: u64, sat: u64) -> ChannelDetails {
    let htlc = |htlc_id| InboundHTLCDetails {
        htlc_id,
        amount_msat: sat * 1000,
        cltv_expiry: 1000,
        payment_hash: super::retries::hash(),
        state: None,
        is_dust: sat == DUST_SAT,
    };
    ChannelDetails {
        channel_value_satoshis: 100_000_000,
        outbound_capacity_msat: 50_000_000_000,
        next_outbound_htlc_limit_msat: 49_000_000_000,
        feerate_sat_per_1000_weight: Some(sat_per_vb * 250),
        pending_inbound_htlcs: (0..incoming).map(htlc).collect(),
        ..real.clone()
    }
}
