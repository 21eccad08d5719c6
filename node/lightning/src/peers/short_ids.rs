//! Tells whether a short id is that of a channel with a peer, and whether it is public.
//!
//! A peer that connects repeats the policy of each channel, and LDK can only list all of them. So one list serves for a moment.

use std::{collections::BTreeMap, time::Duration};

use bitcoin::secp256k1::PublicKey;
use parking_lot::Mutex;
use tokio::time::Instant;

/// It is short, because a reorganisation can give an id to another channel.
const KEPT: Duration = Duration::from_secs(1);

/// For each short id, whether its channel is public.
type Listed = BTreeMap<u64, bool>;

#[derive(Default)]
pub struct ShortIds(Mutex<BTreeMap<PublicKey, (Instant, Listed)>>);

impl ShortIds {
    /// Returns `None` if no channel with the peer has the id. Calls `list` for those, unless a recent list has it.
    pub fn is_public(&self, peer: PublicKey, id: u64, now: Instant, list: impl FnOnce() -> Listed) -> Option<bool> {
        let lists = || self.0.lock();
        let known = lists().get(&peer).filter(|(end, _)| now < *end).and_then(|(_, listed)| listed.get(&id).copied());
        known.or_else(|| {
            let listed = list();
            let (is_public, mut lists) = (listed.get(&id).copied(), lists());
            lists.retain(|_, (end, _)| now < *end);
            lists.insert(peer, (now + KEPT, listed));
            is_public
        })
    }
}

#[cfg(test)]
mod tests {
    use holdfast_wire::bolt8::Keypair;

    use super::*;

    #[test]
    fn a_list_answers_only_for_its_peer_and_its_channels_and_not_for_long() {
        let ([peer, other], ids, now) =
            ([(); 2].map(|()| Keypair::random().public), ShortIds::default(), Instant::now());
        assert_eq!(ids.is_public(peer, 1, now, || [(1, true), (2, false)].into()), Some(true));
        assert_eq!(ids.is_public(peer, 2, now, || panic!("listed again")), Some(false));
        assert_eq!(ids.is_public(other, 1, now, Listed::new), None);
        assert_eq!(ids.is_public(peer, 3, now, || [(3, true)].into()), Some(true), "a new channel");
        assert_eq!(ids.is_public(peer, 3, now + KEPT, Listed::new), None, "a closed one");
    }
}
