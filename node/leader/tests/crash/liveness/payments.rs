//! Begins a payment between any two of the three nodes.

use bitcoin::secp256k1::PublicKey;
use holdfast_model::{Direction, PaymentChange, PaymentKind, PaymentStatus};
use holdfast_proto::signer::v1::{Payment, order::What};
use lightning::{
    ln::{
        channel_state::ChannelDetails,
        channelmanager::{PaymentId, RecipientOnionFields},
    },
    routing::router::{Path, Route, RouteHop},
    types::{
        features::{ChannelFeatures, NodeFeatures},
        payment::PaymentHash,
    },
};

use super::{peer::Role, run::Run};

/// Our node's forwarding policy: LDK's default.
const FORWARD_FEE_MSAT: u64 = 1000;
const FORWARD_DELTA: u32 = 72;
const YEAR: u32 = 31_536_000;

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Party {
    Ours,
    Peer(Role),
}

#[derive(Clone, Copy)]
pub struct Terms {
    pub part_msat: u64,
    pub parts: u64,
    pub final_delta: u32,
}

impl Default for Terms {
    fn default() -> Self {
        Self { part_msat: 5_000_000, parts: 1, final_delta: 80 }
    }
}

impl Run<'_> {
    /// Pays a new invoice of the payee. Returns `None` if the payment cannot begin.
    pub fn pay(&mut self, payer: Party, payee: Party, terms: Terms) -> Option<PaymentHash> {
        let route = self.route(payer, payee, terms)?;
        let (hash, secret) = match payee {
            Party::Ours => self.ours.manager.create_inbound_payment(None, YEAR, None).unwrap(),
            Party::Peer(role) => {
                self.peer(role).ldk(|node| node.manager.create_inbound_payment(None, YEAR, None))?.ok()?
            }
        };
        if payee == Party::Ours {
            self.ours.keys.invoice(hash);
            let row = PaymentChange::of_hash(hash.0, Direction::Inbound, PaymentKind::Bolt11, PaymentStatus::Pending);
            self.store.invoices.apply(&row);
        }
        self.send_payment(payer, route, hash, RecipientOnionFields::secret_only(secret))
    }

    pub fn send_payment(
        &mut self,
        payer: Party,
        route: Route,
        hash: PaymentHash,
        onion: RecipientOnionFields,
    ) -> Option<PaymentHash> {
        let id = PaymentId(hash.0);
        let sent = match payer {
            Party::Ours => {
                let amount_msat = route.get_total_amount();
                self.ours.keys.order(What::Payment(Payment { payment_hash: hash.0.to_vec(), amount_msat }));
                self.ours.queue.with_state(|_| self.ours.manager.send_payment_with_route(route, hash, onion, id))
            }
            Party::Peer(role) => {
                self.peer(role).ldk(|node| node.manager.send_payment_with_route(route, hash, onion, id))?
            }
        };
        sent.ok().map(|()| hash)
    }

    pub fn route(&mut self, payer: Party, payee: Party, terms: Terms) -> Option<Route> {
        let Terms { mut part_msat, parts, final_delta } = terms;
        let first = match (payer, payee) {
            (Party::Peer(role), _) => self.channel_at_peer(role)?,
            (Party::Ours, Party::Peer(role)) => self.channel_with(role)?,
            (Party::Ours, Party::Ours) => return None,
        };
        if [payer, payee].contains(&Party::Peer(Role::Hostile)) {
            part_msat = part_msat.min(first.next_outbound_htlc_limit_msat / parts).max(1);
        }
        let mut hops =
            vec![hop(first.counterparty.node_id, first.get_outbound_payment_scid()?, part_msat, final_delta)];
        if let (Party::Peer(_), Party::Peer(role)) = (payer, payee) {
            (hops[0].fee_msat, hops[0].cltv_expiry_delta) = (FORWARD_FEE_MSAT, FORWARD_DELTA);
            let second = self.channel_with(role)?;
            hops.push(hop(second.counterparty.node_id, second.outbound_scid_alias?, part_msat, final_delta));
        }
        let mut paths = vec![Path { hops, blinded_tail: None }; parts as usize];
        if payer == Party::Peer(Role::Hostile) && self.hostility.spreads_parts {
            let mut channels = self.hostile.ldk(|node| node.channels())?;
            channels.retain(|channel| channel.is_usable && channel.channel_id != first.channel_id);
            for (path, channel) in paths.iter_mut().skip(1).step_by(2).zip(channels.iter().cycle()) {
                path.hops[0].short_channel_id = channel.get_outbound_payment_scid()?;
            }
        }
        Some(Route { paths, route_params: None })
    }

    /// Our node's view of the peer's current channel.
    fn channel_with(&self, role: Role) -> Option<ChannelDetails> {
        match role {
            Role::Customer => Some(self.customers_channel()),
            Role::Hostile => self.hostile_channel(),
        }
    }

    /// The peer's own view of it.
    pub fn channel_at_peer(&mut self, role: Role) -> Option<ChannelDetails> {
        let id = self.channel_with(role)?.channel_id;
        self.peer(role).ldk(|node| node.channels())?.into_iter().find(|channel| channel.channel_id == id)
    }
}

fn hop(pubkey: PublicKey, short_channel_id: u64, fee_msat: u64, cltv_expiry_delta: u32) -> RouteHop {
    RouteHop {
        pubkey,
        node_features: NodeFeatures::empty(),
        short_channel_id,
        channel_features: ChannelFeatures::empty(),
        fee_msat,
        cltv_expiry_delta,
        maybe_announced_channel: false,
    }
}
