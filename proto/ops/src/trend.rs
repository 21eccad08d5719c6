//! Measures how much something has grown within the last day, from one sample an hour.

use std::{collections::VecDeque, time::Instant};

/// The recent history of one quantity, such as the bytes on a disk.
///
/// It compares now with the same hour of yesterday, so a daily cycle is not growth. Each end is the median of three
/// samples, so neither is a peak that lasts an hour.
///
/// Another process can [resume](Self::resume) a trend. Its first sample continues the last saved one, as if no time had
/// passed and nothing had changed. So the memory that a restart frees is not shrinkage, and no two clocks need to agree.
#[derive(Clone, Debug, Default)]
pub struct Trend {
    start: Option<Instant>,
    /// The hour of this process's last sample, counted from `start`.
    hour: Option<i64>,
    samples: VecDeque<Sample>,
    outlasts_restart: bool,
}

impl Trend {
    /// Continues what [`Self::save`] has returned. Begins anew if the text is damaged.
    pub fn resume(saved: &str) -> Self {
        let sample = |word: &str| {
            let (second, used) = word.split_once(':')?;
            Some(Sample { used: used.parse().ok()?, second: second.parse().ok()? })
        };
        if !saved.ends_with(';') {
            return Self::default();
        }
        let samples: Option<_> = saved.split_terminator(';').take(SAMPLES).map(sample).collect();
        Self { samples: samples.unwrap_or_default(), ..Self::default() }
    }

    /// Counts the change since the last saved sample too. Call this for a quantity that a restart does not affect.
    pub fn count_changes_across_restart(&mut self) {
        self.outlasts_restart = true;
    }

    /// Returns the samples as one line, which changes once an hour.
    pub fn save(&self) -> String {
        self.samples.iter().map(|Sample { used, second }| format!("{second}:{used};")).collect()
    }

    /// Call this every few minutes. It ignores the first hour, in which a program fills its caches.
    pub fn note(&mut self, used: u64, now: Instant) {
        let second = now.saturating_duration_since(*self.start.get_or_insert(now)).as_secs().cast_signed();
        let used = i64::try_from(used).unwrap_or(i64::MAX);
        if second / HOUR <= self.hour.unwrap_or(0) {
            return;
        }
        let is_first = self.hour.replace(second / HOUR).is_none();
        if is_first && let Some(last) = self.samples.pop_back() {
            for saved in &mut self.samples {
                if !self.outlasts_restart {
                    saved.used = saved.used.saturating_sub(last.used).saturating_add(used);
                }
                saved.second = saved.second.saturating_sub(last.second).saturating_add(second);
            }
        }
        if self.samples.len() == SAMPLES {
            self.samples.pop_front();
        }
        self.samples.push_back(Sample { used, second });
    }

    /// Negative if the quantity shrinks. `None` for the first 27 hours.
    pub fn per_day(&self) -> Option<i64> {
        if self.samples.len() < SAMPLES {
            return None;
        }
        let [old, new] = [0, SAMPLES - 3].map(|first| {
            let mut three = [0, 1, 2].map(|offset| self.samples[first + offset]);
            three.sort_unstable();
            three[1]
        });
        let grown = i128::from(new.used) - i128::from(old.used);
        let seconds = i128::from(new.second) - i128::from(old.second);
        (grown * i128::from(24 * HOUR)).checked_div(seconds)?.try_into().ok()
    }
}

/// Ordered by `used`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Sample {
    used: i64,
    /// Counted from the start, so it is negative for samples of an earlier process.
    second: i64,
}

const HOUR: i64 = 3600;
/// The first three are a day older than the last three.
const SAMPLES: usize = 24 + 3;

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    /// Notes `used(hour)` every ten minutes, and skips the hours in which that is `None`.
    fn per_day(hours: u64, used: impl Fn(u64) -> Option<u64>) -> Option<i64> {
        let start = Instant::now();
        let mut trend = Trend::default();
        for second in (0..=hours * 3600).step_by(600) {
            if let Some(used) = used(second / 3600) {
                trend.note(used, start + Duration::from_secs(second));
            }
        }
        trend.per_day()
    }

    #[test]
    fn a_trend_needs_more_than_a_day() {
        assert_eq!(per_day(26, |hour| Some(10 * hour)), None);
        assert_eq!(per_day(27, |hour| Some(10 * hour)), Some(240));
        assert_eq!(per_day(27, |hour| Some(1000 - hour)), Some(-24));
    }

    #[test]
    fn a_trend_ignores_a_warm_up_a_peak_and_a_daily_cycle() {
        for hours in 27..80 {
            assert_eq!(per_day(hours, |hour| Some(400 * hour.min(2))), Some(0), "warm-up, at {hours}");
            assert_eq!(per_day(hours, |hour| Some(if hour == 30 { 1400 } else { 900 })), Some(0), "peak, at {hours}");
            assert_eq!(per_day(hours, |hour| Some(hour % 24)), Some(0), "cycle, at {hours}");
        }
    }

    #[test]
    fn a_trend_follows_the_last_day_and_counts_a_nightly_batch() {
        assert_eq!(per_day(100, |hour| Some(1000 * hour.min(70) + hour)), Some(24));
        assert_eq!(per_day(60, |hour| Some(hour / 24 * 500)), Some(500));
    }

    #[test]
    fn a_trend_allows_for_hours_without_a_sample() {
        assert_eq!(per_day(60, |hour| (!(20..50).contains(&hour)).then_some(10 * hour)), Some(240));
    }

    #[test]
    fn a_trend_outlives_restarts_that_free_memory() {
        let start = Instant::now();
        let mut trend = Trend::default();
        for process in 0..9 {
            trend = Trend::resume(&trend.save());
            for hour in 0..=10 {
                trend.note(5000 + 10 * hour, start + Duration::from_secs(hour * 3600));
                assert!(process < 3 || trend.per_day() == Some(240), "{trend:?}");
            }
        }
        let saved = trend.save();
        for damaged in [&saved[..saved.len() - 2], &saved.replacen(':', "?", 1), &"1:1;".repeat(99)] {
            assert_eq!(Trend::resume(damaged).per_day(), None);
        }
    }
}
