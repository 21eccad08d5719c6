//! Reports each step of a withdrawal's transaction as an event with the withdrawal's idempotency key.
//!
//! Each recent withdrawal has a record with its last event, and a trigger in the database copies each change into the event
//! log. The leader compares the records with the wallet. So the next leader reports what this one has missed, and a merged
//! transaction gets one event for each of its keys.

use std::{collections::HashSet, sync::Arc, time::Duration};

use bitcoin::Txid;
use holdfast_commit::{kv::BufferedKv, stored};
use holdfast_ops::tick;
use holdfast_proto::{error::Error, node::v1};
use holdfast_requests::calls::key_use::record_name;
use lightning::chain::channelmonitor::ANTI_REORG_DELAY;
use serde::{Deserialize, Serialize};
use tokio::{sync::watch, task::block_in_place};

use super::progress::{Progress, Stage};
use crate::Onchain;

const NAMESPACE: &str = "withdrawal-reports";
/// A reorganisation is reported until the transaction has this many confirmations.
const FOLLOWED_BLOCKS: u32 = 100;
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The last event of a withdrawal, and that event's subject.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    event: Step,
    withdrawal: Progress,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
enum Step {
    Broadcast,
    Replaced,
    Mined,
    Confirmed,
    TakenBack,
    DoubleSpent,
}

impl Report {
    /// Returns the next event on the way from this one to `now`. A commit can store only one for each withdrawal.
    fn next(&self, now: &Progress) -> Option<Self> {
        let told = &self.withdrawal;
        let block_of = |it: &Progress| it.block.map(|block| (it.txid, block.hash));
        let unconfirmed = |it: &Progress| Progress { block: None, ..it.clone() };
        let (event, withdrawal) = match (now.stage, now.block) {
            _ if told.block.is_some() && block_of(told) != block_of(now) => (Step::TakenBack, unconfirmed(told)),
            (Stage::Failed, _) if self.event != Step::DoubleSpent => (Step::DoubleSpent, now.clone()),
            (Stage::Sent, _) if now.txid != told.txid => (Step::Replaced, unconfirmed(now)),
            (Stage::Sent, Some(_)) if told.block.is_none() => (Step::Mined, now.clone()),
            (Stage::Sent, Some(block)) if block.confirmations >= ANTI_REORG_DELAY && self.event != Step::Confirmed => {
                (Step::Confirmed, now.clone())
            }
            _ => return None,
        };
        Some(Self { event, withdrawal })
    }

    fn put(&self, kv: &BufferedKv) {
        // Cannot fail: it has only texts and numbers.
        kv.put(NAMESPACE, &record_name(&self.withdrawal.key), serde_json::to_vec(self).expect("it is valid JSON"));
    }
}

impl From<Report> for v1::Withdrawal {
    fn from(report: Report) -> Self {
        report.withdrawal.into()
    }
}

/// Returns the key and the first transaction of each withdrawal that is recent enough to get events.
pub(crate) fn followed(kv: &BufferedKv) -> Vec<(String, Txid)> {
    let read = |name: String| stored::read_or_skip(kv, NAMESPACE, &name, stored::json::<Report>);
    kv.names(NAMESPACE).into_iter().filter_map(read).map(|it| (it.withdrawal.key, it.withdrawal.first_txid)).collect()
}

impl Onchain {
    /// Stores the first event of a withdrawal, whose transaction the wallet must have.
    pub(crate) fn report_broadcast(&self, key: &str, txid: Txid) {
        match self.progress(key, txid) {
            Ok(now) => Report { event: Step::Broadcast, withdrawal: Progress { block: None, ..now } }.put(&self.kv),
            Err(error) => tracing::error!(%error, %txid, "a withdrawal gets no events"),
        }
    }

    /// Reports all further events. Runs until dropped.
    pub async fn report_withdrawals(self: Arc<Self>, mut blocks: watch::Receiver<()>) {
        self.forget_refused();
        let mut seen = None;
        // The records that can change only with the chain.
        let mut resting = HashSet::<String>::new();
        loop {
            let version = Some(block_in_place(|| self.wallet.history_version()));
            if std::mem::replace(&mut seen, version) != version {
                resting.clear();
            }
            match self.report_changes(&mut resting).await {
                Ok(true) => continue,
                Ok(false) => {}
                Err(error) => tracing::debug!(%error, "cannot report the withdrawals now"),
            }
            tokio::select! {
                () = self.kv.until_any(NAMESPACE, |name| !resting.contains(name)) => {}
                _ = blocks.changed() => {}
            }
            tick::next(POLL_INTERVAL).await;
        }
    }

    /// Commits at most one event for each withdrawal, and returns whether there was any.
    async fn report_changes(&self, resting: &mut HashSet<String>) -> Result<bool, Error> {
        self.calls.must_run()?;
        self.restore.admit()?;
        let reports: Vec<Report> = block_in_place(|| {
            let names = self.kv.names(NAMESPACE).into_iter().filter(|name| !resting.contains(name));
            let all = names.filter_map(|name| stored::read_or_skip(&self.kv, NAMESPACE, &name, stored::json::<Report>));
            all.filter(|it| it.withdrawal.block.is_some() || !self.wallet.is_unconfirmed(it.withdrawal.txid)).collect()
        });
        if reports.is_empty() {
            return Ok(false);
        }
        // Another leader may have moved transactions out of memory without a report.
        let firsts = reports.iter().map(|it| it.withdrawal.first_txid);
        let absent: Vec<Txid> = block_in_place(|| firsts.filter(|first| self.wallet.sent(*first).is_none()).collect());
        let held = self.settled.recall_versions(&absent).await?;
        let next: Vec<Report> =
            block_in_place(|| reports.iter().filter_map(|it| self.next_report(it, resting)).collect());
        drop(held);
        let mut has_reported = false;
        for report in next {
            // A client refunds after this event.
            if report.event == Step::DoubleSpent
                && (self.restore.is_undecided() || self.admit_withdrawal().await.is_err())
            {
                continue;
            }
            if !has_reported {
                // A commit keeps only the last value of a record, so the previous event needs its own.
                self.calls.committed().await?;
            }
            report.put(&self.kv);
            has_reported = true;
        }
        if has_reported {
            self.calls.committed().await?;
        }
        Ok(has_reported)
    }

    /// Returns the event that follows `last`. If there is none, deletes the record or lets it rest.
    fn next_report(&self, last: &Report, resting: &mut HashSet<String>) -> Option<Report> {
        let Progress { key, first_txid, .. } = &last.withdrawal;
        let now = match self.progress(key, *first_txid) {
            Ok(now) => now,
            Err(error) => {
                tracing::warn!(%error, ?key, "cannot follow a withdrawal");
                resting.insert(record_name(key));
                return None;
            }
        };
        if let Some(next) = last.next(&now) {
            return Some(next);
        }
        let is_deep = now.block.is_some_and(|block| block.confirmations >= FOLLOWED_BLOCKS);
        if is_deep || matches!(now.stage, Stage::Failed | Stage::Unknown) {
            self.kv.stage_delete(NAMESPACE, &record_name(key));
        } else if now.block.is_some() {
            resting.insert(record_name(key));
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use bitcoin::{BlockHash, hashes::Hash};

    use super::{super::progress::Block, Step::*, *};

    /// `block` is the number of its block, and its confirmations.
    fn at(stage: Stage, version: u8, block: Option<(u8, u32)>) -> Progress {
        Progress {
            key: "payout".into(),
            stage,
            first_txid: Txid::from_byte_array([1; 32]),
            txid: Txid::from_byte_array([version; 32]),
            block: block.map(|(number, confirmations)| Block {
                height: number.into(),
                hash: BlockHash::from_byte_array([number; 32]),
                confirmations,
            }),
            address: String::new(),
            payee_count: 1,
            amount_sat: 5000,
            fee_sat: 200,
            label: String::new(),
            rule: String::new(),
            reason: String::new(),
        }
    }

    #[test]
    fn each_change_is_reported_once_even_if_the_leader_has_missed_the_steps_between() {
        let mut last = Report { event: Broadcast, withdrawal: at(Stage::Sent, 1, None) };
        for (now, expected) in [
            (at(Stage::Sent, 1, None), &[][..]),
            (at(Stage::Sent, 2, None), &[Replaced]),
            (at(Stage::Sent, 2, Some((7, 1))), &[Mined]),
            (at(Stage::Sent, 2, Some((7, 5))), &[]),
            (at(Stage::Sent, 2, Some((8, 5))), &[TakenBack, Mined]),
            (at(Stage::Sent, 1, Some((9, 6))), &[TakenBack, Replaced, Mined, Confirmed]),
            (at(Stage::Sent, 1, Some((9, 7))), &[]),
            (at(Stage::Beaten, 1, None), &[TakenBack]),
            (at(Stage::Unknown, 1, None), &[]),
            (at(Stage::Failed, 1, None), &[DoubleSpent]),
        ] {
            let mut events = Vec::new();
            while let Some(next) = last.next(&now) {
                events.push(next.event);
                last = next;
            }
            assert_eq!(events, expected, "{now:?}");
        }
    }
}
