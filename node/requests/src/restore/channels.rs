//! Decides whether a channel may resume, if the database or the signers may have lost its state.

use std::collections::BTreeMap;

use holdfast_commit::{kv::BufferedKv, stored};
use lightning::ln::types::ChannelId;

use super::{Restore, State};

/// The namespace of each channel's [`Doubt`].
const CHANNELS: &str = "restored-channels";

impl Restore {
    /// Notes that the signers have a newer state of the channel. That holds the node, unless the loss is accepted already.
    pub fn note_stale(&self, channel: ChannelId) {
        let mut state = self.state();
        let doubt = match state.channels.get(&channel) {
            None | Some(Doubt::Stale) => Doubt::Stale,
            Some(Doubt::Unchecked | Doubt::GivenUp) => Doubt::GivenUp,
        };
        self.set_doubt(&mut state, channel, Some(doubt));
    }

    /// Decides about a channel whose peer has connected. `is_stale` says whether the signers have a newer state.
    pub fn resumes(&self, channel: ChannelId, is_stale: bool) -> Resumption {
        if is_stale {
            self.note_stale(channel);
        }
        let mut state = self.state();
        let doubt = state.channels.get(&channel).copied().filter(|doubt| *doubt != Doubt::Unchecked);
        self.set_doubt(&mut state, channel, doubt);
        let forgotten = state.forgotten.get(&channel).copied();
        if state.behind().is_none() && doubt.is_none() && forgotten.is_none() {
            state.waiting.remove(&channel);
            return Resumption::Resume;
        }
        state.waiting.insert(channel);
        let waits = state.behind().is_some() || forgotten == Some(Forgotten::Suspended);
        if waits { Resumption::Wait } else { Resumption::AskToClose }
    }

    /// Whether LDK must not hear that the peer resumes the channel. It would ask the peer to close one that the database
    /// lacks, although a newer copy may have it.
    pub fn ignores(&self, channel: &ChannelId) -> bool {
        let state = self.state();
        state.ahead.is_some() || state.waiting.contains(channel)
    }

    pub fn doubt(&self, channel: &ChannelId) -> Option<Doubt> {
        let state = self.state();
        let is_old = state.ahead.is_some() || state.is_old_image();
        state.channels.get(channel).copied().or(is_old.then_some(Doubt::Unchecked))
    }

    pub fn set_forgotten(&self, channel: ChannelId, fate: Forgotten) {
        self.state().forgotten.insert(channel, fate);
    }

    /// `None` if the signers have the channel.
    pub fn forgotten(&self, channel: &ChannelId) -> Option<Forgotten> {
        self.state().forgotten.get(channel).copied()
    }

    /// Whether its peer is asked to close the channel.
    pub fn is_given_up(&self, channel: &ChannelId) -> bool {
        self.doubt(channel) == Some(Doubt::GivenUp) || self.forgotten(channel) == Some(Forgotten::GivenUp)
    }

    /// Whether the signers would refuse to sign our commitment.
    pub fn only_peer_can_close(&self, channel: &ChannelId) -> bool {
        self.has_moved_on(channel) || self.forgotten(channel).is_some()
    }

    /// Whether our commitment in the database may be revoked.
    pub fn has_moved_on(&self, channel: &ChannelId) -> bool {
        matches!(self.doubt(channel), Some(Doubt::Stale | Doubt::GivenUp))
    }

    /// Forgets the channels whose monitor is archived, unless they hold the node. `monitors` lists the others.
    pub fn keep(&self, monitors: &[ChannelId]) {
        let mut state = self.state();
        let gone = state.channels.iter().filter(|(id, doubt)| **doubt != Doubt::Stale && !monitors.contains(id));
        for channel in gone.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.set_doubt(&mut state, channel, None);
        }
    }

    pub(super) fn set_doubt(&self, state: &mut State, channel: ChannelId, doubt: Option<Doubt>) {
        if state.channels.get(&channel).copied() == doubt {
            return;
        }
        match doubt {
            Some(doubt) => {
                state.channels.insert(channel, doubt);
                self.kv.put(CHANNELS, &hex::encode(channel.0), doubt.name().into());
                self.alerts.send_replace(());
            }
            None => {
                state.channels.remove(&channel);
                self.kv.delete(CHANNELS, &hex::encode(channel.0));
            }
        }
    }
}

/// Why the database's state of a channel cannot be trusted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Doubt {
    /// The database has lost commits. The channel is compared with the signers' record when its peer connects.
    Unchecked,
    /// It has moved on, and no operator has accepted the loss yet.
    Stale,
    /// It has moved on, and its peer is asked to close it.
    GivenUp,
}

impl Doubt {
    const ALL: [Self; 3] = [Self::Unchecked, Self::Stale, Self::GivenUp];

    fn name(self) -> &'static str {
        match self {
            Self::Unchecked => "unchecked",
            Self::Stale => "stale",
            Self::GivenUp => "given-up",
        }
    }
}

/// What becomes of a channel that the signers have no record of. They sign neither a new state nor a close.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Forgotten {
    /// An operator may still put the guard back.
    Suspended,
    /// An operator has accepted the guard's loss, so the peer is asked to close it.
    GivenUp,
}

/// What to do with a channel whose peer has connected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Resumption {
    Resume,
    Wait,
    AskToClose,
}

pub(super) fn stored_doubts(kv: &BufferedKv) -> BTreeMap<ChannelId, Doubt> {
    let doubt = |name: String| {
        let parse = |bytes: &[u8]| Doubt::ALL.into_iter().find(|doubt| doubt.name().as_bytes() == bytes);
        let doubt = stored::read_or_assume(kv, CHANNELS, &name, parse, Doubt::Stale)?;
        Some((ChannelId(hex::decode(name).ok()?.try_into().ok()?), doubt))
    };
    kv.names(CHANNELS).into_iter().filter_map(doubt).collect()
}
