//! Passes each of LDK's events to the group that handles it.

use std::sync::Arc;

use holdfast_commit::{events::LockedEventHandler, queue::CommitLock};
use holdfast_lightning::{
    channels::events::ChannelEvents,
    ledger::Ledger,
    peers::{dialer::Dialer, gate::unanswered::Unanswered, handlers::OnionMessenger},
};
use holdfast_payments::{events::PaymentEvents, sending::parts::owner};
use holdfast_requests::quarantine::{Quarantine, Suspect, trail::blame};
use lightning::events::Event;

pub struct Events {
    pub channels: ChannelEvents,
    pub payments: PaymentEvents,
    pub ledger: Arc<Ledger>,
    pub dialer: Arc<Dialer>,
    pub(crate) unanswered: Arc<Unanswered>,
    pub onion_messenger: Arc<OnionMessenger>,
    pub quarantine: Arc<Quarantine>,
}

impl LockedEventHandler for Events {
    fn handle_event(&self, locked: &CommitLock<'_>, event: Event) {
        match suspect(&event) {
            Some(suspect) if self.quarantine.parks(locked, &suspect, &event) => {}
            Some(suspect) => blame(suspect, || self.dispatch(locked, event)),
            None => self.dispatch(locked, event),
        }
    }
}

impl Events {
    /// Handles the events that the quarantine has released.
    pub(super) fn handle_released(&self, locked: &CommitLock<'_>) {
        for (suspect, event) in self.quarantine.unpark(locked) {
            blame(suspect, || self.dispatch(locked, event));
        }
    }

    fn dispatch(&self, locked: &CommitLock<'_>, event: Event) {
        match event {
            Event::ChannelPending { channel_id, user_channel_id, counterparty_node_id, .. } => {
                self.ledger.channel_pending(
                    locked,
                    channel_id,
                    self.channels.fundings.is_external(user_channel_id, channel_id),
                );
                let with_peer = self.payments.manager.list_channels_with_counterparty(&counterparty_node_id);
                self.channels.history.saw_open(&with_peer);
            }
            // It has a short id now, under which its payments are booked.
            Event::ChannelReady { .. } => self.ledger.note_channels(locked),
            Event::ChannelClosed { channel_id, .. } => {
                let open = self.payments.manager.list_channels();
                self.payments.closed.closed(locked, channel_id, &open);
                self.unanswered.keep(&open.iter().map(|it| (it.counterparty.node_id, it.channel_id)).collect());
            }
            _ => {}
        }
        match event {
            Event::FundingGenerationReady { .. }
            | Event::FundingTxBroadcastSafe { .. }
            | Event::DiscardFunding { .. }
            | Event::OpenChannelRequest { .. }
            | Event::ChannelPending { .. }
            | Event::ChannelReady { .. }
            | Event::ChannelClosed { .. }
            | Event::SpendableOutputs { .. }
            | Event::BumpTransaction(_) => self.channels.handle(locked, event),

            Event::PaymentClaimable { .. }
            | Event::PaymentClaimed { .. }
            | Event::InvoiceReceived { .. }
            | Event::PaymentSent { .. }
            | Event::PaymentFailed { .. }
            | Event::PaymentPathSuccessful { .. }
            | Event::PaymentPathFailed { .. }
            | Event::PaymentForwarded { .. }
            | Event::HTLCHandlingFailed { .. }
            | Event::HTLCIntercepted { .. } => self.payments.handle(locked, event),

            Event::ConnectionNeeded { node_id, addresses } => {
                let addresses = addresses.iter().map(|address| address.to_string()).collect();
                self.dialer.dial_in_background(node_id, addresses);
            }
            // LDK does not know the next hop, but it may be connected all the same.
            Event::OnionMessageIntercepted { peer_node_id, message } => {
                let (hub, messenger) = (self.dialer.hub().clone(), self.onion_messenger.clone());
                tokio::spawn(async move {
                    if hub.introduce(&peer_node_id).await {
                        // Onion messages may get lost.
                        let _ = messenger.forward_onion_message(message, &peer_node_id);
                    }
                });
            }
            Event::OnionMessagePeerConnected { .. } => {}

            // The features behind these are off, so they do not occur.
            Event::ProbeSuccessful { .. }
            | Event::ProbeFailed { .. }
            | Event::SplicePending { .. }
            | Event::SpliceFailed { .. }
            | Event::FundingTransactionReadyForSigning { .. }
            | Event::PersistStaticInvoice { .. }
            | Event::StaticInvoiceRequested { .. } => tracing::debug!(?event, "ignored an event"),
        }
    }
}

/// `None` for an event that must not wait, or that LDK does not store and so cannot repeat.
fn suspect(event: &Event) -> Option<Suspect> {
    Some(match *event {
        Event::PaymentClaimable { payment_hash, .. } | Event::PaymentClaimed { payment_hash, .. } => {
            Suspect::Payment(payment_hash.0)
        }
        Event::PaymentSent { payment_id, payment_hash, .. }
        | Event::PaymentPathFailed { payment_id, payment_hash, .. } => {
            Suspect::Payment(payment_id.map_or(payment_hash.0, |id| owner(id, Some(payment_hash))))
        }
        Event::PaymentFailed { payment_id, payment_hash, .. }
        | Event::PaymentPathSuccessful { payment_id, payment_hash, .. } => {
            Suspect::Payment(owner(payment_id, payment_hash))
        }
        Event::InvoiceReceived { payment_id, .. } => Suspect::Payment(payment_id.0),
        Event::ChannelPending { channel_id, .. }
        | Event::ChannelReady { channel_id, .. }
        | Event::ChannelClosed { channel_id, .. }
        | Event::PaymentForwarded { prev_channel_id: Some(channel_id), .. } => Suspect::Channel(channel_id.0),
        _ => return None,
    })
}
