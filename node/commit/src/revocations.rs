//! Lets LDK continue after a peer has revoked its old commitment, before that is durable.
//!
//! LDK can then only claim, fail or forward HTLCs, or sign a new commitment. All of that waits for a commit of its own,
//! and each later commit contains the revocation too. So a revocation needs no commit for itself. If a crash loses it,
//! everything that followed is lost as well, and the peer repeats it when it reconnects (BOLT 2).

use std::mem;

use super::{
    committer::MonitorAcks,
    queue::{CommitLock, CommitQueue},
};

/// Acknowledges the revocations that have arrived.
///
/// It must not run between the steps of a commit: the manager would be encoded without a revocation in flight
/// that the batch does not have.
pub fn acknowledge(_: &CommitLock<'_>, queue: &CommitQueue, monitors: &impl MonitorAcks) {
    let arrived = mem::take(&mut queue.pending().revocations);
    for (channel_id, update_id) in arrived {
        monitors.monitor_updated(channel_id, update_id);
    }
}
