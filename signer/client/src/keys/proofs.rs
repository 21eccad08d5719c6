//! Lets the signer judge the secret of ours that a peer shows when it resumes a channel.

use std::sync::atomic::Ordering;

use bitcoin::secp256k1::{Secp256k1, SecretKey};
use holdfast_proto::{lightning::CommitmentNumber, signer::v1};
use lightning::sign::{ChannelSigner, SignerProvider};

use super::RemoteKeys;

impl RemoteKeys {
    /// Sets whether the peers have yet to say if our state is old. Meanwhile, LDK gets no signature for a force-close, and
    /// [asks again](Self::take_deferred). The signer waits too, but only for a minute, and loading a node can take longer.
    pub fn set_awaits_peers(&self, awaits: bool) {
        self.0.session.awaits_peers.store(awaits, Ordering::Relaxed);
    }

    /// Shows the signer what a peer calls the secret of our commitment `number`. If the guard has never released that, it is
    /// an old copy, and the signer holds the node. Returns `None` for a false secret. Blocks until the signer answers.
    pub fn show_secret(&self, channel_keys_id: [u8; 32], number: u64, secret: &[u8; 32]) -> Option<v1::OldCopies> {
        // Any peer can send a false one, which must cost the signer nothing.
        let secp = Secp256k1::new();
        let shown = SecretKey::from_slice(secret).ok()?.public_key(&secp);
        let index = CommitmentNumber::new("number", number).ok()?.to_ldk();
        if self.derive_channel_signer(channel_keys_id).get_per_commitment_point(index, &secp) != Ok(shown) {
            return None;
        }
        let session = &self.0.session;
        let proof = v1::PeerProof { channel_keys_id: channel_keys_id.to_vec(), number, secret: secret.to_vec() };
        let request = v1::KeepTermRequest { term: session.term, proof: Some(proof), ..Default::default() };
        let answer = session.demand("keep_term", |signer| signer.keep_term(request.clone()));
        Some(answer.old_copies.unwrap_or_default())
    }
}
