//! Watches the signers, and asks them all at once.

use std::{
    sync::{Arc, atomic::Ordering},
    time::{Duration, Instant},
};

use futures::{StreamExt, future::join_all, stream::FuturesUnordered};
use holdfast_api::{Custody, Part, SignerLimits};
use holdfast_ops::{outage::Outage, tick};
use holdfast_proto::error::Error;
use holdfast_signer_client::{OneSigner, v1};
use holdfast_store::leader::KnownLeader;
use tokio::time::timeout;

use super::{Replica, away, doctor::leaderless, end, members};

/// Time between two rounds.
const PACE: Duration = Duration::from_secs(1);
/// How long to wait for the other signers after the first has answered.
const OTHERS: Duration = Duration::from_millis(50);

impl Replica {
    /// Runs on leaders and standbys until aborted.
    pub(super) async fn watch_signers(self: Arc<Self>) {
        let outage = Outage::default();
        loop {
            let ours = self.node().map(|node| node.keys().node_id().serialize());
            let looks = join_all(self.signer.signers().map(|signer| look(signer, ours))).await;
            let (signers, infos): (Vec<_>, Vec<_>) = looks.into_iter().unzip();
            // A signer may hear of a pause half a second late, and of its end as well.
            let paused_by = infos.iter().flatten().map(|info| &info.paused_by).find(|by| !by.is_empty()).cloned();
            if let Some(info) = infos.iter().flatten().next() {
                *self.node_id.lock() = info.node_id.as_slice().try_into().ok();
                // While no signer answers, we keep the last answer.
                self.operators.revoke(infos.iter().flatten().flat_map(|info| info.revoked.clone()).collect());
            }
            let was_paused_by = {
                let mut health = self.health.lock();
                for (signer, info) in signers.iter().zip(&infos) {
                    let Some(info) = info else { continue };
                    let custody = Custody { backend: info.custody.clone(), has_node_key: info.identity_in_token };
                    health.custody.insert(signer.name.clone(), custody);
                }
                health.guard_servers = members::guard(&infos);
                health.signers = signers;
                health.leaderless = leaderless::judge(&infos);
                health.limits = SignerLimits::loosest(infos.iter().flatten());
                health.each_limit = infos.iter().flatten().next().map(|info| info.limits.clone()).unwrap_or_default();
                let on_top = infos.iter().flatten().map(|info| info.on_top_of_worst_day.clone());
                health.on_top_of_worst_day = on_top.max_by_key(String::len).unwrap_or_default();
                away::tell(&outage, "signer", health.signer().away.as_deref());
                std::mem::replace(&mut health.paused_by, paused_by.clone())
            };
            match (&was_paused_by, &paused_by) {
                (None, Some(by)) => tracing::warn!(operator = by, "signing is paused: payments wait"),
                (Some(by), None) => tracing::info!(operator = by, "signing is no longer paused"),
                _ => {}
            }
            if let Some(node) = self.node() {
                let compared = self.accepted_losses.load(Ordering::Relaxed);
                if infos.iter().flatten().any(|info| info.accepted_losses > compared) {
                    end(&"an operator has accepted that the guard lost records: the next leader closes their channels");
                }
                for copies in infos.iter().flatten().filter_map(|info| info.old_copies) {
                    node.restore().saw_old_copies(copies);
                }
                node.set_paused(paused_by);
                if infos.iter().any(Option::is_some) {
                    node.set_waiting_orders(
                        infos.iter().flatten().flat_map(|info| info.waiting_orders.clone()).collect(),
                    );
                }
            }
            tick::next(PACE).await;
        }
    }

    /// Asks every signer, because one that has just started has not heard the leader yet.
    pub(super) async fn known_leader(&self) -> Result<KnownLeader, Error> {
        let answers = self.ask_signers(|signer| async move { signer.info().await }).await;
        let why = answers.iter().find_map(|answer| answer.as_ref().err()).cloned();
        let infos: Vec<_> = answers.into_iter().flatten().collect();
        let losses = infos.iter().map(|info| info.accepted_losses).max();
        self.accepted_losses.store(losses.unwrap_or(0), Ordering::Relaxed);
        KnownLeader::newest(infos.into_iter().map(KnownLeader::from))
            .ok_or_else(|| why.unwrap_or_else(|| Error::unavailable("no signer answers")))
    }

    /// Asks every signer, and returns the answers. After the first answer, waits only briefly for the others.
    pub(super) async fn ask_signers<T, A>(&self, ask: impl Fn(OneSigner) -> A) -> Vec<Result<T, Error>>
    where
        A: Future<Output = Result<T, Error>>,
    {
        let mut asked: FuturesUnordered<_> = self.signer.signers().map(ask).collect();
        let (mut answers, mut patience) = (Vec::new(), Duration::MAX);
        while let Ok(Some(answer)) = timeout(patience, asked.next()).await {
            if answer.is_ok() {
                patience = OTHERS;
            }
            answers.push(answer);
        }
        answers
    }
}

async fn look(signer: OneSigner, ours: Option<[u8; 33]>) -> (Part, Option<v1::GetNodeInfoResponse>) {
    let asked = Instant::now();
    let answer = signer.info().await.and_then(|info| away::unless_foreign(info, ours));
    let took = answer.is_ok().then(|| asked.elapsed());
    let away = away::signer(answer.as_ref());
    (Part { name: signer.endpoint().to_owned(), away, took }, answer.ok())
}
