//! The hostile peer's lies about its per-commitment points, and about when it names them.

use std::collections::VecDeque;

use bitcoin::secp256k1::{PublicKey, SECP256K1, SecretKey};
use holdfast_hub::{ChannelMessage, Incoming};
use holdfast_wire::message::{decode, encode};
use lightning::ln::{
    msgs::{AcceptChannel, ChannelReady, FundingCreated, FundingSigned, OpenChannel, RevokeAndACK},
    types::ChannelId,
};

/// The secret of a point that the peer's LDK does not know.
const DECOY: [u8; 32] = [7; 32];

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PointLies {
    /// The peer names a decoy as its first point, and its true first point as the second.
    lags: bool,
    /// The peer sends `channel_ready` right behind its signature for our first commitment.
    is_hasty: bool,
    first_point: Option<PublicKey>,
    has_revoked: bool,
}

impl PointLies {
    pub fn new(lags: bool, is_hasty: bool) -> Self {
        Self { lags, is_hasty, ..Self::default() }
    }

    /// Returns what the peer sends in place of a message of its LDK.
    pub fn rewrite(&mut self, bytes: Vec<u8>) -> Vec<Vec<u8>> {
        let named = if self.lags { self.lagging(&bytes) } else { None };
        let early = if self.is_hasty { self.early_ready(&bytes) } else { None };
        [named.unwrap_or(bytes)].into_iter().chain(early).collect()
    }

    /// The LDK of a peer that lags cannot verify our signatures. So the peer keeps them from it, and revokes once by itself.
    /// Returns whether it has kept the message.
    pub fn intercept(&mut self, message: &Incoming, to_ours: &mut VecDeque<Vec<u8>>) -> bool {
        let Incoming::Channel(ChannelMessage::CommitmentSigned(signed)) = message else { return false };
        if self.lags && !std::mem::replace(&mut self.has_revoked, true) {
            to_ours.push_back(encode(&RevokeAndACK {
                channel_id: signed.channel_id,
                per_commitment_secret: DECOY,
                next_per_commitment_point: point_of([8; 32]),
                release_htlc_message_paths: vec![],
            }));
        }
        self.lags
    }

    fn lagging(&mut self, bytes: &[u8]) -> Option<Vec<u8>> {
        let mut swap = |first: &mut PublicKey| self.first_point = Some(std::mem::replace(first, point_of(DECOY)));
        if let Some(mut open) = decode::<OpenChannel>(bytes) {
            swap(&mut open.common_fields.first_per_commitment_point);
            return Some(encode(&open));
        }
        if let Some(mut accept) = decode::<AcceptChannel>(bytes) {
            swap(&mut accept.common_fields.first_per_commitment_point);
            return Some(encode(&accept));
        }
        let ready = decode::<ChannelReady>(bytes)?;
        Some(encode(&ChannelReady { next_per_commitment_point: self.first_point?, ..ready }))
    }

    /// Unless the peer lags, it does not know the point that its LDK will name.
    fn early_ready(&self, bytes: &[u8]) -> Option<Vec<u8>> {
        let channel_id = match decode::<FundingCreated>(bytes) {
            Some(it) => ChannelId::v1_from_funding_txid(it.funding_txid.as_ref(), it.funding_output_index),
            None => decode::<FundingSigned>(bytes)?.channel_id,
        };
        let next_per_commitment_point = self.first_point.unwrap_or_else(|| point_of(DECOY));
        Some(encode(&ChannelReady { channel_id, next_per_commitment_point, short_channel_id_alias: None }))
    }
}

fn point_of(secret: [u8; 32]) -> PublicKey {
    SecretKey::from_slice(&secret).unwrap().public_key(SECP256K1)
}
