//! Follows the number of our newest durable commitment in each channel. LDK keeps it private, and reading it from the
//! encoded manager for each request would stall all channels.

use std::collections::HashMap;

use holdfast_encoding::{EncodedChannel, FIRST_COMMITMENT};
use holdfast_signer_client::Ask;
use lightning::ln::types::ChannelId;
use parking_lot::{Mutex, MutexGuard};

#[derive(Default)]
pub struct UpdateCounts(Mutex<HashMap<ChannelId, u64>>);

impl UpdateCounts {
    pub fn get(&self, channel: &ChannelId) -> u64 {
        self.lock().get(channel).copied().unwrap_or(0)
    }

    pub fn load(&self, stored: &[EncodedChannel]) {
        self.lock().extend(stored.iter().map(|channel| (channel.id, channel.numbers.next_holder.saturating_sub(1))));
    }

    pub fn committed(&self, asks: &[Ask]) {
        for ask in asks {
            if let Ask::Revocation(ours) = ask
                && let Some(channel) = ours.channel_id()
            {
                self.lock().insert(channel, FIRST_COMMITMENT.saturating_sub(ours.transaction.commitment_number()));
            }
        }
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<ChannelId, u64>> {
        self.0.lock()
    }
}
