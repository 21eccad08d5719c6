//! Keeps old blocks from the monitors, unless they concern a channel.
//!
//! LDK raises the fee of a claim by a quarter for each block that lacks it. After an outage it would do so for blocks
//! that were mined before the claim existed, until nothing is left of the amount.

use std::sync::Arc;

use bitcoin::block::Header;
use parking_lot::Mutex;

/// The monitors get all of the newest blocks.
const NEWEST: u32 = 6;

/// The height of the best block that any bitcoind has.
pub type KnownHeight = Arc<dyn Fn() -> Option<u32> + Send + Sync>;

pub struct CatchUp {
    known_height: KnownHeight,
    /// The last block, if it was skipped.
    skipped: Mutex<Option<(Header, u32)>>,
}

impl CatchUp {
    pub fn new(known_height: KnownHeight) -> Self {
        Self { known_height, skipped: Mutex::default() }
    }

    /// Whether the monitors must not get this block. It `concerns` them if it creates or spends an output that they watch.
    pub fn skips(&self, (header, height): (&Header, u32), concerns: bool) -> bool {
        let skips = !concerns && (self.known_height)().is_some_and(|tip| height + NEWEST <= tip);
        *self.skipped.lock() = skips.then_some((*header, height));
        skips
    }

    /// Connect this header before a reorganisation, because LDK panics unless a monitor is above the fork.
    pub fn take_skipped(&self) -> Option<(Header, u32)> {
        self.skipped.lock().take()
    }
}
