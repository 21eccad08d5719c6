//! Runs commands against fake replicas, over real mutual TLS.

mod answers;
mod doctor;
mod drill;
mod events;
mod fundings;
mod input;
mod other_names;
mod pins;
mod recover;
mod repeats;
mod replicas;
mod requests;
mod setup;
mod terms;

use std::{fs, time::Duration};

use clap::Parser;
use holdfast_proto::{Message, error::Error, node::v1};

use crate::{
    testing::{Asked, Fake, Trust, address, listen, until},
    *,
};

const NODE: &str = "02eec7245d6b7d2ccb30380bfbe2a3648cd7a942653f5aa340edcea1f283686619";

async fn holdfast(line: &[&str]) -> Result<Output, Failure> {
    // The future is large, and a debug build would put a copy on the stack for each command of a test.
    Box::pin(run(Args::try_parse_from(std::iter::once("holdfast").chain(line.iter().copied())).unwrap())).await
}

/// Like [`holdfast`], as operator alice of `trust`, against `endpoints`. The timeout is enough for a busy machine.
async fn operate(trust: &Trust, endpoints: &[&str], line: &[&str]) -> Result<Output, Failure> {
    holdfast(&[&["--config", &trust.settings(endpoints), "--timeout", "30s"], line].concat()).await
}

/// Like [`operate`], for a command that fails only when its timeout is over.
async fn outwait(trust: &Trust, endpoints: &[&str], line: &[&str]) -> Failure {
    holdfast(&[&["--config", &trust.settings(endpoints), "--timeout", "1s"], line].concat()).await.unwrap_err()
}

/// Runs a command, and returns the request that it made.
async fn asks<Q: Message + Default>(line: &str, call: &str) -> Q {
    let (trust, fake) = (Trust::new(), Fake::leading());
    let asked = fake.asked.clone();
    let (endpoint, _stop) = trust.start(fake).await;
    let words: Vec<&str> = line.split_whitespace().collect();
    operate(&trust, &[&endpoint], &words).await.unwrap_or_else(|e| panic!("{line}: {e}"));
    let (name, request) = asked.take();
    assert_eq!(name, call, "{line}");
    request
}
