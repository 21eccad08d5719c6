//! The blob that a peer keeps for us: encrypted entries of the channel backup, in a compact encoding. All blobs have
//! the same length.

use bitcoin::{
    Txid,
    hashes::{Hash, HashEngine, Hmac, HmacEngine, sha256},
    secp256k1::PublicKey,
};
use chacha20poly1305::{
    XChaCha20Poly1305,
    aead::{Aead, KeyInit, Payload},
};
use cipher as _;
use lightning::{chain::transaction::OutPoint, ln::types::ChannelId, sign::PeerStorageKey};
use zeroize::Zeroizing;

use super::entry::BackupEntry;

/// The length of every blob, in bytes: the most that LDK accepts from a peer. BOLT 1 allows 65531.
pub const BLOB: usize = 1024;
const NONCE: usize = 24;
const TAG: usize = 16;
const ROOM: usize = BLOB - NONCE - TAG;
const VERSION: u8 = 1;

/// The first byte of each channel always has this bit, so that a zero marks the end.
const CHANNEL: u8 = 0x80;
const ANCHORS: u8 = 1;
/// The channel has the same peer as the one before it. For the first channel, that is the peer that keeps the blob.
const SAME_PEER: u8 = 2;
/// The channel's id does not derive from its funding output.
const OWN_ID: u8 = 4;

/// Longer addresses are left out. The longest onion address has 68 characters.
const LONGEST_ADDRESS: usize = 100;

/// A channel's id and its entry.
pub type NamedEntry = (ChannelId, BackupEntry);

/// The content of a blob: a version, the address of the peer that keeps it, channels, and zeros to the end. Deterministic.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Packed(Vec<u8>);

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Unreadable {
    #[error("it must be {BLOB} bytes, is {0}")]
    Length(usize),
    #[error("it was not encrypted with our key for this peer")]
    Seal,
    #[error("its content is damaged or has an unknown version: {0}")]
    Content(&'static str),
}

/// Encrypts and decrypts blobs.
pub struct Seal {
    cipher: XChaCha20Poly1305,
    node_id: PublicKey,
}

impl Seal {
    /// The signer derives `key` from the seed, so it can be restored when everything else is lost.
    pub fn new(key: &PeerStorageKey, node_id: PublicKey) -> Self {
        let mut engine = HmacEngine::<sha256::Hash>::new(&key.inner);
        engine.input(b"holdfast peer storage 1");
        let key = Zeroizing::new(Hmac::from_engine(engine).to_byte_array());
        Self { cipher: XChaCha20Poly1305::new((&*key).into()), node_id }
    }

    /// `nonce` must be random, so that the blob looks like random bytes to anyone without the key.
    pub fn seal(&self, peer: &PublicKey, content: &Packed, nonce: [u8; NONCE]) -> Vec<u8> {
        let payload = Payload { msg: &content.0, aad: &self.bound_to(peer) };
        let sealed = self.cipher.encrypt((&nonce).into(), payload);
        // The cipher fails only for more than 256 GB.
        let sealed = sealed.expect("a kilobyte can be sealed");
        [&nonce[..], &sealed].concat()
    }

    pub fn open(&self, peer: &PublicKey, blob: &[u8]) -> Result<Packed, Unreadable> {
        let Some((nonce, sealed)) = blob.split_first_chunk::<NONCE>().filter(|_| blob.len() == BLOB) else {
            return Err(Unreadable::Length(blob.len()));
        };
        let payload = Payload { msg: sealed, aad: &self.bound_to(peer) };
        self.cipher.decrypt(nonce.into(), payload).map(Packed).map_err(|_| Unreadable::Seal)
    }

    /// Binds a blob to this node and the peer that gets it. Blobs of other nodes or other peers do not decrypt.
    fn bound_to(&self, peer: &PublicKey) -> [u8; 66] {
        let mut bound = [0; 66];
        bound[..33].copy_from_slice(&self.node_id.serialize());
        bound[33..].copy_from_slice(&peer.serialize());
        bound
    }
}

impl Packed {
    /// Packs the channels with `peer`, and as many others as fit. Each peer gets different ones, so that the peers
    /// together hold more than any one of them.
    pub fn of(peer: &PublicKey, channels: &[Channel]) -> Self {
        let mut channels: Vec<&Channel> = channels.iter().collect();
        channels.sort_by_cached_key(|channel| (rank(peer, &channel.peer), channel.id));
        let mut packed = vec![VERSION];
        let own = channels.first().filter(|channel| channel.peer == *peer);
        put_address(&mut packed, own.map_or("", |channel| &channel.address));
        let mut before = *peer;
        for channel in channels {
            let bytes = channel.write(&before);
            if packed.len() + bytes.len() <= ROOM {
                packed.extend(bytes);
                before = channel.peer;
            }
        }
        packed.resize(ROOM, 0);
        Self(packed)
    }

    /// The entries in a blob that `peer` returned.
    pub fn channels(&self, peer: &PublicKey) -> Result<Vec<NamedEntry>, Unreadable> {
        let mut reader = Reader(&self.0);
        if reader.byte()? != VERSION {
            return Err(Unreadable::Content("the version"));
        }
        let mut channels: Vec<NamedEntry> = Vec::new();
        let (mut with, mut addresses) = (*peer, reader.addresses()?);
        while let Some(flags) = reader.next_channel()? {
            if flags & SAME_PEER == 0 {
                with = PublicKey::from_slice(reader.take(33)?).map_err(|_| Unreadable::Content("a node id"))?;
                addresses = reader.addresses()?;
            }
            let txid = Txid::from_byte_array(reader.array()?);
            let funding = OutPoint { txid, index: u16::from_be_bytes(reader.array()?) };
            let id = match flags & OWN_ID {
                0 => ChannelId::v1_from_funding_outpoint(funding),
                _ => ChannelId(reader.array()?),
            };
            let entry = BackupEntry {
                counterparty: with.to_string(),
                addresses: addresses.clone(),
                funding_outpoint: funding.into_bitcoin_outpoint().to_string(),
                capacity_sat: u64::from_be_bytes(reader.array()?),
                channel_type: if flags & ANCHORS == 0 { "static-remote-key" } else { "anchors" }.into(),
                channel_keys_id: hex::encode(reader.take(32)?),
                written_ms: u64::from(u32::from_be_bytes(reader.array()?)) * 1000,
                returned_by: Some(peer.to_string()),
            };
            channels.push((id, entry));
        }
        Ok(channels)
    }
}

/// The peer's own channels come first. The order of the others differs from peer to peer.
fn rank(peer: &PublicKey, other: &PublicKey) -> [u8; 32] {
    if peer == other {
        return [0; 32];
    }
    sha256::Hash::hash(&[peer.serialize(), other.serialize()].concat()).to_byte_array()
}

/// An entry that is ready to be packed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Channel {
    pub id: ChannelId,
    pub peer: PublicKey,
    address: String,
    funding: OutPoint,
    capacity_sat: u64,
    anchors: bool,
    keys_id: [u8; 32],
    written_s: u32,
}

impl Channel {
    /// `None` if the entry is not one that we wrote.
    pub fn of(id: ChannelId, entry: &BackupEntry) -> Option<Self> {
        let address = entry.addresses.iter().find(|address| address.len() <= LONGEST_ADDRESS);
        let funding: bitcoin::OutPoint = entry.funding_outpoint.parse().ok()?;
        Some(Self {
            id,
            peer: entry.counterparty.parse().ok()?,
            address: address.cloned().unwrap_or_default(),
            funding: OutPoint { txid: funding.txid, index: funding.vout.try_into().ok()? },
            capacity_sat: entry.capacity_sat,
            anchors: match entry.channel_type.as_str() {
                "anchors" => true,
                "static-remote-key" => false,
                _ => return None,
            },
            keys_id: hex::decode(&entry.channel_keys_id).ok()?.try_into().ok()?,
            written_s: u32::try_from(entry.written_ms / 1000).unwrap_or(u32::MAX),
        })
    }

    fn write(&self, before: &PublicKey) -> Vec<u8> {
        let own_id = self.id != ChannelId::v1_from_funding_outpoint(self.funding);
        let mut flags = CHANNEL;
        for (flag, set) in [(ANCHORS, self.anchors), (SAME_PEER, self.peer == *before), (OWN_ID, own_id)] {
            flags |= if set { flag } else { 0 };
        }
        let mut bytes = vec![flags];
        if self.peer != *before {
            bytes.extend(self.peer.serialize());
            put_address(&mut bytes, &self.address);
        }
        bytes.extend(self.funding.txid.to_byte_array());
        bytes.extend(self.funding.index.to_be_bytes());
        if own_id {
            bytes.extend(self.id.0);
        }
        bytes.extend(self.capacity_sat.to_be_bytes());
        bytes.extend(self.keys_id);
        bytes.extend(self.written_s.to_be_bytes());
        bytes
    }
}

fn put_address(bytes: &mut Vec<u8>, address: &str) {
    // At most LONGEST_ADDRESS.
    bytes.push(address.len() as u8);
    bytes.extend(address.as_bytes());
}

struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    /// The flags of the next channel. `None` at the end.
    fn next_channel(&mut self) -> Result<Option<u8>, Unreadable> {
        match self.0.first() {
            None | Some(0) => Ok(None),
            Some(flags) if flags & !(ANCHORS | SAME_PEER | OWN_ID) == CHANNEL => self.byte().map(Some),
            Some(_) => Err(Unreadable::Content("a channel's kind")),
        }
    }

    fn addresses(&mut self) -> Result<Vec<String>, Unreadable> {
        let length = self.byte()?;
        let address = std::str::from_utf8(self.take(length.into())?).map_err(|_| Unreadable::Content("an address"))?;
        Ok(if address.is_empty() { Vec::new() } else { vec![address.to_owned()] })
    }

    fn byte(&mut self) -> Result<u8, Unreadable> {
        self.array().map(|[byte]| byte)
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N], Unreadable> {
        let mut array = [0; N];
        array.copy_from_slice(self.take(N)?);
        Ok(array)
    }

    fn take(&mut self, count: usize) -> Result<&'a [u8], Unreadable> {
        let (taken, rest) = self.0.split_at_checked(count).ok_or(Unreadable::Content("it is truncated"))?;
        self.0 = rest;
        Ok(taken)
    }
}

#[cfg(test)]
mod tests;
