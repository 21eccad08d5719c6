//! Puts any bytes into the onion of an HTLC or of its failure, with a valid HMAC (BOLT 4).

use bitcoin::{
    hashes::{Hash, HashEngine, Hmac, HmacEngine, sha256},
    secp256k1::{PublicKey, SecretKey, ecdh::SharedSecret},
};
use chacha20::{
    ChaCha20,
    cipher::{KeyIvInit, StreamCipher},
};
use holdfast_wire::{message::encode, testing};
use lightning::{
    ln::msgs::UpdateAddHTLC,
    util::ser::{BigSize, Readable, Writeable},
};

/// An onion's 1300 bytes also hold the payload's length and the next hop's HMAC.
pub const MAX_PAYLOAD: usize = 1300 - 3 - 32;

/// Changes the first hop's payload. The sender knows the shared secret too, but LDK does not tell it.
pub fn rewrite_payload(htlc: &mut UpdateAddHTLC, first_hop: &SecretKey, change: impl FnOnce(&[u8]) -> Vec<u8>) {
    let onion = &mut htlc.onion_routing_packet;
    let secret = SharedSecret::new(&onion.public_key.unwrap(), first_hop);
    crypt(b"rho", &secret, &mut onion.hop_data);
    let mut rest = &onion.hop_data[..];
    let length = BigSize::read(&mut rest).unwrap().0;
    let payload = change(rest.split_off(..length as usize).unwrap());
    let mut hops = [&BigSize(payload.len() as u64).encode(), &payload, rest].concat();
    hops.resize(onion.hop_data.len(), 0);
    crypt(b"rho", &secret, &mut hops);
    onion.hop_data.copy_from_slice(&hops);
    onion.hmac = hmac(&hmac(b"mu", secret.as_ref()), &[&hops[..], &htlc.payment_hash.0].concat());
}

/// The `reason` with which a node fails the HTLC whose onion had this key.
pub fn failure_packet(onion_key: &PublicKey, node: &SecretKey, code: u16, data: FailureData) -> Vec<u8> {
    let secret = SharedSecret::new(onion_key, node);
    let message = [code.to_be_bytes().to_vec(), data.encode()].concat();
    let body = [message.encode(), vec![0u8; 256usize.saturating_sub(message.len())].encode()].concat();
    let mut packet = [hmac(&hmac(b"um", secret.as_ref()), &body).to_vec(), body].concat();
    crypt(b"ammag", &secret, &mut packet);
    packet
}

/// What follows the code of a failure.
#[derive(Clone, Copy, Debug)]
pub enum FailureData {
    Ones(usize),
    /// A `channel_update`, after so many bytes.
    UpdateAfter(usize),
}

impl FailureData {
    pub const ALL: [Self; 8] = [
        Self::Ones(0),
        Self::UpdateAfter(0),
        Self::Ones(12),
        Self::UpdateAfter(8),
        Self::Ones(64_000),
        Self::UpdateAfter(4),
        Self::Ones(1),
        Self::UpdateAfter(2),
    ];

    fn encode(self) -> Vec<u8> {
        match self {
            Self::Ones(length) => vec![0xff; length],
            Self::UpdateAfter(length) => {
                [vec![0xff; length], encode(&testing::channel_update(u64::MAX)).encode()].concat()
            }
        }
    }
}

/// Those of BOLT 4, and each combination of flags with an unknown code.
pub fn failure_codes() -> impl Iterator<Item = u16> {
    let known = [
        0x1007, 0x100b, 0x100c, 0x100d, 0x100e, 0x1014, 0x400f, 0x2002, 0x6002, 0x6003, 0xc004, 0xc005, 0xc006, 0x4008,
        0x4009, 0x400a, 18, 19, 21, 0x4016, 23, 0xc018,
    ];
    known.into_iter().chain((0..16).map(|flags| flags << 12 | 0xfff))
}

fn crypt(purpose: &[u8], secret: &SharedSecret, bytes: &mut [u8]) {
    ChaCha20::new(&hmac(purpose, secret.as_ref()).into(), &[0; 12].into()).apply_keystream(bytes);
}

fn hmac(key: &[u8], bytes: &[u8]) -> [u8; 32] {
    let mut engine = HmacEngine::<sha256::Hash>::new(key);
    engine.input(bytes);
    Hmac::from_engine(engine).to_byte_array()
}
