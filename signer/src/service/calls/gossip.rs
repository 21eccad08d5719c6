//! Signs gossip about the node and its channels.

use bitcoin::{
    Network,
    blockdata::constants::ChainHash,
    hashes::{Hash, sha256d},
};
use holdfast_proto::{
    error::Error,
    lightning::parse,
    signer::v1::{self, sign_gossip_request::Message},
};
use lightning::{
    ln::msgs::{UnsignedChannelAnnouncement, UnsignedChannelUpdate, UnsignedNodeAnnouncement},
    routing::gossip::NodeId,
    util::ser::{LengthReadable, Writeable},
};

use super::node::MESSAGE_PREFIX;
use crate::service::sequence::{Call, Decision, Parsed};

impl<'a> Call<'a> {
    pub fn sign_gossip(&mut self, request: v1::SignGossipRequest) -> Result<Parsed<'a, v1::SignatureResponse>, Error> {
        let signer = self.signer;
        let us = NodeId::from_pubkey(&signer.identity.public_key());
        let bytes = match parse::required("message", &request.message)? {
            Message::ChannelAnnouncement(bytes) => {
                let announcement = channel_announcement(signer.network, bytes)?;
                if ![announcement.node_id_1, announcement.node_id_2].contains(&us) {
                    return Err(Error::misuse("channel_announcement", "is for a channel of other nodes"));
                }
                bytes
            }
            Message::ChannelUpdate(bytes) => {
                let update: UnsignedChannelUpdate = read("channel_update", bytes)?;
                check_chain("channel_update", signer.network, update.chain_hash)?;
                bytes
            }
            Message::NodeAnnouncement(bytes) => {
                let announcement: UnsignedNodeAnnouncement = read("node_announcement", bytes)?;
                if announcement.node_id != us {
                    return Err(Error::misuse("node_announcement", "is for another node"));
                }
                bytes
            }
        };
        let digest = sha256d::Hash::hash(bytes).to_byte_array();
        Decision::None.then(move || {
            let signature = signer.sign_as_node(&digest)?.to_standard();
            Ok(v1::SignatureResponse { signature: signature.serialize_compact().to_vec() })
        })
    }

    pub fn sign_channel_announcement(
        &mut self,
        request: v1::SignChannelAnnouncementRequest,
    ) -> Result<Parsed<'a, v1::SignatureResponse>, Error> {
        let signer = self.signer;
        let of = self.channel(&request.channel)?;
        let announcement = channel_announcement(signer.network, &request.channel_announcement)?;
        let (channel, parameters) = signer.registered(&of)?;
        let us = (
            NodeId::from_pubkey(&signer.identity.public_key()),
            NodeId::from_pubkey(&parameters.holder_pubkeys.funding_pubkey),
        );
        let sides = [
            (announcement.node_id_1, announcement.bitcoin_key_1),
            (announcement.node_id_2, announcement.bitcoin_key_2),
        ];
        if !sides.contains(&us) {
            return Err(Error::misuse("channel_announcement", "does not name us with this channel's funding key"));
        }
        Decision::None.then(move || signer.signature(channel.keys.sign_announcement(&parameters, &announcement)?))
    }
}

fn channel_announcement(network: Network, bytes: &[u8]) -> Result<UnsignedChannelAnnouncement, Error> {
    let announcement: UnsignedChannelAnnouncement = read("channel_announcement", bytes)?;
    check_chain("channel_announcement", network, announcement.chain_hash)?;
    Ok(announcement)
}

fn check_chain(field: &str, network: Network, chain: ChainHash) -> Result<(), Error> {
    match chain == ChainHash::using_genesis_block(network) {
        true => Ok(()),
        false => Err(Error::misuse(field, format!("is not for {network}"))),
    }
}

/// Reads a gossip message without type and signatures. A message has only one valid encoding.
fn read<T: LengthReadable + Writeable>(field: &str, bytes: &[u8]) -> Result<T, Error> {
    // Both are hashed alike, and a signed message may need an order.
    if bytes.starts_with(MESSAGE_PREFIX) {
        return Err(Error::misuse(field, "begins like a signed message"));
    }
    let message = T::read_from_fixed_length_buffer(&mut &bytes[..])
        .map_err(|error| Error::misuse(field, format!("cannot be read: {error:?}")))?;
    match message.encode() == bytes {
        true => Ok(message),
        false => Err(Error::misuse(field, "has an invalid encoding")),
    }
}
