//! Keeps connections open and chain data fresh for a takeover, and notes which parts are unavailable.

use std::{
    sync::{Arc, PoisonError},
    time::{Duration, Instant},
};

use holdfast_api::Part;
use holdfast_chain::{Bitcoind, BlockCache, HeaderCache, explain};
use holdfast_ops::outage::Outage;

use super::{Replica, away};

/// Headers and blocks that a standby keeps in memory, so that a takeover need not fetch them.
#[derive(Default)]
pub(super) struct RecentChain {
    pub(super) headers: HeaderCache,
    pub(super) blocks: BlockCache,
}

/// Which parts are unavailable, each with the reason.
#[derive(Clone, Debug, Default)]
pub(super) struct Health {
    pub(super) postgres: Option<String>,
    pub(super) bitcoind: Option<String>,
    /// How long the last answers of Postgres and bitcoind took.
    pub(super) took: [Option<Duration>; 2],
    /// Each signer, by its address.
    pub(super) signers: Vec<Part>,
    /// The operator who has paused signing.
    pub(super) paused_by: Option<String>,
    pub(super) bitcoind_height: Option<u32>,
    pub(super) database_bytes: Option<u64>,
    pub(super) term: u64,
}

impl Health {
    /// The signers as one part, which is available if any signer is.
    pub(super) fn signer(&self) -> Part {
        let away = |signer: &Part| {
            let why = signer.away.as_deref()?;
            Some(if self.signers.len() == 1 { why.to_owned() } else { format!("{}: {why}", signer.name) })
        };
        let reasons: Vec<_> = self.signers.iter().filter_map(away).collect();
        let is_away = !reasons.is_empty() && reasons.len() == self.signers.len();
        let well = self.signers.iter().filter(|signer| signer.away.is_none());
        Part {
            name: "signer".into(),
            away: is_away.then(|| reasons.join("; ")),
            took: well.filter_map(|signer| signer.took).min(),
        }
    }

    /// Everything that a leader needs.
    pub(super) fn parts(&self) -> [Part; 3] {
        let [postgres, bitcoind] = self.took;
        let part = |name: &str, away: &Option<String>, took| Part { name: name.into(), away: away.clone(), took };
        [part("postgres", &self.postgres, postgres), self.signer(), part("bitcoind", &self.bitcoind, bitcoind)]
    }
}

/// Time between two rounds.
const WARM: Duration = Duration::from_secs(1);
/// Fee estimates are refreshed every so many rounds.
const FEES_EVERY: u64 = 30;
/// The database is measured every so many rounds. This is rare, because Postgres has to look at all its files.
const SIZE_EVERY: u64 = 60;

impl Replica {
    /// Runs on leaders and standbys until aborted.
    pub(super) async fn keep_warm(self: Arc<Self>) {
        let (mut round, outage) = (0u64, Outage::default());
        let bitcoind = self.bitcoind.another();
        loop {
            let (chain, postgres, height) = tokio::join!(
                self.ask_bitcoind(&bitcoind, round),
                timed(self.reader.leadership(0)),
                timed(bitcoind.height())
            );
            let bytes = match round.is_multiple_of(SIZE_EVERY) {
                true => self.reader.database_bytes().await.ok(),
                false => None,
            };
            {
                let mut health = self.health.lock().unwrap_or_else(PoisonError::into_inner);
                health.took = [postgres.1, height.1];
                health.bitcoind_height = height.0.ok();
                health.database_bytes = bytes.or(health.database_bytes);
                health.bitcoind = chain.err();
                away::tell(&outage, "bitcoind", health.bitcoind.as_deref());
                health.postgres = match postgres.0 {
                    Ok(view) => {
                        health.term = view.term;
                        None
                    }
                    Err(error) => Some(away::postgres(error)),
                };
            }
            round += 1;
            tokio::time::sleep(WARM).await;
        }
    }

    async fn ask_bitcoind(&self, bitcoind: &Bitcoind, round: u64) -> Result<(), String> {
        let mut chain = self.chain.lock().await;
        // Absent on the leader, whose node follows the chain itself.
        if let Some(RecentChain { headers, blocks }) = &mut *chain {
            let tip = headers.follow(bitcoind, self.config.network).await.map_err(explain)?;
            blocks.follow(bitcoind, headers, tip.header.block_hash()).await.map_err(explain)?;
        }
        drop(chain);
        if round.is_multiple_of(FEES_EVERY) {
            self.fees.refresh(bitcoind).await.map_err(|e| e.to_string())?;
        }
        Ok(())
    }
}

/// Returns the answer, and how long it took unless it is an error.
async fn timed<T, E>(question: impl Future<Output = Result<T, E>>) -> (Result<T, E>, Option<Duration>) {
    let asked = Instant::now();
    let answer = question.await;
    let took = answer.is_ok().then(|| asked.elapsed());
    (answer, took)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_replica_is_ready_while_one_signer_is_well() {
        let signer = |name: &str, away: Option<&str>, ms| Part {
            name: name.into(),
            away: away.map(str::to_owned),
            took: Some(Duration::from_millis(ms)),
        };
        let of = |signers: Vec<Part>| Health { signers, ..Health::default() }.signer();
        assert!(of(vec![]).away.is_none(), "nobody has looked yet");
        let one = of(vec![signer("a:1", Some("refused"), 1), signer("b:1", None, 3)]);
        assert_eq!((one.away, one.took), (None, Some(Duration::from_millis(3))));
        assert_eq!(of(vec![signer("a:1", Some("refused"), 1)]).away.as_deref(), Some("refused"));
        let none = of(vec![signer("a:1", Some("refused"), 1), signer("b:1", Some("no token"), 3)]);
        assert_eq!((none.away.as_deref(), none.took), (Some("a:1: refused; b:1: no token"), None));
    }
}
