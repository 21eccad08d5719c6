//! Keeps moving the guard's old records out of the memory, and copying those that a penalty needs.

use std::{sync::Arc, time::Duration};

use holdfast_ops::{outage::Outage, tick};
use holdfast_proto::error::Error;
use tokio::{task, time};
use tracing::{info, warn};

use super::signer::SignerCore;

/// Records also become due by the clock, and each round searches only one group of them, so this is a timer.
const PAUSE: Duration = Duration::from_secs(2);
const AFTER_FAILURE: Duration = Duration::from_secs(30);

impl SignerCore {
    /// Does one round of that, and returns whether more is due.
    pub fn archive(&self) -> Result<bool, Error> {
        self.guard.archive()
    }
}

/// Never ends.
pub async fn keep_archiving(core: Arc<SignerCore>) {
    let mirror = |core: &SignerCore| Ok(core.guard.update_mirror().map(|()| false)?);
    let mirroring = async {
        if core.guard.has_mirror() {
            repeat(&core, mirror, "cannot copy the guard's archive, so a penalty may have to wait for Postgres").await;
        }
    };
    tokio::join!(
        repeat(&core, SignerCore::archive, "cannot archive the guard's old records, so they fill the memory"),
        mirroring,
    );
}

/// Calls `round` for ever, and pauses unless it returns that more is due.
async fn repeat(core: &Arc<SignerCore>, round: fn(&SignerCore) -> Result<bool, Error>, warning: &str) {
    let outage = Outage::default();
    loop {
        let core = Arc::clone(core);
        let result = task::spawn_blocking(move || round(&core)).await;
        match result.unwrap_or_else(|_| Err(Error::Internal("it panicked".into()))) {
            Ok(is_more_due) => {
                if outage.over().is_some() {
                    info!("the guard's archive works again");
                }
                if !is_more_due {
                    tick::next(PAUSE).await;
                }
            }
            Err(error) => {
                if outage.failed() {
                    warn!(%error, "{warning}");
                }
                time::sleep(AFTER_FAILURE).await;
            }
        }
    }
}
