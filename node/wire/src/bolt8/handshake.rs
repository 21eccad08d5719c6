//! The three acts of the handshake, without IO. The caller provides the one ECDH that needs the node key.

use bitcoin::hashes::{Hash, sha256};
use secp256k1::{PublicKey, SECP256K1, SecretKey, ecdh::SharedSecret};
use zeroize::Zeroizing;

use super::cipher::{Cipher, Secret, SessionKeys, TAG, hkdf};

pub const ACT_ONE: usize = 1 + KEY + TAG;
pub const ACT_TWO: usize = ACT_ONE;
pub const ACT_THREE: usize = 1 + KEY + 2 * TAG;

const KEY: usize = 33;
const VERSION: u8 = 0;

/// The side that dialed, after it has sent act one.
pub struct Initiator {
    transcript: Transcript,
    ephemeral: Keypair,
}

impl Initiator {
    /// Returns act one as well.
    pub fn start(peer: &PublicKey, ephemeral: Keypair) -> (Self, Vec<u8>) {
        let mut transcript = Transcript::new(peer);
        let act_one = transcript.write_ephemeral(&ephemeral, peer);
        (Self { transcript, ephemeral }, act_one)
    }

    /// Returns act three. Calls `ecdh` only after the peer has proved its identity.
    pub fn finish(
        self,
        act_two: &[u8],
        node_id: &PublicKey,
        ecdh: impl FnOnce(&PublicKey) -> Secret,
    ) -> Result<(Vec<u8>, SessionKeys), BadAct> {
        let Self { mut transcript, ephemeral } = self;
        let theirs = transcript.read_ephemeral(act_two, |theirs| ephemeral.ecdh(theirs))?;
        let mut act_three = vec![VERSION];
        transcript.encrypt(&node_id.serialize(), &mut act_three);
        transcript.mix_key(&ecdh(&theirs));
        transcript.encrypt(&[], &mut act_three);
        let chaining = transcript.cipher.chaining;
        let (sending, receiving) = hkdf(&chaining, &[]);
        Ok((act_three, SessionKeys { sending, receiving, chaining }))
    }
}

/// The side that was dialed, after it has sent act two.
///
/// Anyone with this state can forge act three as any node, so a front never gets it.
pub struct Responder {
    transcript: Transcript,
    ephemeral: Keypair,
}

impl Responder {
    /// Returns act two as well. It succeeds only if the sender of act one knew the result of `ecdh` already.
    pub fn start(
        act_one: &[u8],
        node_id: &PublicKey,
        ephemeral: Keypair,
        ecdh: impl FnOnce(&PublicKey) -> Secret,
    ) -> Result<(Self, Vec<u8>), BadAct> {
        let mut transcript = Transcript::new(node_id);
        let theirs = transcript.read_ephemeral(act_one, ecdh)?;
        let act_two = transcript.write_ephemeral(&ephemeral, &theirs);
        Ok((Self { transcript, ephemeral }, act_two))
    }

    /// Returns the peer's node id.
    pub fn finish(self, act_three: &[u8]) -> Result<(PublicKey, SessionKeys), BadAct> {
        let Self { mut transcript, ephemeral } = self;
        let (key, tag) = body(act_three, ACT_THREE)?.split_at(KEY + TAG);
        let peer = PublicKey::from_slice(&transcript.decrypt(key)?).map_err(|_| BadAct::Key)?;
        transcript.mix_key(&ephemeral.ecdh(&peer));
        transcript.decrypt(tag)?;
        let chaining = transcript.cipher.chaining;
        let (receiving, sending) = hkdf(&chaining, &[]);
        Ok((peer, SessionKeys { sending, receiving, chaining }))
    }
}

/// The key in act one or two. This is all that can be checked without a secret.
pub fn ephemeral_key(act: &[u8]) -> Result<PublicKey, BadAct> {
    PublicKey::from_slice(&body(act, ACT_ONE)?[..KEY]).map_err(|_| BadAct::Key)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BadAct {
    #[error("a handshake message has the wrong length")]
    Length,
    #[error("the handshake has an unknown version")]
    Version,
    #[error("the handshake contains an invalid key")]
    Key,
    #[error("the handshake is not authentic: check the node id")]
    Tag,
}

/// A key that erases itself.
#[derive(Clone)]
pub struct Keypair {
    pub(crate) secret: SecretKey,
    pub public: PublicKey,
}

impl Keypair {
    pub fn random() -> Self {
        let mut bytes = Secret::default();
        // Cannot fail once Linux has booted.
        getrandom::fill(&mut *bytes).expect("random bytes from the kernel");
        Self::from_bytes(&bytes).unwrap_or_else(Self::random)
    }

    pub fn from_bytes(bytes: &[u8; 32]) -> Option<Self> {
        SecretKey::from_slice(bytes).ok().map(|secret| Self { public: secret.public_key(SECP256K1), secret })
    }

    pub fn ecdh(&self, other: &PublicKey) -> Secret {
        Zeroizing::new(SharedSecret::new(other, &self.secret).secret_bytes())
    }
}

impl Drop for Keypair {
    fn drop(&mut self) {
        self.secret.non_secure_erase();
    }
}

/// The hash of the handshake so far, and the cipher of all secrets that were mixed in.
struct Transcript {
    hash: [u8; 32],
    cipher: Cipher,
}

impl Transcript {
    fn new(responder: &PublicKey) -> Self {
        let hash = sha256::Hash::hash(b"Noise_XK_secp256k1_ChaChaPoly_SHA256").to_byte_array();
        // The empty key is never used: act one begins by mixing in a secret.
        let mut transcript = Self { hash, cipher: Cipher::new(hash.into(), Secret::default()) };
        transcript.mix_hash(b"lightning");
        transcript.mix_hash(&responder.serialize());
        transcript
    }

    fn write_ephemeral(&mut self, ours: &Keypair, theirs: &PublicKey) -> Vec<u8> {
        let mut act = vec![VERSION];
        act.extend(ours.public.serialize());
        self.mix_hash(&act[1..]);
        self.mix_key(&ours.ecdh(theirs));
        self.encrypt(&[], &mut act);
        act
    }

    fn read_ephemeral(&mut self, act: &[u8], ecdh: impl FnOnce(&PublicKey) -> Secret) -> Result<PublicKey, BadAct> {
        let theirs = ephemeral_key(act)?;
        self.mix_hash(&theirs.serialize());
        self.mix_key(&ecdh(&theirs));
        self.decrypt(&act[1 + KEY..])?;
        Ok(theirs)
    }

    fn encrypt(&mut self, text: &[u8], out: &mut Vec<u8>) {
        let start = out.len();
        self.cipher.encrypt(&self.hash, text, out);
        self.mix_hash(&out[start..]);
    }

    fn decrypt(&mut self, sealed: &[u8]) -> Result<Vec<u8>, BadAct> {
        let text = self.cipher.decrypt(&self.hash, &mut sealed.to_vec()).ok_or(BadAct::Tag)?.to_vec();
        self.mix_hash(sealed);
        Ok(text)
    }

    fn mix_key(&mut self, secret: &Secret) {
        self.cipher = Cipher::mixed(&self.cipher.chaining, secret);
    }

    fn mix_hash(&mut self, bytes: &[u8]) {
        self.hash = sha256::Hash::hash(&[&self.hash, bytes].concat()).to_byte_array();
    }
}

/// An act without its version.
fn body(act: &[u8], length: usize) -> Result<&[u8], BadAct> {
    match act {
        _ if act.len() != length => Err(BadAct::Length),
        [VERSION, body @ ..] => Ok(body),
        _ => Err(BadAct::Version),
    }
}
