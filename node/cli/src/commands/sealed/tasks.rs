//! A task's way: an operator requests it, approvers add their votes to its file, and the operator runs it.

use std::{
    fs,
    io::{self, IsTerminal},
    path::{Path, PathBuf},
};

use bitcoin::secp256k1::PublicKey;
use holdfast_net::HostPort;
use holdfast_ops::exit::Exit;
use holdfast_proto::{Message, rule::Rule};
use holdfast_sealed::v1::{self, task::What};
use serde_json::json;

use super::{
    machine::{Target, create, fingerprint, random},
    read,
};
use crate::{
    commands::policy::no_key,
    confirm::confirm,
    failure::Failure,
    output::Output,
    settings::{Connection, Settings},
};

#[derive(Clone, Debug, clap::Args)]
pub struct Draft {
    #[command(flatten)]
    target: Target,
    /// The new file for the task
    #[arg(long, value_name = "FILE")]
    out: PathBuf,
}

#[derive(Debug, clap::Subcommand)]
pub enum Request {
    /// Create a new node on a new machine
    Init(Draft),
    /// Give each holder a share of the seed, encrypted to their key
    Backup(Draft),
    /// Restore a node on a new machine, from the shares that its holders give
    Restore {
        #[command(flatten)]
        draft: Draft,
        /// The id that the node had
        node_id: PublicKey,
    },
    /// Encrypt the keys to a new machine that runs the same image
    AddSigner {
        #[command(flatten)]
        draft: Draft,
        /// The new machine's address
        #[arg(long, value_name = "HOST:PORT")]
        new_at: HostPort,
        /// The new machine's fingerprint
        #[arg(long, value_name = "FINGERPRINT", value_parser = fingerprint)]
        new_machine: String,
    },
    /// Close all channels, and claim your money without the replicas
    Rescue {
        #[command(flatten)]
        draft: Draft,
        /// Where the money goes: one of rules.destinations [default: the node's wallet]
        #[arg(long, value_name = "ADDRESS")]
        to: Option<String>,
        /// Search for closed channels from this block on
        #[arg(long, value_name = "HEIGHT")]
        from_block: Option<u32>,
    },
    /// Continue after the guard has lost records
    AcceptLoss(Draft),
    /// Replace the blocks that the signers know with those of their bitcoind
    ResetChain {
        #[command(flatten)]
        draft: Draft,
        /// Read all blocks from this one on
        #[arg(long, value_name = "HEIGHT")]
        from_block: Option<u32>,
    },
    /// Move the watchtower reserve to the node's wallet
    WithdrawReserve(Draft),
}

impl Request {
    fn draft(&self) -> &Draft {
        match self {
            Self::Init(draft) | Self::Backup(draft) | Self::AcceptLoss(draft) | Self::WithdrawReserve(draft) => draft,
            Self::Restore { draft, .. }
            | Self::AddSigner { draft, .. }
            | Self::Rescue { draft, .. }
            | Self::ResetChain { draft, .. } => draft,
        }
    }

    pub async fn run(self, connection: Connection) -> Result<Output, Failure> {
        let Draft { target, out } = self.draft().clone();
        let (machine, id, empty) = (target.attest(connection.clone()).await?, random()?, v1::Empty {});
        let what = match self {
            Self::Init(_) => machine.must_be_empty().map(|()| What::Init(empty))?,
            Self::Restore { node_id, .. } => machine.must_be_empty().map(|()| What::Restore(node_id.to_string()))?,
            Self::AddSigner { .. } if machine.state.node_id.is_empty() => {
                return Err(Failure::refused(
                    Rule::Sealed,
                    "this machine's signer does not run, so its node is not proved",
                )
                .hint("give it a certificate, or see `holdfast sealed show log`"));
            }
            Self::AddSigner { new_at, new_machine, .. } => {
                let new = Target { at: new_at, machine: new_machine, ..target.clone() };
                let new = new.attest_with(connection, &id).await?;
                new.must_be_empty().map(|()| What::AddSigner(new.attestation))?
            }
            Self::Backup(_) => What::Backup(empty),
            Self::Rescue { to, from_block, .. } => What::Rescue(v1::Rescue { to, from_block }),
            Self::AcceptLoss(_) => What::AcceptLoss(empty),
            Self::ResetChain { from_block, .. } => What::ResetChain(v1::ResetChain { from_block }),
            Self::WithdrawReserve(_) => What::WithdrawReserve(empty),
        };
        let task = v1::Task {
            id: id.to_vec(),
            challenge: machine.state.challenge,
            machine: target.machine,
            node_id: machine.state.node_id,
            what: Some(what),
        };
        let text = v1::RunRequest { task: task.encode_to_vec(), votes: vec![] }.to_text();
        create(&out, text.as_bytes()).map_err(|error| cannot_write(&out, &error))?;
        let next = format!("next, each approver runs: holdfast sealed approve {}", out.display());
        Ok(Output::ok(json!({ "file": out }), next))
    }
}

#[derive(Debug, clap::Args)]
pub struct Approve {
    /// The task's file
    file: PathBuf,
    /// For `add-signer`: the new machine's fingerprint, from its console and not from whoever asks you
    #[arg(long, value_name = "FINGERPRINT", value_parser = fingerprint)]
    new_machine: Option<String>,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
}

impl Approve {
    pub fn run(self, connection: Connection) -> Result<Output, Failure> {
        let mut request = load(&self.file)?;
        let (task, what) = request.parsed().map_err(|why| bad(&self.file, &why))?;
        let machine = fingerprint(&task.machine).map_err(|_| bad(&self.file, "the task names no machine"))?;
        if let What::AddSigner(new) = &what
            && self.new_machine != Some(new.fingerprint())
        {
            return Err(Failure::new(
                Exit::Usage,
                "this task gives the whole seed to a machine that you have not named",
            )
            .hint("pass --new-machine with the fingerprint that you have seen on that machine's console"));
        }
        let key = Settings::approval_key(connection)?.ok_or_else(no_key)?;
        let node =
            task.node_id.parse::<PublicKey>().map_or_else(|_| "no running node".into(), |id| format!("node {id}"));
        let text = format!("machine {machine}, with {node}, shall {}\n", what.describe());
        if !self.yes && io::stdin().is_terminal() {
            confirm(&format!("{text}Approve this?"))?;
        } else if !self.yes {
            return Err(Failure::new(Exit::Usage, format!("not confirmed:\n{text}")).hint("pass --yes to approve this"));
        }
        request.approve(&key).map_err(|why| Failure::new(Exit::Config, why))?;
        fs::write(&self.file, request.to_text()).map_err(|error| cannot_write(&self.file, &error))?;
        let approvals = request.voters().len();
        let json = json!({ "machine": machine, "node": node, "task": what.describe(), "approvals": approvals });
        Ok(Output::ok(json, format!("{text}approvals in {}: {approvals}", self.file.display())))
    }
}

#[derive(Debug, clap::Args)]
pub struct Run {
    #[command(flatten)]
    target: Target,
    /// The task's file
    file: PathBuf,
    /// The folder for the encrypted files of `backup` and `add-signer`
    #[arg(long, value_name = "DIR", default_value = ".")]
    out: PathBuf,
}

impl Run {
    pub async fn run(self, connection: Connection, prints: bool) -> Result<Output, Failure> {
        let request = load(&self.file)?;
        // A task counts once, so its files need their place before it begins.
        fs::create_dir_all(&self.out).map_err(|error| cannot_write(&self.out, &error))?;
        let outputs = self.target.attest(connection).await?.warden.run(request).await;
        self.target.follow(outputs, &self.out, prints).await
    }
}

pub fn load(file: &Path) -> Result<v1::RunRequest, Failure> {
    v1::RunRequest::from_text(&read(file)?).map_err(|why| bad(file, &why))
}

fn bad(file: &Path, why: &str) -> Failure {
    Failure::new(Exit::Data, format!("{}: {why}", file.display())).hint("`holdfast sealed request` writes such a file")
}

fn cannot_write(path: &Path, error: &io::Error) -> Failure {
    Failure::new(Exit::CannotCreate, format!("{}: {error}", path.display()))
}
