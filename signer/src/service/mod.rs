//! The signer's calls, and the server that receives them.
//!
//! [`table`] lists every call. Each follows the same [`sequence`]: parse, decide, make durable, sign, answer. To add one,
//! add it to `signer.proto` and to the table, and write its function in [`calls`].
//!
//! - [`signer`]: the state that all calls share; [`channels`], [`leader`], [`readiness`], [`metrics`], [`ratios`], [`setup`]: its
//!   parts;
//! - [`onchain`]: tells the rules who owns a transaction's inputs and outputs;
//! - [`server`]: the network; [`door`]: rejects unauthorised callers; [`threads`]: answers the others;
//! - [`self_test`]: keeps proving that custody and guard work; [`rehearsal`]: paces the dry runs;
//! - [`daily_check`]: the result of the one dry run that needs a process of its own;
//! - [`self_restart`]: ends the process if only a new one can mend a fault;
//! - [`alarms`]: warns operators of losses that no rule can prevent; [`growth`]: measures what fills up;
//! - [`precautions`]: reports what a new node lacks before it takes money;
//! - [`restored`]: learns from the peers whether the guard is an old copy;
//! - [`watch`]: with a bitcoind of its own, the signer [`follow`]s the chain and is its own watchtower.

mod alarms;
mod archiving;
mod calls;
mod channels;
mod daily_check;
mod door;
mod follow;
mod growth;
mod guard_servers;
mod leader;
mod method;
mod metrics;
mod onchain;
mod precautions;
mod ratios;
mod readiness;
mod rehearsal;
mod restored;
mod self_restart;
mod self_test;
mod sequence;
mod server;
mod setup;
mod signer;
mod table;
mod threads;
mod watch;

#[cfg(test)]
mod tests;

pub use self::{
    archiving::keep_archiving,
    daily_check::DailyCheck,
    precautions::follow_precautions,
    self_restart::SelfRestart,
    server::serve,
    signer::{SignerCore, StartError},
    watch::Watch,
};
