//! Distinguishes probes from payments, and lets calls wait for their results.

use std::collections::HashMap;

use bitcoin::hashes::{Hash, sha256};
use lightning::{ln::channelmanager::PaymentId, types::payment::PaymentHash};
use parking_lot::Mutex;
use tokio::sync::oneshot;

/// The secret of a probe, whose SHA-256 is the payment hash. Scripts and peers only accept preimages of 32 bytes, so
/// nobody can claim the probe. LDK's own probes work in the same way, but LDK does not reveal their secrets, and the
/// signer needs them.
pub fn secret(id: &PaymentId) -> [u8; 64] {
    let mut secret = [0; 64];
    secret[..32].copy_from_slice(b"holdfast probe: nobody can claim");
    secret[32..].copy_from_slice(&id.0);
    secret
}

pub fn payment_hash(id: &PaymentId) -> PaymentHash {
    PaymentHash(sha256::Hash::hash(&secret(id)).to_byte_array())
}

pub fn is_probe(id: &PaymentId, hash: &PaymentHash) -> bool {
    payment_hash(id) == *hash
}

/// `Ok` if the probe reached the payee. Otherwise the channel at which it failed, if that is known.
pub type ProbeResult = Result<(), Option<u64>>;

/// The waiting calls, by the probe's payment id.
#[derive(Default)]
pub struct ProbeResults(Mutex<HashMap<[u8; 32], oneshot::Sender<ProbeResult>>>);

impl ProbeResults {
    pub fn wait_for(&self, payment_id: [u8; 32]) -> oneshot::Receiver<ProbeResult> {
        let (sender, receiver) = oneshot::channel();
        let mut waiting = self.0.lock();
        waiting.retain(|_, sender| !sender.is_closed());
        waiting.insert(payment_id, sender);
        receiver
    }

    pub fn ended(&self, payment_id: &[u8; 32], result: ProbeResult) {
        if let Some(sender) = self.0.lock().remove(payment_id) {
            // The caller may have gone away.
            let _ = sender.send(result);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_probe_is_known_by_its_hash() {
        let (probe, payment) = (PaymentId([1; 32]), PaymentId([2; 32]));
        assert!(is_probe(&probe, &payment_hash(&probe)));
        assert!(!is_probe(&payment, &payment_hash(&probe)));
        assert!(!is_probe(&payment, &PaymentHash(payment.0)));
    }
}
