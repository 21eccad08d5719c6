//! Compares the balances in the database with what LDK and the wallet hold.
//!
//! LDK changes a balance and reports the payment at different moments, so an account is compared only while it is at rest:
//!
//! 1. Read the holdings.
//! 2. Let LDK finish its updates, handle its events, and commit their rows.
//! 3. Read the balances from the database.
//! 4. Read the holdings again, and leave out the accounts that have moved.
//!
//! A difference counts when two such passes in a row show it. It is reported for the wallet and for an open channel. For a
//! channel that predates the ledger, it is the opening balance; for a closed one, it is what the close has cost.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::{Duration, Instant},
};

use holdfast_commit::{encode::encode, events::LockedEventHandler, queue::CommitLock, revocations};
use holdfast_model::{Account, EntryKind};
use holdfast_proto::{
    error::Error,
    node::{count, timestamp, v1, v1::LedgerAccountState as State},
};
use holdfast_requests::clock::since_epoch;
use lightning::{events::EventsProvider, ln::types::ChannelId};
use tokio::{
    sync::{Notify, watch},
    task::block_in_place,
    time::{sleep, timeout},
};

use super::{
    COLD_CLOSES, Ledger, LedgerParts, gain,
    holdings::{Holding, shares},
};
use crate::channels::recovery::record;

const EVERY: Duration = Duration::from_secs(10);
/// The first check lets a takeover finish.
const FIRST: Duration = Duration::from_secs(2);
/// The least time between two passes, however often operators ask.
const PAUSE: Duration = Duration::from_millis(100);
/// Enough to see a difference, see it again, and see that its entry has removed it.
const PASSES: usize = 3;
const ANSWER_WITHIN: Duration = Duration::from_secs(20);

pub struct Checks {
    wanted: Notify,
    /// The newest result, and when its check began.
    latest: watch::Sender<(Instant, v1::CheckLedgerResponse)>,
}

impl Default for Checks {
    fn default() -> Self {
        let nothing = v1::CheckLedgerResponse { compare_time: Some(timestamp(now_ms())), ..Default::default() };
        Self { wanted: Notify::new(), latest: watch::Sender::new((Instant::now(), nothing)) }
    }
}

/// One account in one pass.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Figures {
    booked_msat: i64,
    held: Held,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Held {
    /// `is_exact` is false if HTLCs in flight allow other amounts too. This is the one nearest to the ledger's.
    Open {
        msat: i64,
        is_exact: bool,
    },
    Closed {
        msat: i64,
    },
    Closing,
    Moving,
}

impl Figures {
    fn held_msat(&self) -> Option<i64> {
        match self.held {
            Held::Open { msat, .. } | Held::Closed { msat } => Some(msat),
            Held::Closing | Held::Moving => None,
        }
    }

    /// What the ledger has more than the node.
    fn excess_msat(&self) -> Option<i64> {
        self.held_msat().map(|held_msat| self.booked_msat - held_msat)
    }
}

/// What the passes so far have shown about an account.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Verdict {
    figures: Figures,
    /// Whether these figures count. If not, the other fields are from an earlier pass.
    is_compared: bool,
    difference_msat: i64,
    compared_ms: u64,
}

impl Verdict {
    fn next(before: Option<&Self>, figures: Figures, now_ms: u64) -> Self {
        let is_repeated = before.is_some_and(|before| before.figures.excess_msat() == figures.excess_msat());
        match figures.excess_msat().filter(|excess_msat| *excess_msat == 0 || is_repeated) {
            Some(difference_msat) => Self { figures, is_compared: true, difference_msat, compared_ms: now_ms },
            None if figures.held == Held::Closing => {
                Self { figures, is_compared: false, difference_msat: 0, compared_ms: now_ms }
            }
            None => Self {
                figures,
                is_compared: false,
                difference_msat: before.map_or(0, |before| before.difference_msat),
                compared_ms: before.map_or(now_ms, |before| before.compared_ms),
            },
        }
    }

    fn message(&self, account: &Account) -> v1::LedgerAccount {
        let state = match self {
            _ if self.difference_msat != 0 => State::Different,
            Self { is_compared: true, .. } => State::Equal,
            Self { figures: Figures { held: Held::Closing, .. }, .. } => State::Closing,
            _ => State::Busy,
        };
        v1::LedgerAccount {
            account: account.to_string(),
            state: state.into(),
            booked_msat: self.figures.booked_msat,
            held_msat: self.figures.held_msat().filter(|_| self.is_compared),
            difference_msat: self.difference_msat,
        }
    }
}

impl Ledger {
    /// The newest result. It has no accounts before the first check. Never waits.
    pub fn latest_check(&self) -> v1::CheckLedgerResponse {
        self.checks.latest.borrow().1.clone()
    }

    /// The result of a check that begins after this call.
    pub async fn check(&self) -> Result<v1::CheckLedgerResponse, Error> {
        let (asked, mut latest) = (Instant::now(), self.checks.latest.subscribe());
        self.checks.wanted.notify_one();
        match timeout(ANSWER_WITHIN, latest.wait_for(|(begun, _)| *begun > asked)).await {
            Ok(Ok(latest)) => Ok(latest.1.clone()),
            _ => Err(Error::unavailable("the ledger cannot be checked while the node waits for a part, or for blocks")),
        }
    }

    /// Runs until dropped.
    pub async fn keep_checking<E: LockedEventHandler + Send + Sync>(self: Arc<Self>, events: Arc<E>) {
        let (mut verdicts, mut wait) = (BTreeMap::new(), FIRST);
        loop {
            let _ = timeout(wait, self.checks.wanted.notified()).await;
            let begun = Instant::now();
            wait = match self.compare(&*events, &mut verdicts).await {
                Some(paid_twice) => {
                    self.publish(begun, &verdicts, paid_twice);
                    EVERY
                }
                None => FIRST,
            };
            sleep(PAUSE).await;
        }
    }

    /// Updates the verdicts, and returns how many invoices were paid twice. `None` if nothing can be compared now.
    async fn compare(
        &self,
        events: &impl LockedEventHandler,
        verdicts: &mut BTreeMap<Account, Verdict>,
    ) -> Option<u64> {
        let mut passes = 0;
        loop {
            let (figures, paid_twice) = self.pass(events).await?;
            let judge = |(account, figures): (Account, Figures)| {
                let verdict = Verdict::next(verdicts.get(&account), figures, now_ms());
                (account, verdict)
            };
            let mut next: BTreeMap<_, _> = figures.into_iter().map(judge).collect();
            block_in_place(|| {
                self.parts.queue.with_state(|locked| {
                    for (account, verdict) in &mut next {
                        self.act(locked, account, verdict, verdicts.get(account));
                    }
                });
            });
            *verdicts = next;
            self.settle_restore(verdicts).await?;
            passes += 1;
            let is_clear = |verdict: &Verdict| verdict.is_compared || verdict.figures.held == Held::Closing;
            if passes == PASSES || verdicts.values().all(is_clear) {
                return Some(paid_twice);
            }
            sleep(PAUSE).await;
        }
    }

    /// Empties the unknown channel once each channel that has moved on is closed and settled.
    async fn settle_restore(&self, verdicts: &mut BTreeMap<Account, Verdict>) -> Option<()> {
        let is_settled = |id: &ChannelId| {
            let verdict = verdicts.get(&Account::Channel(id.0));
            verdict.is_some_and(|it| it.is_compared && matches!(it.figures.held, Held::Closed { .. }))
        };
        let moved_on = block_in_place(|| self.moved_on_channels());
        // The node finds the lost payments only when an operator accepts the loss.
        if self.parts.restore.behind().is_some() || !moved_on.iter().all(is_settled) {
            return Some(());
        }
        let found = if moved_on.is_empty() {
            self.forget_restore();
            Vec::new()
        } else {
            let found = self.found_payments().await;
            found.inspect_err(|error| tracing::debug!(%error, "cannot read the found payments")).ok()?
        };
        let account = Account::unknown_channel();
        let booked_msat = verdicts.get(&account).map_or(0, |verdict| verdict.figures.booked_msat);
        if booked_msat != 0 || !found.is_empty() {
            block_in_place(|| self.parts.queue.with_state(|locked| self.book_found(locked, &found, booked_msat)));
            // The account is busy until a pass has seen these entries.
            verdicts.insert(account, Verdict::next(None, Figures { booked_msat, held: Held::Moving }, now_ms()));
        }
        Some(())
    }

    /// Takes the four steps of the module's documentation.
    async fn pass(&self, events: &impl LockedEventHandler) -> Option<(BTreeMap<Account, Figures>, u64)> {
        let LedgerParts { queue, reader, manager, monitors, .. } = &self.parts;
        let look = || {
            let locked = &queue.lock_state();
            self.follow(locked);
            self.holdings(locked)
        };
        let before = block_in_place(look)?;
        let is_open = |id: &ChannelId| matches!(before.get(&Account::Channel(id.0)), Some(Holding::Open(_)));
        let shares = block_in_place(|| shares(&encode(&**manager, 0), is_open));
        // Twice, because an event or an update of one channel may release an update of another.
        for _ in 0..2 {
            queue.acknowledged().await.then_some(())?;
            block_in_place(|| {
                queue.with_state(|locked| {
                    revocations::acknowledge(locked, queue, &**monitors);
                    manager.process_pending_events(&events.under(locked));
                    monitors.process_pending_events(&events.under(locked));
                });
            });
        }
        queue.committed().await.then_some(())?;
        let balances = reader.ledger_balances().await;
        let balances = balances.inspect_err(|error| tracing::debug!(%error, "cannot read the ledger")).ok()?;
        let after = block_in_place(look)?;

        let accounts: BTreeSet<&Account> = after.keys().chain(balances.msat.keys()).collect();
        let figures = |account: &Account| {
            let booked_msat = balances.msat.get(account).copied().unwrap_or(0);
            let held = match (after.get(account), account) {
                (now, _) if now != before.get(account) => Held::Moving,
                (Some(Holding::Wallet { msat }), _) => Held::Open { msat: *msat, is_exact: true },
                (Some(Holding::Open(channel)), Account::Channel(id)) => {
                    let all = shares.get(&ChannelId(*id)).map(|msat| channel.balances(*msat)).unwrap_or_default();
                    let nearest = all.iter().min_by_key(|msat| msat.abs_diff(booked_msat));
                    nearest.map_or(Held::Moving, |msat| Held::Open { msat: *msat, is_exact: all.len() == 1 })
                }
                (Some(Holding::Closed { msat }), _) => Held::Closed { msat: *msat },
                (Some(_), _) => Held::Closing,
                (None, _) if *account == Account::unknown_channel() => Held::Closing,
                (None, _) => Held::Closed { msat: 0 },
            };
            (account.clone(), Figures { booked_msat, held })
        };
        Some((accounts.into_iter().map(figures).collect(), balances.paid_twice))
    }

    /// Books a difference that is an opening balance or the cost of a close, and logs any other.
    fn act(&self, _: &CommitLock<'_>, account: &Account, verdict: &mut Verdict, before: Option<&Verdict>) {
        let Verdict { figures: Figures { held, .. }, is_compared: true, difference_msat: excess_msat, .. } = *verdict
        else {
            return;
        };
        let mut books = self.books();
        let id = if let Account::Channel(id) = account { Some(ChannelId(*id)) } else { None };
        let book = id.and_then(|id| Some((id, books.channels.get(&id)?.is_opened)));
        let reference = id.map(|id| id.to_string()).unwrap_or_default();
        let from_outside = |kind| self.book(gain(kind, account, -excess_msat, &reference));
        match (held, book) {
            (Held::Open { is_exact: true, .. }, Some((id, false))) => {
                from_outside(EntryKind::Opening);
                self.change(&mut books, id, |book| book.is_opened = true);
            }
            // An opening balance must be exact, so it waits for the HTLCs.
            (Held::Open { .. }, Some((_, false))) => {}
            (Held::Open { .. }, _) => {
                if excess_msat != 0 && before.is_none_or(|before| before.difference_msat != excess_msat) {
                    tracing::error!(%account, difference_msat = excess_msat, "the ledger differs from the node's money");
                }
                return;
            }
            (Held::Closed { msat: 0 }, Some((id, _))) if excess_msat == 0 => {
                if self.parts.monitors.get_monitor(id).is_err() {
                    self.forget(&mut books, id);
                }
            }
            (_, Some((id, true))) => self.change(&mut books, id, |book| {
                if self.parts.restore.has_moved_on(&id) {
                    book.note_moved_on();
                }
                let asked_for_cold = self.parts.kv.get(COLD_CLOSES, &hex::encode(id.0)).is_some();
                self.book(book.settle(id, excess_msat, asked_for_cold));
                if let Some(missing_msat) = book.check_close(self.parts.manager.current_best_block().height) {
                    tracing::error!(%account, missing_msat, "a close has paid out another amount than the ledger expects");
                }
            }),
            // The sweeper has money of a channel that the database has lost.
            (Held::Closed { msat: 1.. }, None) => from_outside(EntryKind::Recovery),
            // Or it had, and the sweep confirmed between two checks.
            (_, None) if self.parts.kv.get(record::NAMESPACE, &reference).is_some() => {
                from_outside(EntryKind::Recovery)
            }
            _ => from_outside(EntryKind::Opening),
        }
        if excess_msat != 0 {
            // The next pass must see the entry before it books again.
            let figures = Figures { held: Held::Moving, ..verdict.figures };
            let compared_ms = before.map_or(verdict.compared_ms, |before| before.compared_ms);
            *verdict = Verdict { figures, is_compared: false, difference_msat: 0, compared_ms };
        }
    }

    fn publish(&self, begun: Instant, verdicts: &BTreeMap<Account, Verdict>, paid_twice: u64) {
        let is_over = |verdict: &Verdict| verdict.figures == Figures { booked_msat: 0, held: Held::Closed { msat: 0 } };
        let shown = verdicts.iter().filter(|(_, verdict)| !is_over(verdict));
        let differences = verdicts.values().map(|verdict| verdict.difference_msat.abs());
        let unexplained_close_msat = block_in_place(|| {
            let height = self.parts.manager.current_best_block().height;
            let closes_msat: i64 = self.books().channels.values().map(|book| book.unexplained_msat(height)).sum();
            closes_msat + self.remainders().unexplained_msat(height)
        });
        let result = v1::CheckLedgerResponse {
            accounts: shown.map(|(account, verdict)| verdict.message(account)).collect(),
            difference_msat: differences.fold(0, i64::saturating_add),
            compare_time: verdicts.values().map(|verdict| verdict.compared_ms).min().map(timestamp),
            paid_twice_count: count(paid_twice),
            unexplained_close_msat,
        };
        if self.checks.latest.send_replace((begun, result)).1.paid_twice_count < count(paid_twice) {
            tracing::warn!(
                paid_twice,
                "invoices were paid more than once: see the SQL view holdfast_public.paid_twice"
            );
        }
    }
}

fn now_ms() -> u64 {
    since_epoch().as_millis().try_into().unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_difference_counts_when_it_is_seen_twice_and_stays_until_the_account_is_equal() {
        let open = |msat| Held::Open { msat, is_exact: true };
        let mut verdict = None;
        for (pass, (booked_msat, held, state, compared_ms)) in (0..).zip([
            (100, open(100), State::Equal, 0),
            (100, open(150), State::Busy, 0),
            (150, Held::Moving, State::Busy, 0),
            (151, open(150), State::Busy, 0),
            (171, open(170), State::Different, 4),
            (171, Held::Moving, State::Different, 4),
            (170, open(170), State::Equal, 6),
            (170, Held::Closing, State::Closing, 7),
        ]) {
            let next = Verdict::next(verdict.as_ref(), Figures { booked_msat, held }, pass);
            let message = next.message(&Account::Wallet);
            assert_eq!((message.state(), next.compared_ms), (state, compared_ms), "pass {pass}");
            assert_eq!(message.difference_msat, i64::from(state == State::Different), "pass {pass}");
            verdict = Some(next);
        }
    }
}
