//! A token bucket. The caller passes the current time.

use std::time::{Duration, Instant};

/// A bucket of `at_once` tokens that refills evenly in the time `within`.
#[derive(Clone, Copy, Debug)]
pub struct Rate {
    pub at_once: u32,
    pub within: Duration,
}

impl Rate {
    pub const fn per_second(at_once: u32) -> Self {
        Self { at_once, within: Duration::from_secs(1) }
    }
}

/// The remaining tokens.
#[derive(Debug)]
pub struct Bucket {
    tokens: f64,
    at: Instant,
}

impl Bucket {
    pub fn full(rate: Rate, now: Instant) -> Self {
        Self { tokens: rate.at_once.into(), at: now }
    }

    pub fn is_full(&mut self, rate: Rate, now: Instant) -> bool {
        self.fill(rate, now);
        self.tokens >= rate.at_once.into()
    }

    pub fn has(&mut self, rate: Rate, now: Instant) -> bool {
        self.fill(rate, now);
        self.tokens >= 1.0
    }

    /// Takes a token. Returns false if none is left.
    pub fn take(&mut self, rate: Rate, now: Instant) -> bool {
        let is_there = self.has(rate, now);
        if is_there {
            self.tokens -= 1.0;
        }
        is_there
    }

    /// Takes tokens, even if that overdraws the bucket. Returns the time until the debt is repaid.
    pub fn borrow(&mut self, tokens: usize, rate: Rate, now: Instant) -> Duration {
        self.fill(rate, now);
        self.tokens -= tokens as f64;
        rate.within.mul_f64(self.tokens.min(0.0).abs() / f64::from(rate.at_once.max(1)))
    }

    fn fill(&mut self, Rate { at_once, within }: Rate, now: Instant) {
        let passed = now.saturating_duration_since(self.at).as_secs_f64() / within.as_secs_f64();
        self.tokens = (self.tokens + f64::from(at_once) * passed).min(at_once.into());
        self.at = self.at.max(now);
    }
}
