//! Decides when the signer exits, so that its service manager starts a new process.
//!
//! Two faults need that: a token's library that is stuck, and a folder that was created after the confinement. But a
//! running signer defends the channels even without its token or guard, and a new one cannot start without them. It would
//! also forget a refused PIN, and why it distrusts the guard. So the signer stays while any of this applies.

use std::{sync::Arc, time::Duration};

use holdfast_ops::{outage::Outage, tick};
use tokio::{task, time};

use super::{DailyCheck, signer::SignerCore};
use crate::{config::SignerConfig, custody::CustodyConfig, guard::GuardConfig, harden::ConfinedFiles};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Checking whether a new process could start costs a decryption of the seed.
const RETRY_INTERVAL: Duration = Duration::from_secs(3);

/// The files that the signer reads again while it runs, by the part that needs them.
pub struct SelfRestart {
    bitcoind: ConfinedFiles,
    custody: ConfinedFiles,
    guard: ConfinedFiles,
    tls: ConfinedFiles,
}

impl SelfRestart {
    /// Call this before the process is confined.
    pub fn new(config: &SignerConfig) -> Self {
        let custody = match &config.custody {
            CustodyConfig::File(file) => vec![&file.path, &file.passphrase_file],
            CustodyConfig::Pkcs11(token) => vec![&token.pin_file],
            CustodyConfig::AwsKms(_) | CustodyConfig::AwsSecretsManager(_) | CustodyConfig::Vault(_) => vec![],
        };
        let mut guard = match &config.guard {
            GuardConfig::Postgres(guard) => Some(guard.servers.clone()),
            GuardConfig::Embedded => None,
        };
        Self {
            bitcoind: ConfinedFiles::note(config.bitcoind.clone().iter_mut().flat_map(|bitcoind| bitcoind.paths_mut())),
            custody: ConfinedFiles::note(custody),
            guard: ConfinedFiles::note(guard.iter_mut().flat_map(|servers| servers.paths_mut())),
            tls: ConfinedFiles::note(config.tls.clone().paths_mut()),
        }
    }

    /// Waits until the signer should exit, and returns the reason.
    pub async fn until_due(self, core: Arc<SignerCore>) -> String {
        let this = Arc::new(self);
        let waiting = Outage::default();
        loop {
            tick::next(POLL_INTERVAL).await;
            let Some(fault) = this.fault(&core) else { continue };
            let this = Arc::clone(&this);
            let core = Arc::clone(&core);
            let checked = task::spawn_blocking(move || this.check_next_start(&core)).await;
            let Err(obstacle) = checked.unwrap_or_else(|panic| Err(panic.to_string())) else { return fault };
            if waiting.failed() {
                tracing::warn!(fault, obstacle, "the signer needs a restart, and waits until that is safe");
            }
            time::sleep(RETRY_INTERVAL).await;
        }
    }

    fn fault(&self, core: &SignerCore) -> Option<String> {
        if core.custody.needs_new_process() {
            return Some("custody unavailable: the PKCS#11 token's library is stuck in a call".into());
        }
        let parts = [&self.bitcoind, &self.custody, &self.guard, &self.tls];
        let file = parts.into_iter().find_map(ConfinedFiles::out_of_reach)?;
        Some(format!("the folder of {} is newer than the signer's confinement", file.display()))
    }

    /// Skips the test of a part that needs the restart itself, because only a new process could pass it.
    fn check_next_start(&self, core: &SignerCore) -> Result<(), String> {
        if let Some(why) = core.guard.impairment() {
            return Err(why);
        }
        if core.custody.has_refused_pin() {
            return Err("the PKCS#11 token has refused the PIN".into());
        }
        if let Some(why) = core.daily_check.as_ref().and_then(DailyCheck::failure) {
            return Err(format!("the daily check of custody has failed: {why}"));
        }
        if self.guard.out_of_reach().is_none() {
            core.guard.self_test().map_err(|error| error.to_string())?;
        }
        let Some((restart, _)) = &core.restart else { return Ok(()) };
        if self.tls.out_of_reach().is_none() {
            restart.rehearse_tls().map_err(|error| error.to_string())?;
        }
        if self.custody.out_of_reach().is_none() && !core.custody.needs_new_process() {
            restart.rehearse_custody(&*core.custody).map_err(|error| error.to_string())?;
        }
        Ok(())
    }
}
