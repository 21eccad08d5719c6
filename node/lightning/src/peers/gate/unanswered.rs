//! Finds the channels whose peer keeps refusing our update, for the doctor.
//!
//! A signed update cannot be taken back, so LDK repeats it on each connection until the peer acknowledges it.

use std::collections::{BTreeMap, BTreeSet};

use bitcoin::secp256k1::PublicKey;
use holdfast_commit::held_messages::Address;
use parking_lot::{Mutex, MutexGuard};

/// One connection can end by chance.
const REFUSALS: u8 = 2;

#[derive(Default)]
pub struct Unanswered(Mutex<BTreeMap<Address, Update>>);

#[derive(Default)]
struct Update {
    is_sent: bool,
    /// How many connections have ended after it was sent.
    refusals: u8,
}

impl Unanswered {
    pub fn sent(&self, address: Address) {
        self.updates().entry(address).or_default().is_sent = true;
    }

    pub fn answered(&self, address: &Address) {
        self.updates().remove(address);
    }

    pub fn disconnected(&self, peer: &PublicKey) {
        for ((other, _), update) in self.updates().iter_mut() {
            if other == peer && update.is_sent {
                *update = Update { is_sent: false, refusals: update.refusals.saturating_add(1) };
            }
        }
    }

    /// Forgets the updates of closed channels, which no peer will answer.
    pub fn keep(&self, open: &BTreeSet<Address>) {
        self.updates().retain(|address, _| open.contains(address));
    }

    pub fn is_refused(&self, address: &Address) -> bool {
        self.updates().get(address).is_some_and(|update| update.refusals >= REFUSALS)
    }

    fn updates(&self) -> MutexGuard<'_, BTreeMap<Address, Update>> {
        self.0.lock()
    }
}

#[cfg(test)]
mod tests {
    use bitcoin::secp256k1::{Secp256k1, SecretKey};
    use lightning::ln::types::ChannelId;

    use super::*;

    #[test]
    fn an_update_is_refused_once_two_connections_have_carried_it_in_vain() {
        let peer = SecretKey::from_slice(&[1; 32]).unwrap().public_key(&Secp256k1::new());
        let (updates, address) = (Unanswered::default(), (peer, ChannelId([1; 32])));
        updates.sent(address);
        updates.disconnected(&peer);
        updates.disconnected(&peer);
        updates.sent(address);
        assert!(!updates.is_refused(&address));
        updates.disconnected(&peer);
        assert!(updates.is_refused(&address));
        updates.answered(&address);
        assert!(!updates.is_refused(&address));
    }

    #[test]
    fn the_update_of_a_closed_channel_is_forgotten() {
        let peer = SecretKey::from_slice(&[1; 32]).unwrap().public_key(&Secp256k1::new());
        let [open, closed] = [1, 2].map(|byte| (peer, ChannelId([byte; 32])));
        let updates = Unanswered::default();
        updates.sent(open);
        updates.sent(closed);
        updates.keep(&BTreeSet::from([open]));
        assert_eq!(Vec::from_iter(updates.updates().keys().copied()), [open]);
    }
}
