//! Makes LDK park every HTLC that it would forward, until the signer has agreed to it.
//!
//! LDK does that for a sender who asks for it with `hold_htlc`, if `enable_htlc_hold` is set. Peers must not notice: the
//! node does not offer the feature, and only the node may release an HTLC.

use std::time::Duration;

use bitcoin::secp256k1::SECP256K1;
use holdfast_gossip::logger::TracingLogger;
use holdfast_signer_client::RemoteKeys;
use lightning::ln::{
    channelmanager::PendingHTLCRouting::{Receive, ReceiveKeysend},
    msgs::{MessageSendEvent, UpdateAddHTLC},
    onion_payment::peel_payment_onion,
};

/// If the signer takes longer to open an onion, it is faster to mark the HTLC.
const PATIENCE: Duration = Duration::from_millis(3);

/// Decides by the onion, because anybody can ask us to forward the hash of one of our invoices. False if in doubt.
/// A busy signer gets `linger` more, because the marks would slow everything down further.
pub fn ends_here(htlc: &UpdateAddHTLC, keys: &RemoteKeys, linger: Duration) -> bool {
    htlc.blinding_point.is_none()
        && htlc.onion_routing_packet.public_key.is_ok_and(|point| keys.has_ecdh(&point, PATIENCE + linger))
        // The height only serves to refuse, which LDK does again later.
        && peel_payment_onion(htlc, keys, &TracingLogger, SECP256K1, 0, true)
            .is_ok_and(|peeled| matches!(peeled.routing, Receive { .. } | ReceiveKeysend { .. }))
}

/// The mark has no effect on an HTLC that ends here, but LDK builds a blinded path for each mark.
pub fn mark(htlc: &UpdateAddHTLC, may_be_forwarded: bool) -> UpdateAddHTLC {
    UpdateAddHTLC { hold_htlc: may_be_forwarded.then_some(()), ..htlc.clone() }
}

/// Removes the blinded paths through which the peer could release its HTLCs.
pub(crate) fn conceal(event: &mut MessageSendEvent) {
    if let MessageSendEvent::SendRevokeAndACK { msg, .. } = event {
        msg.release_htlc_message_paths.clear();
    }
}
