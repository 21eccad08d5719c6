//! `holdfast sealed`: checks and operates a sealed signer.
//!
//! - [`machine`]: the attested connection, which every command but `approve` begins with; [`tasks`]: what needs the quorum.

mod machine;
mod tasks;

use std::{
    io::{self, Read},
    path::{Path, PathBuf},
    time::Duration,
};

use holdfast_input::file;
use holdfast_ops::exit::Exit;
use holdfast_proto::pki;
use holdfast_sealed::v1::{self, show_request::What};
use serde_json::json;
use zeroize::Zeroizing;

use self::machine::Target;
use crate::{failure::Failure, output::Output, settings::Connection, shown::fields};

/// No share, task or file of keys is larger.
const LARGEST_FILE: usize = 64 << 10;

#[derive(Debug, clap::Subcommand)]
pub enum Command {
    /// Check with a fresh quote of its TPM that a machine runs the release that you expect
    #[command(after_help = "\
Example:
  holdfast sealed attest --at 10.0.0.21:9912 --machine 5d1e... --release image/release.json

docs/how-to/sealed-signer.md leads from the image to a running signer.")]
    Attest(Target),
    /// Issue the signer's certificate and install it, or renew it
    Certify {
        #[command(flatten)]
        target: Target,
        /// The CA's folder
        #[arg(long, value_name = "DIR")]
        dir: PathBuf,
        /// How many days the certificate is valid
        #[arg(long, default_value_t = 365, value_parser = clap::value_parser!(u32).range(1..))]
        days: u32,
        /// The signer's name. Keep it when you renew
        name: String,
    },
    /// Print the signer's journal, the pinned keys, the watchtower reserve's address or the log
    Show {
        #[command(flatten)]
        target: Target,
        /// What to print
        what: Shown,
        /// For the journal: only entries since a day (2026-01-31), a time, or a commit number
        #[arg(long, value_name = "WHEN", default_value = "0", hide_default_value = true)]
        since: String,
    },
    /// Write a task for the approvers into a file. It counts once, and until the machine restarts
    #[command(subcommand)]
    Request(tasks::Request),
    /// Read a task, and add your approval to its file
    Approve(tasks::Approve),
    /// Carry out a task that has its approvals
    Run(tasks::Run),
    /// Give a new machine one share of a backup, from standard input, for the task `restore`
    #[command(after_help = "\
Example:
  age --decrypt --identity key.txt backup-1a2b3c4d-carol.age | holdfast sealed give-share --at ...")]
    GiveShare(Target),
    /// Make a new machine a further signer, with the file from the task `add-signer`
    Join {
        #[command(flatten)]
        target: Target,
        /// The file of that task, with its approvals
        task: PathBuf,
        /// The encrypted keys
        file: PathBuf,
    },
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub enum Shown {
    /// Who asked for what, as JSON with one line for each entry
    Journal,
    /// Whether an entry of the journal was changed or removed
    JournalCheck,
    /// The node id and the wallet's descriptors
    Pins,
    /// The address for the watchtower reserve
    ReserveAddress,
    /// The signer's last log lines
    Log,
}

impl Command {
    /// With `prints`, a command's lines are printed as they come.
    pub async fn run(self, connection: Connection, prints: bool) -> Result<Output, Failure> {
        match self {
            Self::Attest(target) => Ok(attested(&target, &target.attest(connection).await?.state)),
            Self::Certify { target, dir, days, name } => {
                let mut machine = target.attest(connection).await?;
                let lifetime = Duration::from_secs(u64::from(days) * 24 * 3600);
                let pem =
                    pki::certify_signer(&dir, &name, &machine.state.tls_key, lifetime).map_err(super::pki::failure)?;
                let set = machine.warden.set_certificate(v1::SetCertificateRequest { pem: pem.clone() }).await;
                set.map_err(|status| target.failure(&status))?;
                Ok(Output::ok(json!({ "certificate": pem }), format!("signer {name} has its certificate")))
            }
            Self::Show { target, what, since } => {
                let what = Some(match what {
                    Shown::Journal => What::JournalSince(since),
                    Shown::JournalCheck => What::JournalCheck(v1::Empty {}),
                    Shown::Pins => What::Pins(v1::Empty {}),
                    Shown::ReserveAddress => What::ReserveAddress(v1::Empty {}),
                    Shown::Log => What::Log(v1::Empty {}),
                });
                let outputs = target.attest(connection).await?.warden.show(v1::ShowRequest { what }).await;
                target.follow(outputs, Path::new("."), prints).await
            }
            Self::Request(request) => request.run(connection).await,
            Self::Approve(approve) => approve.run(connection),
            Self::Run(run) => run.run(connection, prints).await,
            Self::GiveShare(target) => give_share(&target, connection).await,
            Self::Join { target, task, file } => {
                let (task, keys) = (Some(tasks::load(&task)?), read(&file)?.as_bytes().to_vec());
                let outputs = target.attest(connection).await?.warden.join(v1::JoinRequest { keys, task }).await;
                target.follow(outputs, Path::new("."), prints).await
            }
        }
    }
}

fn attested(target: &Target, state: &v1::State) -> Output {
    let signer = match (state.node_id.is_empty(), state.has_seed) {
        (false, _) => "runs",
        (true, true) => {
            "does not run yet, so its node is not proved: it is starting, lacks a certificate, or see `holdfast sealed show log`"
        }
        (true, false) if state.is_new => "has no seed yet",
        (true, false) => "has no seed, and takes none: prepare its disk again",
    };
    let node_id = Some(&state.node_id).filter(|id| !id.is_empty());
    // Only the quorum can have put a seed on a new disk. An older one may be anybody's.
    let disk = if state.is_new { "new in this boot" } else { "from an earlier boot" };
    let json = json!({
        "machine": target.machine, "generation": state.generation, "disk": disk, "node_id": node_id, "signer": signer,
    });
    let text = fields(&json, &["machine", "generation", "disk", "signer", "node_id"]);
    Output::ok(json, format!("the machine runs the release\n{text}"))
}

async fn give_share(target: &Target, connection: Connection) -> Result<Output, Failure> {
    let mut share = Zeroizing::new(Vec::with_capacity(LARGEST_FILE));
    let read = io::stdin().take(LARGEST_FILE as u64).read_to_end(&mut share);
    read.map_err(|error| Failure::new(Exit::NoInput, format!("standard input: {error}")))?;
    let mut machine = target.attest(connection).await?;
    machine.must_be_empty()?;
    let given = machine.warden.give_share(v1::GiveShareRequest { share: share.to_vec() }).await;
    given.map_err(|status| target.failure(&status))?;
    Ok(Output::ok(json!({ "given": true }), "the machine keeps your share in memory until the restore"))
}

fn read(path: &Path) -> Result<Zeroizing<String>, Failure> {
    file::text(path, LARGEST_FILE).map_err(|error| Failure::new(Exit::NoInput, format!("{}: {error}", path.display())))
}
