//! Peers' requests for a channel that our node has not answered yet.
//!
//! We judge a request from LDK's event, and accept it by its temporary id. Meanwhile, a peer can withdraw it, and send other
//! terms under the same id. LDK would then accept terms that nobody has judged. So we accept a request only if all that came
//! under its id since our last answer had the same terms.

use std::collections::BTreeMap;

use bitcoin::secp256k1::PublicKey;
use holdfast_commit::held_messages::Address;
use lightning::{
    ln::msgs::{ChannelParameters, OpenChannel},
    types::features::ChannelTypeFeatures,
};
use parking_lot::{Mutex, MutexGuard};

/// LDK keeps four requests of a peer. The others are those that it has refused by itself, without telling us.
const MOST_PER_PEER: usize = 32;
/// No type that we accept is nearly as long, and a request that LDK refuses stays in our memory.
const LONGEST_TYPE_BYTES: usize = 512;

/// All that LDK's event says about a request.
#[derive(PartialEq, Eq)]
pub struct OpenTerms {
    pub capacity_sat: u64,
    pub push_msat: u64,
    pub is_announced: bool,
    pub kind: Option<ChannelTypeFeatures>,
    pub params: ChannelParameters,
}

/// Each method calls LDK under the lock, so that LDK never has a request which is missing here.
#[derive(Default)]
pub struct OpenRequests(Mutex<BTreeMap<Address, Asked>>);

#[derive(PartialEq, Eq)]
enum Asked {
    For(OpenTerms),
    Contradictory,
}

impl OpenRequests {
    /// Notes a request, and has `pass_on` give it to LDK. Returns false instead if it is too large, or one too many.
    pub(super) fn asked(&self, peer: PublicKey, msg: &OpenChannel, pass_on: impl FnOnce()) -> bool {
        let (mut all, common) = (self.all(), &msg.common_fields);
        if all.keys().filter(|(other, _)| *other == peer).count() >= MOST_PER_PEER
            || common.channel_type.as_ref().is_some_and(|kind| kind.le_flags().len() > LONGEST_TYPE_BYTES)
        {
            return false;
        }
        let new = Asked::For(OpenTerms {
            capacity_sat: common.funding_satoshis,
            push_msat: msg.push_msat,
            is_announced: common.channel_flags & 1 == 1,
            kind: common.channel_type.clone(),
            params: common.channel_parameters(),
        });
        let address = (peer, common.temporary_channel_id);
        let is_same = all.get(&address).is_none_or(|earlier| *earlier == new);
        all.insert(address, if is_same { new } else { Asked::Contradictory });
        pass_on();
        true
    }

    /// Calls `accept`, unless LDK may have other terms than the `judged` ones.
    pub fn accept<T>(&self, address: &Address, judged: OpenTerms, accept: impl FnOnce() -> T) -> Option<T> {
        let mut all = self.all();
        if all.get(address).is_some_and(|asked| *asked != Asked::For(judged)) {
            return None;
        }
        all.remove(address);
        Some(accept())
    }

    /// Calls `refuse`, which takes the request from LDK. The peer may then ask again under the same id.
    pub fn refuse<T>(&self, address: &Address, refuse: impl FnOnce() -> T) -> T {
        let mut all = self.all();
        all.remove(address);
        refuse()
    }

    /// Call it after LDK has dropped the peer's requests.
    pub(super) fn disconnected(&self, peer: &PublicKey) {
        self.all().retain(|(other, _), _| other != peer);
    }

    fn all(&self) -> MutexGuard<'_, BTreeMap<Address, Asked>> {
        self.0.lock()
    }
}
