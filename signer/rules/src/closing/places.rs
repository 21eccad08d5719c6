//! `rules.channel_places`: limits all channels but those that an operator without a cap has ordered.
//!
//! A channel takes its places when we fund it, or with its first HTLC. Until then it holds nothing but the peer's gifts, so
//! a stranger who only asks for channels takes none. A closed channel keeps its places until midnight.

use holdfast_proto::{closing, shares};
use serde::{Deserialize, Serialize};

use super::{slots, store};
use crate::{
    Refusal, Rule,
    bound::Bound,
    chain::FINAL,
    channel::ChannelState,
    ledger::Place,
    orders::Purpose,
    pass::Pass,
    spending::{Books, budget::use_pass, external},
};

/// Peers forget a channel whose funding has not confirmed in two weeks (BOLT 2).
const UNFUNDED_DAYS: u64 = 14;

/// Why a channel may hold money of ours.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Admission {
    Placed,
    /// An operator without a cap has ordered or passed it, or it is older than the limit. Its cost comes on top.
    Exempt,
}

/// Admits a channel, unless it is admitted already.
pub(super) fn admit(
    books: &mut dyn Books,
    keys_id: &[u8; 32],
    channel: &mut ChannelState,
    wanted: Admission,
) -> Result<(), Refusal> {
    if admission(books, channel).is_some() {
        return Ok(());
    }
    let admission = match obstacle(books, keys_id, channel, wanted) {
        None if has_limit(books) => wanted,
        None => Admission::Exempt,
        Some(why) => {
            // A refused open is repeated with new keys, so the pass names only the capacity.
            let sat = channel.parameters().channel_value_sat;
            let pass = Pass { purpose: Purpose::of(b"channel", &sat.to_be_bytes()), msat: sat.saturating_mul(1000) };
            if !use_pass(books, &pass) {
                return pass.refuse(Rule::LossBound, why);
            }
            Admission::Exempt
        }
    };
    channel.closing.admission = Some(admission);
    channel.closing.last_day = None;
    Ok(())
}

/// Says why a new channel needs a pass, if it does.
fn obstacle(books: &dyn Books, keys_id: &[u8; 32], channel: &ChannelState, wanted: Admission) -> Option<String> {
    let bound = books.bound()?;
    if lacks_anchors(bound, channel) {
        return Some("the channel has no anchors, so its close could cost its whole capacity".into());
    }
    if wanted == Admission::Exempt {
        return None;
    }
    let limit = bound.channel_places?;
    let free = limit.saturating_sub(taken(books, bound));
    let needed = needed(bound, keys_id, channel);
    (needed > free).then(|| {
        format!(
            "the channel needs {needed} of the {limit} rules.channel_places unless an operator without a cap orders it, \
             and {free} are free"
        )
    })
}

/// Returns the capacity up to which a channel without anchors needs no pass.
///
/// Without a limit on places, all money in channels counts as the closing cost anyway. Such a node keeps accepting the sizes
/// that version 0.5 did.
pub(crate) fn most_without_anchors_sat(bound: Bound) -> u64 {
    if bound.channel_places.is_some() { 0 } else { shares::of(bound.budgets().risk_sat, shares::EXPOSED) }
}

fn lacks_anchors(bound: Bound, channel: &ChannelState) -> bool {
    !channel.has_anchors() && channel.parameters().channel_value_sat > most_without_anchors_sat(bound)
}

/// Ends the admissions of channels that have closed or were never funded. Call it after each block.
pub fn follow_chain(books: &mut dyn Books) {
    let today = books.today().day;
    for keys_id in books.channel_ids() {
        let channel = books.channel(&keys_id);
        let mut closing = channel.closing;
        let is_overdue = !is_on_chain(channel) && channel.ledger.changed_on + UNFUNDED_DAYS < today;
        match closing.admission {
            // An operator who sets the limit later must not stop a channel that is open, but still unused.
            None if !has_limit(books) && is_usable(books, channel) => closing.admission = Some(Admission::Exempt),
            None => {}
            Some(admission) => {
                let was_never_funded = is_cancelled(channel) || admission == Admission::Placed && is_overdue;
                if is_closed(books, channel) || was_never_funded {
                    closing.last_day.get_or_insert(today);
                }
            }
        }
        store(books, &keys_id, closing);
    }
}

/// Returns how many places the node may still offer to peers. It must keep some for the channels that are still unused.
pub(crate) fn free(books: &dyn Books, bound: Bound) -> Option<u64> {
    let has_claim = |channel: &ChannelState| match admission(books, channel) {
        Some(admission) => admission == Admission::Placed,
        None => is_usable(books, channel),
    };
    Some(bound.channel_places?.saturating_sub(count(books, bound, has_claim)))
}

pub(super) fn taken(books: &dyn Books, bound: Bound) -> u64 {
    count(books, bound, |channel| admission(books, channel) == Some(Admission::Placed))
}

fn count(books: &dyn Books, bound: Bound, counts: impl Fn(&ChannelState) -> bool) -> u64 {
    let counted = books.channel_ids().into_iter().filter(|keys_id| counts(books.channel(keys_id)));
    counted.map(|keys_id| needed(bound, &keys_id, books.channel(&keys_id))).fold(0, u64::saturating_add)
}

/// A channel that has exceeded its limits, with a pass or under other settings, takes further places for that.
fn needed(bound: Bound, keys_id: &[u8; 32], channel: &ChannelState) -> u64 {
    let for_fee = channel.closing.most_fee_sat.div_ceil(bound.max_commitment_fee_sat.max(1));
    closing::places(slots(keys_id).max(channel.closing.most_htlcs)).max(for_fee)
}

/// Returns a channel's admission, unless that has ended.
pub(super) fn admission(books: &dyn Books, channel: &ChannelState) -> Option<Admission> {
    let has_ended = channel.closing.last_day.is_some_and(|day| day < books.today().day);
    if has_ended { None } else { channel.closing.admission }
}

fn has_limit(books: &dyn Books) -> bool {
    books.bound().is_some_and(|bound| bound.channel_places.is_some())
}

/// Whether a channel is on the chain, and could get its first HTLC without a pass.
fn is_usable(books: &dyn Books, channel: &ChannelState) -> bool {
    let is_closing = channel.close_signed || channel.holder.signed.is_some() || channel.sightings.spent.is_some();
    is_on_chain(channel)
        && !is_closing
        && !channel.lost
        && !books.bound().is_some_and(|bound| lacks_anchors(bound, channel))
}

pub(super) fn is_on_chain(channel: &ChannelState) -> bool {
    channel.sightings.funded.is_some() || channel.ledger.backed
}

/// Whether another wallet will not fund the channel after all. A signed close proves nothing: its funding may still confirm.
pub(super) fn is_cancelled(channel: &ChannelState) -> bool {
    external::is_cancelled(channel) && !channel.ledger.has_place(Place::Close)
}

/// Whether no reorganisation can bring the channel back.
pub(super) fn is_closed(books: &dyn Books, channel: &ChannelState) -> bool {
    let is_final = |(height, _)| height + FINAL <= books.chain().height + 1;
    channel.ledger.has_ended() || channel.sightings.spent.is_some_and(is_final)
}
