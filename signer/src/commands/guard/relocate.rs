//! `holdfast-signer guard move`: moves the guard between the signer's disk and a database.

use std::{path::PathBuf, thread, time::Duration};

use holdfast_signer::{
    config::SignerConfig,
    guard::{GuardConfig, Located, Relocation, place},
    harden::confine,
};

use super::{
    super::{
        directory::Directory,
        failure::{Exit, Failure},
        keys, node_id, pair,
    },
    is_absent, name, open,
};

/// Stop all signers first. Signers can never use both stores at once. If the command is interrupted, neither may be
/// usable: repeat it.
#[derive(clap::Args)]
#[command(after_help = "\
Example, from the signer's disk to a database that several signers can share:
  holdfast-signer guard move --from signer.toml --to shared.toml

Both files are complete configurations, as for `run`. They differ in [guard], and may differ in data_dir.")]
pub struct Args {
    /// The current configuration
    #[arg(long, value_name = "FILE")]
    from: PathBuf,
    /// The new configuration
    #[arg(long, value_name = "FILE")]
    to: PathBuf,
}

/// How long to watch a database for commits. A signer of a busy node adds several in this time.
const WATCH: Duration = Duration::from_secs(2);

pub fn run(args: &Args) -> Result<(), Failure> {
    let (from, to) = pair::load(&args.from, &args.to)?;
    let (old, new) = (name(&from), name(&to));
    if old == new {
        return Err(Failure::new(Exit::Config, format!("both configurations have their guard in {old}")));
    }
    let node_id = node_id::read(&from.data_dir)?;
    // The folder must exist before the process can be allowed to write to it.
    let directory = Directory::make(&to.data_dir)?;
    let confined = confine(directory.may_go(from.allowed_with_keys()?.and(to.allowed_with_keys()?)))?;
    let keys = keys::prove(&from, &node_id)?;
    let source = open(&from, &keys.guard_key, &node_id)?;
    let target = match is_absent(&to) {
        true => place::create(&to.guard, &to.data_dir)?,
        false => open(&to, &keys.guard_key, &node_id)?,
    };
    confined.seal()?;
    let (located, relocated) = (Located { store: &*source, name: &old }, Located { store: &*target, name: &new });
    match Relocation::prepare(located, relocated, &keys.guard_key)? {
        None => println!("the guard was moved to {new} already"),
        Some(relocation) => {
            if source.is_shared() {
                thread::sleep(WATCH);
            }
            relocation.leave()?;
            let repeat = |e| Failure::from(e).and("no signer can run until you have repeated this command");
            let channels = relocation.arrive().map_err(repeat)?;
            println!("moved the guard, with {channels} channels, to {new}");
        }
    }
    directory.keep();
    eprint!("{}", next_steps(args, &to, &old));
    Ok(())
}

fn next_steps(args: &Args, to: &SignerConfig, old: &str) -> String {
    let to_file = args.to.display();
    let more = match to.guard {
        GuardConfig::Embedded => "run no other signer: this guard is for a single one",
        GuardConfig::Postgres(_) => "to add signers, run `holdfast-signer join` on each new host",
    };
    format!(
        "Next steps:\n  1. holdfast-signer check --config {to_file}, then start the signer with it\n  2. {more}\n\
         No signer uses {old} any more. It keeps its part of the journal.\n"
    )
}
