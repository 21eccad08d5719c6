//! The interfaces for operators and their programs: errors, events, metrics, the status page and the API's clients.

mod accountant;
mod bursts;
mod demo;
mod doctor;
mod drill;
mod errors;
mod events;
mod groups;
mod health;
mod init;
mod ledger;
mod monitoring;
mod pages;
mod python_client;
mod rebalance;
mod standard;
mod tutorial;
mod vault;

use std::process::Output;

use anyhow::{Result, anyhow};
use holdfast_local::wait::unanswered;
use serde_json::Value;

/// Parses what `holdfast --json doctor` or `drill` has printed. They print nothing while no replica answers.
pub fn report(output: &Output) -> Result<Value> {
    const TRY_AGAIN: [i32; 2] = [69, 75];
    serde_json::from_slice(&output.stdout).map_err(|_| {
        let error = anyhow!("no report: {output:?}");
        if output.status.code().is_some_and(|code| TRY_AGAIN.contains(&code)) { unanswered(error) } else { error }
    })
}
