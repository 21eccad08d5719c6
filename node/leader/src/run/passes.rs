//! One pass of each loop that changes the state of channels. [`loops`](super::loops) repeats them as tasks, and the crash
//! harness calls them in the order that a seed chooses.

use holdfast_commit::{events::LockedEventHandler, policy_signatures::without_opening_onions, revocations};
use holdfast_lightning::peers::handlers::OnionMessenger;
use holdfast_requests::quarantine::Suspect;
use lightning::{chain::chaininterface::BroadcasterInterface, events::EventsProvider};
use tokio::task::block_in_place;

use super::{LightningNode, chain::sweep, events::Events};

impl LightningNode {
    /// Lets LDK finish the monitor updates that the last leader left behind. Peers may connect afterwards.
    ///
    /// The stored manager may still owe a `revoke_and_ack` or a `commitment_signed` that the last leader has sent. LDK 0.2
    /// forgets that only if the channel's updates complete while its peer is offline. Otherwise, it sends the message
    /// twice, and the peer force-closes.
    pub async fn finish_updates(&self, events: &impl LockedEventHandler) {
        let queue = self.calls.queue();
        loop {
            block_in_place(|| {
                queue.with_state(|locked| {
                    revocations::acknowledge(locked, queue, &*self.monitors);
                    self.manager.process_pending_events(&events.under(locked));
                    self.channels.fundings.resume(locked);
                });
            });
            if !queue.take_updated() || !queue.acknowledged().await {
                break;
            }
        }
        if self.quarantine.distrusts_stored_htlcs() {
            block_in_place(|| without_opening_onions(|| self.manager.process_pending_htlc_forwards()));
        }
        self.payments.forwards.begin_waiting();
    }

    /// Handles LDK's events and forwards HTLCs. Then it calls `send` for the messages that follow from that. Blocks.
    pub fn handle_events(
        &self,
        events: &impl LockedEventHandler,
        onion_messenger: &OnionMessenger,
        send: impl FnOnce(),
    ) {
        let queue = self.calls.queue();
        let followed = queue.followed();
        queue.with_state(|locked| {
            revocations::acknowledge(locked, queue, &*self.monitors);
            followed.in_scope(|| self.manager.process_pending_events(&events.under(locked)));
            self.monitors.process_pending_events(&events.under(locked));
            onion_messenger.process_pending_events(&events.under(locked));
            self.payments.receiving.claims.follow(locked);
            queue.events_handled();
        });
        if !self.quarantine.holds(&Suspect::All) && self.payments.forwards.process(&self.manager, self.dialer()) {
            // A failed forward and an incoming payment are events.
            queue.with_state(|locked| self.manager.process_pending_events(&events.under(locked)));
        }
        followed.in_scope(send);
        queue.follow_no_more(&followed);
    }

    /// Broadcasts claims, sweeps and closes again, with current fee rates. Blocks.
    pub fn repeat_claims(&self, events: &Events) {
        let bumper = &events.channels.fee_bumper;
        self.calls.queue().with_state(|locked| {
            bumper.round(locked, &self.monitors, events, self.manager.current_best_block().height);
            sweep(&self.sweeper);
            for close in self.channels.unconfirmed_closes(locked) {
                bumper.broadcaster.broadcast_transactions(&[&close]);
            }
        });
    }
}
