//! Gossip about channels whose funding output is still being looked up. Peers send it only once.

use std::collections::HashMap;

use holdfast_wire::gossip::{Gossip, Subject};
use lightning::{ln::msgs::ChannelAnnouncement, routing::gossip::NodeId};

/// Room for the whole graph of the main network.
const MAX_BYTES: usize = 64 << 20;
/// Anybody can announce any short channel id, so several announcements may wait for one.
const RIVALS: usize = 4;

#[derive(Default)]
pub struct Postponed {
    channels: HashMap<u64, Vec<Channel>>,
    /// How many of these channels each node has, and its newest announcement.
    nodes: HashMap<NodeId, (usize, Option<Gossip>)>,
    bytes: usize,
}

struct Channel {
    announcement: Box<ChannelAnnouncement>,
    policies: [Option<Gossip>; 2],
}

impl Postponed {
    pub fn has(&self, announcement: &ChannelAnnouncement) -> bool {
        self.rivals(announcement).iter().any(|other| other.announcement.contents == announcement.contents)
    }

    pub fn has_room_for(&self, announcement: &ChannelAnnouncement) -> bool {
        self.bytes < MAX_BYTES && self.rivals(announcement).len() < RIVALS
    }

    /// Returns false if the channel is here already, or there is no room.
    pub fn add(&mut self, announcement: &ChannelAnnouncement) -> bool {
        if self.has(announcement) || !self.has_room_for(announcement) {
            return false;
        }
        self.bytes += size(&Gossip::Channel(announcement.clone().into()));
        nodes(announcement).into_iter().for_each(|node| self.nodes.entry(node).or_default().0 += 1);
        let channel = Channel { announcement: announcement.clone().into(), policies: [None, None] };
        self.channels.entry(announcement.contents.short_channel_id).or_default().push(channel);
        true
    }

    /// Keeps a policy or a node's announcement if it depends on one of these channels, and returns whether it does.
    pub fn keep(&mut self, gossip: &Gossip) -> bool {
        let place = match gossip.subject() {
            Subject::Channel(_) => None,
            Subject::Policy(id, side) => {
                let mut rivals = self.channels.get_mut(&id).into_iter().flatten();
                let own = rivals.find(|channel| gossip.is_authentic(Some(nodes(&channel.announcement))));
                own.map(|channel| &mut channel.policies[side])
            }
            Subject::Node(id) => self.nodes.get_mut(&id).filter(|_| gossip.is_authentic(None)).map(|(_, place)| place),
        };
        let Some(place) = place.filter(|_| self.bytes < MAX_BYTES) else { return false };
        if place.as_ref().is_none_or(|old| old.timestamp() < gossip.timestamp()) {
            self.bytes += size(gossip);
            self.bytes -= place.replace(gossip.clone()).as_ref().map_or(0, size);
        }
        true
    }

    /// Removes a channel. Returns its announcement, its policies and the announcements of its nodes.
    pub fn take(&mut self, announcement: &ChannelAnnouncement) -> Vec<Gossip> {
        let id = announcement.contents.short_channel_id;
        let Some(rivals) = self.channels.get_mut(&id) else { return Vec::new() };
        let Some(at) = rivals.iter().position(|other| other.announcement.contents == announcement.contents) else {
            return Vec::new();
        };
        let Channel { announcement: own, policies } = rivals.swap_remove(at);
        if rivals.is_empty() {
            self.channels.remove(&id);
        }
        let mut all: Vec<_> = [Gossip::Channel(own)].into_iter().chain(policies.into_iter().flatten()).collect();
        self.bytes -= all.iter().map(size).sum::<usize>();
        for node in nodes(announcement) {
            let Some((channels, gossip)) = self.nodes.get_mut(&node) else { continue };
            all.extend(gossip.clone());
            *channels -= 1;
            if *channels == 0 {
                self.bytes -= gossip.as_ref().map_or(0, size);
                self.nodes.remove(&node);
            }
        }
        all
    }

    fn rivals(&self, announcement: &ChannelAnnouncement) -> &[Channel] {
        self.channels.get(&announcement.contents.short_channel_id).map_or(&[], Vec::as_slice)
    }
}

fn nodes(announcement: &ChannelAnnouncement) -> [NodeId; 2] {
    [announcement.contents.node_id_1, announcement.contents.node_id_2]
}

fn size(gossip: &Gossip) -> usize {
    gossip.encode().len()
}

#[cfg(test)]
mod tests {
    use holdfast_wire::{
        bolt8::Keypair,
        testing::{Channel, node_announcement},
    };

    use super::*;

    #[test]
    fn a_channel_comes_back_with_its_own_newest_gossip_and_leaves_nothing() {
        let [real, rival] = [7, 7].map(|id| Channel::new(id, [Keypair::random(), Keypair::random()]));
        let mut postponed = Postponed::default();
        assert!(!postponed.keep(&real.gossip(1)[1]), "its channel does not wait");
        assert!(postponed.add(&rival.announcement()) && postponed.add(&real.announcement()));
        assert!(!postponed.add(&real.announcement()));
        let node = node_announcement(&real.nodes[0], 2);
        for gossip in
            [&real.gossip(2)[1..], &real.gossip(1)[1..], &rival.gossip(3)[1..], std::slice::from_ref(&node)].concat()
        {
            assert!(postponed.keep(&gossip));
        }
        assert_eq!(postponed.take(&real.announcement()), [&real.gossip(2)[..], &[node]].concat());
        assert_eq!(postponed.take(&rival.announcement()), rival.gossip(3));
        assert_eq!((postponed.bytes, postponed.channels.len(), postponed.nodes.len()), (0, 0, 0));
    }
}
