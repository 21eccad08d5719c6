//! `listening`: after a [long absence](holdfast_proto::absence), the signer waits for the peers before it signs a force-close
//! or a withdrawal.
//!
//! An old image may have HTLCs that have expired since. Leader and watchtower would publish its revoked commitment at once,
//! before any peer could [prove](holdfast_signer_rules::old_copy) that it is old.
//!
//! A signer waits at most once after its start. The time counts from the first signature that it withholds, because catching
//! up with the chain can take longer than the whole wait. Nobody can extend it.

use std::time::{Duration, Instant};

use bitcoin::Network;
use holdfast_proto::absence::{self, LONG_BLOCKS};
use holdfast_signer_rules::{Refusal, Rule, notes::CURRENT, old_copy::absent_since, progress::Count, spending::Books};
use parking_lot::{Mutex, MutexGuard};

/// Holds a wait from the signer's start until that has ended, or has proved needless.
#[derive(Default)]
pub struct Listening(Mutex<Option<Wait>>);

struct Wait {
    start_height: u32,
    start_ms: u64,
    /// Whether bitcoind or the leader may know of an absence that the guard's blocks do not show yet.
    is_suspected: bool,
    longest: Duration,
    first_withheld: Option<Instant>,
}

impl Wait {
    fn has_missed_blocks(&self, books: &dyn Books) -> bool {
        books.chain().height.saturating_sub(self.start_height) >= LONG_BLOCKS
    }
}

impl Listening {
    pub fn begin(&self, books: &dyn Books, longest: Duration) {
        let start_height = noted_height(books).unwrap_or(books.chain().height);
        let wait =
            Wait { start_height, start_ms: books.clock_ms(), is_suspected: false, longest, first_withheld: None };
        // A new guard has seen no block, and so has missed none.
        *self.wait() = (start_height > 0).then_some(wait);
    }

    /// Refuses while the signer waits.
    pub fn check(&self, books: &dyn Books) -> Result<(), Refusal> {
        match self.wait().as_mut() {
            Some(wait) if wait.is_suspected || wait.has_missed_blocks(books) => {
                wait.first_withheld.get_or_insert_with(Instant::now);
                Rule::Listening.refuse("the signer was away for long, and waits up to a minute to hear from the peers")
            }
            _ => Ok(()),
        }
    }

    /// The same for a force-close. One that has begun goes on, because no later guard can have revoked its commitment (P6).
    pub fn check_close(&self, books: &dyn Books, keys_id: &[u8; 32]) -> Result<(), Refusal> {
        if books.channel(keys_id).holder.signed.is_some() { Ok(()) } else { self.check(books) }
    }

    /// Returns the guard's height at the start, unless the wait is over.
    pub fn start_height(&self) -> Option<u32> {
        self.wait().as_ref().map(|wait| wait.start_height)
    }

    /// The same for a leader, which must listen even if it comes after this signer's wait.
    pub fn unheard_since(&self, books: &dyn Books) -> Option<u32> {
        noted_height(books).or_else(|| self.start_height())
    }

    /// Notes whether there is still a reason to wait. Once there is none, the wait never begins again.
    pub fn set_needed(&self, is_needed: bool) {
        let mut wait = self.wait();
        match wait.as_mut() {
            Some(wait) if is_needed => wait.is_suspected = true,
            _ => *wait = None,
        }
    }

    /// Compares the guard with the signer's own bitcoind.
    pub fn saw_tip(&self, books: &dyn Books, network: Network, tip_height: u32) {
        if let Some(start_height) = self.start_height() {
            let age = Duration::from_millis(books.clock_ms().saturating_sub(mined_ms(books)));
            self.set_needed(absence::is_long(network, start_height, tip_height.max(books.chain().height), age));
        }
    }

    /// Call it when the guard has got new blocks.
    pub fn saw_blocks(&self, books: &mut dyn Books) {
        let mut wait = self.wait();
        match wait.as_ref() {
            Some(it) if it.has_missed_blocks(books) => {
                absent_since().set(books, Count(it.start_height.into()), CURRENT)
            }
            // The blocks from here on were mined while this signer was running.
            Some(it) if mined_ms(books) >= it.start_ms => *wait = None,
            _ => {}
        }
    }

    fn wait(&self) -> MutexGuard<'_, Option<Wait>> {
        let mut wait = self.0.lock();
        wait.take_if(|wait| wait.first_withheld.is_some_and(|since| since.elapsed() >= wait.longest));
        wait
    }
}

fn noted_height(books: &dyn Books) -> Option<u32> {
    // An accepted loss has set the note to zero.
    absent_since().get(books).and_then(|Count(height)| u32::try_from(height).ok()).filter(|height| *height > 0)
}

fn mined_ms(books: &dyn Books) -> u64 {
    u64::from(books.chain().time().unwrap_or(0)) * 1000
}
