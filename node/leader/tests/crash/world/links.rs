//! Connects the nodes, and delivers their messages.

use std::pin::pin;

use holdfast_hub::{ChannelMessage, Incoming};
use lightning::ln::msgs::{Init, MessageSendEvent};

use super::{ENDS, NAMES, World};
use crate::{
    life::step,
    net::{Message, deliver, messages},
};

impl World {
    pub(super) fn connect(&mut self, link: usize) {
        if self.links[link].connected || self.links[link].is_away {
            return;
        }
        self.finish_updates();
        // A real peer manager fetches messages all the time, so none may be left for the next connection.
        self.fetch_our_messages();
        self.settle_peer(link);
        self.links[link].connected = true;
        let (peer, ours) = (&self.peers[link], &self.ours);
        let init = |features| Init { features, networks: None, remote_network_address: None };
        peer.handler.peer_connected(ours.id, &init(ours.handlers().features()), false).unwrap();
        ours.connected(peer.id, &init(peer.handler.provided_init_features(ours.id)));
        self.settle_peer(link);
    }

    /// Finishes old monitor updates, as a new leader does before it accepts peers.
    fn finish_updates(&mut self) {
        if std::mem::replace(&mut self.ours.accepts_peers, true) {
            return;
        }
        let (node, witness) = (self.ours.node.clone(), self.ours.witness());
        let mut finishing = pin!(node.finish_updates(&witness));
        while !step(finishing.as_mut()) {
            self.judge(&witness);
            self.commit_all();
        }
        self.judge(&witness);
    }

    pub(super) fn disconnect(&mut self, link: usize) {
        if !self.links[link].connected {
            return;
        }
        self.ours.disconnected(self.peers[link].id);
        self.hang_up(link);
    }

    /// The peer's half of a lost connection.
    pub(super) fn hang_up(&mut self, link: usize) {
        let state = &mut self.links[link];
        state.to_end.clear();
        state.to_ours.clear();
        if std::mem::take(&mut state.connected) {
            self.peers[link].handler.peer_disconnected(self.ours.id);
            self.settle_peer(link);
        }
    }

    pub(super) fn deliver_one(&mut self) {
        let waiting: Vec<_> = (0..2)
            .flat_map(|link| [(link, true), (link, false)])
            .filter(|(link, to_ours)| {
                let link = &self.links[*link];
                !if *to_ours { &link.to_ours } else { &link.to_end }.is_empty()
            })
            .collect();
        let Some(&(link, to_ours)) = self.rng.pick(&waiting) else { return };
        let queue = if to_ours { &mut self.links[link].to_ours } else { &mut self.links[link].to_end };
        let Some(mut message) = queue.pop_front() else { return };
        if let Message::Sent(Incoming::Channel(ChannelMessage::UpdateAddHTLC(add))) = &mut message {
            add.onion_routing_packet.hmac[0] ^= u8::from(std::mem::take(&mut self.garbles));
        }
        self.log.note(|| format!("{} {} {message:?}", NAMES[ENDS[link]], if to_ours { "->" } else { "<-" }));
        match &message {
            Message::Disconnect => return self.disconnect(link),
            Message::Sent(Incoming::Channel(ChannelMessage::ErrorMessage(error))) => {
                self.check_complaint(&error.channel_id, &error.data, to_ours)
            }
            Message::Sent(Incoming::Channel(ChannelMessage::UpdateFee(_))) => self.figures.fee_updates += 1,
            Message::Sent(Incoming::Warning(warning)) => {
                self.check_complaint(&warning.channel_id, &warning.data, to_ours)
            }
            _ => {}
        }
        let (peer, ours) = (&self.peers[link], &self.ours);
        if to_ours {
            ours.receive(peer.id, message);
        } else {
            deliver(&*peer.handler, ours.id, message);
            self.settle_peer(link);
        }
    }

    pub(super) fn fetch_our_messages(&mut self) {
        for event in self.ours.outgoing() {
            if let MessageSendEvent::SendRevokeAndACK { msg, .. } = &event {
                assert!(msg.release_htlc_message_paths.is_empty(), "the peer could release a parked HTLC");
            }
            let Some((to, all)) = messages(event) else { continue };
            let Some(link) = (0..2).find(|link| self.peers[*link].id == to) else { continue };
            if self.links[link].connected {
                self.links[link].to_end.extend(all);
            }
        }
    }

    /// Peers never crash, and finish all their work after each message.
    pub(super) fn settle_peer(&mut self, peer: usize) {
        loop {
            let events = self.peers[peer].take_events();
            let mut busy = !events.is_empty();
            for event in events {
                self.handle(ENDS[peer], event);
            }
            if self.peers[peer].manager.needs_pending_htlc_processing() {
                self.peers[peer].manager.process_pending_htlc_forwards();
                busy = true;
            }
            for event in self.peers[peer].handler.get_and_clear_pending_msg_events() {
                self.said[peer].push(event.clone());
                let Some((_, all)) = messages(event) else { continue };
                busy = true;
                if self.links[peer].connected {
                    self.links[peer].to_ours.extend(all);
                }
            }
            if !busy {
                return;
            }
        }
    }

    pub(super) fn our_events(&mut self) {
        let (node, events, witness) = (self.ours.node.clone(), self.ours.chain.events.clone(), self.ours.witness());
        // These tasks decide about what an earlier turn has left them, so a crash can come in between.
        node.payments.forwards.screening.decide(
            &*self.ours.manager,
            &self.ours.queue,
            &node.payments.sending.accepted.kv,
        );
        if self.claims_itself {
            self.ours.queue.with_state(|locked| self.decide_arrivals(locked));
        } else {
            step(pin!(node.payments.receiving.receive_ours()));
        }
        if self.ours.accepts_peers && step(pin!(events.channels.fee_bumper.claims.woken())) {
            self.repeat_claims();
        }
        node.handle_events(&witness, &events.onion_messenger, || ());
        self.judge(&witness);
    }
}
