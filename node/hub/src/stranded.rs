//! Peers that have lost their connection because of its front. The node dials them at once, and forwards wait for them.

use std::time::{Duration, Instant};

use bitcoin::secp256k1::PublicKey;
use holdfast_ops::token_bucket::{Bucket, Rate};
use parking_lot::Mutex;
use tokio::sync::broadcast;

/// How often forwards may wait. Otherwise a front that leaves again and again could stop them for good.
const INCIDENTS: Rate = Rate { at_once: 10, within: Duration::from_secs(600) };
/// Peers that are stranded within this time belong to one incident.
const TOGETHER: Duration = Duration::from_secs(1);

pub struct Stranded {
    pub peers: broadcast::Sender<PublicKey>,
    incidents: Mutex<(Option<Instant>, Bucket)>,
}

impl Stranded {
    pub fn new(now: Instant) -> Self {
        Self { peers: broadcast::Sender::new(4096), incidents: Mutex::new((None, Bucket::full(INCIDENTS, now))) }
    }

    pub fn add(&self, peer: PublicKey, now: Instant) {
        let (last, bucket) = &mut *self.incidents.lock();
        if last.is_none_or(|last| now >= last + TOGETHER) && bucket.take(INCIDENTS, now) {
            *last = Some(now);
        }
        // Fails only if nobody listens.
        let _ = self.peers.send(peer);
    }

    pub fn last_incident(&self) -> Option<Instant> {
        self.incidents.lock().0
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use holdfast_wire::bolt8::Keypair;

    use super::*;

    #[test]
    fn a_front_that_strands_peers_all_the_time_causes_one_incident_a_minute() {
        let (start, peer) = (Instant::now(), Keypair::random().public);
        let (stranded, mut incidents) = (Stranded::new(start), BTreeSet::new());
        for tenth in 0..36_100 {
            stranded.add(peer, start + Duration::from_millis(100 * tenth));
            incidents.extend(stranded.last_incident());
        }
        assert_eq!(incidents.len(), 10 + 60);
    }
}
