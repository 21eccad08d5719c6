//! The blinded paths of our BOLT 12 invoices let the same payers in as a BOLT 11 invoice, and tell them no more.

use bitcoin::{
    constants::ChainHash,
    secp256k1::{PublicKey, Secp256k1, SecretKey},
};
use lightning::{
    blinded_path::{
        IntroductionNode,
        payment::{
            BlindedPaymentPath, Bolt12RefundContext, PaymentConstraints, PaymentContext, UnauthenticatedReceiveTlvs,
        },
    },
    ln::{
        channel_state::{ChannelDetails, CounterpartyForwardingInfo},
        msgs::UnsignedChannelUpdate,
        types::ChannelId,
    },
    offers::nonce::Nonce,
    routing::{gossip::NodeId, router::Router},
    sign::NodeSigner,
    types::{
        features::{ChannelFeatures, InitFeatures},
        payment::PaymentSecret,
    },
};

use super::World;

const CAPACITY_MSAT: u64 = 500_000_000;

#[test]
fn a_private_node_has_a_path_for_each_channel_of_a_split_payment_and_none_that_names_it() {
    let world = World::with_payee();
    let one_peer = [world.private(1, 1), world.private(2, 1)];
    assert_eq!(world.first_nodes(&one_peer, 700_000_000), [node(1), node(1)]);
    let two_peers = [world.private(1, 1), world.private(2, 2)];
    assert_eq!(world.first_nodes(&two_peers, 700_000_000), sorted([node(1), node(2)]));
}

#[test]
fn a_public_node_begins_a_path_itself_and_names_only_the_peers_of_an_invoices_hints() {
    let world = World::with_payee();
    let public = ChannelDetails { is_announced: true, confirmations: Some(100), ..world.private(1, 1) };
    let mut channels = vec![public];
    assert_eq!(world.first_nodes(&channels, 1000), [world.ours.id]);

    // An invoice names the three that can take the most.
    channels.extend(
        (2..=5).map(|it| ChannelDetails { inbound_capacity_msat: u64::from(it) * 1000, ..world.private(it, it) }),
    );
    assert_eq!(world.first_nodes(&channels, 1000), sorted([world.ours.id, node(3), node(4), node(5)]));
}

#[test]
fn the_paths_through_a_peer_look_the_same_whatever_the_balances_and_the_amount() {
    let world = World::with_payee();
    let shown = |inbound_msat: [u64; 2], amount_msat| {
        let mut channels = [world.private(1, 1), world.private(2, 1)];
        channels[1].inbound_htlc_maximum_msat = Some(CAPACITY_MSAT / 2);
        channels.iter_mut().zip(inbound_msat).for_each(|(channel, msat)| channel.inbound_capacity_msat = msat);
        world.payment_paths(&channels, Some(amount_msat)).into_iter().map(|path| path.payinfo).collect::<Vec<_>>()
    };
    let first = shown([9000, 5000], 1000);
    assert_eq!(first.iter().map(|it| it.htlc_maximum_msat).collect::<Vec<_>>(), [CAPACITY_MSAT, CAPACITY_MSAT / 2]);
    for (inbound_msat, amount_msat) in [([9000, 5000], 7000), ([9000, 5000], 10_000), ([0, 5000], 1000)] {
        assert_eq!(shown(inbound_msat, amount_msat), first);
    }
}

/// Anybody can ask for invoices of any amount, and would find each balance by bisection.
#[test]
fn the_peers_of_a_private_node_do_not_come_and_go_with_the_amount() {
    let world = World::with_payee();
    let channels = [(1, 100_000), (2, 300_000)].map(|(peer, inbound_capacity_msat)| {
        world.make_reachable(peer);
        ChannelDetails { inbound_capacity_msat, ..world.private(peer, peer) }
    });
    for amount_msat in [100_000, 100_001, 300_000, 300_001] {
        assert_eq!(world.first_nodes(&channels, amount_msat), sorted([node(1), node(2)]), "{amount_msat} msat");
    }
}

#[test]
fn a_peer_gets_a_path_with_any_number_of_blocks_but_only_if_it_forwards_blinded_payments() {
    let world = World::with_payee();
    let mut channels = [world.private(1, 1), world.private(2, 2)];
    channels[0].counterparty.forwarding_info.as_mut().unwrap().cltv_expiry_delta = 288;
    channels[1].counterparty.features = InitFeatures::empty();
    let [path] = &world.payment_paths(&channels, None)[..] else { panic!("only the first peer forwards them") };
    assert_eq!(*path.introduction_node(), IntroductionNode::NodeId(node(1)));
    assert_eq!(path.payinfo.cltv_expiry_delta, 288 + 144);
}

pub fn node(number: u8) -> PublicKey {
    SecretKey::from_slice(&[number; 32]).unwrap().public_key(&Secp256k1::signing_only())
}

fn sorted(nodes: impl Into<Vec<PublicKey>>) -> Vec<PublicKey> {
    let mut nodes = nodes.into();
    nodes.sort();
    nodes
}

impl World {
    /// Describes a private channel with this number, in which the peer has all the money.
    pub(super) fn private(&self, number: u8, peer: u8) -> ChannelDetails {
        let mut channel = self.ours.channels().remove(0);
        channel.counterparty.node_id = node(peer);
        channel.counterparty.forwarding_info = Some(CounterpartyForwardingInfo {
            fee_base_msat: 0,
            fee_proportional_millionths: 0,
            cltv_expiry_delta: 80,
        });
        ChannelDetails {
            channel_id: ChannelId([number; 32]),
            inbound_scid_alias: Some(number.into()),
            is_announced: false,
            channel_value_satoshis: CAPACITY_MSAT / 1000,
            inbound_capacity_msat: CAPACITY_MSAT,
            inbound_htlc_maximum_msat: Some(CAPACITY_MSAT),
            ..channel
        }
    }

    /// Gives the peer a public channel, through which payers reach it.
    fn make_reachable(&self, peer: u8) {
        let graph = &self.ours.node.payments.sending.accepted.router.graph;
        let mut ends = [peer, 99].map(|end| NodeId::from(node(end)));
        ends.sort();
        let id = u64::from(peer);
        graph.add_channel_from_partial_announcement(id, None, 0, ChannelFeatures::empty(), ends[0], ends[1]).unwrap();
        for direction in [0, 1] {
            let update = UnsignedChannelUpdate {
                chain_hash: ChainHash::REGTEST,
                short_channel_id: id,
                timestamp: std::time::UNIX_EPOCH.elapsed().unwrap().as_secs().try_into().unwrap(),
                message_flags: 1,
                channel_flags: direction,
                cltv_expiry_delta: 80,
                htlc_minimum_msat: 1,
                htlc_maximum_msat: CAPACITY_MSAT,
                fee_base_msat: 0,
                fee_proportional_millionths: 0,
                excess_data: vec![],
            };
            graph.update_channel_unsigned(&update).unwrap();
        }
    }

    /// Returns the paths that an invoice would have if these were our channels.
    pub(super) fn payment_paths(&self, channels: &[ChannelDetails], msat: Option<u64>) -> Vec<BlindedPaymentPath> {
        let keys = &self.ours.keys.remote;
        let tlvs = UnauthenticatedReceiveTlvs {
            payment_secret: PaymentSecret([1; 32]),
            payment_constraints: PaymentConstraints { max_cltv_expiry: 10_000, htlc_minimum_msat: 1 },
            payment_context: PaymentContext::Bolt12Refund(Bolt12RefundContext {}),
        };
        let tlvs = tlvs.authenticate(Nonce::from_entropy_source(&**keys), &keys.get_expanded_key());
        let router = &self.ours.node.payments.sending.accepted.router;
        router.create_blinded_payment_paths(self.ours.id, channels.to_vec(), tlvs, msat, &Secp256k1::new()).unwrap()
    }

    fn first_nodes(&self, channels: &[ChannelDetails], amount_msat: u64) -> Vec<PublicKey> {
        let first = |path: &BlindedPaymentPath| match path.introduction_node() {
            IntroductionNode::NodeId(node) => *node,
            IntroductionNode::DirectedShortChannelId(..) => panic!("a channel names the first node of {path:?}"),
        };
        sorted(self.payment_paths(channels, Some(amount_msat)).iter().map(first).collect::<Vec<_>>())
    }
}
