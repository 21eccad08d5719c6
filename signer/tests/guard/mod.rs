//! Tests of the guard over every kind of store, with several signers and with faults.
//!
//! - [`asks`]: requests, and what the rules say about them; [`history`]: checks that one order explains all answers;
//! - [`shared`]: a store for several signers in memory, with faults on demand;
//! - [`suite`]: what every store must do; [`rollback`]: lost records; [`former`]: formats of earlier versions;
//! - [`crash`]: a signer that is killed while it writes; [`full`]: a full disk;
//! - [`random`]: many random requests at once; [`orders`]: every order of a few conflicting ones;
//! - [`processes`]: random requests to real processes over a real database, which are killed meanwhile.

mod asks;
mod crash;
mod former;
mod full;
mod history;
mod orders;
mod processes;
pub mod random;
mod rollback;
pub mod shared;
mod suite;

#[allow(dead_code)] // the rules' own tests use the rest
#[path = "../../rules/src/channel/tests/promises.rs"]
mod promises;

use holdfast_signer::rules;

use crate::guard_postgres::fresh;
