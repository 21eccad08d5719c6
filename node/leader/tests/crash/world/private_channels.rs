//! No onion message tells its sender whether an output in the chain funds a private channel of ours.

use std::sync::Arc;

use bitcoin::{
    Network,
    secp256k1::{PublicKey, Secp256k1},
};
use holdfast_gossip::{Graph, logger::TracingLogger, message_router::ReachableRouter};
use lightning::{
    blinded_path::{
        IntroductionNode,
        message::{BlindedMessagePath, MessageContext, MessageForwardNode},
    },
    ln::channel_state::ChannelDetails,
    offers::invoice_error::InvoiceError,
    onion_message::{
        messenger::{Destination, MessageRouter, MessageSendInstructions},
        offers::OffersMessage,
    },
    sign::ReceiveAuthKey,
    util::ser::{Readable, Writeable},
};

use super::World;

#[test]
fn a_message_goes_on_by_the_alias_of_any_channel_and_by_the_real_id_of_a_public_one() {
    let (mut world, _) = World::with_one_channel();
    world.handshake.announce_for_forwarding ^= true;
    world.open(0, true);
    for _ in 0..7 {
        world.quiesce();
        world.mine();
    }
    world.quiesce();
    for is_public in [true, false] {
        let channel = world.ours.channels().into_iter().find(|it| it.is_announced == is_public).unwrap();
        let goes_on = |short_channel_id| {
            let hop = MessageForwardNode { node_id: world.ours.id, short_channel_id };
            let destination = Destination::BlindedPath(world.path(&[hop], channel.counterparty.node_id));
            let message = OffersMessage::InvoiceError(InvoiceError::from_string("any".into()));
            let messenger = &world.ours.chain.events.onion_messenger;
            messenger.send_onion_message(message, MessageSendInstructions::WithoutReplyPath { destination }).is_ok()
        };
        let ids = [channel.outbound_scid_alias.unwrap(), channel.short_channel_id.unwrap()];
        assert_eq!(ids.map(|id| goes_on(Some(id))), [true, is_public]);
    }
}

#[test]
fn a_reply_path_may_name_its_first_node_only_by_a_public_channel_of_ours() {
    let (world, channel) = World::with_one_channel();
    let (us, peer) = (world.ours.id, channel.counterparty.node_id);
    // In place of a node's 33 bytes, BOLT 1 allows a channel, after a 1 if the node has the greater id of its two.
    let end = u8::from(peer.serialize() > us.serialize());
    let id = channel.short_channel_id.unwrap().to_be_bytes();
    let bytes = [&[end][..], &id, &world.path(&[], peer).encode()[33..]].concat();
    let path = BlindedMessagePath::read(&mut &bytes[..]).unwrap();

    let empty = Arc::new(Graph::new(Network::Regtest, Arc::new(TracingLogger)));
    let payments = world.ours.node.payments.sending.accepted.router.clone();
    let router = ReachableRouter::new(empty, world.ours.keys.remote.clone(), payments);
    for (is_announced, expected) in [(true, Some(IntroductionNode::NodeId(peer))), (false, None)] {
        router.learn_channels(&[ChannelDetails { is_announced, ..channel.clone() }]);
        let found = router.find_path(us, vec![peer], Destination::BlindedPath(path.clone()));
        let first = found.ok().map(|found| match found.destination {
            Destination::BlindedPath(path) => path.introduction_node().clone(),
            Destination::Node(_) => panic!("the path is lost"),
        });
        assert_eq!(first, expected);
    }
}

impl World {
    pub(super) fn path(&self, hops: &[MessageForwardNode], to: PublicKey) -> BlindedMessagePath {
        let context = MessageContext::Custom(Vec::new());
        BlindedMessagePath::new(hops, to, ReceiveAuthKey([1; 32]), context, &*self.peers[0].keys, &Secp256k1::new())
    }
}
