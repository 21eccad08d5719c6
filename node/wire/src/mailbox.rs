//! A queue of messages whose size is measured in bytes.

use std::collections::VecDeque;

use tokio::sync::watch;

/// One batch stays well below the size limit of a call's message.
const BATCH: usize = 32 << 10;
/// The memory that a message uses besides its content.
const OVERHEAD: usize = 48;

/// Pushing never waits, so that LDK can do it. Senders that can wait call [`Self::below`] first.
#[derive(Default)]
pub struct Mailbox(watch::Sender<State>);

#[derive(Default)]
struct State {
    messages: VecDeque<Vec<u8>>,
    bytes: usize,
    closed: bool,
}

impl Mailbox {
    /// Adds messages, unless the mailbox is closed.
    pub fn push(&self, messages: impl IntoIterator<Item = Vec<u8>>) {
        self.0.send_modify(|state| {
            for message in messages.into_iter().filter(|_| !state.closed) {
                state.bytes += message.len() + OVERHEAD;
                state.messages.push_back(message);
            }
        });
    }

    /// Accepts no more messages. Queued ones can still be taken.
    pub fn close(&self) {
        self.0.send_modify(|state| state.closed = true);
    }

    pub fn bytes(&self) -> usize {
        self.0.borrow().bytes
    }

    /// Waits until the mailbox holds fewer than `bytes`.
    pub async fn below(&self, bytes: usize) {
        self.until(|state| state.bytes < bytes).await;
    }

    /// Waits until [`Self::take`] would return at once.
    pub async fn ready(&self) {
        self.until(|state| state.bytes > 0 || state.closed).await;
    }

    /// Waits for messages and takes the oldest. Returns `None` when the mailbox is closed and empty. Only one task may
    /// take messages. This method is cancel safe.
    pub async fn take(&self) -> Option<Vec<Vec<u8>>> {
        self.ready().await;
        let mut batch = Vec::new();
        self.0.send_modify(|state| {
            let rest = state.bytes.saturating_sub(BATCH);
            while state.bytes > rest
                && let Some(message) = state.messages.pop_front()
            {
                state.bytes -= message.len() + OVERHEAD;
                batch.push(message);
            }
        });
        (!batch.is_empty()).then_some(batch)
    }

    async fn until(&self, is_so: impl Fn(&State) -> bool) {
        // Cannot fail, because we own the sender.
        let _ = self.0.subscribe().wait_for(is_so).await;
    }
}
