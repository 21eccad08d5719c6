//! When a rehearsal is due, and how the last one has ended.

use std::time::{Duration, Instant};

use holdfast_proto::signer::v1;
use parking_lot::{Mutex, MutexGuard};
use tokio::{sync::Notify, time::timeout};

pub(super) struct Rehearsal {
    pub(super) name: &'static str,
    pace: Pace,
    began: Instant,
    state: Mutex<State>,
    asked: Notify,
}

#[derive(Clone, Copy)]
pub(super) struct Pace {
    pub(super) after_success: Duration,
    pub(super) after_failure: Duration,
}

#[derive(Default)]
struct State {
    succeeded: Option<Instant>,
    problem: Option<String>,
    /// When the last attempt began. `None` before the first has ended.
    tried: Option<Instant>,
    asked: Option<Instant>,
}

impl State {
    fn is_pending(&self) -> bool {
        self.tried.is_none() || self.tried <= self.asked
    }
}

impl Rehearsal {
    pub(super) fn new(name: &'static str, pace: Pace) -> Self {
        Self { name, pace, began: Instant::now(), state: Mutex::default(), asked: Notify::new() }
    }

    pub(super) fn ask(&self) {
        self.state().asked = Some(Instant::now());
        self.asked.notify_one();
    }

    pub(super) fn is_due(&self, now: Instant) -> bool {
        self.due_in(now).is_zero()
    }

    /// Waits until it is due. Only one task may wait.
    pub(super) async fn until_due(&self) {
        while !self.is_due(Instant::now()) {
            let _ = timeout(self.due_in(Instant::now()), self.asked.notified()).await;
        }
    }

    fn due_in(&self, now: Instant) -> Duration {
        let state = self.state();
        let pause = if state.problem.is_some() { self.pace.after_failure } else { self.pace.after_success };
        match state.tried {
            Some(tried) if !state.is_pending() => (tried + pause).saturating_duration_since(now),
            _ => Duration::ZERO,
        }
    }

    /// Notes the end of an attempt. One that found nothing, but could not try everything, is no success.
    pub(super) fn end(&self, began: Instant, is_complete: Result<bool, String>) {
        let mut state = self.state();
        match (&state.problem, &is_complete) {
            (None, Err(why)) => tracing::error!(rehearsal = self.name, why, "a rehearsal has failed"),
            (Some(_), Ok(_)) => tracing::info!(rehearsal = self.name, "a rehearsal succeeds again"),
            _ => {}
        }
        if is_complete == Ok(true) {
            state.succeeded = Some(began);
        }
        state.problem = is_complete.err();
        state.tried = Some(began);
    }

    /// The time since the last success, or else since the start.
    pub(super) fn age(&self) -> Duration {
        self.state().succeeded.unwrap_or(self.began).elapsed()
    }

    pub(super) fn describe(&self) -> v1::Rehearsal {
        let state = self.state();
        v1::Rehearsal {
            name: self.name.into(),
            success_age_ms: state.succeeded.map(|at| at.elapsed().as_millis() as u64),
            problem: state.problem.clone().unwrap_or_default(),
            pending: state.is_pending(),
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PACE: Pace = Pace { after_success: Duration::from_secs(100), after_failure: Duration::from_secs(10) };

    #[test]
    fn it_is_due_at_the_start_and_sooner_after_a_failure() {
        let (rehearsal, now) = (Rehearsal::new("test", PACE), Instant::now());
        let due_after = || [9, 10, 100].map(|seconds| rehearsal.is_due(now + Duration::from_secs(seconds)));
        assert_eq!(due_after(), [true; 3]);
        rehearsal.end(now, Ok(false));
        assert_eq!((due_after(), rehearsal.describe().success_age_ms), ([false, false, true], None));
        rehearsal.end(now, Ok(true));
        rehearsal.end(now, Err("broken".into()));
        let described = rehearsal.describe();
        assert_eq!((due_after(), described.problem.as_str()), ([false, true, true], "broken"));
        assert!(described.success_age_ms.is_some());
    }

    #[tokio::test]
    async fn a_request_ends_the_wait() {
        let day = Duration::from_secs(86_400);
        let rehearsal = Rehearsal::new("test", Pace { after_success: day, after_failure: day });
        rehearsal.end(Instant::now(), Ok(true));
        let mut due = std::pin::pin!(rehearsal.until_due());
        assert!(timeout(Duration::ZERO, &mut due).await.is_err());
        rehearsal.ask();
        due.await;
    }

    #[test]
    fn an_attempt_that_began_before_the_request_does_not_answer_it() {
        let (rehearsal, before) = (Rehearsal::new("test", PACE), Instant::now());
        rehearsal.ask();
        rehearsal.end(before, Ok(true));
        assert!(rehearsal.describe().pending && rehearsal.is_due(before));
        rehearsal.end(Instant::now() + Duration::from_millis(1), Ok(true));
        assert!(!rehearsal.describe().pending);
    }
}
