//! The ids of all channels that have a monitor, or once had one.
//!
//! A peer chooses its channel's id, by the funding that it names. LDK refuses an id only while it has a monitor with it. But
//! other monitors still name an archived channel in their claims, and each start would repeat those in the new channel, and
//! panic.

use std::collections::HashSet;

use lightning::ln::types::ChannelId;
use parking_lot::{Mutex, MutexGuard};

/// An id is added with its monitor, and never removed. So there is no moment at which an archived one looks free.
#[derive(Default)]
pub struct UsedIds(Mutex<HashSet<ChannelId>>);

impl UsedIds {
    pub fn add(&self, ids: impl IntoIterator<Item = ChannelId>) {
        self.ids().extend(ids);
    }

    pub fn has(&self, id: &ChannelId) -> bool {
        self.ids().contains(id)
    }

    fn ids(&self) -> MutexGuard<'_, HashSet<ChannelId>> {
        self.0.lock()
    }
}
