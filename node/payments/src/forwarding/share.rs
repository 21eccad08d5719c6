//! Keeps a part of each channel free for our own payments.
//!
//! A forward costs its sender nothing until it settles, and the next node decides when that is. So forwards together get
//! only a share of the HTLC slots and of the liquidity, both in the channel that they come through and towards the next peer.
//! Small forwards get the same share of the slots for [small payments](holdfast_gossip::first_hop::small_payments).

use std::collections::{HashMap, HashSet};

use bitcoin::secp256k1::PublicKey;
use holdfast_encoding::Slots;
use holdfast_gossip::first_hop::small_payments::{is_small, small_slots};
use lightning::{
    ln::{
        channel_state::{ChannelDetails, InboundHTLCStateDetails},
        types::ChannelId,
    },
    types::payment::PaymentHash,
};

/// An incoming HTLC: its channel, and its id there.
pub type HtlcId = (ChannelId, u64);

/// The forwards that we have let through, and that have not ended.
#[derive(Default)]
pub struct InFlight(HashMap<HtlcId, Forwarded>);

#[derive(Clone, Copy)]
struct Forwarded {
    /// Unknown for an HTLC that the last leader was just about to forward.
    next: Option<Next>,
    hash: PaymentHash,
    msat: u64,
}

/// The outgoing HTLC of a forward.
#[derive(Clone, Copy)]
pub struct Next {
    pub peer: PublicKey,
    pub msat: u64,
}

impl InFlight {
    /// Returns the forwards that we have let through, and that LDK has not put into a channel yet.
    pub fn leaving(&self, channels: &[(ChannelDetails, Slots)], parked: &HashSet<HtlcId>) -> Vec<Next> {
        let outgoing = channels.iter().flat_map(|(channel, _)| &channel.pending_outbound_htlcs);
        let offered: HashSet<_> = outgoing.map(|htlc| htlc.payment_hash).collect();
        let mut leaving = Vec::new();
        for (channel, _) in channels {
            for htlc in &channel.pending_inbound_htlcs {
                let id = (channel.channel_id, htlc.htlc_id);
                let is_open = htlc.state == Some(InboundHTLCStateDetails::Committed);
                if is_open && !parked.contains(&id) && !offered.contains(&htlc.payment_hash) {
                    leaving.extend(self.0.get(&id).and_then(|forwarded| forwarded.next));
                }
            }
        }
        leaving
    }

    /// Brings it up to date with the channels, and returns what their share has left for the `parked` HTLCs. `ours` are the
    /// hashes of our own payments.
    pub fn headroom(
        &mut self,
        channels: &[(ChannelDetails, Slots)],
        parked: &HashSet<HtlcId>,
        ours: &HashSet<PaymentHash>,
        percent: u8,
    ) -> Headroom<'_> {
        let mut next_of_hash = HashMap::new();
        for (channel, _) in channels {
            for htlc in &channel.pending_outbound_htlcs {
                next_of_hash
                    .insert(htlc.payment_hash, Next { peer: channel.counterparty.node_id, msat: htlc.amount_msat });
            }
        }
        let known = std::mem::take(&mut self.0);
        let mut lanes: HashMap<Lane, Tally> = HashMap::new();
        for (channel, slots) in channels {
            lanes
                .insert(Lane::From(channel.channel_id), Tally { whole: incoming(channel, *slots), ..Tally::default() });
            if channel.is_usable {
                let peer = channel.counterparty.node_id;
                lanes.entry(Lane::To(peer)).or_default().whole.add(outgoing(channel, *slots));
                lanes.entry(Lane::SmallTo(peer)).or_default().whole.add(small_outgoing(channel, *slots, ours));
            }
            for htlc in &channel.pending_inbound_htlcs {
                let id = (channel.channel_id, htlc.htlc_id);
                // The forwards of an earlier leader show by their hash.
                let inherited = || {
                    next_of_hash.get(&htlc.payment_hash).map(|next| Forwarded {
                        next: Some(*next),
                        hash: htlc.payment_hash,
                        msat: htlc.amount_msat,
                    })
                };
                if !parked.contains(&id)
                    && let Some(forwarded) = known.get(&id).copied().or_else(inherited)
                {
                    self.0.insert(id, forwarded);
                }
            }
        }
        let mut headroom = Headroom { in_flight: self, lanes, percent };
        let mut counted: HashMap<_, usize> = HashMap::new();
        for (id, forwarded) in headroom.in_flight.0.clone() {
            headroom.count(Lane::of(id, forwarded), forwarded.msat);
            *counted.entry((forwarded.next.map(|next| next.peer), forwarded.hash)).or_default() += 1;
        }
        // An outgoing HTLC stays if its incoming channel closes.
        for (channel, _) in channels {
            let next = channel.counterparty.node_id;
            for htlc in &channel.pending_outbound_htlcs {
                match counted.get_mut(&(Some(next), htlc.payment_hash)) {
                    Some(count @ 1..) => *count -= 1,
                    _ if ours.contains(&htlc.payment_hash) => {}
                    _ => headroom.count(Lane::towards(Next { peer: next, msat: htlc.amount_msat }), htlc.amount_msat),
                }
            }
        }
        headroom
    }
}

pub struct Headroom<'a> {
    in_flight: &'a mut InFlight,
    lanes: HashMap<Lane, Tally>,
    percent: u8,
}

impl Headroom<'_> {
    /// Counts a forward, unless it exceeds a share.
    pub fn admit(&mut self, id: HtlcId, next: Option<Next>, hash: PaymentHash, msat: u64) -> bool {
        let forwarded = Forwarded { next, hash, msat };
        // LDK fails a forward to a peer without a usable channel by itself.
        let fits = |lane| self.lanes.get(&lane).is_none_or(|tally| tally.takes(msat, self.percent));
        let is_admitted = Lane::of(id, forwarded).all(fits);
        if is_admitted {
            self.in_flight.0.insert(id, forwarded);
            self.count(Lane::of(id, forwarded), msat);
        }
        is_admitted
    }

    fn count(&mut self, lanes: impl IntoIterator<Item = Lane>, msat: u64) {
        for lane in lanes {
            self.lanes.entry(lane).and_modify(|tally| tally.used.add(Capacity { slots: 1, msat }));
        }
    }
}

/// LDK may forward over any channel with the next peer, so those count together.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Lane {
    From(ChannelId),
    To(PublicKey),
    SmallTo(PublicKey),
}

impl Lane {
    fn of((channel, _): HtlcId, forwarded: Forwarded) -> impl Iterator<Item = Self> {
        forwarded.next.into_iter().flat_map(Self::towards).chain([Self::From(channel)])
    }

    fn towards(Next { peer, msat }: Next) -> impl Iterator<Item = Self> {
        is_small(msat).then_some(Self::SmallTo(peer)).into_iter().chain([Self::To(peer)])
    }
}

#[derive(Default)]
struct Tally {
    /// With no HTLC in flight.
    whole: Capacity,
    used: Capacity,
}

impl Tally {
    fn takes(&self, msat: u64, percent: u8) -> bool {
        let share = |whole: u64| u128::from(whole) * u128::from(percent) / 100;
        // With the whole channel, LDK's own limits are the exact ones.
        percent == 100
            || self.whole.slots > 0
                && u128::from(self.used.slots) < share(self.whole.slots).max(1)
                && u128::from(self.used.msat) + u128::from(msat) <= share(self.whole.msat)
    }
}

#[derive(Clone, Copy, Default)]
struct Capacity {
    slots: u64,
    msat: u64,
}

impl Capacity {
    fn add(&mut self, more: Self) {
        self.slots += more.slots;
        self.msat = self.msat.saturating_add(more.msat);
    }
}

fn incoming(channel: &ChannelDetails, slots: Slots) -> Capacity {
    let pending_msat: u64 = channel.pending_inbound_htlcs.iter().map(|htlc| htlc.amount_msat).sum();
    let most_msat = channel.inbound_htlc_maximum_msat.unwrap_or(u64::MAX);
    Capacity { slots: slots.incoming.into(), msat: most_msat.min(channel.inbound_capacity_msat + pending_msat) }
}

fn outgoing(channel: &ChannelDetails, slots: Slots) -> Capacity {
    let pending_msat: u64 = channel.pending_outbound_htlcs.iter().map(|htlc| htlc.amount_msat).sum();
    let most_msat = channel.counterparty.outbound_htlc_maximum_msat.unwrap_or(u64::MAX);
    Capacity { slots: slots.outgoing.into(), msat: most_msat.min(channel.outbound_capacity_msat + pending_msat) }
}

/// The slots for small HTLCs that our own payments have left.
fn small_outgoing(channel: &ChannelDetails, slots: Slots, ours: &HashSet<PaymentHash>) -> Capacity {
    let small = channel.pending_outbound_htlcs.iter().filter(|htlc| is_small(htlc.amount_msat));
    let taken = small.filter(|htlc| ours.contains(&htlc.payment_hash)).count();
    Capacity { slots: small_slots(slots.outgoing).saturating_sub(taken) as u64, msat: u64::MAX }
}

#[cfg(test)]
mod tests {
    use bitcoin::secp256k1::{Secp256k1, SecretKey};
    use holdfast_gossip::first_hop::{outbound::hindrance, small_payments::SmallPayments};
    use holdfast_routing::Obstacle;
    use lightning::{
        ln::channel_state::{ChannelCounterparty, InboundHTLCDetails, OutboundHTLCDetails},
        routing::router::{PaymentParameters, RouteParameters},
        types::features::InitFeatures,
    };

    use super::*;

    const MSAT: u64 = 10_000_000;
    /// The peer through which our own payments leave.
    const HUB: u8 = 9;

    fn peer(number: u8) -> PublicKey {
        SecretKey::from_slice(&[number; 32]).unwrap().public_key(&Secp256k1::signing_only())
    }

    /// The channel with this peer, with HTLCs of the given hashes.
    fn channel(number: u8, incoming: std::ops::Range<u8>, outgoing: std::ops::Range<u8>) -> (ChannelDetails, Slots) {
        let inbound = |n: u8| InboundHTLCDetails {
            htlc_id: n.into(),
            amount_msat: MSAT,
            cltv_expiry: 1000,
            payment_hash: PaymentHash([n; 32]),
            state: None,
            is_dust: false,
        };
        let outbound = |n: u8| OutboundHTLCDetails {
            htlc_id: Some(n.into()),
            amount_msat: MSAT,
            cltv_expiry: 900,
            payment_hash: PaymentHash([n; 32]),
            state: None,
            skimmed_fee_msat: None,
            is_dust: false,
        };
        let details = ChannelDetails {
            channel_id: ChannelId([number; 32]),
            counterparty: ChannelCounterparty {
                node_id: peer(number),
                features: InitFeatures::empty(),
                unspendable_punishment_reserve: 0,
                forwarding_info: None,
                outbound_htlc_minimum_msat: None,
                outbound_htlc_maximum_msat: None,
            },
            funding_txo: None,
            channel_type: None,
            short_channel_id: None,
            outbound_scid_alias: None,
            inbound_scid_alias: None,
            channel_value_satoshis: 2_000_000,
            unspendable_punishment_reserve: None,
            user_channel_id: 0,
            feerate_sat_per_1000_weight: None,
            outbound_capacity_msat: 1000 * MSAT,
            next_outbound_htlc_limit_msat: 1000 * MSAT,
            next_outbound_htlc_minimum_msat: 0,
            inbound_capacity_msat: 1000 * MSAT,
            confirmations_required: None,
            confirmations: None,
            force_close_spend_delay: None,
            is_outbound: false,
            is_channel_ready: true,
            channel_shutdown_state: None,
            is_usable: true,
            is_announced: true,
            inbound_htlc_minimum_msat: None,
            inbound_htlc_maximum_msat: None,
            config: None,
            pending_inbound_htlcs: incoming.map(inbound).collect(),
            pending_outbound_htlcs: outgoing.map(outbound).collect(),
            funding_redeem_script: None,
        };
        (details, Slots { incoming: 64, outgoing: 50 })
    }

    /// How many of the first channel's HTLCs may go on to the hub. The hashes from 100 on are ours.
    fn admitted(in_flight: &mut InFlight, channels: &[(ChannelDetails, Slots)]) -> usize {
        admitted_with(MSAT, in_flight, channels)
    }

    /// The same if each passes on `msat`.
    fn admitted_with(msat: u64, in_flight: &mut InFlight, channels: &[(ChannelDetails, Slots)]) -> usize {
        let from = &channels[0].0;
        let id = |htlc: &InboundHTLCDetails| (from.channel_id, htlc.htlc_id);
        let parked = from.pending_inbound_htlcs.iter().map(id).collect();
        let ours = (100..=u8::MAX).map(|n| PaymentHash([n; 32])).collect();
        let mut headroom = in_flight.headroom(channels, &parked, &ours, 80);
        let htlcs = from.pending_inbound_htlcs.iter();
        htlcs
            .filter(|htlc| headroom.admit(id(htlc), Some(Next { peer: peer(HUB), msat }), htlc.payment_hash, MSAT))
            .count()
    }

    #[test]
    fn p9_forwards_count_once_and_until_they_end_even_if_their_incoming_channel_closes() {
        let mut in_flight = InFlight::default();
        assert_eq!(admitted(&mut in_flight, &[channel(1, 0..30, 0..0), channel(HUB, 0..0, 100..105)]), 30);
        // Only twenty of those have left so far.
        let (first, second) = (channel(1, 0..30, 0..0), channel(2, 30..50, 0..0));
        assert_eq!(admitted(&mut in_flight, &[second, first, channel(HUB, 0..0, 0..20)]), 10);
        // Both senders have force-closed, and the payee still holds their HTLCs.
        assert_eq!(admitted(&mut in_flight, &[channel(3, 50..60, 0..0), channel(HUB, 0..0, 0..40)]), 0);
    }

    #[test]
    fn p9_small_forwards_share_three_quarters_of_the_slots_with_our_small_payments() {
        // Of 50 slots, small HTLCs may take 38.
        for (pending, expected) in [(0..0, 30), (60..80, 10), (100..128, 8), (100..138, 0)] {
            let mut hub = channel(HUB, 0..0, pending);
            hub.0.pending_outbound_htlcs.iter_mut().for_each(|htlc| htlc.amount_msat = MSAT - 1);
            assert_eq!(admitted_with(MSAT - 1, &mut InFlight::default(), &[channel(1, 0..50, 0..0), hub]), expected);
        }
    }

    #[test]
    fn p9_a_small_payment_has_no_more_parts_than_small_slots_are_free() {
        let small = SmallPayments::default();
        small.set_slots([(ChannelId([HUB; 32]), 50)].into());
        for (held, expected) in [(1, (true, 10, None)), (36, (true, 2, None)), (38, (false, 10, Some(Obstacle::Slots)))]
        {
            let (mut hub, _) = channel(HUB, 0..0, 0..40);
            hub.pending_outbound_htlcs[..held].iter_mut().for_each(|htlc| htlc.amount_msat = MSAT - 1);
            let payee = PaymentParameters::from_node_id(peer(HUB), 40).with_max_path_count(10);
            let mut route = RouteParameters::from_payment_params_and_value(payee, 100_000);
            let mut channels = [hub];
            small.restrict(&mut channels, &mut route);
            let is_open = channels[0].next_outbound_htlc_limit_msat > 0;
            assert_eq!((is_open, route.payment_params.max_path_count, hindrance(&channels, &route)), expected);
        }
    }

    #[test]
    fn p9_forwards_leave_slots_and_liquidity_in_their_incoming_channel() {
        let (hub, _) = channel(HUB, 0..0, 0..0);
        let hub = (hub, Slots { incoming: 483, outgoing: 483 });
        let mut from = channel(1, 0..64, 0..0);
        assert_eq!(admitted(&mut InFlight::default(), &[from.clone(), hub.clone()]), 51);
        from.0.inbound_htlc_maximum_msat = Some(10 * MSAT);
        assert_eq!(admitted(&mut InFlight::default(), &[from, hub]), 8);
    }
}
