//! Decides when HTLCs are forwarded.
//!
//! LDK fails an HTLC if the next peer is not connected. Right after a takeover, and right before a handover, no peer is. So
//! forwarding starts a little later and ends a little earlier than everything else. HTLCs that wait are part of the committed
//! state, and lose only time. They also wait for the peers of a lost front, and for the signer's consent: see
//! [`screening`](super::screening).

use std::{
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use tokio::time::Instant;

use super::{absent::AbsentPeers, screening::Screening};
use crate::{ldk::ChannelManager, peers::dialer::Dialer};

/// How long forwarding waits after a takeover for peers that may still connect.
const PATIENCE: Duration = Duration::from_secs(3);
/// How long after a takeover an absent peer is still likely to come back.
pub const YOUTH: Duration = Duration::from_secs(20);
const LOOK: Duration = Duration::from_millis(5);

/// Forwards HTLCs when it is time.
pub struct Forwards {
    stopped: Mutex<bool>,
    since: Instant,
    pub screening: Screening,
    pub absent: AbsentPeers,
}

impl Default for Forwards {
    fn default() -> Self {
        Self {
            stopped: Mutex::new(false),
            since: Instant::now(),
            screening: Screening::default(),
            absent: AbsentPeers::default(),
        }
    }
}

impl Forwards {
    /// Forwards pending HTLCs, if it is time. Returns whether it did.
    pub fn process(&self, manager: &ChannelManager, dialer: &Dialer) -> bool {
        if !manager.needs_pending_htlc_processing() || !self.is_time(manager, dialer) {
            return false;
        }
        let stopped = self.stopped();
        if *stopped {
            return false;
        }
        manager.process_pending_htlc_forwards();
        self.screening.wake();
        true
    }

    /// Waits until our own payments may begin. Right after a takeover, LDK would find no usable channel for them.
    pub async fn wait(&self, manager: &ChannelManager, dialer: &Dialer) {
        while !self.is_time(manager, dialer) {
            tokio::time::sleep(LOOK).await;
        }
    }

    /// Whether a payment without a route may have one soon, because peers are still reconnecting.
    pub fn peers_may_come(&self, manager: &ChannelManager, dialer: &Dialer) -> bool {
        let is_young = self.undisturbed(dialer) < YOUTH;
        self.absent.any(manager, |peer| is_young || dialer.is_hopeful(peer))
    }

    /// It is not while a channel may become usable soon: its peer is about to resume it, or is being dialed for the first time.
    pub fn is_time(&self, manager: &ChannelManager, dialer: &Dialer) -> bool {
        self.undisturbed(dialer) >= PATIENCE || !self.absent.any(manager, |peer| dialer.is_hopeful(peer))
    }

    /// The time since the takeover, or since a front has dropped a peer.
    fn undisturbed(&self, dialer: &Dialer) -> Duration {
        dialer.hub().last_stranded().map_or(self.since, Instant::from_std).elapsed()
    }

    /// Forwards nothing from now on. HTLCs that wait are left to the next leader.
    pub fn stop(&self) {
        *self.stopped() = true;
    }

    /// Runs `change` while nothing is forwarded.
    pub fn pause(&self, change: &mut dyn FnMut()) {
        let _stopped = self.stopped();
        change();
    }

    /// Held while forwarding.
    fn stopped(&self) -> MutexGuard<'_, bool> {
        self.stopped.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
