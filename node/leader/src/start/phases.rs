//! Measures the phases of a takeover.
//!
//! | phase | what the new leader does |
//! |---|---|
//! | `signer-term` | asks the signers for the newest term |
//! | `end-old-leader` | ends the old leader's sessions in Postgres |
//! | `raise-term` | raises the term in Postgres |
//! | `announce-and-load` | announces the term to a signer, and reads what its own copy of the node lacks |
//! | `tip` | finds the newest block |
//! | `read-monitors`, `wallet-and-graph`, `read-manager` | decodes the stored state: LDK's channel monitors, the wallet, the network graph, and LDK's channel manager |
//! | `ask-signer` | compares each channel with the signers' record of it |
//! | `sync` | catches up with the chain |
//! | `assemble`, `start` | finishes the channel updates that the old leader began, and admits peers |

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

/// How long each phase took.
#[derive(Debug)]
pub struct Phases {
    taken: BTreeMap<String, Duration>,
    since: Instant,
}

impl Default for Phases {
    fn default() -> Self {
        Self { taken: BTreeMap::new(), since: Instant::now() }
    }
}

impl Phases {
    /// Ends the phase that began with the last call.
    pub fn end(&mut self, name: &str) {
        let took = self.since.elapsed();
        tracing::info!(phase = name, took_us = u64::try_from(took.as_micros()).unwrap_or(u64::MAX), "takeover");
        self.taken.insert(name.to_owned(), took);
        self.since = Instant::now();
    }

    pub fn taken(&self) -> &BTreeMap<String, Duration> {
        &self.taken
    }
}
