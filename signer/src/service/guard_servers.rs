//! Probes each server of the guard's database, for `holdfast doctor`. Replicas have no login there.

use std::{sync::Arc, time::Duration};

use holdfast_postgres::{NewestTimeline, PgConfig, PgServer, Purpose, Refusal, Session};
use holdfast_proto::signer::v1::GuardServer;
use tokio::{sync::watch, time};

use super::signer::SignerCore;
use crate::guard::GuardConfig;

const POLL_INTERVAL: Duration = Duration::from_secs(5);
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
const PROBE: Purpose =
    Purpose { name: "doctor", settings: "-c default_transaction_read_only=on -c jit=off", reads_standby: true };

pub(super) struct GuardServers {
    config: PgConfig,
    seen: watch::Sender<Vec<GuardServer>>,
}

impl GuardServers {
    /// Returns `None` unless there are several. The self-test covers the one that the signer writes to.
    pub(super) fn of(guard: &GuardConfig) -> Option<Self> {
        let GuardConfig::Postgres(guard) = guard else { return None };
        (guard.servers.servers.len() > 1)
            .then(|| Self { config: guard.servers.clone(), seen: watch::Sender::default() })
    }

    pub(super) fn seen(&self) -> Vec<GuardServer> {
        self.seen.borrow().clone()
    }
}

/// Runs until aborted.
pub(super) async fn keep_probing(core: Arc<SignerCore>) {
    let Some(GuardServers { config, seen }) = &core.guard_servers else { return };
    loop {
        let mut all = Vec::new();
        for server in &config.servers {
            all.push(probe(server, config).await);
        }
        if seen.send_replace(all.clone()) != all {
            // The self-test shows whether the guard can still commit.
            core.readiness.doubt();
        }
        time::sleep(POLL_INTERVAL).await;
    }
}

async fn probe(server: &PgServer, config: &PgConfig) -> GuardServer {
    // With a timeline of its own, this connection does not affect the search for the primary.
    let alone = PgConfig { servers: vec![server.clone()], timeline: NewestTimeline::default(), ..config.clone() };
    let mut seen = GuardServer { address: server.to_string(), ..Default::default() };
    match time::timeout(PROBE_TIMEOUT, Session::connect(&alone, PROBE)).await {
        Ok(Ok(session)) => match config.timeline.refusal(&session) {
            // Its timeline cannot be compared with those of the others.
            Some(refusal @ Refusal::OtherCluster) => seen.problem = format!("it {refusal}"),
            _ => seen.timeline = session.timeline,
        },
        Ok(Err(failure)) => seen.problem = failure.to_string(),
        Err(_) => seen.problem = format!("no answer within {} s", PROBE_TIMEOUT.as_secs()),
    }
    seen
}
