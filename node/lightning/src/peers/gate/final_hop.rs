//! Fails a payment to us whose onion has a value at which LDK 0.2 panics. Any payer can choose those values, and each
//! leader that loads the HTLC would panic again.

use bitcoin::secp256k1::SECP256K1;
use holdfast_gossip::logger::TracingLogger;
use holdfast_signer_client::RemoteKeys;
use lightning::{
    chain::channelmonitor::HTLC_FAIL_BACK_BUFFER,
    ln::{
        channelmanager::PendingHTLCRouting::{Receive, ReceiveKeysend},
        msgs::UpdateAddHTLC,
        onion_payment::peel_payment_onion,
    },
};

/// LDK takes the first bytes of a payment secret for ChaCha20's block counter, and panics if that wraps around.
const LAST_BLOCK: [u8; 4] = [0xff; 4];

/// Blocks until the signer has opened the onion, because an HTLC cannot be checked once LDK has it.
pub fn is_fatal(htlc: &UpdateAddHTLC, keys: &RemoteKeys) -> bool {
    // At height 0, and with skimmed fees allowed, this refuses no payment that LDK would accept later.
    let peeled = peel_payment_onion(htlc, keys, &TracingLogger, SECP256K1, 0, true);
    match peeled.map(|peeled| peeled.routing) {
        Ok(Receive { payment_data, .. }) if payment_data.payment_secret.0.starts_with(&LAST_BLOCK) => true,
        // LDK checks only the HTLC's own expiry, but subtracts its margin from the onion's.
        Ok(Receive { incoming_cltv_expiry, .. } | ReceiveKeysend { incoming_cltv_expiry, .. }) => {
            incoming_cltv_expiry < HTLC_FAIL_BACK_BUFFER
        }
        _ => false,
    }
}

/// LDK fails the result back as malformed. The peer's signatures do not cover the onion, so the channel stays open.
pub(crate) fn spoil(htlc: &UpdateAddHTLC) -> UpdateAddHTLC {
    let mut spoiled = htlc.clone();
    spoiled.onion_routing_packet.hmac[0] ^= 1;
    spoiled
}
