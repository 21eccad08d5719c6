//! Honest behaviour of other implementations that LDK alone would answer by losing a channel, or its announcement.

use holdfast_lightning::peers::gate::dust::{ALWAYS_EXPECTED, HIGHEST_LIMIT_MSAT};
use lightning::{
    ln::{
        channelmanager::{PaymentId, RecipientOnionFields},
        msgs::{AnnouncementSignatures, ErrorAction, PeerStorage, UpdateFee},
    },
    routing::router::{Path, Route, RouteHop},
    types::{
        features::{ChannelFeatures, NodeFeatures},
        payment::PaymentHash,
    },
    util::config::MaxDustHTLCExposure::FixedLimitMsat,
};

use super::*;

impl Pair {
    /// The peer's channel, while we expect 1 sat/vB. Our limit on dust is then 11,100 sat.
    fn calm(anchors: bool) -> Self {
        let (ours, cheap) = (FeeEstimates::new(Network::Bitcoin), || vec![sat_per_vb(1)]);
        ours.update(&FeeReports {
            floor: cheap(),
            next: cheap(),
            soon: cheap(),
            usual: cheap(),
            slow: cheap(),
            ..Default::default()
        });
        Self::with(ours, Estimates { usual: 1000, close: 253 }, false, NEVER, anchors)
    }

    /// The peer offers HTLCs, and sets a new fee rate before we have failed any back. Returns whether the channel is open.
    fn survives(&mut self, htlcs: u8, sat: u64, feerate: u32) -> bool {
        self.mine(6);
        let [ours, peer] = &self.nodes;
        for number in 0..htlcs {
            offer(peer, ours, number, sat);
        }
        self.their_fees.0.lock().unwrap().usual = feerate;
        peer.manager.timer_tick_occurred();
        self.settle();
        let Some(channel) = self.nodes[0].channels().pop() else { return false };
        assert_eq!(channel.pending_inbound_htlcs.len(), usize::from(htlcs));
        assert_eq!(channel.feerate_sat_per_1000_weight, Some(feerate));
        match channel.config.unwrap().max_dust_htlc_exposure {
            FixedLimitMsat(msat) if feerate > ALWAYS_EXPECTED => assert!(msat <= HIGHEST_LIMIT_MSAT),
            limit => assert_eq!(limit, USUAL_LIMIT, "new HTLCs meet the usual limit"),
        }
        true
    }

    /// Mines six blocks. Returns the peer's `announcement_signatures`, and its other messages.
    fn confirm_unheard(&mut self) -> (AnnouncementSignatures, Vec<Message>) {
        (0..6).for_each(|_| self.chain.lock().unwrap().mine());
        self.sync(0);
        self.settle();
        self.sync(1);
        let (mut signatures, mut others) = (None, Vec::new());
        for event in self.nodes[1].handler.get_and_clear_pending_msg_events() {
            match event {
                MessageSendEvent::SendAnnouncementSignatures { msg, .. } => signatures = Some(msg),
                other => others.extend(messages(other).into_iter().flat_map(|(_, all)| all)),
            }
        }
        (signatures.unwrap(), others)
    }

    fn reconnect(&self) {
        let [ours, peer] = &self.nodes;
        for (node, other) in [(ours, peer), (peer, ours)] {
            node.handler.peer_disconnected(other.id);
            let features = other.handler.provided_init_features(node.id);
            let init = Init { features, networks: None, remote_network_address: None };
            node.handler.peer_connected(other.id, &init, true).unwrap();
        }
    }

    fn hear(&mut self, signatures: &AnnouncementSignatures, then: Vec<Message>) {
        let [ours, peer] = &self.nodes;
        ours.handler.handle_announcement_signatures(peer.id, signatures);
        then.into_iter().for_each(|message| deliver(&*ours.handler, peer.id, message));
        self.settle();
    }
}

fn offer(from: &Node, to: &Node, number: u8, sat: u64) {
    let hop = RouteHop {
        pubkey: to.id,
        node_features: NodeFeatures::empty(),
        short_channel_id: from.channels()[0].short_channel_id.unwrap(),
        channel_features: ChannelFeatures::empty(),
        fee_msat: sat * 1000,
        cltv_expiry_delta: 100,
        maybe_announced_channel: true,
    };
    let route = Route { paths: vec![Path { hops: vec![hop], blinded_tail: None }], route_params: None };
    let (id, onion) = ([number; 32], RecipientOnionFields::spontaneous_empty());
    from.manager.send_payment_with_route(route, PaymentHash(id), onion, PaymentId(id)).unwrap();
}

/// Older versions of LND answer a replayed onion with `temporary_channel_failure`, so any payer can provoke this.
#[test]
fn p9_a_malformed_htlc_without_the_bad_onion_flag_closes_no_channel() {
    let mut pair = Pair::calm(true);
    pair.mine(6);
    offer(&pair.nodes[0], &pair.nodes[1], 0, 5000);
    pair.settle();
    let [ours, peer] = &pair.nodes;
    peer.manager.process_pending_htlc_forwards();
    let events = peer.handler.get_and_clear_pending_msg_events();
    let [MessageSendEvent::UpdateHTLCs { channel_id, updates, .. }] = &events[..] else { panic!("{events:?}") };
    // The type, the channel, the HTLC's id, the onion's hash, and the code.
    let malformed = [&[0, 135][..], &channel_id.0, &[0; 8], &[0; 32], &[0x10, 7]].concat();
    deliver(&*ours.handler, peer.id, Message::Sent(Incoming::decode(&malformed).unwrap()));
    ours.handler.handle_commitment_signed(peer.id, &updates.commitment_signed[0]);
    pair.settle();
    assert!(pair.closed.is_empty(), "{:?}", pair.closed);
    assert!(pair.nodes[0].channels()[0].pending_outbound_htlcs.is_empty());
}

#[test]
fn p7_a_new_fee_rate_closes_no_channel_that_is_full_of_dust() {
    for (anchors, htlcs, sat, feerate) in [
        (true, 33, 350, 1250),
        (true, 50, 353, 2500),
        (true, 50, 353, 400),
        (false, 50, 353, 1250),
        (false, 30, 2000, 400),
    ] {
        let mut pair = Pair::calm(anchors);
        assert!(pair.survives(htlcs, sat, feerate), "{htlcs} HTLCs at {feerate}: {:?}", pair.closed);
    }
}

fn can_pay(pair: &Pair) -> bool {
    pair.nodes[0].channels()[0].next_outbound_htlc_limit_msat >= 20_000_000
}

#[test]
fn p7_a_high_fee_rate_of_the_peer_stops_no_payments() {
    for (anchors, htlcs, rate) in [(true, 0, 60), (true, 0, 200), (true, 10, 120), (true, 10, 250), (false, 0, 200)] {
        let mut pair = Pair::calm(anchors);
        assert!(pair.survives(htlcs, 5000, sat_per_vb(rate)), "{htlcs} HTLCs at {rate}: {:?}", pair.closed);
        assert!(can_pay(&pair), "{htlcs} HTLCs at {rate}");
        pair.reconnect();
        pair.settle();
        assert!(can_pay(&pair), "{htlcs} HTLCs at {rate}, after a reconnection");
    }
}

#[test]
fn p7_a_high_fee_rate_that_crosses_our_update_stops_no_payments() {
    let mut pair = Pair::calm(true);
    pair.mine(6);
    offer(&pair.nodes[0], &pair.nodes[1], 0, 5000);
    let [ours, peer] = &pair.nodes;
    pair.their_fees.0.lock().unwrap().usual = sat_per_vb(200);
    peer.manager.timer_tick_occurred();
    for event in peer.handler.get_and_clear_pending_msg_events() {
        messages(event).into_iter().flat_map(|(_, all)| all).for_each(|it| deliver(&*ours.handler, peer.id, it));
    }
    pair.settle();
    assert_eq!(pair.nodes[0].channels()[0].feerate_sat_per_1000_weight, Some(sat_per_vb(200)));
    assert!(can_pay(&pair));
}

#[test]
fn p7_a_high_fee_rate_from_the_start_stops_no_payments() {
    let theirs = Estimates { usual: sat_per_vb(200), close: 253 };
    let mut pair = Pair::with(FeeEstimates::new(Network::Regtest), theirs, false, NEVER, true);
    pair.mine(6);
    assert!(can_pay(&pair));
}

#[test]
fn p7_a_fee_rate_below_the_floor_ends_the_connection_and_not_the_channel() {
    for (anchors, feerate_per_kw) in [(true, 125), (true, 252), (false, 0)] {
        let mut pair = Pair::calm(anchors);
        pair.mine(6);
        let [ours, peer] = &pair.nodes;
        let channel_id = ours.channels()[0].channel_id;
        ours.handler.handle_update_fee(peer.id, &UpdateFee { channel_id, feerate_per_kw });
        let events = ours.handler.get_and_clear_pending_msg_events();
        let [MessageSendEvent::HandleError { action, .. }] = &events[..] else { panic!("{events:?}") };
        assert!(matches!(action, ErrorAction::DisconnectPeerWithWarning { .. }), "{action:?}");
        pair.reconnect();
        assert!(pair.survives(1, 5000, 253), "{:?}", pair.closed);
    }
}

/// Without the fee rate that it covers, LDK would find the signature invalid.
#[test]
fn p7_a_signature_that_follows_a_refused_fee_rate_closes_no_channel() {
    let mut pair = Pair::calm(true);
    pair.mine(6);
    let [ours, peer] = &pair.nodes;
    pair.their_fees.0.lock().unwrap().usual = 253;
    peer.manager.timer_tick_occurred();
    let events = peer.handler.get_and_clear_pending_msg_events();
    let [MessageSendEvent::UpdateHTLCs { channel_id, updates, .. }] = &events[..] else { panic!("{events:?}") };
    ours.handler.handle_update_fee(peer.id, &UpdateFee { channel_id: *channel_id, feerate_per_kw: 125 });
    ours.handler.handle_commitment_signed(peer.id, &updates.commitment_signed[0]);
    pair.reconnect();
    assert!(pair.survives(1, 5000, 253), "{:?}", pair.closed);
}

#[test]
fn a_fee_rate_that_would_give_our_money_to_miners_still_closes_the_channel() {
    for (anchors, htlcs, sat, feerate) in [(true, 0, 0, sat_per_vb(251)), (false, 20, 4000, 4000)] {
        let mut pair = Pair::calm(anchors);
        assert!(!pair.survives(htlcs, sat, feerate));
        assert!(format!("{:?}", pair.closed).contains("over-expose"), "{:?}", pair.closed);
    }
}

#[test]
fn a_channel_is_announced_although_the_peers_signatures_overtake_its_channel_ready() {
    let mut pair = Pair::calm(true);
    let (signatures, ready) = pair.confirm_unheard();
    pair.hear(&signatures, ready);
    assert!(pair.announced);
}

#[test]
fn a_peer_that_has_not_seen_the_channel_confirm_is_not_asked_for_its_signatures() {
    let mut pair = Pair::calm(true);
    (0..6).for_each(|_| pair.chain.lock().unwrap().mine());
    pair.sync(0);
    pair.settle();
    pair.reconnect();
    let [ours, peer] = &pair.nodes;
    let mut events = ours.handler.get_and_clear_pending_msg_events();
    pair.committer.release(pair.committer.take_and_encode());
    events.extend(ours.handler.get_and_clear_pending_msg_events());
    let [MessageSendEvent::SendChannelReestablish { msg, .. }] = &events[..] else { panic!("{events:?}") };
    assert_eq!(msg.my_current_funding_locked.as_ref().unwrap().retransmit_flags, 0);

    peer.handler.handle_channel_reestablish(ours.id, msg);
    pair.mine(0);
    assert!(pair.announced);
}

#[test]
fn signatures_for_another_place_in_the_chain_close_no_channel() {
    let mut pair = Pair::calm(true);
    let (signatures, ready) = pair.confirm_unheard();
    let short_channel_id = signatures.short_channel_id + (1 << 40);
    let moved = AnnouncementSignatures { short_channel_id, node_signature: signatures.bitcoin_signature, ..signatures };
    pair.hear(&moved, ready);
    pair.hear(&moved, Vec::new());
    assert!(pair.closed.is_empty() && !pair.announced, "{:?}", pair.closed);
    pair.hear(&signatures, Vec::new());
    assert!(pair.announced);
}

#[test]
fn a_backup_that_is_too_large_gets_no_warning() {
    let mut pair = Pair::calm(true);
    pair.mine(6);
    let [ours, peer] = &pair.nodes;
    for bytes in [1024, 1025] {
        ours.handler.handle_peer_storage(peer.id, PeerStorage { data: vec![0; bytes] });
        assert!(ours.handler.get_and_clear_pending_msg_events().is_empty());
    }
}
