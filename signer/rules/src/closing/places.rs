//! `rules.channel_places`: limits all channels but those that an operator without a cap has ordered.
//!
//! A channel takes its places when we fund it, or with its first HTLC. Until then it holds nothing but the peer's gifts, so
//! a stranger who only asks for channels takes none. A closed channel keeps its places until midnight.
//!
//! A channel whose funding never confirms keeps its places for two weeks, or until a double-spend of its funding has
//! six confirmations.
//!
//! The last quarter of the quota is for peers that an operator has connected to or listed, and for peers whose
//! confirmed capacity with us exceeds one place's cost for each of their channels.

use holdfast_proto::closing;

use super::{slots, store};
use crate::{
    Refusal, Rule,
    bound::Bound,
    chain::FINAL,
    channel::{Admission, ChannelState, Closing},
    ledger::FundingSpend,
    notes::{CURRENT, Note},
    orders::Purpose,
    pass::Pass,
    spending::{Books, budget::use_pass, external},
};

/// Peers forget a channel whose funding has not confirmed in two weeks (BOLT 2).
const UNFUNDED_DAYS: u64 = 14;

/// Exempts the channels that a guard has when places first apply to it. Call it before each decision.
///
/// A node without places may have accepted a channel that has no anchors, or more channels than fit. Their first HTLCs would
/// be refused, and hold them.
pub(crate) fn begin(books: &mut dyn Books) {
    let begun = Note::<()>::at(Purpose::of(b"places", &[]));
    if begun.get(books).is_some() {
        return;
    }
    begun.set(books, (), CURRENT);
    let all = books.channel_ids();
    // Version 0.8 wrote no such note, but applied places if its file set them. A channel that it has refused stays refused.
    let is_placed = |keys_id| books.channel(keys_id).closing.admission == Some(Admission::Placed);
    if books.bound().names_places || all.iter().any(is_placed) {
        return;
    }
    for keys_id in all {
        let channel = books.channel(&keys_id);
        let may_be_used = !channel.fundings.is_empty() && !is_closing(channel) && !is_abandoned(books, channel);
        if channel.closing.admission.is_none() && may_be_used {
            exempt(books, &keys_id);
        }
    }
}

/// Lets a channel hold money of ours without a place, and without anchors.
pub fn exempt(books: &mut dyn Books, keys_id: &[u8; 32]) {
    let closing = Closing { admission: Some(Admission::Exempt), ..books.channel(keys_id).closing };
    store(books, keys_id, closing);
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
        None => wanted,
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
    if !channel.has_anchors() {
        return Some("the channel has no anchors, so its close could cost its whole capacity".into());
    }
    if wanted == Admission::Exempt {
        return None;
    }
    let limit = books.bound().channel_places;
    let free = limit.saturating_sub(taken(books));
    let needed = needed(books.bound(), keys_id, channel);
    (needed > free).then(|| {
        format!(
            "the channel needs {needed} of the {limit} rules.channel_places, and {free} are free. It needs none if an \
             operator without a daily order limit opens it"
        )
    })
}

/// Ends the admissions of channels that have closed or were never funded. Call it after each block.
pub fn follow_chain(books: &mut dyn Books) {
    let today = books.today().day;
    for keys_id in books.channel_ids() {
        let channel = books.channel(&keys_id);
        let mut closing = channel.closing;
        let was_never_funded = match closing.admission {
            None => continue,
            Some(Admission::Placed) => is_overdue(books, channel),
            Some(Admission::Exempt) => is_abandoned(books, channel),
        };
        if was_never_funded || is_cancelled(channel) || is_closed(books, channel) {
            closing.last_day.get_or_insert(today);
        }
        store(books, &keys_id, closing);
    }
}

fn is_overdue(books: &dyn Books, channel: &ChannelState) -> bool {
    !is_on_chain(channel) && channel.ledger.changed_on + UNFUNDED_DAYS < books.today().day
}

/// Whether a channel's funding is overdue, and nothing of ours has ever entered it.
fn is_abandoned(books: &dyn Books, channel: &ChannelState) -> bool {
    let is_unused = channel.holder.newest.max(channel.counterparty.newest) <= Some(0);
    is_overdue(books, channel) && is_unused && !channel.closing.is_funded && channel.is_ledger_complete()
}

/// Returns how many places the node may still offer to peers. It must keep some for the channels that are still unused.
pub(crate) fn free(books: &dyn Books) -> u64 {
    let has_claim = |channel: &ChannelState| match admission(books, channel) {
        Some(admission) => admission == Admission::Placed,
        None => is_usable(channel),
    };
    books.bound().channel_places.saturating_sub(count(books, has_claim))
}

pub(super) fn taken(books: &dyn Books) -> u64 {
    count(books, |channel| admission(books, channel) == Some(Admission::Placed))
}

fn count(books: &dyn Books, counts: impl Fn(&ChannelState) -> bool) -> u64 {
    let counted = books.channel_ids().into_iter().filter(|keys_id| counts(books.channel(keys_id)));
    counted.map(|keys_id| needed(books.bound(), &keys_id, books.channel(&keys_id))).fold(0, u64::saturating_add)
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

/// Whether a channel is on the chain, and could get its first HTLC without a pass.
fn is_usable(channel: &ChannelState) -> bool {
    is_on_chain(channel) && !is_closing(channel) && channel.has_anchors()
}

fn is_closing(channel: &ChannelState) -> bool {
    channel.close_signed || channel.holder.signed.is_some() || channel.sightings.spent.is_some() || channel.lost
}

pub(super) fn is_on_chain(channel: &ChannelState) -> bool {
    channel.sightings.funded.is_some() || channel.ledger.backed
}

/// Whether another wallet will not fund the channel after all. A signed close proves nothing: its funding may still confirm.
pub(super) fn is_cancelled(channel: &ChannelState) -> bool {
    external::is_cancelled(channel) && !channel.ledger.has_place(FundingSpend::Close)
}

/// Whether no reorganisation can bring the channel back.
pub(super) fn is_closed(books: &dyn Books, channel: &ChannelState) -> bool {
    let is_final = |(height, _)| height + FINAL <= books.chain().height + 1;
    channel.ledger.has_ended() || channel.sightings.spent.is_some_and(is_final)
}
