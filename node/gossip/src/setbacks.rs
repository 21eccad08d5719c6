//! Where the routes that payers chose have just failed. A payer asks for routes until one works or none is left, so they
//! must not get a failed one again. The pathfinder's memory only makes it less likely.

use std::{
    collections::VecDeque,
    time::{Duration, Instant},
};

use lightning::routing::{gossip::NodeId, router::Path};
use parking_lot::{Mutex, MutexGuard};

const KEPT_FOR: Duration = Duration::from_secs(60);
const MOST: usize = 1000;

#[derive(Default)]
pub struct Setbacks(Mutex<VecDeque<Setback>>);

struct Setback {
    at: Instant,
    pair: (NodeId, NodeId),
    amount_msat: u64,
}

impl Setbacks {
    /// Notes that the node of this hop has not forwarded. The payee's failures do not count.
    pub fn add(&self, path: &Path, hop: usize) {
        if let Some([from, to]) = path.hops.get(hop..hop + 2) {
            let pair = (from.pubkey.into(), to.pubkey.into());
            let mut all = self.recent();
            all.push_front(Setback { at: Instant::now(), pair, amount_msat: path.final_value_msat() });
            all.truncate(MOST);
        }
    }

    /// The pairs of nodes between which this amount, or a smaller one, has failed.
    pub fn pairs(&self, amount_msat: u64) -> Vec<(NodeId, NodeId)> {
        self.recent().iter().filter(|it| it.amount_msat <= amount_msat).map(|it| it.pair).collect()
    }

    pub fn clear(&self) {
        self.recent().clear();
    }

    fn recent(&self) -> MutexGuard<'_, VecDeque<Setback>> {
        let mut all = self.0.lock();
        all.retain(|it| it.at.elapsed() < KEPT_FOR);
        all
    }
}
