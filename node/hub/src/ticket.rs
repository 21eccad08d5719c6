//! Tickets let a connection outlive the leader that did its handshake.
//!
//! A ticket proves that a peer has once connected through a front, but not that the peer is still there. So the hub never
//! accepts one for a peer that has a channel, or that is connected.

use aws_lc_rs::hmac::{self, HMAC_SHA256, Key};
use holdfast_wire::bolt8::Secret;
use lightning::types::features::InitFeatures;

use crate::connection::PeerInfo;

pub struct Tickets(Key);

impl Tickets {
    /// All leaders have the same `secret`. After an upgrade that changes our `features`, peers need a new `init`, so old
    /// tickets become invalid.
    pub fn new(secret: &Secret, features: &InitFeatures) -> Self {
        let purpose = [b"holdfast front tickets", features.le_flags()].concat();
        Self(Key::new(HMAC_SHA256, hmac::sign(&Key::new(HMAC_SHA256, &**secret), &purpose).as_ref()))
    }

    pub fn issue(&self, peer: &PeerInfo) -> Vec<u8> {
        hmac::sign(&self.0, &content(peer)).as_ref().to_vec()
    }

    pub fn is_valid(&self, peer: &PeerInfo, ticket: &[u8]) -> bool {
        hmac::verify(&self.0, &content(peer), ticket).is_ok()
    }
}

fn content(PeerInfo { node_id, address, inbound, front }: &PeerInfo) -> Vec<u8> {
    // Only the address could contain a space.
    format!("{node_id} {inbound} {front} {address}").into_bytes()
}
