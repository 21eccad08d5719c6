//! Tests of invoices, tokens and certificates that expire within seconds.

use std::time::{Duration, Instant};

use anyhow::Result;

use crate::PROMPT;

/// Calls `prepare` with a lifetime. It must create something with that lifetime, and put it to use before it expires.
///
/// No gate holds the clock. So if `prepare` fails after the lifetime has passed, the machine was too slow for it, and the
/// next call gets twice as long. An earlier failure is final, and so is one with a lifetime of [`PROMPT`]. Check what the
/// expiry causes only after this call.
pub async fn before_expiry<T>(mut prepare: impl AsyncFnMut(Duration) -> Result<T>) -> Result<T> {
    /// Expiries are rounded down to whole seconds.
    const ROUNDING: Duration = Duration::from_secs(1);
    let mut lifetime = Duration::from_secs(3);
    loop {
        let began = Instant::now();
        match prepare(lifetime).await {
            Err(error) if began.elapsed() + ROUNDING >= lifetime && lifetime < PROMPT => {
                println!("a lifetime of {lifetime:?} was too short: {error:#}");
                lifetime *= 2;
            }
            prepared => return prepared,
        }
    }
}
