//! The process of one rehearsal.
//!
//! It reads its standby's configuration, and then one snapshot on a session that cannot write. That session has ended before
//! LDK sees the first byte. The process has no term, and connects to no signer, bitcoind or peer.

use std::{error::Error, fs, io, panic, path::Path, process, thread};

use bitcoin::secp256k1::PublicKey;
use holdfast_config::NodeConfig;
use holdfast_ops::{exit::Exit, service};
use holdfast_store::postgres::read_whole;
use tokio::runtime;

use super::Outcome;
use crate::replica::crash::describe_panic;

/// Rehearses a takeover, and tells the outcome on standard output and with the exit code.
pub fn run(config: &Path) -> Exit {
    rehearse(config).unwrap_or_else(|error| Outcome::Unknown(error.to_string())).report(io::stdout())
}

fn rehearse(config: &Path) -> Result<Outcome, Box<dyn Error>> {
    // If memory runs out, the kernel should kill this process first. A sandbox may forbid the wish.
    let _ = fs::write("/proc/self/oom_score_adj", "1000");
    service::harden()?;
    thread::Builder::new().name("standby".into()).spawn(exit_with_standby)?;
    let config = NodeConfig::load(config)?;
    let runtime = runtime::Builder::new_current_thread().enable_all().build()?;
    let (node_id, stored) = runtime.block_on(read_whole(&config.postgres))?;
    drop(runtime);
    let node_id = PublicKey::from_slice(&node_id)?;
    let stored = match stored {
        Ok(stored) => stored,
        Err(damage) => return Ok(Outcome::Failed(damage.to_string())),
    };

    panic::set_hook(Box::new(|info| {
        let why = format!("loading the channels has ended in {}", describe_panic(info));
        process::exit(Outcome::Failed(why).report(io::stdout()) as i32);
    }));
    Ok(match holdfast_leader::start::rehearse(stored, node_id, config.network, &config.channels) {
        Ok(()) => Outcome::Passed,
        Err(error) => Outcome::Failed(error.to_string()),
    })
}

/// The standby writes nothing to this process, and keeps the pipe open for as long as it lives.
fn exit_with_standby() {
    let _ = io::copy(&mut io::stdin(), &mut io::sink());
    process::exit(Exit::Unavailable as i32);
}
