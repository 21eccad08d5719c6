//! Gateways, and the calls that the node has for their clients.

mod access;
mod budgets;
mod clients;
mod controls;
mod crowding;
mod examples;
mod figures;
mod grpc;
mod hijacked;
mod history;
mod inquiries;
pub mod keys;
mod lnd_fields;
mod long_lists;
mod moving_in;
mod node_calls;
mod odd_imports;
mod receipts;
mod restores;
mod routes;
mod schema;
mod scopes;
mod slips;
mod streams;
mod tools;
mod tracking;
mod webhooks;
mod whole_graph;
mod wrapped;

use std::{path::Path, process::Command};

use holdfast_softhsm_tests::secret;

const REPOSITORY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");

/// Runs a script that installs something once, and returns the folder that it prints.
fn installed(script: &str, name: &str) -> String {
    let output =
        Command::new(Path::new(REPOSITORY).join("deploy/local/scripts").join(script)).arg(name).output().unwrap();
    assert!(output.status.success(), "{script} {name}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap().trim().to_owned()
}
