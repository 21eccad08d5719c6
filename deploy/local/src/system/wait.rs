//! Waits for a condition. If it does not come in time, the error says what was seen last.
//!
//! A probe can fail in two ways. Tests stop and start the parts that it asks, so a failure to ask is repeated. Any other
//! error is a broken promise, and ends the wait even if the next look would have passed.

use std::{fmt, io, time::Duration};

use anyhow::{Result, anyhow};
use holdfast_proto::error::Error;
use tokio::time::{Instant, error::Elapsed, sleep, timeout};
use tonic::Status;

use crate::operator::is_passing;

/// The result of one look at the condition.
#[derive(Debug)]
pub enum Probe<T> {
    Ready(T),
    /// Not yet. The text says what was seen instead.
    Waiting(String),
}

impl<T> Probe<T> {
    /// Ready with `value` if `condition` holds, otherwise waiting with the text of `seen`.
    pub fn when(condition: bool, value: T, seen: impl FnOnce() -> String) -> Self {
        Self::some(condition.then_some(value), seen)
    }

    /// Ready with `value` if there is one, otherwise waiting with the text of `seen`.
    pub fn some(value: Option<T>, seen: impl FnOnce() -> String) -> Self {
        value.map_or_else(|| Probe::Waiting(seen()), Probe::Ready)
    }

    pub fn map<U>(self, change: impl FnOnce(T) -> U) -> Probe<U> {
        match self {
            Probe::Ready(value) => Probe::Ready(change(value)),
            Probe::Waiting(seen) => Probe::Waiting(seen),
        }
    }
}

/// Calls `probe` until it is ready, and returns its value. Ends with the probe's first error, unless that
/// [is a failure to ask](is_unanswered).
pub async fn wait_for<T>(
    what: &str,
    deadline: Duration,
    mut probe: impl AsyncFnMut() -> Result<Probe<T>>,
) -> Result<T> {
    crate::delays::at(what).await;
    let began = Instant::now();
    let end = began + deadline;
    let mut seen = "nothing".to_owned();
    loop {
        match timeout(end.saturating_duration_since(Instant::now()), probe()).await {
            Ok(Ok(Probe::Ready(value))) => {
                crate::delays::at(what).await;
                return Ok(value);
            }
            Ok(Ok(Probe::Waiting(state))) => seen = state,
            Ok(Err(error)) if is_unanswered(&error) => seen = format!("{error:#}"),
            Ok(Err(error)) => return Err(error.context(format!("stopped waiting for {what}"))),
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
    unanswered(anyhow!("waited {deadline:?} for {what}; last seen: {seen}"))
}

/// A failure to ask, from a source whose own error type does not tell.
#[derive(Debug)]
pub struct Unanswered(String);

impl fmt::Display for Unanswered {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for Unanswered {}

/// Marks an error as a failure to ask, which [`wait_for`] repeats.
pub fn unanswered(error: impl Into<anyhow::Error>) -> anyhow::Error {
    Unanswered(format!("{:#}", error.into())).into()
}

/// Whether a part has not answered, or has said that it cannot answer now. Decides by the types of the error's causes.
pub fn is_unanswered(error: &anyhow::Error) -> bool {
    error.chain().any(|cause| {
        cause.is::<Unanswered>()
            || cause.is::<Elapsed>()
            || cause.is::<hyper::Error>()
            || cause.is::<tonic::transport::Error>()
            || cause.downcast_ref::<Status>().is_some_and(is_passing)
            || matches!(cause.downcast_ref(), Some(Error::Unavailable { .. } | Error::StaleTerm { .. }))
            || cause.downcast_ref().is_some_and(is_lost_connection)
            || cause.downcast_ref().is_some_and(is_lost_session)
    })
}

fn is_lost_connection(error: &io::Error) -> bool {
    use io::ErrorKind::*;
    let is_unreachable = matches!(error.kind(), ConnectionRefused | HostUnreachable | NetworkUnreachable);
    let is_cut =
        matches!(error.kind(), ConnectionReset | ConnectionAborted | NotConnected | BrokenPipe | UnexpectedEof);
    is_unreachable || is_cut || matches!(error.kind(), TimedOut | WouldBlock)
}

/// Postgres' codes begin with 08 for a failed connection, and with 57P for a server that starts or stops.
fn is_lost_session(error: &tokio_postgres::Error) -> bool {
    let code = error.code().map_or("", |state| state.code());
    error.is_closed() || code.starts_with("08") || code.starts_with("57P")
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

    /// Waits with a probe that fails once, and would pass at its second look.
    async fn after_one(error: anyhow::Error) -> Result<()> {
        let mut error = Some(error.context("asking"));
        wait_for("equal books", Duration::from_secs(60), async || error.take().map_or(Ok(Probe::Ready(())), Err)).await
    }

    #[tokio::test]
    async fn a_broken_promise_ends_the_wait_even_if_it_passes() {
        let broken: [anyhow::Error; 5] = [
            anyhow!("the ledger differs: connection refused"),
            Error::refused("order", "has expired").into(),
            Status::not_found("no such payment").into(),
            Status::internal("a bug").into(),
            io::Error::from(io::ErrorKind::NotFound).into(),
        ];
        for error in broken {
            let cause = error.to_string();
            let ended = after_one(error).await.unwrap_err();
            assert_eq!(format!("{ended:#}"), format!("stopped waiting for equal books: asking: {cause}"));
            assert!(after_one(ended).await.is_err(), "an outer wait must end too: {cause}");
        }
    }

    #[tokio::test]
    async fn a_failure_to_ask_is_repeated() {
        let silent: [anyhow::Error; 5] = [
            unanswered(anyhow!("it is starting")),
            Error::unavailable("no replica leads").into(),
            Status::unavailable("no connection").into(),
            io::Error::from(io::ErrorKind::ConnectionRefused).into(),
            late("a leader", Duration::ZERO, "none"),
        ];
        for error in silent {
            after_one(error).await.unwrap();
        }
    }

    #[tokio::test]
    async fn a_probe_that_hangs_meets_the_deadline() {
        let error = wait_for::<()>("an answer", Duration::from_millis(50), async || std::future::pending().await).await;
        assert!(error.unwrap_err().to_string().contains("for an answer"));
    }
}
