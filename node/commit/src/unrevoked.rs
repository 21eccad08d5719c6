//! The incoming HTLCs in our unrevoked commitments. The signers give a receipt only when its HTLCs have left those, one round
//! trip to the peer after the claim. This tells when to ask them, and decides nothing.

use std::{
    collections::{HashMap, HashSet},
    time::Duration,
};

use bitcoin::OutPoint;
use holdfast_signer_client::Ask;
use tokio::{sync::watch, time::timeout};

use super::incoming::incoming_hashes;

/// A gateway asks one question at a time, so a silent peer must not hold up the others for long.
const PATIENCE: Duration = Duration::from_millis(250);

/// Payment hashes, by funding output.
#[derive(Default)]
pub struct UnrevokedHtlcs(watch::Sender<HashMap<OutPoint, Vec<[u8; 32]>>>);

impl UnrevokedHtlcs {
    /// Waits until no HTLC has one of these hashes. If a peer is too slow, later calls do not wait for it.
    pub async fn gone(&self, hashes: &[[u8; 32]]) {
        let (asked, mut channels) = (hashes.iter().collect::<HashSet<_>>(), self.0.subscribe());
        let has_none = |htlcs: &[[u8; 32]]| !htlcs.iter().any(|hash| asked.contains(hash));
        let is_late =
            timeout(PATIENCE, channels.wait_for(|all| all.values().all(|htlcs| has_none(htlcs)))).await.is_err();
        if is_late {
            self.0.send_modify(|all| all.retain(|_, htlcs| has_none(htlcs)));
        }
    }

    /// Call it when the signer has answered `asks`.
    pub(super) fn answered(&self, asks: &[Ask]) {
        for ask in asks {
            let Ask::Revocation(new) = ask else { continue };
            let commitment = new.transaction.trust();
            let Some(funding) = commitment.built_transaction().transaction.input.first() else { continue };
            let hashes = incoming_hashes(new);
            self.0.send_if_modified(|all| match hashes.is_empty() {
                true => all.remove(&funding.previous_output).is_some(),
                false => all.insert(funding.previous_output, hashes).is_some(),
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_silent_peer_delays_one_question_about_its_own_payment() {
        let htlcs = UnrevokedHtlcs(watch::Sender::new(HashMap::from([(OutPoint::null(), vec![[1; 32]])])));
        for (hash, delay) in [(2, Duration::ZERO), (1, PATIENCE), (1, Duration::ZERO)] {
            let began = Instant::now();
            htlcs.gone(&[[hash; 32]]).await;
            assert_eq!(began.elapsed(), delay);
        }
    }
}
