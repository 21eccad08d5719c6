//! Waits for a condition. If it does not come in time, the error says what was seen last.

use std::time::Duration;

use anyhow::{Result, anyhow};
use tokio::time::{Instant, sleep, timeout};

/// The result of one look at the condition.
#[derive(Debug)]
pub enum Probe<T> {
    Ready(T),
    /// Not yet. The text says what was seen instead.
    Waiting(String),
    /// It will never come. The text says why.
    Hopeless(String),
}

impl<T> Probe<T> {
    /// Ready with `value` if `condition` holds, otherwise waiting with the text of `seen`.
    pub fn when(condition: bool, value: T, seen: impl FnOnce() -> String) -> Self {
        if condition { Probe::Ready(value) } else { Probe::Waiting(seen()) }
    }

    pub fn map<U>(self, change: impl FnOnce(T) -> U) -> Probe<U> {
        match self {
            Probe::Ready(value) => Probe::Ready(change(value)),
            Probe::Waiting(seen) => Probe::Waiting(seen),
            Probe::Hopeless(why) => Probe::Hopeless(why),
        }
    }
}

/// Calls `probe` until it is ready, and returns its value. An error of the probe counts as "not yet", because tests
/// stop and start the parts that it asks.
pub async fn wait_for<T>(
    what: &str,
    deadline: Duration,
    mut probe: impl AsyncFnMut() -> Result<Probe<T>>,
) -> Result<T> {
    let began = Instant::now();
    let end = began + deadline;
    let mut seen = "nothing".to_owned();
    loop {
        match timeout(end.saturating_duration_since(Instant::now()), probe()).await {
            Ok(Ok(Probe::Ready(value))) => return Ok(value),
            Ok(Ok(Probe::Waiting(state))) => seen = state,
            Ok(Ok(Probe::Hopeless(why))) => return Err(anyhow!("stopped waiting for {what}: {why}")),
            Ok(Err(error)) => seen = format!("{error:#}"),
            // The probe itself hangs, so report what the one before it saw.
            Err(_) => return Err(late(what, deadline, &seen)),
        }
        if Instant::now() >= end {
            return Err(late(what, deadline, &seen));
        }
        // Each look costs the programs some work, so a long wait looks less often.
        sleep((began.elapsed() / 10).clamp(Duration::from_millis(20), Duration::from_millis(200))).await;
    }
}

fn late(what: &str, deadline: Duration, seen: &str) -> anyhow::Error {
    anyhow!("waited {deadline:?} for {what}; last seen: {seen}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_error_contains_what_was_seen_last() {
        let mut looks = 0;
        let error = wait_for::<()>("rain", Duration::from_millis(100), async || {
            looks += 1;
            Ok(Probe::Waiting(format!("clouds, look {looks}")))
        })
        .await
        .unwrap_err()
        .to_string();
        assert!(error.contains("for rain") && error.contains(&format!("clouds, look {looks}")), "{error}");
    }

    #[tokio::test]
    async fn a_probe_that_hangs_meets_the_deadline() {
        let error = wait_for::<()>("an answer", Duration::from_millis(50), async || std::future::pending().await).await;
        assert!(error.unwrap_err().to_string().contains("for an answer"));
    }
}
