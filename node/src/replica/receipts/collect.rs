//! Asks the signers for the receipt of each new payment to us, for as long as that takes.
//!
//! While a gateway demands receipts, the database gives such a payment no settle sequence and no event. This task
//! *announces* the payment once the signers have decided: it then gets both, above all that clients have seen. So a late
//! receipt delays no other payment, and no cursor passes it. The list is in the database, and the next leader continues it.

use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
    time::Duration,
};

use holdfast_leader::LightningNode;
use holdfast_proto::{error::Error, receipts::SIGNED_AT_ONCE};
use tokio::time::{Instant, sleep, timeout_at};

use super::{super::RETRY, Asker, Fetched, Receipts};

/// The node stops waiting for receipts when no gateway has demanded them for this long.
const DEMAND_LASTS: Duration = Duration::from_secs(24 * 3600);
const FIRST_RETRY: Duration = Duration::from_millis(10);
const LONGEST_RETRY: Duration = Duration::from_secs(3);
/// While no receipt is awaited, only a deposit adds one. This look is a watchdog, and notices that the demand has lapsed.
const IDLE_LOOK: Duration = Duration::from_secs(30);

impl Receipts {
    /// Runs until dropped.
    pub async fn collect(self, node: Arc<LightningNode>) {
        let mut has_warned = false;
        while let Err(error) = self.collect_until_error(&node, &mut has_warned).await {
            if !std::mem::replace(&mut has_warned, true) {
                tracing::warn!(%error, "cannot collect receipts; trying again");
            }
            sleep(RETRY).await;
        }
    }

    async fn collect_until_error(&self, node: &LightningNode, has_warned: &mut bool) -> Result<(), Error> {
        if self.store.are_receipts_demanded().await? {
            self.demanded_at.send_modify(|at| _ = at.get_or_insert_with(Instant::now));
        }
        let has_lapsed = |at: &Instant| at.elapsed() > DEMAND_LASTS;
        let mut demanded_at = self.demanded_at.subscribe();
        let mut deposits = self.feed.deposits();
        let mut schedule = Schedule::default();
        while demanded_at.wait_for(Option::is_some).await.is_ok() {
            // An old copy of the database would repeat numbers that clients have seen.
            node.restore().admit()?;
            if demanded_at.borrow().as_ref().is_some_and(has_lapsed) {
                self.feed.adding_events(self.store.end_receipt_demand(self.term)).await?;
                self.demanded_at.send_modify(|at| _ = at.take_if(|at| has_lapsed(at)));
            }
            let awaited = self.store.awaited_receipts().await?;
            let stored: HashSet<_> = awaited.iter().filter(|it| it.is_stored).map(|it| it.payment_hash).collect();
            let due = schedule.take_due(awaited.iter().map(|it| it.payment_hash).collect(), Instant::now());
            if !due.is_empty() {
                schedule.forget(&self.announce_decided(node, due, &stored).await?);
            }
            *has_warned = false;
            let _ = timeout_at(schedule.next_due(), deposits.changed()).await;
        }
        Ok(())
    }

    /// Returns the payments that are announced now. The database has the receipts of those in `stored` already.
    ///
    /// A payment that will get no receipt is announced too. The gateways then raise an alarm, and other clients see it.
    async fn announce_decided(
        &self,
        node: &LightningNode,
        mut hashes: Vec<[u8; 32]>,
        stored: &HashSet<[u8; 32]>,
    ) -> Result<Vec<[u8; 32]>, Error> {
        let missing: Vec<_> = hashes.iter().copied().filter(|hash| !stored.contains(hash)).collect();
        let asking = node.payments.receiving.receipts.ask(&missing);
        node.payments.receiving.receipts_are_due(&missing).await;
        let Fetched { rows, awaited, announced } = self.fetch(node, &missing, Asker::Collector).await?;
        drop(asking);
        if !rows.is_empty() {
            node.receipts_kept(false).await?;
        }
        hashes.retain(|hash| !awaited.contains(&hash[..]));
        let others: Vec<_> = hashes.iter().copied().filter(|hash| !announced.contains(hash)).collect();
        if !others.is_empty() {
            // The node may have been held since this round began.
            node.restore().admit()?;
            node.keep_receipts(Vec::new(), others)?;
            node.receipts_kept(false).await?;
        }
        Ok(hashes)
    }
}

/// When to ask for each awaited receipt again. The pause grows with the time that it has taken so far.
#[derive(Default)]
struct Schedule(HashMap<[u8; 32], Asked>);

struct Asked {
    first: Instant,
    next: Instant,
}

impl Schedule {
    /// Returns the hashes to ask for now: all new ones, and only a few late ones, which would otherwise delay the new.
    fn take_due(&mut self, awaited: Vec<[u8; 32]>, now: Instant) -> Vec<[u8; 32]> {
        self.0 = awaited.iter().filter_map(|hash| self.0.remove_entry(hash)).collect();
        let mut late: Vec<_> = self.0.iter().filter(|(_, asked)| asked.next <= now).collect();
        late.sort_by_key(|(_, asked)| asked.next);
        let new = awaited.into_iter().filter(|hash| !self.0.contains_key(hash));
        let due: Vec<_> = new.chain(late.into_iter().take(SIGNED_AT_ONCE).map(|(hash, _)| *hash)).collect();
        for hash in &due {
            let asked = self.0.entry(*hash).or_insert(Asked { first: now, next: now });
            asked.next = now + ((now - asked.first) / 2).clamp(FIRST_RETRY, LONGEST_RETRY);
        }
        due
    }

    fn forget(&mut self, announced: &[[u8; 32]]) {
        for hash in announced {
            self.0.remove(hash);
        }
    }

    fn next_due(&self) -> Instant {
        let now = Instant::now();
        self.0.values().map(|asked| asked.next).min().unwrap_or(now + IDLE_LOOK).max(now + FIRST_RETRY)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_collector_rests_only_while_no_receipt_is_awaited() {
        let mut schedule = Schedule::default();
        let now = Instant::now();
        schedule.take_due(vec![[1; 32], [2; 32]], now);
        schedule.forget(&[[1; 32]]);
        assert_eq!(schedule.next_due(), now + FIRST_RETRY);
        schedule.forget(&[[2; 32]]);
        assert_eq!(schedule.next_due(), now + IDLE_LOOK);
    }

    #[test]
    fn a_new_payment_comes_first_and_no_late_one_is_ever_given_up() {
        let late: Vec<_> = (0..100).map(|number| [number; 32]).collect();
        let mut schedule = Schedule::default();
        let mut now = Instant::now();
        assert_eq!(schedule.take_due(late.clone(), now), late);
        assert!(schedule.take_due(late.clone(), now).is_empty());

        for pause in [Duration::from_secs(365 * 86_400), Duration::from_secs(3)] {
            now += pause;
            let mut asked = HashSet::new();
            for new in (200..207).map(|number| [number; 32]) {
                let due = schedule.take_due([&late[..], &[new]].concat(), now);
                assert!(due[0] == new && due.len() <= 17);
                asked.extend(due);
            }
            assert!(late.iter().all(|hash| asked.contains(hash)));
        }
    }
}
