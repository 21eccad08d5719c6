//! Makes all that a gateway reads next final: no call that any gateway took in before can still begin to pay.
//!
//! 1. The leader calls the roll. Each gateway answers when the leader has decided on the calls that it had then.
//! 2. The leader denies all calls from before the roll call, and commits that.
//!
//! Safety needs only the second step. Thanks to the first, readers wait for payers, and stop only the calls of a
//! gateway that has fallen silent.
//!
//! Each fence needs a commit that begins after it was asked for, even if no gateway has a call open:
//!
//! - A gateway may have taken in a call and frozen, without ever answering this leader. Only a denial stops that call,
//!   and the next leader knows only the denials that are durable.
//! - This leader may have been replaced, and its successor may have paid. Its commit then fails, so no reader gets its
//!   stale answer. A denial that was stored ahead of time would not show that.
//!
//! The pauses between fences have no part in this. They only leave the commit loop to payments, so they are short while
//! no channel is busy. No gateway or later leader, of any release, relies on them.

use std::{
    collections::HashMap,
    sync::atomic::{AtomicU32, Ordering::Relaxed},
    time::Duration,
};

use holdfast_proto::{error::Error, node::v1};
use tokio::{
    sync::{Mutex, watch},
    time::{Instant, sleep_until, timeout},
};

use super::{Gateways, Subject, denials::Moment, name};

/// How long a gateway's call waits for the next roll call.
const HOLD: Duration = Duration::from_secs(1);
const SILENCE: Duration = Duration::from_secs(5);
/// When one gateway has found a new leader, the others have this long to follow.
const GATHERING: Duration = Duration::from_secs(2);
const PATIENCE: Duration = Duration::from_secs(10);
/// These bound the pause for each fence while channels are busy.
const SHORTEST_PAUSE: Duration = Duration::from_millis(100);
const LONGEST_PAUSE: Duration = Duration::from_secs(1);
/// Readers may owe this much of their pauses, so a few lists in a row do not wait.
const OWED: Duration = Duration::from_secs(1);
/// A webhook needs a fence for each failure, and must keep up. So each failure lets this many fences skip the pause.
const CREDIT_PER_FAILURE: u32 = 4;
const MOST_CREDIT: u32 = 4000;

/// Each has its own fence, so that a withdrawal that waits for a signer holds up no list of payments.
#[derive(Clone, Copy, PartialEq)]
pub enum Spending {
    Payments,
    Withdrawals,
}

#[derive(Default)]
pub(super) struct Fence {
    roll: watch::Sender<Roll>,
    /// The last fence that is durable. All readers that wait for the next one share it.
    last: Mutex<(Moment, Pauses)>,
    credit: AtomicU32,
}

/// When the pauses for all fences so far would be over.
#[derive(Clone, Copy, Default)]
struct Pauses(Option<Instant>);

impl Pauses {
    /// When the next fence may begin, unless it may now.
    fn end(self, now: Instant) -> Option<Instant> {
        self.0.filter(|over| *over > now + OWED).map(|over| over - OWED)
    }

    /// Fences that have skipped their pause leave no greater debt than others.
    fn with(self, pause: Duration, now: Instant) -> Self {
        Self(Some(self.0.unwrap_or(now).clamp(now, now + OWED) + pause))
    }
}

/// Returns the pause for a fence whose `commit` took this long. Readers cause commits for about a tenth of the time while
/// channels are busy, and otherwise for half of it.
fn pause_for(commit: Duration, has_traffic: bool) -> Duration {
    if has_traffic { (9 * commit).clamp(SHORTEST_PAUSE, LONGEST_PAUSE) } else { (2 * commit).min(LONGEST_PAUSE) }
}

impl Gateways {
    /// Stops the calls for a payment that has failed.
    pub fn note_failure(&self, payment_id: [u8; 32]) {
        self.deny(Subject::Payment(payment_id));
        let credit = &self.fences[Spending::Payments as usize].credit;
        credit.fetch_add(CREDIT_PER_FAILURE, Relaxed);
        credit.fetch_min(MOST_CREDIT, Relaxed);
    }

    pub async fn fence(&self, spending: Spending, is_for_failure: bool) -> Result<(), Error> {
        let (fence, asked) = (&self.fences[spending as usize], Moment::from(self.now()));
        let whole = async {
            let mut last = loop {
                let last = fence.last.lock().await;
                if last.0 > asked {
                    return Ok(());
                }
                let Some(next) = last.1.end(Instant::now()) else { break last };
                if is_for_failure && fence.credit.load(Relaxed) > 0 {
                    fence.credit.fetch_sub(1, Relaxed);
                    break last;
                }
                drop(last);
                sleep_until(next).await;
            };
            let pauses = last.1;
            // In case the reader hangs up.
            last.1 = pauses.with(LONGEST_PAUSE, Instant::now());
            let at = self.now().into();
            fence.call_roll(at).await;
            self.denials.add(Subject::All(spending), at);
            // Without a wait for the signers, so that lists outlast their outage.
            self.restore.changed();
            if spending == Spending::Withdrawals {
                self.withdrawals_ended().await?;
            }
            // A payment is admitted and recorded between two commits. So it sees the denial, or this commit has it.
            let began = Instant::now();
            self.calls.committed().await?;
            let pause = pause_for(began.elapsed(), self.calls.queue().has_traffic());
            *last = (at, pauses.with(pause, Instant::now()));
            Ok(())
        };
        let late = match spending {
            Spending::Payments => "the outcome of calls that are on their way",
            Spending::Withdrawals => {
                "a withdrawal has no outcome yet, and an answer without it could hide a payment: it usually waits for \
                 the signers, so see `holdfast doctor`"
            }
        };
        timeout(PATIENCE, whole).await.map_err(|_| Error::unavailable(late))?
    }

    pub async fn answer_roll_call(
        &self,
        request: v1::AnswerRollCallRequest,
    ) -> Result<v1::AnswerRollCallResponse, Error> {
        self.calls.must_run()?;
        let spending = if request.withdrawals { Spending::Withdrawals } else { Spending::Payments };
        let (gateway, cleared) = (name("gateway", &request.gateway)?, request.cleared.unwrap_or_default().into());
        let Moment(term, elapsed_us) = self.fences[spending as usize].answer(gateway, cleared).await;
        Ok(v1::AnswerRollCallResponse { called: Some(v1::Moment { term, elapsed_us }), now: Some(self.now()) })
    }
}

impl Fence {
    async fn call_roll(&self, at: Moment) {
        self.roll.send_modify(|roll| {
            roll.opened.get_or_insert_with(Instant::now);
            roll.called = at;
        });
        let mut roll = self.roll.subscribe();
        while !roll.borrow_and_update().is_complete(Instant::now()) {
            let _ = timeout(SHORTEST_PAUSE, roll.changed()).await;
        }
    }

    /// Returns the newest roll call.
    async fn answer(&self, gateway: &str, cleared: Moment) -> Moment {
        self.roll.send_modify(|roll| roll.note(gateway, cleared, Instant::now()));
        let mut roll = self.roll.subscribe();
        let _ = timeout(HOLD, roll.wait_for(|roll| roll.called != cleared)).await;
        self.roll.borrow().called
    }
}

#[derive(Default)]
struct Roll {
    /// When the first gateway came.
    opened: Option<Instant>,
    called: Moment,
    /// When each has answered last, and for which roll call.
    gateways: HashMap<String, (Instant, Moment)>,
}

impl Roll {
    fn note(&mut self, gateway: &str, cleared: Moment, now: Instant) {
        // The silence of all gateways may be this leader's own stall.
        if self.gateways.values().all(|(seen, _)| now - *seen >= SILENCE) {
            self.opened = Some(now);
        }
        self.gateways.retain(|_, (seen, _)| now - *seen < SILENCE);
        self.gateways.insert(gateway.to_owned(), (now, cleared));
    }

    fn is_complete(&self, now: Instant) -> bool {
        self.opened.is_some_and(|opened| now - opened >= GATHERING)
            && self.gateways.values().all(|(seen, cleared)| *cleared == self.called || now - *seen >= SILENCE)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_few_fences_in_a_row_do_not_wait_and_a_flood_gets_one_for_each_pause() {
        let (start, mut pauses) = (Instant::now(), Pauses::default());
        let mut now = start;
        let waited_ms = [(); 14].map(|()| {
            now = pauses.end(now).unwrap_or(now);
            pauses = pauses.with(SHORTEST_PAUSE, now);
            (now - start).as_millis()
        });
        assert_eq!(waited_ms[9..], [0, 0, 100, 200, 300]);
        let skipped = (0..1000).fold(pauses, |pauses, _| pauses.with(SHORTEST_PAUSE, now));
        assert_eq!(skipped.end(now), Some(now + SHORTEST_PAUSE));
    }

    #[test]
    fn a_reader_waits_between_fences_only_beside_payments_or_if_it_does_nothing_but_commit() {
        let commit = Duration::from_millis(2);
        let thousand_take_s = |rest_of_call: Duration, has_traffic: bool| {
            let start = Instant::now();
            let (mut now, mut pauses) = (start, Pauses::default());
            for _ in 0..1000 {
                now = pauses.end(now).unwrap_or(now) + commit;
                pauses = pauses.with(pause_for(commit, has_traffic), now);
                now += rest_of_call;
            }
            (now - start).as_secs()
        };
        assert_eq!(thousand_take_s(commit, false), 4, "it never waits");
        assert_eq!(thousand_take_s(Duration::ZERO, false), 3, "two seconds of commits, and one that it may owe");
        assert_eq!(thousand_take_s(commit, true), 98);
    }

    #[test]
    fn a_roll_call_waits_for_a_gateway_for_as_long_as_it_answers() {
        let (start, called) = (Instant::now(), Moment(2, 7));
        let (at, mut roll) = (|seconds| start + Duration::from_secs(seconds), Roll { called, ..Roll::default() });
        roll.note("quick", called, at(0));
        assert_eq!([1, 2].map(|seconds| roll.is_complete(at(seconds))), [false, true]);
        for seconds in 1..=60 {
            roll.note("busy", Moment(1, 9), at(seconds));
        }
        assert_eq!([64, 65].map(|seconds| roll.is_complete(at(seconds))), [false, true]);
        roll.note("busy", called, at(61));
        assert!(roll.is_complete(at(61)));
    }
}
