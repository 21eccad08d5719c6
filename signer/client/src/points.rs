//! Caches the signer's answers about each channel: public keys and points, which never change, and answers that LDK has
//! not asked for yet.

use std::{
    collections::{BTreeMap, HashMap},
    mem,
    sync::{Arc, Weak},
};

use bitcoin::{Txid, secp256k1::PublicKey};
use holdfast_proto::{
    error::Error,
    lightning::CommitmentNumber,
    signer::v1::{step::Call, step_answer::Answer},
};
use lightning::{chain::transaction::OutPoint, ln::chan_utils::ChannelPublicKeys};
use parking_lot::{Mutex, MutexGuard};

use crate::session::stops_node;

/// How many points to keep for each channel. LDK mostly asks for the next one or two.
const POINTS: usize = 64;

/// The cache of one channel. LDK makes at least two signers for a channel, which share it.
#[derive(Default)]
pub(crate) struct Known {
    inner: Mutex<Inner>,
}

#[derive(Default)]
struct Inner {
    public_keys: Option<ChannelPublicKeys>,
    points: BTreeMap<CommitmentNumber, PublicKey>,
    splice_keys: HashMap<Txid, PublicKey>,
    /// At most one of each kind: LDK never needs an older one.
    answers: Vec<(Call, Answer)>,
    /// The number of the last commitment that the signer refused to sign.
    refused: Option<u64>,
    /// The calls that the channel waits for, and why the signer has refused them.
    refusals: BTreeMap<&'static str, Error>,
}

impl Known {
    pub(crate) fn public_keys(&self, fetch: impl FnOnce() -> ChannelPublicKeys) -> ChannelPublicKeys {
        if let Some(keys) = &self.lock().public_keys {
            return keys.clone();
        }
        let keys = fetch();
        self.lock().public_keys = Some(keys.clone());
        keys
    }

    pub(crate) fn splice_key(&self, parent: Txid, fetch: impl FnOnce() -> PublicKey) -> PublicKey {
        if let Some(key) = self.lock().splice_keys.get(&parent) {
            return *key;
        }
        let key = fetch();
        self.lock().splice_keys.insert(parent, key);
        key
    }

    pub(crate) fn point(&self, number: CommitmentNumber) -> Option<PublicKey> {
        self.lock().points.get(&number).copied()
    }

    /// Stores consecutive points, and evicts those with the lowest numbers if there are too many.
    pub(crate) fn keep_points(&self, first: CommitmentNumber, points: &[PublicKey]) {
        let mut inner = self.lock();
        let mut number = Some(first);
        for point in points {
            let Some(at) = number else { break };
            inner.points.insert(at, *point);
            number = at.next();
        }
        while inner.points.len() > POINTS {
            inner.points.pop_first();
        }
    }

    /// Keeps the answer to a call that LDK will make.
    pub(crate) fn keep_answer(&self, call: Call, answer: Answer) {
        let answers = &mut self.lock().answers;
        answers.retain(|(other, _)| mem::discriminant(other) != mem::discriminant(&call));
        answers.push((call, answer));
    }

    pub(crate) fn take_answer(&self, call: &Call) -> Option<Answer> {
        let answers = &mut self.lock().answers;
        let kept = answers.iter().position(|(kept, _)| is_same(kept, call))?;
        Some(answers.swap_remove(kept).1)
    }

    /// Whether the signer has refused this commitment before. Remembers it, because LDK asks again and again.
    pub(crate) fn was_refused(&self, call: &Call) -> bool {
        let Call::SignCounterpartyCommitment(request) = call else { return false };
        let number = request.commitment.as_ref().map(|commitment| commitment.number);
        mem::replace(&mut self.lock().refused, number) == number
    }

    /// Notes the outcome of a call without which the channel cannot continue.
    pub(crate) fn decided(&self, call: &'static str, error: Option<&Error>) {
        let refusals = &mut self.lock().refusals;
        match error.filter(|error| !stops_node(error)) {
            Some(error) => refusals.insert(call, error.clone()),
            None => refusals.remove(call),
        };
    }

    pub(crate) fn refusal(&self) -> Option<Error> {
        self.lock().refusals.values().next().cloned()
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock()
    }
}

/// Whether two calls are equivalent. Preimages only help the signer to judge a commitment; they do not change it.
fn is_same(one: &Call, other: &Call) -> bool {
    match (one, other) {
        (Call::SignCounterpartyCommitment(one), Call::SignCounterpartyCommitment(other)) => {
            (&one.channel, &one.commitment) == (&other.channel, &other.commitment)
        }
        _ => one == other,
    }
}

/// The caches of all channels that LDK has a signer for.
#[derive(Default)]
pub(crate) struct Channels {
    inner: Mutex<Directory>,
}

#[derive(Default)]
struct Directory {
    known: HashMap<[u8; 32], Weak<Known>>,
    /// The funding outputs whose parameters the signer knows, and the keys ids of their channels.
    registered: HashMap<OutPoint, [u8; 32]>,
    sweep_at: usize,
}

impl Channels {
    pub(crate) fn of(&self, keys_id: [u8; 32]) -> Arc<Known> {
        let mut directory = self.lock();
        if let Some(known) = directory.known.get(&keys_id).and_then(Weak::upgrade) {
            return known;
        }
        if directory.known.len() >= directory.sweep_at {
            let Directory { known, registered, sweep_at } = &mut *directory;
            known.retain(|_, known| known.strong_count() > 0);
            registered.retain(|_, keys_id| known.contains_key(keys_id));
            *sweep_at = (2 * known.len()).max(64);
        }
        let known = Arc::new(Known::default());
        directory.known.insert(keys_id, Arc::downgrade(&known));
        known
    }

    /// A peer can name the funding output of another channel as its own. The first channel keeps it.
    pub(crate) fn set_registered(&self, funding: OutPoint, keys_id: [u8; 32]) {
        if self.registered(&funding).is_none() {
            self.lock().registered.insert(funding, keys_id);
        }
    }

    /// The channel of a funding output that was registered.
    pub(crate) fn registered(&self, funding: &OutPoint) -> Option<([u8; 32], Arc<Known>)> {
        let directory = self.lock();
        let keys_id = directory.registered.get(funding)?;
        Some((*keys_id, directory.known.get(keys_id)?.upgrade()?))
    }

    fn lock(&self) -> MutexGuard<'_, Directory> {
        self.inner.lock()
    }
}
