//! Tests custody and guard regularly, and soon after a call has failed. Also notices when no block comes.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use tokio::{task, time};

use super::{rehearsal, signer::SignerCore};

/// So that the doctor knows of a broken file or token within five minutes.
pub(super) const CUSTODY: rehearsal::Pace =
    rehearsal::Pace { after_success: Duration::from_secs(200), after_failure: Duration::from_secs(30) };
/// The least time between two rehearsals, however often operators ask for one.
const REHEARSAL_PAUSE: Duration = Duration::from_millis(500);

pub(super) struct Pace {
    /// How often to test while all is well and no call fails.
    pub(super) well: Duration,
    /// How often to test while something fails. Also the least time between two tests.
    pub(super) away: Duration,
}

impl Default for Pace {
    fn default() -> Self {
        Self { well: Duration::from_secs(30), away: Duration::from_secs(1) }
    }
}

/// Never returns.
pub(super) async fn keep_testing(core: Arc<SignerCore>, pace: Pace) {
    let mut was_silent = false;
    loop {
        time::sleep(pace.away).await;
        if core.not_ready().is_none() {
            // A call that fails ends the wait.
            let _ = time::timeout(pace.well, core.readiness.doubted()).await;
        }
        let tested = Arc::clone(&core);
        // A panic is a bug in a backend. The next test shows whether it persists.
        if let Err(error) = task::spawn_blocking(move || tested.self_test()).await {
            tracing::error!(%error, "the rehearsal panicked");
        }
        was_silent = core.warn_of_silence(was_silent);
    }
}

/// Keeps checking that the next start would open the seed.
pub(super) async fn keep_rehearsing(core: Arc<SignerCore>) {
    let Some((restart, rehearsal)) = &core.restart else { return };
    loop {
        time::sleep(REHEARSAL_PAUSE).await;
        rehearsal.until_due().await;
        let began = Instant::now();
        let core = Arc::clone(&core);
        let attempt = move || core.restart.iter().try_for_each(|(restart, _)| restart.rehearse(&*core.custody));
        let result = match task::spawn_blocking(attempt).await {
            Ok(result) => result.map_err(|error| error.to_string()),
            Err(_) => Err("it panicked".into()),
        };
        rehearsal.end(began, result.map(|()| restart.is_complete()));
    }
}
