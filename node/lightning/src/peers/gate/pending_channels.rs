//! Resumes pending channels whose peer sends no `channel_reestablish`.
//!
//! LND sends it only after our `channel_ready`. LDK withholds that until then, and disconnects every two minutes, which
//! also interrupts the peer's other channels. A pending channel has only one state, so we know what the peer would say.

use std::{collections::BTreeMap, time::Duration};

use bitcoin::secp256k1::PublicKey;
use holdfast_commit::held_messages::Address;
use lightning::ln::{msgs::ChannelReestablish, types::ChannelId};
use tokio::time::Instant;

/// Other peers answer well within this time, and LDK waits at least a minute.
pub const PATIENCE: Duration = Duration::from_secs(20);

/// For each pending channel that its connected peer has not resumed, when we do. `None` once we have.
#[derive(Default)]
pub struct PendingChannels(BTreeMap<Address, Option<Instant>>);

impl PendingChannels {
    pub fn connected(&mut self, peer: PublicKey, pending: Vec<ChannelId>) {
        self.0.extend(pending.into_iter().map(|channel| ((peer, channel), Some(Instant::now() + PATIENCE))));
    }

    /// The peer has sent `channel_ready` first, and now waits for ours.
    pub fn ready(&mut self, address: &Address) {
        if let Some(Some(due)) = self.0.get_mut(address) {
            *due = Instant::now();
        }
    }

    /// The messages that LDK must get in place of the peers' own.
    pub fn take_due(
        &mut self,
        now: Instant,
        may_resume: impl Fn(&Address) -> bool,
    ) -> Vec<(PublicKey, ChannelReestablish)> {
        let mut messages = Vec::new();
        self.0.retain(|address, due| {
            if due.take_if(|due| *due <= now).is_none() {
                return true;
            }
            let is_resumed = may_resume(address);
            messages.extend(is_resumed.then(|| (address.0, first_state(*address))));
            is_resumed
        });
        messages
    }

    /// The peer's own message has come. Returns whether LDK has got ours before.
    pub fn answered(&mut self, address: &Address) -> bool {
        self.0.remove(address) == Some(None)
    }

    pub fn disconnected(&mut self, peer: &PublicKey) {
        self.0.retain(|(other, _), _| other != peer);
    }
}

fn first_state((peer, channel_id): Address) -> ChannelReestablish {
    ChannelReestablish {
        channel_id,
        next_local_commitment_number: 1,
        next_remote_commitment_number: 0,
        your_last_per_commitment_secret: [0; 32],
        // LDK ignores it.
        my_current_per_commitment_point: peer,
        next_funding: None,
        my_current_funding_locked: None,
    }
}
