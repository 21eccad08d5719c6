//! Tells when something happened here, by the leader's clock.
//!
//! A reading is older than its arrival, so the result is never too late. One that is too early can only refuse a call.

use std::time::Instant;

use holdfast_client::v1::Moment;
use tokio::sync::watch;

/// The speeds of two monotonic clocks differ by at most one part in this many.
const DRIFT: i64 = 1000;

/// The best reading, and when it arrived.
#[derive(Default)]
pub struct LeaderClock(watch::Sender<Option<(Moment, Instant)>>);

impl LeaderClock {
    pub fn set(&self, reading: Option<Moment>) {
        let Some(reading) = reading else { return };
        self.0.send_modify(|best| {
            let now = Instant::now();
            // A slow answer must not turn the clock back to before a roll call.
            let known = best.and_then(|(best, read)| convert(now, best, read));
            if !known.is_some_and(|known| known.term == reading.term && known.elapsed_us > reading.elapsed_us) {
                *best = Some((reading, now));
            }
        });
    }

    /// A moment that is not later than `at`, and not earlier than the `known` one.
    pub fn before(&self, at: Instant, known: Moment) -> Moment {
        let moment = self.0.borrow().and_then(|(reading, read)| convert(at, reading, read));
        moment.filter(|it| (it.term, it.elapsed_us) > (known.term, known.elapsed_us)).unwrap_or(known)
    }
}

/// `None` if `at` may be before the reading's term.
fn convert(at: Instant, reading: Moment, read: Instant) -> Option<Moment> {
    let us = |from, to: Instant| i64::try_from(to.saturating_duration_since(from).as_micros()).ok();
    let later_us = us(read, at)? - us(at, read)?;
    let elapsed_us = reading.elapsed_us.checked_add(later_us - later_us.abs() / DRIFT - 2)?;
    (elapsed_us >= 0).then_some(Moment { elapsed_us, ..reading })
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_moment_errs_towards_the_past_and_stays_in_its_term() {
        let (start, reading) = (Instant::now(), Moment { term: 4, elapsed_us: 5_000_000 });
        let [early, before, read, after] = [0, 9, 10, 11].map(|seconds| start + Duration::from_secs(seconds));
        let elapsed_ms = |at| convert(at, reading, read).map(|moment| moment.elapsed_us / 1000);
        assert_eq!([early, before, read, after].map(elapsed_ms), [None, Some(3998), Some(4999), Some(5998)]);

        let (clock, known) =
            (LeaderClock(watch::Sender::new(Some((reading, read)))), Moment { term: 3, elapsed_us: 7 });
        assert_eq!((clock.before(early, known), clock.before(before, known).term), (known, 4));
    }
}
