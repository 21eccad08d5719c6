//! Peers whose fee rates the signer would count as a loss. The node must decide before it signs them.

use holdfast_chain::FeeReports;
use holdfast_gossip::first_hop::close_limits::CloseLimits;
use holdfast_lightning::peers::gate::fee_rates::{FREE, HTLCS_WITHOUT_ANCHORS};
use lightning::ln::{channel_state::ChannelDetails, types::ChannelId};

use super::{CloseOrder, ENDS, OURS, World};
use crate::{commits::Order, plan};

impl World {
    pub(super) fn with_anchors(anchors: bool) -> Self {
        let mut worlds = (1..).map(|seed| Self::new(plan(seed, Order::Right)));
        worlds.find(|world| world.handshake.negotiate_anchors_zero_fee_htlc_tx == anchors).unwrap()
    }

    /// The first peer opens a channel at this rate, and only that one is used from then on.
    fn open_at(&mut self, sat_per_kw: u32) -> Option<ChannelId> {
        self.avoided = self.channels.keys().copied().collect();
        self.market.set(sat_per_kw);
        // Without anchors, all of it must fit into the bound's room for unconfirmed channels.
        let asked = self.peers[0].manager.create_channel(self.ours.id, 3_500_000, 0, 1, None, None).unwrap();
        self.asked.insert(asked.0, [3_500_000_000, 0]);
        self.settle_peer(0);
        self.quiesce();
        for _ in 0..6 {
            self.mine();
            self.quiesce();
        }
        self.channels.keys().find(|id| !self.avoided.contains(*id)).copied().map(ChannelId)
    }

    fn peer_changes_rate(&mut self, sat_per_kw: u32) {
        self.market.set(sat_per_kw);
        self.peers[0].tick();
        self.settle_peer(0);
        self.quiesce();
    }

    fn channel_at(&self, place: usize, id: ChannelId) -> Option<ChannelDetails> {
        self.channels_of(place).into_iter().find(|channel| channel.channel_id == id)
    }

    fn must_have_no_refusal(&self) {
        assert_eq!(*self.signer.heard().refusals.lock().unwrap(), []);
        assert_eq!(self.violations, []);
    }
}

#[test]
fn a_channel_at_the_highest_accepted_rate_needs_no_allowance() {
    for anchors in [true, false] {
        let mut world = World::with_anchors(anchors);
        // Otherwise, the node would refuse the last payment before the signer sees it settled.
        world.around.burn_exempt_peers.insert(world.peers[0].id);
        world.crash();
        world.quiesce();
        assert_eq!(world.open_at(FREE + 1), None);
        let id = world.open_at(FREE).unwrap();
        // As many HTLCs as the peer may offer, all in one commitment.
        (0..70).for_each(|_| world.pay_to(ENDS[0], OURS, 40_000_000, 1, false));
        assert_eq!(world.payments.len(), if anchors { 64 } else { HTLCS_WITHOUT_ANCHORS.into() });
        world.quiesce();

        world.peer_changes_rate(1000);
        let all_msat = world.channel_at(ENDS[0], id).unwrap().next_outbound_htlc_limit_msat;
        assert!(all_msat > 3_400_000_000);
        world.pay_to(ENDS[0], OURS, all_msat, 1, true);
        world.quiesce();
        assert!(world.payments.last().unwrap().claimed);
        world.must_have_no_refusal();
    }
}

#[test]
fn a_rate_beyond_the_signers_limit_and_the_market_is_never_signed() {
    let mut world = World::with_anchors(true);
    // LDK alone would now accept several hundred sat/vB more.
    world.around.fees.update(&FeeReports { next: vec![25_000], ..FeeReports::default() });
    let id = world.open_at(1000).unwrap();
    world.peer_changes_rate(FREE);
    assert_eq!(world.channel_at(OURS, id).unwrap().feerate_sat_per_1000_weight, Some(FREE));

    let theirs = world.channels_of(OURS).into_iter().filter(|channel| !channel.is_outbound);
    theirs.for_each(|channel| world.order(channel.channel_id, CloseOrder::Forced));
    world.peer_changes_rate(FREE + 10_000);
    assert!(world.channel_at(OURS, id).is_none());
    world.must_have_no_refusal();
}

/// Core Lightning stops a channel whose new rate makes more than 50,000 sat dust.
#[test]
fn our_rate_without_anchors_rises_only_while_it_makes_little_dust() {
    for (htlcs, rises) in [(4, true), (6, false)] {
        let mut world = World::with_anchors(false);
        let channels = world.ours.manager.list_channels_with_counterparty(&world.peers[0].id);
        let id = channels.into_iter().find(|channel| channel.is_outbound).unwrap().channel_id;
        world.avoided = world.channels.keys().copied().filter(|other| *other != id.0).collect();
        world.peers_hold = true;
        (0..htlcs).for_each(|_| world.pay_to(OURS, ENDS[0], 10_000_000, 1, true));
        world.quiesce();
        assert_eq!(world.channel_at(OURS, id).unwrap().pending_outbound_htlcs.len(), htlcs);

        // At 60 sat/vB, such an HTLC cannot pay for its claim.
        let rates = vec![15_000];
        world.around.fees.update(&FeeReports { next: rates.clone(), usual: rates, ..FeeReports::default() });
        world.market.set(15_000);
        world.ours.node.channels.tick(&CloseLimits::default());
        world.quiesce();
        assert_eq!(world.channel_at(OURS, id).unwrap().feerate_sat_per_1000_weight == Some(15_000), rises, "{htlcs}");
        world.must_have_no_refusal();
    }
}
