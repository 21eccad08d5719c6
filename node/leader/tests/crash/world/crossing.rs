//! What a channel that we have funded sends at most, so that it survives HTLCs that cross on the wire.

use std::time::Duration;

use holdfast_chain::FeeReports;
use holdfast_gossip::{
    first_hop::{
        close_limits::CloseLimits,
        outbound::{is_funder_drained, sendable_msat},
    },
    scid,
};
use holdfast_model::PaymentStatus::{Failed, Pending, Succeeded};
use holdfast_proto::{
    node::{duration, signed, v1},
    signer::v1::{Payment as Ordered, order::What},
};
use holdfast_routing::Obstacle;
use lightning::{
    ln::channel_state::ChannelDetails,
    routing::router::{PaymentParameters, RouteParameters},
};

use super::{ENDS, OURS, World, retries::hash};

#[test]
fn ten_deposits_can_cross_the_largest_payment() {
    let (mut world, channel) = World::with_one_channel();
    // While the peer waits for our revocation, it collects its HTLCs, and then sends them in one commitment.
    world.pay_to(OURS, ENDS[0], 1_000_000, 1, true);
    world.commit_and_fetch();
    while !world.links[0].to_end.is_empty() {
        world.deliver_one();
    }
    (0..10).for_each(|_| world.pay_to(ENDS[0], OURS, 5_000_000, 1, true));
    while !world.links[0].to_ours.is_empty() {
        world.deliver_one();
    }
    world.commit_and_fetch();

    let most_msat = world.largest_quote(&channel);
    assert_eq!(world.keysend_through(&channel, most_msat), Some(Pending));
    world.commit_and_fetch();
    let ours = world.channel(&channel);
    let offered = ours.pending_outbound_htlcs.iter().filter(|htlc| htlc.htlc_id.is_some()).count();
    assert_eq!((offered, ours.pending_inbound_htlcs.len()), (2, 0), "they must cross");
    world.quiesce();
    assert_eq!(world.violations, []);
    assert_eq!(world.status(), Some(Succeeded));
    assert_eq!(world.payments.iter().filter(|it| it.receiver == OURS && it.sent.is_some()).count(), 10);
}

#[test]
fn the_balance_a_payment_and_a_chosen_route_have_the_limit_of_a_quote() {
    let (mut world, channel) = World::with_one_channel();
    let quoted_msat: u64 = world.ours.channels().iter().map(|it| world.largest_quote(it)).sum();
    let node = world.ours.node.clone();
    assert_eq!(world.call(async move { node.balance() }).lightning_outbound_msat, signed(quoted_msat));

    let too_much_msat = world.largest_quote(&channel) + 1;
    assert!(too_much_msat < channel.next_outbound_htlc_limit_msat, "LDK would send it");
    assert_eq!(world.keysend_through(&channel, too_much_msat), Some(Failed));
    for (amount_msat, htlcs) in [(too_much_msat, 0), (too_much_msat - 1, 1)] {
        world.send_along(&channel, amount_msat);
        assert_eq!(world.htlcs(), htlcs, "{amount_msat} msat");
    }
}

#[test]
fn forwards_together_leave_what_a_payment_leaves() {
    const FORWARD_MSAT: u64 = 500_000;
    let (mut world, channel) = World::with_one_channel();
    let most_msat = world.largest_quote(&channel);
    world.keysend_through(&channel, most_msat - FORWARD_MSAT);
    world.quiesce();
    assert_eq!(world.status(), Some(Succeeded));

    world.avoided.clear();
    (0..2).for_each(|_| world.pay_to(ENDS[1], ENDS[0], FORWARD_MSAT, 1, true));
    world.quiesce();
    let arrived = world.payments[1..].iter().filter(|it| it.claimed).count();
    assert_eq!((world.payments.len(), arrived, world.largest_quote(&channel)), (3, 1, 0));
    assert_eq!(world.violations, []);
}

#[test]
fn a_payment_that_lacks_a_slot_says_so_and_waits() {
    let (mut world, channel) = World::with_one_channel();
    world.peers_hold = true;
    (0..23).for_each(|_| world.pay_to(OURS, ENDS[0], 1_000_000, 1, true));
    world.quiesce();
    let explanation = world.quote(&channel, 1_000_000).explanation;
    assert!(explanation.contains("already carry as many payments"), "{explanation}");
    assert_eq!(world.keysend_through(&channel, 1_000_000), Some(Pending));
    assert_eq!((world.drive(), world.htlcs()), (Some(Pending), 23));
}

#[test]
fn a_search_names_a_funder_that_has_spent_all_and_raised_its_rate() {
    let mut world = World::with_payee();
    let theirs = world.channels_of(ENDS[0]).into_iter().find(|it| it.is_outbound).unwrap();
    world.avoided = world.channels.keys().copied().filter(|id| *id != theirs.channel_id.0).collect();
    world.pay_to(ENDS[0], OURS, theirs.next_outbound_htlc_limit_msat, 1, true);
    world.quiesce();
    assert_eq!(world.ours.node.channels.with_drained_funder(), [""; 0]);

    // Unlike Core Lightning, an LDK peer does not raise a rate that leaves it no room for an HTLC.
    let paid = world.channel(&theirs);
    let risen = ChannelDetails {
        feerate_sat_per_1000_weight: paid.feerate_sat_per_1000_weight.map(|rate| rate * 5 / 4),
        next_outbound_htlc_limit_msat: 353_999,
        ..paid
    };
    assert!(is_funder_drained(&risen));
    let payee = PaymentParameters::from_node_id(world.peers[0].id, 80);
    let router = &world.ours.node.payments.sending.accepted.router;
    let obstacle = |msat| {
        router.route(None, &RouteParameters::from_payment_params_and_value(payee.clone(), msat), &[&risen]).err()
    };
    assert_eq!(obstacle(100_000_000), Some(Obstacle::FunderDrained));
    assert_eq!(obstacle(100_000_000_000), Some(Obstacle::Balance { sendable_msat: 353_999 }));
    assert_eq!(obstacle(300_000), None);
}

#[test]
fn a_small_channel_can_still_send_in_a_spike() {
    let (_world, channel) = World::with_one_channel();
    // At 100 sat/vB, LDK keeps 36,700 sat of such a channel with anchors.
    let small = ChannelDetails {
        channel_value_satoshis: 100_000,
        feerate_sat_per_1000_weight: Some(25_000),
        outbound_capacity_msat: 98_340_000,
        next_outbound_htlc_limit_msat: 61_640_000,
        ..channel
    };
    assert_eq!(sendable_msat(&small, &CloseLimits::default()), 51_640_000);
}

/// LDK would force-close the channel as soon as it has to name the fee.
#[test]
fn a_drained_channel_begins_no_close_that_it_cannot_pay_for() {
    let (mut world, channel) = World::with_one_channel();
    let most_msat = world.largest_quote(&channel);
    world.keysend_through(&channel, most_msat);
    world.quiesce();
    assert_eq!(world.status(), Some(Succeeded));

    world.around.fees.update(&FeeReports { floor: vec![900 * 250], ..FeeReports::default() });
    let node = world.ours.node.clone();
    let request = v1::CloseChannelRequest { channel_id: channel.channel_id.to_string(), ..Default::default() };
    let refusal = world.call(async move { node.channels.close(request).await }).unwrap_err();
    assert!(refusal.to_string().contains("wait for lower fees"), "{refusal}");
    world.quiesce();
    assert!(world.channel(&channel).is_usable);
}

impl World {
    /// The harness's payments use only the channel that we have funded with the first peer.
    pub(super) fn with_one_channel() -> (Self, ChannelDetails) {
        let mut world = Self::with_payee();
        let channels = world.ours.manager.list_channels_with_counterparty(&world.peers[0].id);
        let channel = channels.into_iter().find(|it| it.is_outbound).unwrap();
        assert!(channel.channel_type.as_ref().unwrap().supports_anchors_zero_fee_htlc_tx());
        world.avoided = world.channels.keys().copied().filter(|id| *id != channel.channel_id.0).collect();
        (world, channel)
    }

    fn commit_and_fetch(&mut self) {
        for _ in 0..2 {
            self.commit_all();
            self.our_events();
            self.fetch_our_messages();
        }
    }

    fn channel(&self, known: &ChannelDetails) -> ChannelDetails {
        self.ours.channels().into_iter().find(|it| it.channel_id == known.channel_id).unwrap()
    }

    fn quote(&self, channel: &ChannelDetails, amount_msat: u64) -> v1::PlanRouteResponse {
        let request = v1::PlanRouteRequest {
            node_id: channel.counterparty.node_id.to_string(),
            amount_msat: signed(amount_msat),
            final_cltv_delta: 80,
            route: Some(only(channel)),
            ..Default::default()
        };
        self.ours.node.payments.sending.plan_route(&request).unwrap()
    }

    fn largest_quote(&self, channel: &ChannelDetails) -> u64 {
        let (mut fits, mut too_much) = (0u64, channel.channel_value_satoshis * 1000);
        while fits + 1 < too_much {
            let middle = fits.midpoint(too_much);
            match self.quote(channel, middle).route {
                Some(_) => fits = middle,
                None => too_much = middle,
            }
        }
        fits
    }

    /// Returns the payment's committed status.
    fn keysend_through(&mut self, channel: &ChannelDetails, amount_msat: u64) -> Option<holdfast_model::PaymentStatus> {
        self.payments[0].amount_msat = amount_msat;
        self.order_payment();
        let request = v1::SendKeysendRequest {
            amount_msat: signed(amount_msat),
            route: Some(only(channel)),
            ..self.request("through")
        };
        self.keysend(request).1
    }

    fn send_along(&mut self, channel: &ChannelDetails, amount_msat: u64) {
        self.ours.keys.order(What::Payment(Ordered { payment_hash: hash().0.to_vec(), amount_msat }));
        let hop = v1::ExactHop {
            node_id: channel.counterparty.node_id.to_string(),
            short_channel_id: scid::format(channel.short_channel_id.unwrap()),
            amount_msat: signed(amount_msat),
            expiry_height: (self.ours.manager.current_best_block().height + 81).cast_signed(),
            ..Default::default()
        };
        let part = v1::SendToRouteRequest {
            payment_hash: hash().to_string(),
            route: Some(v1::ExactRoute { hops: vec![hop] }),
            payment_secret: hex::encode([1; 32]),
            total_msat: signed(amount_msat),
            wait: Some(duration(Duration::from_millis(1))),
            idempotency_key: format!("along {amount_msat}"),
            ..Default::default()
        };
        let node = self.ours.node.clone();
        let call = Some(v1::submit_request::Call::SendToRoute(part));
        let request = v1::SubmitRequest { call, arrived: Some(node.gateways.now()), ..Default::default() };
        self.witness(async move { node.submit(request).await }).unwrap();
    }
}

fn only(channel: &ChannelDetails) -> v1::RouteLimits {
    v1::RouteLimits { first_channel_ids: vec![channel.channel_id.to_string()], ..Default::default() }
}
