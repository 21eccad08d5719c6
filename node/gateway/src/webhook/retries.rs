//! Decides when to repeat an event that the receiver has not accepted, and when to let another gateway try.

use std::time::{Duration, Instant};

use super::RENEW;

const FIRST_PAUSE: Duration = Duration::from_millis(250);
const LONGEST_PAUSE: Duration = Duration::from_secs(60);
/// After failing for this long, the fault may be this gateway's way to the receiver.
const RELEASE_AFTER: Duration = Duration::from_secs(10);

/// The failures since the receiver last accepted an event.
#[derive(Default)]
pub struct Retries {
    since: Option<Instant>,
    pause: Duration,
}

#[derive(Debug, PartialEq)]
pub enum Retry {
    /// Keep the cursor during this pause.
    Hold(Duration),
    /// Release the cursor for this pause, in which every other gateway asks for it.
    Release(Duration),
}

impl Retries {
    /// Records an attempt that was made at `began`, and has failed `now`.
    pub fn failed(&mut self, began: Instant, now: Instant) -> Retry {
        self.pause = (self.pause * 2).clamp(FIRST_PAUSE, LONGEST_PAUSE);
        match now.duration_since(*self.since.get_or_insert(began)) < RELEASE_AFTER {
            true => Retry::Hold(self.pause),
            false => Retry::Release(self.pause.max(2 * RENEW)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_gateway_that_keeps_failing_lets_others_try_and_still_backs_off() {
        let mut retries = Retries::default();
        let mut now = Instant::now();
        for pause in [250, 500, 1000, 2000, 4000, 8000].map(Duration::from_millis) {
            assert_eq!(retries.failed(now, now), Retry::Hold(pause));
            now += pause;
        }
        for pause in [16, 32, 60, 60].map(Duration::from_secs) {
            assert_eq!(retries.failed(now, now), Retry::Release(pause));
            now += pause;
        }
    }

    #[test]
    fn one_attempt_without_an_answer_is_enough_to_let_others_try() {
        let began = Instant::now();
        let retry = Retries::default().failed(began, began + Duration::from_secs(15));
        assert!(matches!(retry, Retry::Release(pause) if pause > RENEW));
    }
}
