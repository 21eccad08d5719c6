//! Every test ends with a comparison of the ledger with the money, and checks that the node has not taken one of its
//! own transactions for the proof of a restore.

use std::sync::atomic::Ordering;

use anyhow::{Result, ensure};
use tokio::{runtime::Handle, task::block_in_place};

use crate::Scene;

impl Scene {
    /// For a test that ends without a working leader. Say why in a comment.
    pub fn skip_last_ledger_check(&self) {
        self.checks_ledger.store(false, Ordering::Relaxed);
    }

    /// That hold outlasts every leader, and only `database accept-loss` ends it. So one look covers the whole test.
    async fn check_last(&self) -> Result<()> {
        self.ledger_is_equal().await?;
        let why = self.info().await?.database_behind;
        ensure!(!why.contains("lacks the wallet's payment"), "the node is held: {why}");
        Ok(())
    }
}

impl Drop for Scene {
    fn drop(&mut self) {
        if *self.checks_ledger.get_mut()
            && !std::thread::panicking()
            && let Err(error) = block_in_place(|| Handle::current().block_on(self.check_last()))
        {
            panic!("at the end of the test (one without a leader calls skip_last_ledger_check): {error:#}");
        }
    }
}
