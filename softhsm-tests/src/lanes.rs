//! Waits for a number of payments of a [`Stream`], instead of a time.

use std::collections::BTreeMap;

use anyhow::Result;
use holdfast_local::{Probe, load::all_directions};

use crate::{PROMPT, Scene, Stream};

impl Stream {
    /// Waits until this many further payments have succeeded in each direction.
    pub async fn each_lane_pays(&mut self, scene: &Scene, payments: usize) -> Result<()> {
        let lanes = all_directions(scene.alice(), scene.bob()).len();
        let mut paid = BTreeMap::<_, usize>::new();
        let have_paid = async || {
            while let Ok(sent) = self.ends.try_recv() {
                *paid.entry((sent.from, sent.to)).or_default() += usize::from(sent.outcome.is_success());
            }
            let done = paid.values().filter(|count| **count >= payments).count();
            Ok(Probe::when(done == lanes, (), || format!("{paid:?}")))
        };
        let waited = scene.wait_for(&format!("{payments} payments in each direction"), 2 * PROMPT, have_paid).await;
        waited.map_err(|error| self.load.failed().unwrap_or(error))
    }
}
