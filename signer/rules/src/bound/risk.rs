//! Describes a channel to the kernel, and keeps its answer in the channel's record.

use std::{cell::RefCell, collections::BTreeMap};

use holdfast_proto::{lightning::CommitmentFields, signer::v1};
use holdfast_signer_kernel::{
    Channel, Closed, Commitment, Funding, PEERS_HTLCS, Payment, Prices, Sat, Value, sat, weight,
};
use lightning::ln::chan_utils::HTLCOutputInCommitment;
use serde::{Deserialize, Serialize};

use super::{
    Bound,
    payments::{is_probe, ordered_msat},
    unsigned,
};
use crate::{
    chain::FINAL,
    channel::{Bytes, ChannelState, Digest},
    ledger::{Place, cost::Paid},
    spending::{Books, external::is_cancelled},
};

/// The bound's part of a channel's record. It stays empty, and is not stored, until a bound is set.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Risk {
    pub stake: Stake,
    /// Its funding is signed or has confirmed.
    pub(super) is_funded: bool,
    /// The least that a penalty brings after its fees, over all of the peer's commitments that we have signed.
    penalty_sat: Option<u64>,
    /// Of the peer's last two commitments.
    sat_per_kw: [u32; 2],
    /// The stake without the forwards. Only signers of release 0.4 read it.
    close_sat: u64,
    /// The day on which its close became final.
    closed_on: Option<u64>,
    /// The peer may offer so many HTLCs beyond the usual number.
    #[serde(deserialize_with = "crate::or_default", skip_serializing_if = "Option::is_none")]
    pub(super) more_htlcs: Option<u64>,
}

/// Amounts that add up over all channels.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stake {
    /// All that is at risk.
    pub sat: u64,
    /// How much that grows if we claim all incoming HTLCs, because the signers might not get their money back.
    pub unclaimed_sat: u64,
    /// The part of `sat` that HTLCs without an order take.
    pub forwarded_sat: u64,
}

impl Stake {
    /// Without the forwards.
    pub(super) fn exposed_sat(self) -> u64 {
        self.sat.saturating_sub(self.forwarded_sat)
    }
}

impl Risk {
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// For a channel whose close is final.
    pub(super) fn has_closed_on(&self, today: u64) -> bool {
        self.closed_on.is_none_or(|day| day >= today)
    }

    /// Notes a commitment that the peer can publish from now on, even after it has revoked it.
    pub fn sign(
        &mut self,
        bound: Bound,
        commitment: &CommitmentFields,
        trimmed: &[HTLCOutputInCommitment],
        we_fund: bool,
    ) {
        let htlcs = commitment.htlcs.iter().filter(|htlc| htlc.offered).map(|htlc| sat(htlc.amount_msat));
        let theirs = htlcs.chain([commitment.to_broadcaster_sat.into()]);
        // What the outputs of HTLCs have taken from our balance is a usual cost of the close, up to the defended rate.
        let sat_per_kw = bound.prices().sat_per_kw.min(commitment.feerate_sat_per_kw.into());
        let rate = Prices { sat_per_kw: if we_fund { sat_per_kw } else { 0 } };
        let outputs = commitment.htlcs.iter().map(|htlc| (htlc, rate.fee_sat(weight::HTLC_OUTPUT)));
        let all = outputs.chain(trimmed.iter().map(|htlc| (htlc, 0)));
        let outgoing = all.filter(|(htlc, _)| !htlc.offered).map(|(htlc, fee_sat)| (sat(htlc.amount_msat), fee_sat));
        let incoming = commitment.htlcs.iter().filter(|htlc| htlc.offered).count() as u64;
        let ours_sat = Sat::from(commitment.to_countersignatory_sat) + rate.usual_htlcs_sat(incoming);
        let sat = unsigned(bound.prices().penalty_sat(ours_sat, theirs, outgoing.collect()));
        self.penalty_sat = Some(self.penalty_sat.map_or(sat, |least| least.min(sat)));
        self.sat_per_kw = [self.sat_per_kw[1], commitment.feerate_sat_per_kw];
    }
}

pub(super) type KeysId = [u8; 32];

/// The records as they are, or as a decision would leave them.
pub(super) struct View<'a> {
    pub(super) books: &'a dyn Books,
    pub(super) bound: Bound,
    changed: &'a BTreeMap<KeysId, ChannelState>,
    /// What is ordered and offered for each hash. A replica can put one into thousands of channels, and each would sum up all.
    known: RefCell<BTreeMap<Digest, (u64, u128)>>,
}

impl<'a> View<'a> {
    pub(super) fn of(books: &'a dyn Books, bound: Bound) -> Self {
        static NONE: BTreeMap<KeysId, ChannelState> = BTreeMap::new();
        Self::with(books, bound, &NONE, &[])
    }

    /// The payments that have `ended` have no order any more.
    pub(super) fn with(
        books: &'a dyn Books,
        bound: Bound,
        changed: &'a BTreeMap<KeysId, ChannelState>,
        ended: &[Paid],
    ) -> Self {
        Self { books, bound, changed, known: RefCell::new(ended.iter().map(|paid| (paid.hash, (0, 0))).collect()) }
    }

    fn channel(&self, keys_id: &KeysId) -> &'a ChannelState {
        self.changed.get(keys_id).unwrap_or_else(|| self.books.channel(keys_id))
    }

    /// What is ordered for a hash. If anything is, also what all channels have offered.
    pub(super) fn totals_msat(&self, hash: &Digest) -> (u64, u128) {
        *self.known.borrow_mut().entry(*hash).or_insert_with(|| match ordered_msat(self.books, hash) {
            0 => (0, 0),
            ordered_msat => {
                let mut channels = self.books.channels_with(hash);
                channels.extend(self.changed.keys());
                (ordered_msat, channels.iter().map(|of| u128::from(self.channel(of).ledger.offered_msat(hash))).sum())
            }
        })
    }

    fn payment(&self, channel: &ChannelState, hash: &Digest) -> Payment {
        let (ordered_msat, all_msat) = self.totals_msat(hash);
        let elsewhere_msat = all_msat.saturating_sub(channel.ledger.offered_msat(hash).into());
        Payment {
            ordered_msat,
            elsewhere_msat: u64::try_from(elsewhere_msat).unwrap_or(u64::MAX),
            is_probe: is_probe(ordered_msat),
        }
    }

    /// `None` once its close is final.
    fn describe(&self, channel: &ChannelState) -> Option<Channel> {
        if is_final(self.books, channel) {
            return None;
        }
        let (parameters, mut payments) = (parameters(channel), BTreeMap::new());
        for (htlc, _) in channel.ledger.htlcs().filter(|(htlc, _)| htlc.outgoing) {
            payments.entry(htlc.hash.0).or_insert_with(|| self.payment(channel, &htlc.hash));
        }
        Some(Channel {
            funding: funding(channel),
            has_anchors: has_anchors(&parameters),
            own_rate: parameters.is_outbound_from_holder.then(|| own_rate(channel)),
            peers_htlcs: PEERS_HTLCS + channel.risk.more_htlcs.unwrap_or(0),
            penalty_sat: channel.risk.penalty_sat.map(Sat::from),
            book_sat: sat(channel.ledger.book_msat),
            commitments: channel.ledger.commitments(),
            payments,
        })
    }

    /// The value from which a step to `next` starts. A new channel that we fund is all ours, whatever its first
    /// commitment says.
    pub(super) fn before(&self, keys_id: &KeysId, next: &ChannelState) -> Option<Value> {
        let known = self.channel(keys_id);
        let value = self.describe(known)?.value(self.bound.prices());
        if known.holder.newest.or(known.counterparty.newest).is_some() {
            return Some(value);
        }
        let parameters = parameters(next);
        let sat = if parameters.is_outbound_from_holder { parameters.channel_value_sat.into() } else { 0 };
        Some(Value { book_sat: sat, worth_sat: sat })
    }

    /// What has come into a channel with payments that have not ended yet, and could be lost.
    pub(super) fn unbooked_risk_sat(&self, keys_id: &KeysId) -> Sat {
        let channel = self.channel(keys_id);
        self.describe(channel).map_or(0, |open| self.added_risk_sat(open, sat(channel.ledger.owned_msat())))
    }

    /// How much more would be at risk if we owned `owned_sat`.
    fn added_risk_sat(&self, open: Channel, owned_sat: Sat) -> Sat {
        let (booked_sat, mut idle) = (open.book_sat.max(0), open);
        let mut at_risk_sat = |balance_sat| {
            (idle.book_sat, idle.commitments) =
                (balance_sat, vec![Commitment { balance_sat, ..Commitment::default() }]);
            idle.value(self.bound.prices()).at_risk_sat()
        };
        if owned_sat > booked_sat { (at_risk_sat(owned_sat) - at_risk_sat(booked_sat)).max(0) } else { 0 }
    }

    /// Returns the risk of a channel, and its value unless its close is final.
    pub(super) fn assess(&self, keys_id: &KeysId) -> (Risk, Option<Value>) {
        let channel = self.channel(keys_id);
        let mut risk = Risk { is_funded: funding(channel) == Funding::Paid, ..channel.risk };
        let open = self.describe(channel);
        let value = open.as_ref().map(|open| open.value(self.bound.prices()));
        // A cancelled channel counts again as soon as it is funded after all, or gets a close.
        let is_gone = open.is_none() || is_cancelled(channel) && !channel.ledger.has_place(Place::Close);
        let today = self.books.today().day;
        risk.closed_on = is_gone.then_some(risk.closed_on.map_or(today, |day| day.min(today)));
        risk.stake = match (risk.closed_on, open.zip(value)) {
            (None, Some((open, value))) => self.stake(channel, open, value),
            (day, _) => {
                let closed = Closed { day: day.unwrap_or(today), at_risk_sat: risk.stake.sat.into() };
                Stake { sat: unsigned(closed.counted_sat(today)), ..Stake::default() }
            }
        };
        risk.close_sat = risk.stake.exposed_sat();
        (risk, value)
    }

    /// Only its `sat` limits a thief. The rest tells an honest node where to stop.
    fn stake(&self, channel: &ChannelState, open: Channel, value: Value) -> Stake {
        let unordered = |(hash, of): (&[u8; 32], &Payment)| {
            sat(channel.ledger.offered_msat(&Bytes(*hash)).saturating_sub(of.share_msat()))
        };
        let forwarded_sat = unsigned(open.payments.iter().map(unordered).sum::<Sat>().min(value.at_risk_sat()));
        let unclaimed_sat = unsigned(self.added_risk_sat(open, sat(channel.ledger.joined_msat())));
        Stake { sat: unsigned(value.at_risk_sat()), unclaimed_sat, forwarded_sat }
    }
}

/// A funding that has confirmed once stays paid: no block may lower a worth, or let a channel out of the gap.
pub(super) fn funding(channel: &ChannelState) -> Funding {
    match channel.risk.is_funded || channel.ledger.is_enforceable() {
        true => Funding::Paid,
        false if parameters(channel).is_outbound_from_holder => Funding::Planned,
        false => Funding::Promised,
    }
}

/// Whether no reorganisation can bring the channel back.
pub(super) fn is_final(books: &dyn Books, channel: &ChannelState) -> bool {
    let is_deep = |(height, _)| height + FINAL <= books.chain().height + 1;
    channel.ledger.has_ended() || channel.sightings.spent.is_some_and(is_deep)
}

/// The highest rate of the commitments that are not revoked.
pub(super) fn own_rate(channel: &ChannelState) -> Prices {
    let rates = channel.endorsements.values().map(|ours| ours.feerate_sat_per_kw).chain(channel.risk.sat_per_kw);
    Prices { sat_per_kw: rates.max().unwrap_or(0).into() }
}

pub(super) fn parameters(channel: &ChannelState) -> v1::ChannelParameters {
    channel.fundings.first().map(|funding| funding.decoded()).unwrap_or_default()
}

pub(super) fn has_anchors(parameters: &v1::ChannelParameters) -> bool {
    parameters.channel_type() == v1::ChannelType::AnchorsZeroFeeHtlc
}
