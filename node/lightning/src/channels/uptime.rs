//! Reports each channel's activity: how often it was updated, and for how long it was usable under this leader.

use std::{collections::HashMap, sync::Arc, time::Duration};

use hex::FromHex;
use holdfast_ops::tick;
use lightning::ln::types::ChannelId;
use parking_lot::{Mutex, MutexGuard};
use tokio::{task::block_in_place, time::Instant};

use super::Channels;

const EVERY: Duration = Duration::from_secs(5);

/// For each channel's id in hex: for how long it was watched, and usable.
#[derive(Default)]
pub(crate) struct Uptimes(Mutex<HashMap<String, [Duration; 2]>>);

impl Uptimes {
    fn lock(&self) -> MutexGuard<'_, HashMap<String, [Duration; 2]>> {
        self.0.lock()
    }
}

impl Channels {
    pub fn uptime(&self, channel_id: &str) -> [Duration; 2] {
        self.uptimes.lock().get(channel_id).copied().unwrap_or_default()
    }

    /// Returns how often the peer has replaced our commitment.
    pub fn update_count(&self, channel_id: &str) -> u64 {
        <[u8; 32]>::from_hex(channel_id).map_or(0, |id| self.calls.queue().update_counts.get(&ChannelId(id)))
    }

    /// Runs until dropped.
    pub async fn measure_uptimes(self: Arc<Self>) {
        let mut last = Instant::now();
        loop {
            tick::next(EVERY).await;
            let channels = block_in_place(|| self.manager.list_channels());
            let passed = std::mem::replace(&mut last, Instant::now()).elapsed();
            let mut known = self.uptimes.lock();
            let ready = channels.iter().filter(|channel| channel.is_channel_ready).map(|channel| {
                let id = channel.channel_id.to_string();
                let [watched, usable] = known.get(&id).copied().unwrap_or_default();
                (id, [watched + passed, usable + passed * u32::from(channel.is_usable)])
            });
            *known = ready.collect();
        }
    }
}
