//! ChaCha20-Poly1305 with the nonces and the key rotation of BOLT 8.

use aws_lc_rs::{
    aead::{Aad, CHACHA20_POLY1305, LessSafeKey, Nonce, UnboundKey},
    hkdf::{HKDF_SHA256, KeyType, Salt},
};
use zeroize::Zeroizing;

pub type Secret = Zeroizing<[u8; 32]>;

/// The length of an authentication tag.
pub(super) const TAG: usize = 16;
/// How often a key is used before the next one replaces it.
const USES: u64 = 1000;

/// The result of a handshake.
pub struct SessionKeys {
    pub sending: Secret,
    pub receiving: Secret,
    pub chaining: Secret,
}

/// One direction of a connection, or one step of a handshake.
pub(super) struct Cipher {
    pub chaining: Secret,
    key: Secret,
    aead: LessSafeKey,
    nonce: u64,
}

impl Cipher {
    pub fn new(chaining: Secret, key: Secret) -> Self {
        // Cannot fail: the key has the cipher's length.
        let aead = LessSafeKey::new(UnboundKey::new(&CHACHA20_POLY1305, &*key).expect("a key of 32 bytes"));
        Self { chaining, key, aead, nonce: 0 }
    }

    /// The cipher that follows when `secret` is mixed into a chaining key.
    pub fn mixed(chaining: &Secret, secret: &Secret) -> Self {
        let (chaining, key) = hkdf(chaining, &**secret);
        Self::new(chaining, key)
    }

    /// Appends the encrypted text and its tag to `out`.
    pub fn encrypt(&mut self, associated: &[u8], text: &[u8], out: &mut Vec<u8>) {
        let (nonce, start) = (self.next_nonce(), out.len());
        out.extend_from_slice(text);
        let tag = self.aead.seal_in_place_separate_tag(nonce, Aad::from(associated), &mut out[start..]);
        // Cannot fail below 256 GiB.
        out.extend_from_slice(tag.expect("a short text").as_ref());
    }

    /// Decrypts in place. Returns `None` if the tag is wrong.
    pub fn decrypt<'a>(&mut self, associated: &[u8], sealed: &'a mut [u8]) -> Option<&'a [u8]> {
        let nonce = self.next_nonce();
        self.aead.open_in_place(nonce, Aad::from(associated), sealed).ok().map(|text| &*text)
    }

    fn next_nonce(&mut self) -> Nonce {
        if self.nonce == USES {
            *self = Self::mixed(&self.chaining, &self.key);
        }
        let mut nonce = [0; 12];
        nonce[4..].copy_from_slice(&self.nonce.to_le_bytes());
        self.nonce += 1;
        Nonce::assume_unique_for_key(nonce)
    }
}

pub(super) fn hkdf(salt: &Secret, secret: &[u8]) -> (Secret, Secret) {
    struct TwoKeys;
    impl KeyType for TwoKeys {
        fn len(&self) -> usize {
            64
        }
    }
    let mut keys = Zeroizing::new([[0; 32]; 2]);
    let extracted = Salt::new(HKDF_SHA256, &**salt).extract(secret);
    // Cannot fail: HKDF yields up to 8,160 bytes.
    extracted.expand(&[], TwoKeys).and_then(|out| out.fill(keys.as_flattened_mut())).expect("64 bytes of HKDF");
    (Zeroizing::new(keys[0]), Zeroizing::new(keys[1]))
}
