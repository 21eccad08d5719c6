//! `guard-behind`, for a guard that went back in time together with the node's database.
//!
//! Suppose that an operator restores a whole machine from last night's image. Guard and database agree with each other, so
//! neither notices. But a peer now shows the secret of a commitment that this guard has never revoked. Only a signer with a
//! newer guard can have released that secret, so nobody can forge such a *proof*.
//!
//! The signers then *hold* the node until an operator puts the newest image back, or accepts the guard's loss:
//!
//! - No new payment, withdrawal or forward begins, because the lost records may have paid it.
//! - Each channel that still has the image's state counts as lost, because its commitment may be revoked too.
//! - The channels that have advanced since then stay defended, and the guard stays writable. Otherwise, a peer could route
//!   payments through us first, and then show its proof to keep us from claiming them.
//!
//! After an operator has accepted the loss, a further proof closes only its own channel.
//!
//! All this is kept in notes, so that signers of earlier releases can share the guard.

use std::collections::BTreeMap;

use holdfast_proto::signer::v1::OldCopies;

use crate::{
    Refusal, Rule,
    channel::{ChannelState, TxId},
    notes::{CURRENT, Flag, Note, Raised},
    orders::{LASTING_MS, Purpose},
    progress::Count,
    spending::Books,
};

/// How far each channel had come when the signer started.
pub struct ChannelsAtStart(BTreeMap<[u8; 32], Position>);

impl ChannelsAtStart {
    pub fn of(books: &dyn Books) -> Self {
        Self(books.channel_ids().into_iter().map(|id| (id, Position::of(books.channel(&id)))).collect())
    }
}

/// The steps that we take only after the peer has resumed the channel. The peer's own steps do not count, because a new
/// leader repeats those from its database.
#[derive(PartialEq)]
struct Position {
    signed: Option<u64>,
    revoked: Option<u64>,
}

impl Position {
    fn of(channel: &ChannelState) -> Self {
        Self { signed: channel.counterparty.newest, revoked: channel.holder.revoked }
    }
}

/// Judges that a peer knows the secret of our commitment `number`, which the caller has verified. Returns whether that is a
/// proof.
///
/// A lost or unknown channel proves nothing new. Its peer could otherwise stop the node again and again (P9).
pub fn judge_secret(books: &mut dyn Books, start: &ChannelsAtStart, keys_id: [u8; 32], number: u64) -> bool {
    let channel = books.channel(&keys_id);
    let is_proof = !channel.fundings.is_empty() && !channel.lost && Some(number) > channel.holder.revoked;
    if is_proof {
        mark_lost(books, keys_id);
        hold(books, start);
    }
    is_proof
}

/// Judges that a block has closed the channel with a commitment of this `number`, or else cooperatively. Returns whether
/// that is a proof.
///
/// Spending the funding takes our signature, so only a newer guard can have allowed a close that this one does not know.
/// That holds only if the signer has seen the funding: a peer could otherwise name any coin of their own.
pub fn judge_close(
    books: &mut dyn Books,
    start: &ChannelsAtStart,
    keys_id: [u8; 32],
    txid: TxId,
    number: Option<u64>,
) -> bool {
    let channel = books.channel(&keys_id);
    let mut recorded = channel.fundings.iter().flat_map(|it| it.holder.values().chain(it.counterparty.values()));
    let is_unknown = match number {
        // The guard has forgotten the commitments that the peer has revoked.
        Some(_) => number > channel.counterparty.revoked && recorded.all(|commitment| commitment.txid != txid),
        None => !channel.close_signed,
    };
    let is_proof = channel.sightings.funded.is_some() && !channel.lost && is_unknown;
    if is_proof {
        mark_lost(books, keys_id);
        hold(books, start);
    }
    is_proof
}

/// Holds the node, unless it is held already.
pub fn hold(books: &mut dyn Books, start: &ChannelsAtStart) {
    let known = recorded(books);
    if known.held {
        return;
    }
    held().set(books, Raised(true), CURRENT);
    // A guard that was founded anew has forgotten the serials that the database has accepted.
    let next = (known.serial + 1).max(books.clock_ms());
    serial().keep(books, Count(next), LASTING_MS);
    for (keys_id, position) in &start.0 {
        let channel = books.channel(keys_id);
        // A commitment that is public already cannot be taken back, and its HTLCs need signatures.
        let is_closed = channel.holder.signed.is_some() || channel.sightings.spent.is_some();
        if Position::of(channel) == *position && !is_closed {
            mark_lost(books, *keys_id);
        }
    }
}

/// Refuses new spending while the node is held.
pub fn check(books: &dyn Books) -> Result<(), Refusal> {
    if !held().is_raised(books) {
        return Ok(());
    }
    Rule::GuardBehind
        .refuse("the guard is an old copy: put back the newest one, or run `holdfast-signer guard accept-loss`")
}

pub fn recorded(books: &dyn Books) -> OldCopies {
    OldCopies { serial: serial().get(books).unwrap_or_default().0, held: held().is_raised(books) }
}

/// The height at which a long absence began, until the peers were heard. A signer that starts meanwhile finds a guard that
/// has caught up with the chain, and must wait all the same.
pub fn absent_since() -> Note<Count> {
    Note::at(Purpose::of(b"old-copy", b"absent-since"))
}

fn mark_lost(books: &mut dyn Books, keys_id: [u8; 32]) {
    let channel = ChannelState { lost: true, ..books.channel(&keys_id).clone() };
    books.set_channel(keys_id, channel);
}

/// Accepting the guard's loss lowers this flag.
fn held() -> Flag {
    Note::at(Purpose::of(b"old-copy", b"held"))
}

/// This number outlasts the guard's loss, because the database's loss needs a decision of its own.
fn serial() -> Note<Count> {
    Note::at(Purpose::of(b"old-copy", b"serial"))
}
