//! A network with hidden balances and faults, whose nodes check HTLCs and encrypt their failures as BOLT 4 says.

use std::{collections::HashMap, ops::Range, sync::Arc, time::UNIX_EPOCH};

use bitcoin::{
    constants::ChainHash,
    hashes::{Hash, HashEngine, Hmac, HmacEngine, sha256},
};
use chacha20::{
    ChaCha20,
    cipher::{KeyIvInit, StreamCipher},
};
use lightning::{
    ln::{
        channel_state::{ChannelCounterparty, ChannelDetails},
        msgs::UnsignedChannelUpdate,
        types::ChannelId,
    },
    routing::{
        gossip::{NetworkGraph, NodeId, RoutingFees},
        router::{PaymentParameters, RouteHint, RouteHintHop, RouteParameters},
    },
    types::features::{ChannelFeatures, InitFeatures},
    util::{
        logger::{Logger, Record},
        ser::Writeable,
    },
};
use secp256k1::{PublicKey, SECP256K1, Scalar, SecretKey, ecdh::SharedSecret};

pub const US: usize = 0;

pub struct Silent;

impl Logger for Silent {
    fn log(&self, _: Record<'_>) {}
}

pub type Graph = NetworkGraph<&'static Silent>;

#[derive(Clone, Copy)]
pub struct Terms {
    pub base_msat: u32,
    pub ppm: u32,
    pub blocks: u16,
    pub min_msat: u64,
    pub max_msat: u64,
    pub is_enabled: bool,
}

impl Terms {
    pub fn fee(&self, msat: u64) -> u64 {
        u64::from(self.base_msat) + msat.saturating_mul(self.ppm.into()) / 1_000_000
    }
}

/// Sides `2n` and `2n + 1` are the directions of channel `n`.
#[derive(Clone)]
pub struct Side {
    pub from: usize,
    pub to: usize,
    pub capacity_msat: u64,
    pub balance_msat: u64,
    pub is_public: bool,
    pub announced: Terms,
    pub real: Terms,
    /// Has no free slot until then. Times are milliseconds since the payment began.
    pub full_until: u64,
    /// Fails every HTLC with this message.
    pub answer: Option<Vec<u8>>,
}

#[derive(Clone)]
pub struct Node {
    pub id: PublicKey,
    pub incoming: Vec<usize>,
    pub away: Range<u64>,
    pub sends_policies: bool,
}

#[derive(Clone, Default)]
pub struct Network {
    pub nodes: Vec<Node>,
    pub sides: Vec<Side>,
    pub numbers: HashMap<PublicKey, usize>,
    /// Whether hops use any channel to the next node. LND counts on that.
    pub swaps_channels: bool,
}

impl Network {
    /// Adds a public channel with all its money at `from`, and returns that side.
    pub fn open(&mut self, from: usize, to: usize, sat: u64) -> usize {
        for number in self.nodes.len()..=from.max(to) {
            let id = secret(number).public_key(SECP256K1);
            self.nodes.push(Node { id, incoming: vec![], away: 0..0, sends_policies: true });
            self.numbers.insert(id, number);
        }
        let capacity_msat = sat * 1000;
        let real =
            Terms { base_msat: 1000, ppm: 1, blocks: 80, min_msat: 1, max_msat: capacity_msat, is_enabled: true };
        for (from, to, balance_msat) in [(from, to, capacity_msat), (to, from, 0)] {
            self.nodes[to].incoming.push(self.sides.len());
            let (announced, is_public, full_until, answer) = (real, true, 0, None);
            self.sides.push(Side {
                from,
                to,
                capacity_msat,
                balance_msat,
                is_public,
                announced,
                real,
                full_until,
                answer,
            });
        }
        self.sides.len() - 2
    }

    pub fn open_private(&mut self, from: usize, to: usize, sat: u64) -> usize {
        let side = self.open(from, to, sat);
        self.sides[side..].iter_mut().for_each(|side| side.is_public = false);
        side
    }

    pub fn side(&self, channel: u64, from: usize) -> usize {
        let first = 2 * channel as usize;
        first + usize::from(self.sides[first].from != from)
    }

    pub fn graph(&self) -> Arc<Graph> {
        let graph = Graph::new(bitcoin::Network::Regtest, &Silent);
        for (at, side) in self.sides.iter().enumerate().filter(|(_, side)| side.is_public) {
            let update = self.update(at, side.announced);
            if at % 2 == 0 {
                let [a, b] = [side.from, side.to].map(|node| NodeId::from(self.nodes[node].id));
                let (id, sat, now) =
                    (update.short_channel_id, Some(side.capacity_msat / 1000), update.timestamp.into());
                graph
                    .add_channel_from_partial_announcement(id, sat, now, ChannelFeatures::empty(), a.min(b), a.max(b))
                    .unwrap();
            }
            graph.update_channel_unsigned(&update).unwrap();
        }
        Arc::new(graph)
    }

    /// With hints for the payee's private channels, and the node's default limits.
    pub fn invoice(&self, payee: usize, sat: u64) -> RouteParameters {
        let hint = |at: &usize| {
            let Side { from, announced, .. } = self.sides[*at];
            RouteHint(vec![RouteHintHop {
                src_node_id: self.nodes[from].id,
                short_channel_id: *at as u64 / 2,
                fees: RoutingFees { base_msat: announced.base_msat, proportional_millionths: announced.ppm },
                cltv_expiry_delta: announced.blocks,
                htlc_minimum_msat: None,
                htlc_maximum_msat: None,
            }])
        };
        let hints = self.nodes[payee].incoming.iter().filter(|at| !self.sides[**at].is_public).map(hint).collect();
        let payment_params = PaymentParameters::for_keysend(self.nodes[payee].id, 80, true)
            .with_max_path_count(holdfast_routing::DEFAULT_MAX_PARTS)
            .with_max_total_cltv_expiry_delta(holdfast_routing::MAX_CLTV_DELTA)
            .with_route_hints(hints)
            .unwrap();
        RouteParameters::from_payment_params_and_value(payment_params, sat * 1000)
    }

    pub fn our_channels(&self) -> Vec<ChannelDetails> {
        let details = |at: usize, side: &Side| ChannelDetails {
            channel_id: ChannelId([0; 32]),
            counterparty: ChannelCounterparty {
                node_id: self.nodes[side.to].id,
                features: InitFeatures::empty(),
                unspendable_punishment_reserve: 0,
                forwarding_info: None,
                outbound_htlc_minimum_msat: None,
                outbound_htlc_maximum_msat: None,
            },
            funding_txo: None,
            channel_type: None,
            short_channel_id: Some(at as u64 / 2),
            outbound_scid_alias: None,
            inbound_scid_alias: None,
            channel_value_satoshis: side.capacity_msat / 1000,
            unspendable_punishment_reserve: None,
            user_channel_id: 0,
            feerate_sat_per_1000_weight: None,
            outbound_capacity_msat: side.balance_msat,
            next_outbound_htlc_limit_msat: side.balance_msat,
            next_outbound_htlc_minimum_msat: 1,
            inbound_capacity_msat: 0,
            confirmations_required: None,
            confirmations: None,
            force_close_spend_delay: None,
            is_outbound: true,
            is_channel_ready: true,
            channel_shutdown_state: None,
            is_usable: true,
            is_announced: side.is_public,
            inbound_htlc_minimum_msat: None,
            inbound_htlc_maximum_msat: None,
            config: None,
            pending_inbound_htlcs: vec![],
            pending_outbound_htlcs: vec![],
            funding_redeem_script: None,
        };
        self.nodes[US].incoming.iter().map(|at| details(at ^ 1, &self.sides[at ^ 1])).collect()
    }

    /// The failure message, if the side does not forward `msat` for this fee and these blocks.
    pub fn refusal(&self, at: usize, msat: u64, fee_msat: u64, blocks: u32, now: u64) -> Option<Vec<u8>> {
        let side = &self.sides[at];
        let (code, data_length) = if self.nodes[side.to].away.contains(&now) {
            return Some(vec![0x40, 10]);
        } else if !side.real.is_enabled {
            (20, 2)
        } else if fee_msat < side.real.fee(msat) {
            (12, 8)
        } else if blocks < side.real.blocks.into() {
            (13, 4)
        } else if msat < side.real.min_msat {
            (11, 8)
        } else if msat > side.real.max_msat.min(side.balance_msat) || now < side.full_until {
            (7, 0)
        } else {
            return side.answer.clone();
        };
        let update = match self.nodes[side.from].sends_policies {
            true => [vec![1, 2], vec![1; 64], self.update(at, side.real).encode()].concat(),
            false => vec![],
        };
        Some([vec![0x10, code], vec![0; data_length], update.encode()].concat())
    }

    fn update(&self, at: usize, terms: Terms) -> UnsignedChannelUpdate {
        let [from, to] = [self.sides[at].from, self.sides[at].to].map(|node| NodeId::from(self.nodes[node].id));
        UnsignedChannelUpdate {
            chain_hash: ChainHash::REGTEST,
            short_channel_id: at as u64 / 2,
            timestamp: UNIX_EPOCH.elapsed().unwrap().as_secs() as u32,
            message_flags: 1,
            channel_flags: u8::from(from > to) | u8::from(!terms.is_enabled) << 1,
            cltv_expiry_delta: terms.blocks,
            htlc_minimum_msat: terms.min_msat,
            htlc_maximum_msat: terms.max_msat,
            fee_base_msat: terms.base_msat,
            fee_proportional_millionths: terms.ppm,
            excess_data: vec![],
        }
    }
}

/// The packet that the first of the nodes returns when the last one fails an onion with this ephemeral key.
pub fn encrypt(nodes: &[usize], ephemeral: PublicKey, message: &[u8]) -> Vec<u8> {
    let mac = |key: &[u8], text: &[u8]| {
        let mut engine = HmacEngine::<sha256::Hash>::new(key);
        engine.input(text);
        Hmac::from_engine(engine).to_byte_array()
    };
    let shared = SharedSecret::new(&ephemeral, &secret(nodes[0])).secret_bytes();
    let mut packet = if nodes.len() == 1 {
        let padding = vec![0_u8; 256_usize.saturating_sub(message.len())];
        let payload = [message.to_vec().encode(), padding.encode()].concat();
        [mac(&mac(b"um", &shared), &payload).to_vec(), payload].concat()
    } else {
        let factor = sha256::Hash::hash(&[&ephemeral.serialize()[..], &shared].concat()).to_byte_array();
        encrypt(&nodes[1..], ephemeral.mul_tweak(SECP256K1, &Scalar::from_be_bytes(factor).unwrap()).unwrap(), message)
    };
    ChaCha20::new(&mac(b"ammag", &shared).into(), &[0; 12].into()).apply_keystream(&mut packet);
    packet
}

pub fn secret(number: usize) -> SecretKey {
    SecretKey::from_slice(sha256::Hash::hash(&number.to_be_bytes()).as_byte_array()).unwrap()
}
