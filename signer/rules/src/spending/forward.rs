//! Tells the node whether it may forward an HTLC. LDK cannot take an HTLC back once it is in a commitment, so a refusal at
//! that point would hold the whole channel.
//!
//! The answer is advice, and permits nothing: [`settle`](super::settle) judges the commitment all the same.

use std::collections::BTreeSet;

use super::{
    books::Books,
    settle::{ANY, OtherChannels},
};
use crate::{
    Refusal, Rule,
    bound::room,
    channel::{ChannelState, Digest, FundingOutpoint},
    ledger::{
        Listed,
        cost::{EXPIRY_DELTA, Payments},
    },
};

/// An HTLC that the node wants to forward.
pub struct Forward {
    /// Of the channel that it came through.
    pub funding: FundingOutpoint,
    pub incoming: Listed,
    /// The earliest and the latest expiry that the outgoing HTLC may have.
    pub expiries: [u32; 2],
    /// The channels through which it may leave, if they are unconfirmed or have no anchors.
    pub onward: BTreeSet<FundingOutpoint>,
}

impl Forward {
    /// Succeeds if the forward costs nothing. Neither orders nor the daily allowance pay for other people's payments.
    pub fn check(&self, books: &dyn Books) -> Result<(), Refusal> {
        let Self { funding, incoming, expiries, onward } = self;
        let (hash, payments) = (&incoming.hash, OtherChannels { books, keys_id: &ANY });
        let channels: Vec<&ChannelState> = books.channels_with(hash).iter().map(|id| books.channel(id)).collect();
        let Some(channel) = channels.iter().find(|channel| channel.funding(*funding).is_some()) else {
            return Rule::PaymentCovered.refuse("the signer does not know the incoming HTLC");
        };
        if channel.sightings.spent.is_some() {
            return Rule::FundingSpent.refuse("the incoming channel has closed");
        }
        // Our own payment would lose its order if it took long, and then rely on this HTLC.
        let has_outgoing =
            |channel: &&ChannelState| channel.ledger.htlcs().any(|(of, _)| of.outgoing && of.hash == *hash);
        if payments.ordered_msat(hash) > 0 && channels.iter().any(has_outgoing) {
            return Rule::PaymentCovered.refuse("a payment of ours has the same hash");
        }
        // The bound keeps a payment's HTLCs until the last has ended, so a peer could send the same money round and round.
        if books.bound().is_some() && channels.iter().any(|channel| channel.ledger.has_paid(hash)) {
            return Rule::LossBound.refuse("a forward with the same hash was paid already");
        }
        let earliest = channels.iter().filter_map(|channel| channel.ledger.claimable_until(hash)).min();
        if earliest <= Some(payments.height() + EXPIRY_DELTA) && channels.iter().any(has_outgoing) {
            return Rule::PaymentCovered.refuse("an overdue forward has the same hash");
        }
        for expiry in *expiries {
            if books.chain().check_expiry(&|_| false, &Listed { outgoing: true, expiry, ..*incoming }).is_err() {
                let tip = payments.height();
                return Rule::HtlcExpiry
                    .refuse(format!("it may expire at block {expiry}, and the signer's tip is {tip}"));
            }
            if !channel.ledger.covers(incoming, expiry, &payments) {
                return Rule::PaymentCovered.refuse(match (payments.is_income(hash), channel.ledger.backed) {
                    (true, _) => "an invoice of ours has the same hash",
                    (_, false) => "the signer has not seen the incoming channel confirm",
                    _ => "the incoming HTLC would not cover the outgoing one",
                });
            }
        }
        let onward: Vec<_> = onward.iter().flat_map(|of| books.channels_on(*of)).map(|id| books.channel(&id)).collect();
        room::for_forward(books, incoming, &channels, &onward)
    }
}

/// The reverse: no payment of ours begins while we may be forwarding one with its hash.
pub(super) fn check_own_payment(books: &dyn Books, hash: &Digest) -> Result<(), Refusal> {
    let payments = OtherChannels { books, keys_id: &ANY };
    let is_coming_in = payments.elsewhere(hash).iter().any(|ledger| ledger.claimable_until(hash).is_some());
    if is_coming_in && !payments.is_income(hash) {
        let why = format!("payment {hash:?} has the hash of an HTLC that we are forwarding: pay when that has ended");
        return Rule::PaymentCovered.refuse(why);
    }
    Ok(())
}
