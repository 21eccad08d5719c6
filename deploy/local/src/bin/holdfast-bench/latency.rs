//! Times a call that is repeated, one after another.

use std::time::{Duration, Instant};

use anyhow::Result;
use serde::Serialize;

#[derive(Debug, Serialize)]
pub struct Latency {
    pub what: String,
    pub calls: usize,
    pub p50_ms: f64,
    pub p99_ms: f64,
}

pub async fn timed(what: &str, calls: usize, mut call: impl AsyncFnMut() -> Result<()>) -> Result<Latency> {
    // The first calls open connections and fill caches.
    for _ in 0..3 {
        call().await?;
    }
    let mut times = Vec::with_capacity(calls);
    for _ in 0..calls {
        let began = Instant::now();
        call().await?;
        times.push(began.elapsed());
    }
    times.sort();
    let (p50_ms, p99_ms) = (percentile(&times, 50), percentile(&times, 99));
    Ok(Latency { what: what.to_owned(), calls, p50_ms, p99_ms })
}

/// A percentile in milliseconds. `sorted` is in rising order.
pub fn percentile(sorted: &[Duration], percent: usize) -> f64 {
    sorted.get(sorted.len() * percent / 100).map_or(f64::NAN, |time| time.as_secs_f64() * 1000.0)
}

pub fn print(latencies: &[Latency]) {
    println!("\nAPI calls, one after another\n");
    println!("{:<36} {:>6} {:>9} {:>9}", "call", "calls", "p50 ms", "p99 ms");
    for Latency { what, calls, p50_ms, p99_ms } in latencies {
        println!("{what:<36} {calls:>6} {p50_ms:>9.1} {p99_ms:>9.1}");
    }
    println!();
}
