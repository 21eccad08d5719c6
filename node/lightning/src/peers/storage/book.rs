//! Decides which peer gets which backup, and when. Plain data, without a clock or IO.

use std::{
    collections::{BTreeSet, HashMap},
    sync::Arc,
    time::Duration,
};

use bitcoin::secp256k1::PublicKey;
use tokio::time::Instant;

use super::blob::{Channel, NamedEntry, Packed};

/// A peer returns our backup before it sends anything else (BOLT 1). If it is silent for this long, it has none.
const SILENCE: Duration = Duration::from_secs(10);

/// Peers may ignore backups that come more often than once a minute (BOLT 1). Besides, a peer that opens many channels
/// should not make us write to all other peers each time.
const PAUSE: Duration = Duration::from_secs(60);

/// How many blobs are made in one call. The others follow with the next.
const AT_ONCE: usize = 16;

/// The backup that peers should keep for us, as of one commit.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Content {
    pub channels: Vec<Channel>,
    /// The peers with an open channel. Others keep nothing for us.
    pub peers: BTreeSet<PublicKey>,
}

/// What each connected peer holds, and what it should hold.
#[derive(Default)]
pub struct Book {
    content: Arc<Content>,
    /// Newer content, and the commit that will make it durable.
    waiting: Option<(u64, Arc<Content>)>,
    /// The connected peers.
    peers: HashMap<PublicKey, Peer>,
    /// Peers that may need a new backup.
    due: BTreeSet<PublicKey>,
}

struct Peer {
    /// Whether the peer offers to keep our backup.
    keeps: bool,
    since: Instant,
    /// Whether the peer has sent anything after which it will not return a backup.
    heard: bool,
    returned: Returned,
    /// The backup that the peer holds, as far as we know.
    holds: Option<Packed>,
    sent: Option<Instant>,
}

/// The state of a backup that a peer returned. Until it is `Done`, we send the peer nothing that would replace the
/// backup.
#[derive(Debug, PartialEq, Eq)]
enum Returned {
    Nothing,
    /// The backup names channels that may be missing in the database.
    Unknown(Vec<NamedEntry>),
    /// Those channels are being looked up.
    Checking,
    Done,
}

impl Book {
    pub fn connected(&mut self, peer: PublicKey, keeps: bool, now: Instant) {
        let state = Peer { keeps, since: now, heard: false, returned: Returned::Nothing, holds: None, sent: None };
        self.peers.insert(peer, state);
        self.due.insert(peer);
    }

    pub fn disconnected(&mut self, peer: &PublicKey) {
        self.peers.remove(peer);
        self.due.remove(peer);
    }

    /// Notes that the peer resumes a channel. It will not return a backup after that.
    pub fn heard(&mut self, peer: &PublicKey) {
        if let Some(peer) = self.peers.get_mut(peer) {
            peer.heard = true;
        }
    }

    /// Whether a peer may still return a backup. It may do so once on each connection.
    pub fn expects(&self, peer: &PublicKey) -> bool {
        self.peers.get(peer).is_some_and(|peer| peer.returned == Returned::Nothing)
    }

    /// Notes that the peer returned something that is damaged or not ours.
    pub fn gave_unreadable(&mut self, peer: &PublicKey) {
        if let Some(peer) = self.peers.get_mut(peer) {
            peer.returned = Returned::Done;
        }
    }

    /// Takes in a backup that the peer returned. Returns whether there is something to look up.
    pub fn gave_back(&mut self, peer: &PublicKey, content: Packed, channels: Vec<NamedEntry>) -> bool {
        let newest = self.newest();
        let is_known = |(id, entry): &NamedEntry| {
            newest.channels.iter().any(|known| known.id == *id && known.peer.to_string() == entry.counterparty)
        };
        let unknown: Vec<NamedEntry> = channels.into_iter().filter(|channel| !is_known(channel)).collect();
        let Some(peer) = self.peers.get_mut(peer) else { return false };
        peer.holds = Some(content);
        peer.returned = if unknown.is_empty() { Returned::Done } else { Returned::Unknown(unknown) };
        peer.returned != Returned::Done
    }

    /// Takes out all entries that must be looked up, with the peers that returned them.
    pub fn take_unknown(&mut self) -> Vec<(PublicKey, Vec<NamedEntry>)> {
        let mut taken = Vec::new();
        for (node_id, peer) in &mut self.peers {
            if let Returned::Unknown(channels) = &mut peer.returned {
                taken.push((*node_id, std::mem::take(channels)));
                peer.returned = Returned::Checking;
            }
        }
        taken
    }

    /// Notes that everything useful that a peer returned is in the database now.
    pub fn checked(&mut self, peer: &PublicKey) {
        if let Some(peer) = self.peers.get_mut(peer).filter(|peer| peer.returned == Returned::Checking) {
            peer.returned = Returned::Done;
        }
    }

    /// `content` will be durable with the commit of this number.
    pub fn changed(&mut self, content: Content, commit: u64) {
        if content != **self.newest() {
            self.waiting = Some((commit, Arc::new(content)));
        }
    }

    fn newest(&self) -> &Arc<Content> {
        self.waiting.as_ref().map_or(&self.content, |(_, content)| content)
    }

    /// The backups to send now, after `committed` commits. Counts them as sent.
    pub fn due(&mut self, committed: u64, now: Instant) -> Vec<(PublicKey, Packed)> {
        if let Some((_, content)) = self.waiting.take_if(|(commit, _)| *commit <= committed) {
            self.due.extend(content.peers.iter().filter(|peer| self.peers.contains_key(peer)));
            self.content = content;
        }
        let Self { content, peers, due, .. } = self;
        let mut out = Vec::new();
        due.retain(|node_id| {
            let Some(peer) = peers.get_mut(node_id).filter(|peer| peer.keeps) else { return false };
            // The peer becomes due again with its first channel.
            if !content.peers.contains(node_id) {
                return false;
            }
            if out.len() >= AT_ONCE || !peer.may_be_sent(now) {
                return true;
            }
            let packed = Packed::of(node_id, &content.channels);
            if peer.holds.as_ref() != Some(&packed) {
                peer.holds = Some(packed.clone());
                peer.sent = Some(now);
                out.push((*node_id, packed));
            }
            false
        });
        out
    }

    /// Whether a connected peer holds a backup of ours.
    pub fn is_held_by(&self, peer: &PublicKey) -> bool {
        self.peers.get(peer).is_some_and(|peer| peer.holds.is_some())
    }
}

impl Peer {
    fn may_be_sent(&self, now: Instant) -> bool {
        let has_given_back = match self.returned {
            Returned::Nothing => self.heard || now.saturating_duration_since(self.since) >= SILENCE,
            Returned::Unknown(_) | Returned::Checking => false,
            Returned::Done => true,
        };
        has_given_back && self.sent.is_none_or(|sent| now.saturating_duration_since(sent) >= PAUSE)
    }
}

#[cfg(test)]
mod tests;
