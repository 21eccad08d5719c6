//! `holdfast recover`: looks at what is left after a loss, says what will come back, and does the node's part.
//!
//! Two steps stay with the operator, and the command names them: those on a signer's machine, and accepting a lost
//! database, which needs a look at their own books.

use std::{
    collections::{BTreeMap, HashSet},
    path::PathBuf,
    time::Duration,
};

use holdfast_ops::exit::Exit;
use holdfast_proto::node::v1::{self, ChannelRecoveryState as State};
use serde_json::{Value, json};
use tokio::time::sleep;

use crate::{
    cluster::{Call, Client, Cluster, pages},
    commands::{channel_backup, wallet},
    confirm,
    failure::Failure,
    output::Output,
    shown::{self, printable},
    values::PeerAddress,
};

#[derive(Debug, clap::Args)]
pub struct Recover {
    /// The file that `channel-backup export` wrote, however old
    #[arg(long, value_name = "FILE")]
    channel_backup: Option<PathBuf>,
    /// A peer that you had a channel with, and that may keep a list of all channels. Can be repeated
    #[arg(long = "peer", value_name = "ID@HOST:PORT")]
    peers: Vec<PeerAddress>,
    /// A block from before the node's first deposit or channel, to shorten the search [default: 900000 on bitcoin, else
    /// 0]
    #[arg(long, value_name = "HEIGHT", value_parser = clap::value_parser!(i32).range(0..))]
    from_height: Option<i32>,
    /// Only show what is left to do, and the progress
    #[arg(long, conflicts_with = "yes")]
    dry_run: bool,
    /// Do not ask for confirmation
    #[arg(short, long)]
    yes: bool,
}

/// This block of the main network is older than Holdfast.
const BEFORE_ANY_WALLET: i32 = 900_000;
/// A peer that keeps our list returns it right after it has connected.
const RETURNING: [Duration; 20] = [Duration::from_millis(250); 20];

const LOST_SETTINGS: &str = "those that the database has lost are back at their defaults, so the node may forward \
    payments, and accept nodes that you had blocked. If you had run `holdfast forward disable`, `holdfast peer block` or \
    `holdfast front cut`, repeat them now";

impl Recover {
    pub async fn run(self, cluster: &Cluster) -> Result<Output, Failure> {
        let file = self.channel_backup.as_deref().map(channel_backup::read).transpose()?;
        let info = working_leader(cluster).await?;
        let mut survey = Survey::of(cluster, &info, file.as_ref()).await?;
        let earliest = if info.network() == v1::Network::Bitcoin { BEFORE_ANY_WALLET } else { 0 };
        let from_height = self.from_height.unwrap_or(earliest);
        let rescans = survey.shows_loss() || !self.peers.is_empty() || self.from_height.is_some();

        let mut plan: Vec<_> = self.peers.iter().map(|peer| format!("ask {} for its list", peer.node_id.0)).collect();
        if survey.lost().next().is_some() || !plan.is_empty() {
            plan.push("ask the peers to close the channels that the database lacks, and sweep your balances".into());
        }
        plan.extend(rescans.then(|| format!("search the blocks from {from_height} for the wallet's UTXOs")));
        let planned = survey.output("planned", &plan);
        if self.dry_run || plan.is_empty() {
            return Ok(planned);
        }
        if !self.yes {
            if !confirm::has_reader(cluster) {
                let failure =
                    Failure::new(Exit::Usage, "there is no terminal to confirm the recovery; nothing was done");
                return Err(failure.hint("--dry-run shows the plan, and --yes carries it out"));
            }
            confirm::confirm(&format!("{}If a newer copy of the database exists, put it back instead.", planned.text))?;
        }

        let mut done = Vec::new();
        for peer in &self.peers {
            done.push(fetch_list(cluster, peer).await?);
            survey = Survey::of(cluster, &info, file.as_ref()).await?;
        }
        let mut skipped = Vec::new();
        for list in &survey.lists {
            let answers = channel_backup::recover(cluster, list, from_height).await?;
            skipped.extend(answers.into_iter().filter(|answer| answer.state() == State::Refused));
        }
        done.extend(skipped.iter().map(|entry| format!("skipped the entry of channel {}", entry.channel_id)));
        if rescans {
            done.extend(wallet::rescan(cluster, from_height).await?.text.lines().next().map(str::to_owned));
        }
        let survey = Survey { skipped, ..Survey::of(cluster, &info, file.as_ref()).await? };
        Ok(survey.output("done", &done))
    }
}

/// Fails with the step that brings back a leader who can sign.
async fn working_leader(cluster: &Cluster) -> Result<v1::GetInfoResponse, Failure> {
    const SIGNER: &str =
        "if a signer has lost its disk, PKCS#11 token or guard, run `holdfast-signer recover` on its machine";
    const DATABASE: &str = "if the database is lost, give the replicas its newest copy, or else a new, empty one";
    let info = cluster.on_leader(Call::Quick(None), async |mut c| c.get_info(v1::GetInfoRequest {}).await).await;
    let mut findings = Vec::new();
    for seen in cluster.look(true).await?.iter().rev() {
        if let Ok(answer) = cluster.diagnose(seen).await {
            findings = answer.findings;
            break;
        }
    }
    findings.retain(|found| found.severity() == v1::FindingSeverity::Outage);
    let signers_down = findings.iter().filter(|found| found.check == "signer-down").count();
    let (mut failure, hint) = match info {
        Ok(info) if signers_down < info.signers.len().max(1) => return Ok(info),
        Ok(_) => (Failure::new(Exit::Unavailable, "no signer works"), SIGNER.to_owned()),
        Err(failure) if !matches!(failure.exit, Exit::Unavailable | Exit::TryAgain) => return Err(failure),
        Err(failure) => (failure, format!("{SIGNER}; {DATABASE}")),
    };
    for found in findings {
        failure.message += &printable(&format!("; {}: {}", found.subject, found.finding));
    }
    Err(failure.hint(format!("{hint}. Start all parts, and repeat this command: docs/how-to/recover.md")))
}

/// Connects to a peer, and says whether it has returned a list. A peer that is gone must not stop the recovery.
async fn fetch_list(cluster: &Cluster, peer: &PeerAddress) -> Result<String, Failure> {
    let id = &peer.node_id.0;
    let request = v1::ConnectPeerRequest { node_id: id.clone(), address: peer.address.to_string() };
    let connect = async |mut c: Client| c.connect_peer(request.clone()).await;
    if let Err(failure) = cluster.on_leader(Call::Patient(None), connect).await {
        return Ok(format!("could not reach {id}: {}", failure.message));
    }
    for pause in RETURNING {
        if export(cluster).await?.channels.iter().any(|entry| entry.returned_by == *id) {
            return Ok(format!("{id} has returned a list"));
        }
        sleep(pause).await;
    }
    Ok(format!("{id} has named no further channel"))
}

async fn export(cluster: &Cluster) -> Result<v1::ChannelBackup, Failure> {
    let call = async |mut c: Client| c.export_channel_backup(v1::ExportChannelBackupRequest {}).await;
    cluster.on_leader(Call::Quick(None), call).await
}

async fn channels(cluster: &Cluster, closed: bool) -> Result<Vec<v1::Channel>, Failure> {
    let page = async |page_token: String| {
        let request = v1::ListChannelsRequest { page_token, closed, ..Default::default() };
        let call = async |mut c: Client| c.list_channels(request.clone()).await;
        let list = cluster.on_leader(Call::Quick(None), call).await?;
        Ok((list.channels, list.next_page_token))
    };
    pages(page).await
}

/// What is left.
struct Survey {
    /// Why the node is held, if it is.
    behind: Option<String>,
    /// The database has never had a channel, so it may replace a lost one.
    is_new: bool,
    open: Vec<v1::Channel>,
    recoveries: Vec<v1::ChannelRecovery>,
    /// The peers' list and the operator's, with only the channels that the node does nothing about yet.
    lists: Vec<v1::ChannelBackup>,
    /// The entries that the node has refused in this run.
    skipped: Vec<v1::ChannelRecovery>,
}

impl Survey {
    async fn of(
        cluster: &Cluster,
        info: &v1::GetInfoResponse,
        file: Option<&v1::ChannelBackup>,
    ) -> Result<Self, Failure> {
        let mut lists: Vec<_> = [export(cluster).await?].into_iter().chain(file.cloned()).collect();
        let (open, closed) = (channels(cluster, false).await?, channels(cluster, true).await?);
        let recoveries = channel_backup::status(cluster).await?;
        // A stranger's channel can have the id of a lost one, so the peer must match too.
        let ours: HashSet<_> = open.iter().chain(&closed).map(|it| (&it.channel_id, &it.counterparty)).collect();
        let is_new = ours.is_empty();
        // An earlier run may have begun its search too late.
        let followed = recoveries.iter().filter(|recovery| recovery.state() != State::NotFound);
        let mut known: HashSet<_> = followed.map(|recovery| recovery.channel_id.clone()).collect();
        for list in lists.iter_mut().rev() {
            list.channels.retain(|entry| {
                !ours.contains(&(&entry.channel_id, &entry.counterparty)) && known.insert(entry.channel_id.clone())
            });
        }
        let behind = Some(info.database_behind.clone()).filter(|why| !why.is_empty());
        Ok(Self { behind, is_new, open, recoveries, lists, skipped: Vec::new() })
    }

    fn lost(&self) -> impl Iterator<Item = &v1::ChannelBackupEntry> {
        self.lists.iter().flat_map(|list| &list.channels)
    }

    /// Whether the database may lack UTXOs. A new one can have a channel already, because any peer can open one.
    fn shows_loss(&self) -> bool {
        self.is_new || self.behind.is_some() || !self.recoveries.is_empty() || self.lost().next().is_some()
    }

    /// Each channel that does not simply continue.
    fn rows(&self) -> Vec<Value> {
        const LOST: &str = "your balance comes back once its peer has closed it";
        const NO_CAPACITY: &str = "the node skips an entry without a capacity: the channel was probably never funded";
        let mut rows = BTreeMap::new();
        let mut add = |of: Value, detail: &str| {
            let state = of["state"].as_str().unwrap_or("lost");
            let row = json!({
                "channel_id": of["channel_id"], "counterparty": of["counterparty"], "capacity_sat": of["capacity_sat"],
                "state": state, "recovered_sat": of["recovered_sat"], "detail": detail,
            });
            rows.insert(of["channel_id"].to_string(), row);
        };
        for channel in self.open.iter().filter(|channel| !channel.close_reason.is_empty()) {
            add(shown::json(channel), &channel.close_reason);
        }
        for entry in self.lost() {
            add(shown::json(entry), if entry.capacity_sat == 0 { NO_CAPACITY } else { LOST });
        }
        for recovery in self.recoveries.iter().chain(&self.skipped) {
            add(shown::json(recovery), &recovery.detail);
        }
        rows.into_values().collect()
    }

    /// The operator's steps: a command, and when to run it.
    fn next(&self) -> Vec<(&'static str, &'static str)> {
        let may_be_open = |recovery: &v1::ChannelRecovery| recovery.closing_txid.is_empty();
        let steps = [
            (
                self.behind.is_some(),
                "holdfast database accept-loss",
                "if you have no newer copy. Until then the node moves no money",
            ),
            (
                self.is_new || self.recoveries.iter().any(may_be_open),
                "holdfast-signer rescue",
                "if a peer does not close, a channel is in no list, or payments were in flight. It closes ALL channels that \
                 the guard has",
            ),
            (
                !self.shows_loss(),
                "holdfast wallet rescan HEIGHT",
                "if this database is a restored or a new one, to find the UTXOs that it lacks",
            ),
            (
                self.shows_loss(),
                "holdfast-signer rescue --keep-channels",
                "last, to find the UTXOs of channels that peers have closed and that are in no list. If your own node \
                 had force-closed such a channel, only a full rescue brings it back",
            ),
        ];
        steps.into_iter().filter(|(applies, ..)| *applies).map(|(_, command, when)| (command, when)).collect()
    }

    /// `stage` says whether the `actions` are planned or done.
    fn output(&self, stage: &str, actions: &[String]) -> Output {
        let database = match (&self.behind, self.is_new) {
            (Some(why), _) => why.as_str(),
            (None, true) => "it knows no channel",
            (None, false) => "it is not behind the signers",
        };
        let continuing = self.open.iter().filter(|channel| channel.close_reason.is_empty()).count();
        let (rows, next) = (self.rows(), self.next());
        let mut text = format!("database: {}\nchannels that continue: {continuing}\n", printable(database));
        text += &shown::table(&rows, &["channel_id", "capacity_sat", "state", "recovered_sat", "detail"], "");
        let settings = self.shows_loss().then_some(LOST_SETTINGS);
        if let Some(settings) = settings {
            text += &format!("settings: {settings}\n");
        }
        for action in actions {
            text += &format!("{stage}: {}\n", printable(action));
        }
        for (command, when) in &next {
            text += &format!("next: run `{command}` {when}\n");
        }
        let next: Vec<_> = next.iter().map(|(command, when)| json!({ "command": command, "when": when })).collect();
        let json = json!({
            "database": database, "continuing": continuing, "channels": rows, "settings": settings, stage: actions,
            "next": next,
        });
        Output::ok(json, text)
    }
}
