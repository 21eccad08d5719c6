//! Reports the [precautions] that a new node still lacks, and notes in the guard when the operator has taken one.

use std::{sync::Arc, time::Duration};

use bitcoin::Network;
use holdfast_ops::{outage::Outage, tick};
use holdfast_proto::{closing::FIRST_RESERVE_SAT, error::Error};
use tokio::{task, time};

use super::signer::SignerCore;
use crate::{
    rules::{
        notes::{CURRENT, Raised},
        precautions,
        spending::{Books, approval::DAY_MS},
    },
    seed::backup::BackupStatus,
};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The note of an awaited reserve expires by the clock, so it needs renewing even if nothing else happens.
const LONGEST_REST: Duration = Duration::from_secs(60);

/// What has to happen before there is more to note.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Pending {
    /// The guard has lost commits, and records nothing until it has recovered.
    Recovery,
    /// Another process reports the backup in a file, so only a poll notices it.
    Backup,
    Reserve,
}

/// Returns once there is nothing left to note.
pub async fn follow_precautions(core: Arc<SignerCore>) {
    let outage = Outage::default();
    let mut commits = core.guard.commits();
    loop {
        let noting = Arc::clone(&core);
        let Ok(pending) = task::spawn_blocking(move || noting.note_precautions()).await else { return };
        match &pending {
            Ok(None) => return,
            Err(error) if outage.failed() => {
                tracing::warn!(%error, "cannot note the seed's backup or the watchtower reserve yet");
            }
            _ => {}
        }
        tick::next(POLL_INTERVAL).await;
        if matches!(pending, Ok(Some(Pending::Reserve))) {
            tokio::select! {
                () = core.reserve_counted.notified() => {}
                _ = commits.changed() => {}
                () = time::sleep(LONGEST_REST) => {}
            }
        }
    }
}

impl SignerCore {
    pub(super) fn seed_lacks_backup(&self) -> bool {
        self.guard.look(|draft| precautions::seed_lacks_backup().is_raised(draft))
    }

    pub(super) fn reserve_lacks_funds(&self) -> bool {
        let another_awaits = || self.guard.look(|draft| precautions::reserve_is_awaited().get(draft).is_some());
        (self.awaits_reserve() || another_awaits()) && self.guard.channel_count() == 0
    }

    /// Publishes the amount that the watchtower has found in its reserve.
    pub(super) fn report_reserve(&self, sat: i64) {
        self.metrics.watch.reserve.set(sat);
        self.reserve_counted.notify_one();
    }

    /// Returns `None` if the node has taken all precautions.
    fn note_precautions(&self) -> Result<Option<Pending>, Error> {
        if self.guard.impairment().is_some() {
            return Ok(Some(Pending::Recovery));
        }
        self.note_backup()?;
        if self.awaits_reserve() {
            self.note_reserve()?;
        }
        if self.seed_lacks_backup() {
            return Ok(Some(Pending::Backup));
        }
        Ok(self.awaits_reserve().then_some(Pending::Reserve))
    }

    fn note_backup(&self) -> Result<(), Error> {
        let Some(data_dir) = &self.data_dir else { return Ok(()) };
        match (BackupStatus::read(data_dir), self.seed_lacks_backup()) {
            (Some(BackupStatus::Done), true) => self.guard.decide(|draft| {
                precautions::seed_lacks_backup().remove(draft);
                Ok(())
            }),
            (Some(BackupStatus::Missing), false) => {
                // The backup was made at another signer. If this fails, `reserve address` only warns in vain.
                let _ = BackupStatus::Done.write(data_dir);
                Ok(())
            }
            _ => Ok(()),
        }
    }

    fn note_reserve(&self) -> Result<(), Error> {
        let (awaited, funded) = (precautions::reserve_is_awaited(), precautions::reserve_was_funded());
        let expires_soon = || self.guard.look(|draft| awaited.until_ms(draft) < draft.now_ms() + DAY_MS);
        if self.metrics.watch.reserve.get().unsigned_abs() >= FIRST_RESERVE_SAT {
            self.guard.decide(|draft| {
                funded.set(draft, Raised(true), CURRENT);
                awaited.remove(draft);
                Ok(())
            })
        } else if self.network == Network::Bitcoin && self.guard.channel_count() == 0 && expires_soon() {
            self.guard.decide(|draft| {
                // Another watchtower may just have found the coins.
                if !funded.is_raised(draft) {
                    awaited.keep(draft, (), 2 * DAY_MS);
                }
                Ok(())
            })
        } else {
            Ok(())
        }
    }

    fn awaits_reserve(&self) -> bool {
        self.metrics.watch.configured.get() > 0
            && !self.guard.look(|draft| precautions::reserve_was_funded().is_raised(draft))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        custody::SeedOnly,
        guard::{EmbeddedStore, GuardStore},
        rules::RulesConfig,
    };

    #[test]
    fn a_first_channel_waits_until_the_reserve_has_held_enough_once() {
        let store: Arc<dyn GuardStore> = Arc::new(EmbeddedStore::in_memory().unwrap());
        let start = |has_watchtower| {
            let custody = Arc::new(SeedOnly::new("file", &[1; 32].into()).unwrap());
            let core = SignerCore::new(custody, Network::Bitcoin, Arc::clone(&store), RulesConfig::default());
            core.unwrap().with_watchtower(has_watchtower)
        };
        assert!(!start(false).reserve_lacks_funds());
        start(true).note_precautions().unwrap();
        assert!(start(false).reserve_lacks_funds(), "a signer without a bitcoind must speak for the watchtower");

        let core = start(true);
        for (sat, lacks) in [(0, true), (299_999, true), (300_000, false), (0, false)] {
            core.report_reserve(sat);
            let pending = lacks.then_some(Pending::Reserve);
            assert_eq!((core.note_precautions(), core.reserve_lacks_funds()), (Ok(pending), lacks), "{sat}");
        }
        drop(core);
        // For minutes after a start, the signer does not know its reserve.
        assert!(!start(true).reserve_lacks_funds());
        assert!(!start(false).reserve_lacks_funds());
    }

    #[tokio::test]
    async fn the_watchtowers_count_ends_the_wait_for_the_reserve() {
        let custody = Arc::new(SeedOnly::new("file", &[1; 32].into()).unwrap());
        let store: Arc<dyn GuardStore> = Arc::new(EmbeddedStore::in_memory().unwrap());
        // On regtest, the task commits nothing while it waits, so only the count can wake it.
        let core = SignerCore::new(custody, Network::Regtest, store, RulesConfig::default());
        let core = Arc::new(core.unwrap().with_watchtower(true));
        let mut following = tokio::spawn(follow_precautions(Arc::clone(&core)));
        assert!(time::timeout(2 * POLL_INTERVAL, &mut following).await.is_err());

        core.report_reserve(300_000);
        time::timeout(LONGEST_REST / 2, following).await.unwrap().unwrap();
        assert!(!core.reserve_lacks_funds());
    }
}
