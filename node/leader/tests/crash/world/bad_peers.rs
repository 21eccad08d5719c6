//! Peers that lie. None may stop our node or its successors, or take back what it has paid us (P9).
//!
//! This module has the moves that those tests share. The first peer is the liar, and the second stays honest.

mod burn;
mod early_messages;
mod forwards;
mod fundings;
mod late_payments;
mod metadata;
mod openings;
mod unreadable;

use bitcoin::Transaction;
use holdfast_hub::{ChannelMessage, Incoming};
use holdfast_signer::rules::RulesConfig;
use lightning::{
    ln::{channel_state::ChannelDetails, types::ChannelId},
    util::ser::Writeable,
};

use super::{CloseOrder, ENDS, OURS, World, breaches::publish, log};
use crate::{commits::Order, net::Message, plan, signer::Signer};

/// A little more than the delay after which a peer can spend its own commitment.
const BLOCKS_TO_PUNISH: u32 = 150;

impl World {
    /// A world in which all channels have anchors, and the signer has its default rules and daily allowance.
    fn with_default_signer() -> Self {
        let signer = Signer::with_allowance([0x55; 32], RulesConfig::default());
        let world = Self::with(plan(2, Order::Right), signer, log());
        assert!(world.handshake.negotiate_anchors_zero_fee_htlc_tx);
        world
    }

    /// The liar sends `open_channel`, and routes avoid its earlier channels from now on. Returns the temporary id.
    fn liar_asks(&mut self, capacity_sat: u64) -> ChannelId {
        self.avoided = self.channels.iter().filter(|(_, it)| it.end == ENDS[0]).map(|(id, _)| *id).collect();
        let temporary = self.peers[0].manager.create_channel(self.ours.id, capacity_sat, 0, 1, None, None).unwrap();
        self.asked.insert(temporary.0, [capacity_sat * 1000, 0]);
        self.settle_peer(0);
        temporary
    }

    /// The liar opens a channel as an honest peer would. Returns `None` if our node declines it.
    fn liar_opens(&mut self, capacity_sat: u64) -> Option<ChannelId> {
        let earlier: Vec<_> = self.channels.keys().copied().collect();
        self.liar_asks(capacity_sat);
        self.pass_blocks(6);
        self.channels.keys().find(|id| !earlier.contains(id)).copied().map(ChannelId)
    }

    /// The liar disconnects for good.
    fn liar_leaves(&mut self) {
        self.links[0].is_away = true;
        self.disconnect(0);
        self.quiesce();
    }

    /// The commitment that the liar could publish now.
    fn liars_commitment(&self, id: ChannelId) -> Transaction {
        let monitor = self.peers[0].monitors.get_monitor(id).unwrap().encode();
        publish(self, &monitor).remove(0)
    }

    fn our_channel(&self, id: ChannelId) -> Option<ChannelDetails> {
        self.channels_of(OURS).into_iter().find(|channel| channel.channel_id == id)
    }

    /// Mines blocks, and lets everything come to rest after each. Once the liar has left, only our node sees them, because
    /// the liar's own LDK would react to its lies.
    fn pass_blocks(&mut self, blocks: u32) {
        self.quiesce();
        for _ in 0..blocks {
            match self.links[0].is_away {
                true => self.chain.lock().unwrap().mine(),
                false => self.mine(),
            }
            self.quiesce();
        }
    }

    /// The liar leaves, and publishes this commitment. Returns what our wallet gains until the liar could spend it.
    fn gain_from_breach(&mut self, id: ChannelId, commitment: &Transaction) -> u64 {
        self.order(id, CloseOrder::Forced);
        self.liar_leaves();
        let before_sat = self.our_utxos_sat();
        assert!(self.chain.lock().unwrap().submit(commitment));
        self.pass_blocks(BLOCKS_TO_PUNISH);
        self.our_utxos_sat().saturating_sub(before_sat)
    }

    /// What our wallet owns, according to the chain.
    fn our_utxos_sat(&self) -> u64 {
        self.chain.lock().unwrap().owned_sat(|script| self.ours.chain.wallet.is_mine(script))
    }

    /// Passes our node a message that the liar's LDK knows nothing of.
    fn liar_sends(&self, message: ChannelMessage) {
        self.ours.receive(self.peers[0].id, Message::Sent(Incoming::Channel(message)));
    }

    /// Lets the nodes talk for a while, and applies `lie` to each message of the liar, perhaps more than once.
    fn talk_with_lie(&mut self, lie: impl Fn(&mut ChannelMessage)) {
        for _ in 0..20 {
            for message in &mut self.links[0].to_ours {
                if let Message::Sent(Incoming::Channel(message)) = message {
                    lie(message);
                }
            }
            self.deliver_one();
            self.our_events();
            self.commit_all();
            self.fetch_our_messages();
        }
    }

    /// Kills the leader. Its successor must load, and take a payment of the honest peer.
    fn must_take_over(&mut self) {
        self.crash();
        self.quiesce();
        self.avoided.clear();
        let earlier = self.payments.len();
        self.pay_to(ENDS[1], OURS, 5_000_000, 1, true);
        self.quiesce();
        assert!(self.payments[earlier].claimed, "the successor takes no payment");
    }
}
