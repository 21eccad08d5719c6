//! By which block each claim must confirm, and from which block on the watchtower makes it.
//!
//! The watchtower acts [`GRACE`] blocks after an honest leader would, so such a leader comes first. But it punishes
//! at once, because [the leader has to wait](holdfast_signer_rules::bound::penalties) for that.

use std::collections::{BTreeMap, BTreeSet};

use bitcoin::{Amount, FeeRate};
use holdfast_signer_rules::{
    channel::{Bytes, ChannelState, Digest},
    ledger::{DUST_SAT, FundingSpend, Listed, Side},
};
use lightning::ln::chan_utils::HTLCOutputInCommitment;

use super::{
    Scope,
    bid::fee,
    channel::Channel,
    claims::{Claim, Key, Preimages},
    outlook::{HTLC, SWEEP},
};

const GRACE: u32 = 6;
/// LDK closes a channel this many blocks before an incoming HTLC expires whose preimage it knows.
const LEADER_CLAIMS: u32 = 36;
/// LDK closes a channel this many blocks after an outgoing HTLC has expired.
const LEADER_TIMES_OUT: u32 = 3;
/// How many blocks to leave for each further transaction that has to confirm before a deadline.
const STEP: u32 = 6;
/// Smaller HTLCs may have no output.
const LEAST: Amount = Amount::from_sat(DUST_SAT);

/// What all channels together know of each payment.
pub struct Payments {
    pub preimages: Preimages,
    /// The earliest expiry among a payment's pending incoming HTLCs.
    incoming: BTreeMap<Digest, u32>,
}

/// The payments of an open channel that are lost unless it closes.
#[derive(Clone, Copy)]
pub struct Stake {
    /// Less the fees of their claims.
    pub amount: Amount,
    /// The last block for the commitment.
    pub deadline: u32,
}

/// When to make a claim.
pub struct Timing {
    /// The first block for it.
    pub from: u32,
    /// The last block that is in time, if waiting can cost the money.
    pub deadline: Option<u32>,
}

impl Payments {
    /// `is_real` tells whether a channel is on the chain. HTLCs in an invented one must not raise our bids.
    pub fn new<'a>(channels: impl Iterator<Item = (&'a ChannelState, bool)>, on_chain: &Preimages) -> Self {
        let (mut preimages, mut incoming) = (on_chain.clone(), BTreeMap::new());
        for (state, is_real) in channels {
            preimages.extend(state.ledger.htlcs().filter_map(|(listed, known)| Some((listed.hash, known?.0))));
            for htlc in pending(state).into_iter().filter(|htlc| is_real && !htlc.outgoing) {
                let earliest = incoming.entry(htlc.hash).or_insert(htlc.expiry);
                *earliest = htlc.expiry.min(*earliest);
            }
        }
        Self { preimages, incoming }
    }

    /// Whether the blocks after this channel's close may contain a preimage that an incoming HTLC still needs.
    pub fn may_be_revealed_in(&self, state: &ChannelState) -> bool {
        let is_needed = |hash| self.incoming.contains_key(hash) && !self.preimages.contains_key(hash);
        state.ledger.htlcs().any(|(htlc, _)| htlc.outgoing && is_needed(&htlc.hash))
    }

    /// Returns `None` if nothing is at stake. For the watchtower, only payments count that the leader has neglected.
    pub fn stake(&self, state: &ChannelState, scope: Scope, height: u32, feerate: FeeRate) -> Option<Stake> {
        let at_stake = |htlc: Listed| {
            let deadline = self.deadline(&htlc)?;
            let amount = Amount::from_sat(htlc.amount_msat / 1000).min(Amount::MAX_MONEY);
            let gain = amount.checked_sub(fee(feerate, HTLC + SWEEP)).filter(|_| amount >= LEAST)?;
            // Anybody can send an overdue HTLC with a known preimage, and the leader needs a moment to fail it.
            let is_neglected = height >= neglected_from(&htlc) && (htlc.outgoing || state.ledger.came_in_time(&htlc));
            let is_due = scope != Scope::Deadlines || is_neglected;
            is_due.then_some(Stake { amount: gain, deadline: deadline.saturating_sub(STEP) })
        };
        let both = |one: Stake, other: Stake| Stake {
            amount: (one.amount + other.amount).min(Amount::MAX_MONEY),
            deadline: one.deadline.min(other.deadline),
        };
        pending(state).into_iter().filter_map(at_stake).reduce(both)
    }

    /// Returns `None` if the claim is out of scope.
    pub fn timing(&self, channel: &Channel, claim: &Claim, scope: Scope) -> Option<Timing> {
        let listed = |htlc: &HTLCOutputInCommitment, outgoing| Listed {
            hash: Bytes(htlc.payment_hash.0),
            outgoing,
            expiry: htlc.cltv_expiry,
            amount_msat: htlc.amount_msat,
        };
        let of_htlc = |htlc: Listed| {
            let neglected = neglected_from(&htlc).saturating_add(1);
            // The channel is closed already, so an incoming HTLC need not wait for its last blocks.
            let from = if htlc.outgoing { neglected } else { neglected.min(claim.from + GRACE) };
            (Some(from), self.deadline(&htlc))
        };
        let (neglected, deadline) = match &claim.key {
            Key::Balance(_) => (None, None),
            Key::Revoked { .. } => {
                let delay = u32::from(channel.parameters.holder_selected_contest_delay);
                (Some(claim.from), Some((claim.from + delay).saturating_sub(1)))
            }
            Key::TheirHtlc { htlc, .. } => of_htlc(listed(htlc, !htlc.offered)),
            Key::OurHtlc(ours) => of_htlc(listed(&ours.htlc, ours.htlc.offered)),
        };
        let from = if scope == Scope::Deadlines { claim.from.max(neglected?) } else { claim.from };
        Some(Timing { from, deadline })
    }

    /// The last block for the claim of an HTLC.
    fn deadline(&self, htlc: &Listed) -> Option<u32> {
        match (htlc.outgoing, self.preimages.contains_key(&htlc.hash)) {
            (false, true) => Some(htlc.expiry),
            // If the peer claims a forwarded payment instead, we still have to close the incoming channel and claim there.
            (true, false) => self.incoming.get(&htlc.hash).map(|expiry| expiry.saturating_sub(2 * STEP)),
            _ => None,
        }
    }
}

/// From this height on, the watchtower no longer waits for the leader.
fn neglected_from(htlc: &Listed) -> u32 {
    match htlc.outgoing {
        true => htlc.expiry.saturating_add(LEADER_TIMES_OUT + GRACE),
        false => htlc.expiry.saturating_sub(LEADER_CLAIMS - GRACE),
    }
}

/// The HTLCs that are pending in any commitment that can still be published.
pub fn pending(state: &ChannelState) -> Vec<Listed> {
    let mut pending = BTreeSet::new();
    for (side, newest) in [(Side::Holder, state.holder.newest), (Side::Counterparty, state.counterparty.newest)] {
        for number in newest.into_iter().flat_map(|newest| newest.saturating_sub(1)..=newest) {
            pending.extend(state.ledger.pending(FundingSpend::Commitment(side, number)));
        }
    }
    // Equal HTLCs count one by one.
    state.ledger.htlcs().map(|(listed, _)| *listed).filter(|listed| pending.contains(listed)).collect()
}
