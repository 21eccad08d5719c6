//! Lets the loops that look for work share their wake-ups.
//!
//! In an idle process, waking a thread costs more than most looks do. Twenty loops that each sleep for a second wake it twenty
//! times a second. If they all wait for the next whole second, they wake it once. So a *tick* is a whole multiple of its period,
//! counted from the same moment throughout the process.
//!
//! The wait for a tick may be very short. If a pause must have a minimum length, use `sleep`.

use std::{sync::LazyLock, time::Duration};

use tokio::time::{Instant, Sleep, sleep_until};

static ORIGIN: LazyLock<Instant> = LazyLock::new(Instant::now);

/// Waits for the next tick, which is at most `period` away.
pub fn next(period: Duration) -> Sleep {
    sleep_until(after(Instant::now(), period))
}

/// Returns the first tick after `now`. `period` must not be zero.
pub fn after(now: Instant, period: Duration) -> Instant {
    let since_last_ns = now.saturating_duration_since(*ORIGIN).as_nanos() % period.as_nanos();
    now + period - Duration::from_nanos(u64::try_from(since_last_ns).unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loops_that_begin_at_different_times_wake_together_and_never_late() {
        let at = |ms| *ORIGIN + Duration::from_millis(ms);
        for (now_ms, period_ms, tick_ms) in
            [(1, 1000, 1000), (999, 1000, 1000), (760, 250, 1000), (1000, 250, 1250), (1000, 1000, 2000)]
        {
            assert_eq!(after(at(now_ms), Duration::from_millis(period_ms)), at(tick_ms), "at {now_ms} ms");
        }
    }
}
