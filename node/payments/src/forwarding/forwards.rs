//! Decides when HTLCs are forwarded.
//!
//! LDK fails an HTLC if the next peer is not connected. Right after a takeover, and right before a handover, no peer is. So
//! forwarding starts a little later and ends a little earlier than everything else. HTLCs that wait are part of the committed
//! state, and lose only time. They also wait for the peers of a lost front, and for the signer's consent: see
//! [`screening`](super::screening).
//!
//! LDK takes up payments to us in the same step. They need not wait as long as this leader has no HTLC to forward.

use std::{
    sync::atomic::{AtomicBool, Ordering::SeqCst},
    time::Duration,
};

use holdfast_lightning::{ldk::ChannelManager, peers::dialer::Dialer};
use lightning::ln::channel_state::{
    ChannelDetails,
    InboundHTLCStateDetails::{AwaitingRemoteRevokeToRemoveFail, AwaitingRemoteRevokeToRemoveFulfill},
};
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

use super::{absent::AbsentPeers, screening::Screening};

/// How long forwarding waits after a takeover for peers that may still connect.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// How long after a takeover an absent peer is still likely to come back.
pub(crate) const YOUTH: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Forwards HTLCs when it is time.
pub struct Forwards {
    stopped: Mutex<bool>,
    since: Mutex<Instant>,
    /// Whether all incoming HTLCs of this term are known to end here.
    only_receives: AtomicBool,
    pub screening: Screening,
    pub absent: AbsentPeers,
}

impl Forwards {
    pub fn new(screening: Screening) -> Self {
        Self {
            stopped: Mutex::new(false),
            since: Mutex::new(Instant::now()),
            only_receives: AtomicBool::new(false),
            screening,
            absent: AbsentPeers::default(),
        }
    }

    /// Call it before any peer connects. LDK does not show where the HTLCs of the last leader go.
    pub fn inherit(&self, channels: &[ChannelDetails]) {
        let mut states = channels.iter().flat_map(|channel| &channel.pending_inbound_htlcs).map(|htlc| &htlc.state);
        let have_ended = states
            .all(|state| matches!(state, Some(AwaitingRemoteRevokeToRemoveFulfill | AwaitingRemoteRevokeToRemoveFail)));
        self.only_receives.store(have_ended, SeqCst);
    }

    /// Call it when peers may connect. A slow takeover must not use up their time (P7).
    pub fn begin_waiting(&self) {
        *self.since() = Instant::now();
    }

    /// Call it before LDK sees an HTLC that it may forward.
    pub fn expect(&self) {
        if self.only_receives.load(SeqCst) {
            self.pause(&mut || self.only_receives.store(false, SeqCst));
        }
    }

    /// Whether payments to us may be passing only because nothing is to be forwarded.
    pub fn receives_early(&self) -> bool {
        self.only_receives.load(SeqCst) && self.since().elapsed() < RECONNECT_TIMEOUT
    }

    /// Forwards pending HTLCs, if it is time. Returns whether it did.
    pub fn process(&self, manager: &ChannelManager, dialer: &Dialer) -> bool {
        if !manager.needs_pending_htlc_processing() {
            return false;
        }
        let is_time = !self.only_receives.load(SeqCst) && self.is_time(manager, dialer);
        let stopped = self.stopped();
        if *stopped || !(is_time || self.only_receives.load(SeqCst)) {
            return false;
        }
        manager.process_pending_htlc_forwards();
        self.screening.wake();
        true
    }

    /// Waits until our own payments may begin. Right after a takeover, LDK would find no usable channel for them.
    pub async fn wait(&self, manager: &ChannelManager, dialer: &Dialer) {
        while !self.is_time(manager, dialer) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Whether a payment without a route may have one soon, because peers are still reconnecting.
    pub(crate) fn peers_may_come(&self, manager: &ChannelManager, dialer: &Dialer) -> bool {
        let is_young = self.undisturbed(dialer) < YOUTH;
        self.absent.any(manager, |peer| is_young || dialer.is_hopeful(peer))
    }

    /// It is not while a channel may become usable soon: its peer is about to resume it, or is being dialed for the first time.
    pub(crate) fn is_time(&self, manager: &ChannelManager, dialer: &Dialer) -> bool {
        self.undisturbed(dialer) >= RECONNECT_TIMEOUT || !self.absent.any(manager, |peer| dialer.is_hopeful(peer))
    }

    /// The time since the takeover, or since a front has dropped a peer.
    fn undisturbed(&self, dialer: &Dialer) -> Duration {
        dialer.hub().last_stranded().map_or_else(|| *self.since(), Instant::from_std).elapsed()
    }

    fn since(&self) -> MutexGuard<'_, Instant> {
        self.since.lock()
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
        self.stopped.lock()
    }
}
