//! Tracks the newest block on which the leader has finished acting.
//!
//! LDK gets a block in one call, but other loops then handle its events, bid for claims, commit and broadcast. A block is
//! *handled* once the signers have it, and each of those loops has done its work after the block came. That does not
//! include work that waits for a peer or for a timer.

use std::sync::{
    Arc,
    atomic::{AtomicU32, AtomicU64, Ordering},
};

use holdfast_chain::Outbox;
use holdfast_commit::queue::CommitQueue;
use holdfast_lightning::channels::fee_bumper::Claims;
use tokio::sync::watch;

#[derive(Default)]
pub(crate) struct HandledBlocks {
    /// The loop that handles LDK's events runs its passes through this.
    pub(super) events: Passes,
    /// The loop that repeats claims and sweeps runs its rounds through this.
    pub(super) claims: Passes,
    connected: watch::Sender<u32>,
    handled: AtomicU32,
}

impl HandledBlocks {
    /// Returns the height of the newest handled block, or 0 before the first of this term.
    pub(crate) fn height(&self) -> u32 {
        self.handled.load(Ordering::Acquire)
    }

    /// Records that LDK, the wallet and the signers have this block.
    pub(super) fn connected(&self, height: u32) {
        self.connected.send_if_modified(|known| std::mem::replace(known, height) != height);
    }

    /// Follows each connected block through the loops. It only waits for them, so it can hold up none. Runs until dropped.
    pub(super) async fn follow(self: Arc<Self>, claims: Arc<Claims>, queue: Arc<CommitQueue>, outbox: Outbox) {
        let mut connected = self.connected.subscribe();
        while let Ok(height) = connected.wait_for(|height| *height != self.height()).await.map(|height| *height) {
            self.events.next().await;
            let round = self.claims.next();
            claims.wake();
            round.await;
            if !queue.committed().await {
                return;
            }
            outbox.flushed().await;
            self.handled.store(height, Ordering::Release);
        }
    }
}

/// Counts the passes of one loop, so that another task can wait for a whole one.
#[derive(Default)]
pub(super) struct Passes {
    begun: AtomicU64,
    ended: watch::Sender<u64>,
}

impl Passes {
    pub(super) fn run(&self, pass: impl FnOnce()) {
        let number = self.begun.fetch_add(1, Ordering::SeqCst) + 1;
        pass();
        self.ended.send_replace(number);
    }

    /// Waits for the end of a pass that begins after this call.
    fn next(&self) -> impl Future<Output = ()> + use<> {
        let number = self.begun.load(Ordering::SeqCst) + 1;
        let mut ended = self.ended.subscribe();
        async move {
            // Fails only if the loop is gone.
            let _ = ended.wait_for(|ended| *ended >= number).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[test]
    fn a_pass_that_has_begun_already_does_not_count() {
        let passes = Passes::default();
        let mut next = None;
        passes.run(|| next = Some(passes.next().boxed()));
        let mut next = next.unwrap();
        assert!((&mut next).now_or_never().is_none());
        passes.run(|| assert!((&mut next).now_or_never().is_none(), "the second pass has not ended"));
        assert!(next.now_or_never().is_some());
    }
}
