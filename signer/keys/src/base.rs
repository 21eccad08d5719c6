//! The secrets of one channel, derived as LDK's `KeysManager` derives them.

use bitcoin::{
    hashes::{Hash, HashEngine, sha256},
    secp256k1::SecretKey,
};
use lightning::sign::STATIC_PAYMENT_KEY_COUNT;
use zeroize::Zeroizing;

use super::secret::{LockedExtended, Secret};
use crate::memory::Locked;

/// The secrets from which the keys of all channels derive.
pub(super) struct ChannelSecrets {
    pub(super) seed: Locked<32>,
    pub(super) channels: LockedExtended,
    pub(super) static_payment: LockedExtended,
}

/// The secret keys of one channel.
pub(super) struct BaseKeys {
    pub(super) funding: Secret,
    pub(super) revocation: Secret,
    /// Receives our side of the counterparty's commitment, since LDK 0.2.
    pub(super) payment: Secret,
    /// The payment key before LDK 0.2. Channels of imported nodes may have been closed to it.
    pub(super) payment_v1: Secret,
    pub(super) delayed_payment: Secret,
    pub(super) htlc: Secret,
    pub(super) commitment_seed: Zeroizing<[u8; 32]>,
}

impl ChannelSecrets {
    /// Takes a few microseconds, so the result need not be kept.
    pub(super) fn derive(&self, channel_keys_id: &[u8; 32]) -> Box<BaseKeys> {
        // LDK takes the index from the low half of the first eight bytes; the hash below makes the keys unique.
        let index =
            u32::from_be_bytes([channel_keys_id[4], channel_keys_id[5], channel_keys_id[6], channel_keys_id[7]]);
        let child = self.channels.hardened(index % (1 << 31));
        let channel_seed =
            hash(&[channel_keys_id, self.seed.as_slice(), Zeroizing::new(child.expose().secret_bytes()).as_slice()]);
        let commitment_seed = hash(&[channel_seed.as_slice(), b"commitment seed"]);
        let step =
            |previous: &Zeroizing<[u8; 32]>, info: &[u8]| hash(&[channel_seed.as_slice(), previous.as_slice(), info]);

        let funding = step(&commitment_seed, b"funding key");
        let revocation = step(&funding, b"revocation base key");
        let payment_v1 = step(&revocation, b"payment key");
        let delayed_payment = step(&payment_v1, b"delayed payment base key");
        let htlc = step(&delayed_payment, b"HTLC base key");

        let mut index = [0; 8];
        index.copy_from_slice(&commitment_seed[..8]);
        let index = u64::from_le_bytes(index) % u64::from(STATIC_PAYMENT_KEY_COUNT);
        Box::new(BaseKeys {
            funding: key(&funding),
            revocation: key(&revocation),
            // Fits: STATIC_PAYMENT_KEY_COUNT is a u16.
            payment: self.static_payment.hardened(index as u32),
            payment_v1: key(&payment_v1),
            delayed_payment: key(&delayed_payment),
            htlc: key(&htlc),
            commitment_seed,
        })
    }
}

fn hash(parts: &[&[u8]]) -> Zeroizing<[u8; 32]> {
    let mut engine = sha256::Hash::engine();
    for part in parts {
        engine.input(part);
    }
    Zeroizing::new(sha256::Hash::from_engine(engine).to_byte_array())
}

fn key(bytes: &Zeroizing<[u8; 32]>) -> Secret {
    // A hash is not a valid key with a probability of 2^-127. LDK would panic as well.
    Secret::new(SecretKey::from_slice(bytes.as_slice()).expect("all but one in 2^127 hashes are valid keys"))
}
