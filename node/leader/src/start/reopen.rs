//! Loads channels that were closing as open, so that they close again as soon as their peer is back.
//!
//! A manager that LDK 0.2.7 has stored does not say whether the peer still owes a `commitment_signed`, which turns a
//! cooperative close into a force-close. For an open channel, that does no harm. So this clears the two shutdown flags
//! in the stored manager before LDK reads it, and records that the channel was closing ([`CloseRecords`]). The peers'
//! gate sends `shutdown` again when the peer resumes the channel.

use holdfast_commit::queue::CommitQueue;
use holdfast_encoding::EncodedChannel;

#[cfg(doc)]
use holdfast_commit::close_records::CloseRecords;

/// Clears the shutdown flags of every channel in the encoded `manager` and records those channels as closing.
pub fn reopen_closing(queue: &CommitQueue, manager: &mut [u8], channels: &[EncodedChannel]) {
    for channel in channels.iter().filter(|channel| channel.is_closing()) {
        tracing::info!(channel = %channel.id, "this channel was closing; closing it again when its peer is back");
        channel.reopen(manager);
        queue.begin_close(channel.id, None);
    }
}
