//! Gives transactions to every bitcoind. Each has a queue of its own, so a slow one delays no other.

use std::{io, sync::Arc, time::Instant};

use bitcoin::{Transaction, consensus::encode::serialize_hex};
use holdfast_bitcoind::{Failure, Method, NOT_FOUND, Rpc, Verdict};
use serde_json::{Value, json};
use tokio::{sync::mpsc, time::timeout};

use super::{Fleet, Member, NO_SUCH_METHOD};
use crate::view::SLOW;

/// bitcoind's answer to a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Sent {
    /// It is in the mempool or a block, or was before.
    Accepted,
    /// Refused, with bitcoind's reason.
    Rejected(String),
}

impl Sent {
    /// Whether the transaction pays less than the mempool's minimum fee rate.
    pub fn is_too_cheap(&self) -> bool {
        matches!(self, Self::Rejected(why) if why.contains("fee not met") || why.contains("mempool full"))
    }
}

pub struct Job {
    package: Arc<[Transaction]>,
    /// Absent if nobody waits for this bitcoind's verdicts.
    verdicts: Option<mpsc::UnboundedSender<Result<Vec<Sent>, String>>>,
}

/// Lifts bitcoind's limit of 10,000 sat/vB. A small child that pays for a large commitment exceeds it, and the signer
/// limits our fees.
const ANY_FEE_RATE: u8 = 0;
/// RPC_MISC_ERROR, which a call with too many arguments gets.
const USAGE: i64 = -1;

impl Fleet {
    /// Returns a verdict for each transaction. One acceptance is enough. After an error, a bitcoind may have them or not.
    pub async fn broadcast(&self, package: &[Transaction]) -> io::Result<Vec<Sent>> {
        let (sender, mut answers) = mpsc::unbounded_channel();
        // A bitcoind that is behind gets the package too, but its verdict says nothing.
        let judges = self
            .soon(|view| {
                let judges = view.reports.iter().filter(|(_, report)| view.has_tip(report));
                let prompt = judges.clone().filter(|(_, report)| !report.is_slow(Instant::now()));
                super::some(prompt.map(|(id, _)| *id).collect())
                    .or_else(|| super::some(judges.map(|(id, _)| *id).collect()))
            })
            .await;
        let (shared, all) = (Arc::<[Transaction]>::from(package), self.view().sources(None, Instant::now()));
        for member in self.members(&all) {
            let verdicts = judges.as_ref().is_ok_and(|judges| judges.contains(&member.id)).then(|| sender.clone());
            // If its queue is full, this bitcoind gets the transactions from its peers.
            let _ = member.outbox.try_send(Job { package: shared.clone(), verdicts });
        }
        drop(sender);
        judges?;
        let (mut best, mut failures): (Option<Vec<Sent>>, _) = (None, Vec::new());
        loop {
            let answer = match &best {
                None => answers.recv().await,
                Some(verdicts) if verdicts.iter().all(|verdict| *verdict == Sent::Accepted) => None,
                Some(_) => timeout(SLOW, answers.recv()).await.ok().flatten(),
            };
            match (answer, &mut best) {
                (Some(Ok(verdicts)), Some(best)) => {
                    let accepted = best.iter_mut().zip(verdicts).filter(|(_, new)| *new == Sent::Accepted);
                    accepted.for_each(|(old, new)| *old = new);
                }
                (Some(Ok(verdicts)), None) => best = Some(verdicts),
                (Some(Err(why)), _) => failures.push(why),
                (None, _) => return best.ok_or_else(|| io::Error::other(failures.join("; "))),
            }
        }
    }

    pub(super) async fn deliver(&self, member: &Member, mut jobs: mpsc::Receiver<Job>) {
        while let Some(Job { package, verdicts }) = jobs.recv().await {
            let is_up = self.view().reports.get(&member.id).is_some_and(|report| report.info().is_some());
            let answer = match is_up {
                true => submit(&member.rpc, &package).await,
                false => Err(Failure::Away("is down".into())),
            };
            let answer = answer.map_err(|failure| self.failed(member, failure));
            if let Some(verdicts) = verdicts {
                // Another bitcoind may have answered first.
                let _ = verdicts.send(answer);
            }
        }
    }
}

async fn submit(rpc: &Rpc, package: &[Transaction]) -> Result<Vec<Sent>, Failure> {
    let raw: Vec<String> = package.iter().map(serialize_hex).collect();
    if raw.len() > 1 && accepts_package(rpc, &raw).await? {
        return Ok(vec![Sent::Accepted; raw.len()]);
    }
    // A package is often refused only because its parent is confirmed already.
    let mut verdicts = Vec::with_capacity(raw.len());
    for (raw, transaction) in raw.into_iter().zip(package) {
        verdicts.push(match send_alone(rpc, transaction, raw).await? {
            Verdict::Accepted => Sent::Accepted,
            Verdict::Rejected(why) => Sent::Rejected(why),
        });
    }
    Ok(verdicts)
}

async fn send_alone(rpc: &Rpc, transaction: &Transaction, raw: String) -> Result<Verdict, Failure> {
    match rpc.call::<Value>(Method::SendRawTransaction, &[json!(raw), json!(ANY_FEE_RATE)]).await {
        Ok(_) => put_into_mempool(rpc, transaction, raw).await.map(|()| Verdict::Accepted),
        Err(Failure::Refused { code: NO_SUCH_METHOD, .. }) => Err(Failure::Forbidden(Method::SendRawTransaction)),
        Err(Failure::Refused { code, message }) => {
            if let Some(verdict) = Verdict::of_error(code, &message) {
                return Ok(verdict);
            }
            // A package takes another way into the mempool.
            let result = rpc.call::<Value>(Method::SubmitPackage, &[json!([raw]), json!(ANY_FEE_RATE)]).await;
            result.ok().as_ref().and_then(Verdict::of_package).ok_or(Failure::Refused { code, message })
        }
        Err(failure) => Err(failure),
    }
}

/// With `privatebroadcast`, an accepted transaction only waits for Tor, and no child can spend it. Packages do not wait.
async fn put_into_mempool(rpc: &Rpc, transaction: &Transaction, raw: String) -> Result<(), Failure> {
    let entry = rpc.call::<Value>(Method::GetMempoolEntry, &[json!(transaction.compute_txid())]).await;
    if matches!(entry, Err(Failure::Refused { code: NOT_FOUND, .. })) {
        accepts_package(rpc, &[raw]).await?;
    }
    Ok(())
}

async fn accepts_package(rpc: &Rpc, raw: &[String]) -> Result<bool, Failure> {
    let params = [json!(raw), json!(ANY_FEE_RATE)];
    let mut answer = rpc.call::<Value>(Method::SubmitPackage, &params).await;
    if matches!(answer, Err(Failure::Refused { code: USAGE, .. })) {
        // Before version 28, Bitcoin Core takes no limit here, and applies none.
        answer = rpc.call(Method::SubmitPackage, &params[..1]).await;
    }
    match answer {
        // Version 26.0 has no such field, and refuses with an error.
        Ok(answer) if answer.get("package_msg").is_none_or(|message| message == "success") => return Ok(true),
        Ok(answer) => tracing::debug!(%answer, "bitcoind refused a package"),
        Err(why @ (Failure::Refused { code: NO_SUCH_METHOD, .. } | Failure::Forbidden(_))) => {
            tracing::warn!(%why, "a bitcoind does not allow submitpackage, so a close may stall: run `holdfast doctor`")
        }
        Err(why @ Failure::Refused { .. }) => {
            tracing::debug!(%why, "bitcoind refused a package")
        }
        Err(failure) => return Err(failure),
    }
    Ok(false)
}
