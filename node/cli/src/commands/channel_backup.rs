//! `holdfast channel-backup`.

use std::{
    io,
    path::{Path, PathBuf},
};

use holdfast_ops::exit::Exit;
use holdfast_proto::{
    durable,
    node::{Word, timestamp, unix_ms, v1},
};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::{
    cluster::{Call, Client, Cluster, pages},
    failure::Failure,
    output::Output,
    shown::{self, table},
};

#[derive(Debug, clap::Subcommand)]
pub enum Command {
    /// Print the backup as JSON, or write it to a file; it contains no secrets
    Export {
        /// File to write; it is replaced atomically
        #[arg(long, value_name = "FILE")]
        out: Option<PathBuf>,
    },
    /// Recover the funds of channels that the database has lost
    ///
    /// The node asks the peers of these channels to close them, and sweeps its share to the wallet. Channels that the
    /// database knows are left alone. Safe to repeat.
    Recover {
        /// The file that `channel-backup export` wrote
        file: PathBuf,
        /// First block to search, no later than the one that opened the oldest channel [default: all blocks]
        #[arg(long, value_name = "HEIGHT", default_value_t = 0, hide_default_value = true)]
        from_height: i32,
    },
    /// Show the progress of each recovery
    Status,
}

/// How many channels to send in one call.
const AT_ONCE: usize = 1000;

impl Command {
    pub async fn run(self, cluster: &Cluster) -> Result<Output, Failure> {
        match self {
            Self::Export { out } => {
                let call = async |mut c: Client| c.export_channel_backup(v1::ExportChannelBackupRequest {}).await;
                let backup = File::of(cluster.on_any(call).await?);
                let count = backup.channels.len();
                let json = json!(backup);
                let text = format!("{json:#}");
                let Some(path) = out else { return Ok(Output::ok(json, text)) };
                durable::replace(&path, format!("{text}\n").as_bytes(), 0o666)
                    .map_err(|error| Failure::new(Exit::Io, format!("{}: {error}", path.display())))?;
                let text = format!("wrote {count} channel{} to {}", if count == 1 { "" } else { "s" }, path.display());
                Ok(Output::ok(json!({ "file": path, "channels": count }), text))
            }
            Self::Recover { file, from_height } => {
                let answers = recover(cluster, &read(&file)?, from_height).await?;
                let refused = answers.iter().any(|channel| channel.state() == v1::ChannelRecoveryState::Refused);
                let mut output = recoveries(&answers);
                output.text += "\n`holdfast channel-backup status` shows the progress";
                output.exit = if refused { Exit::Data } else { Exit::Ok };
                Ok(output)
            }
            Self::Status => Ok(recoveries(&status(cluster).await?)),
        }
    }
}

pub async fn recover(
    cluster: &Cluster,
    backup: &v1::ChannelBackup,
    from_height: i32,
) -> Result<Vec<v1::ChannelRecovery>, Failure> {
    let mut answers = Vec::with_capacity(backup.channels.len());
    for some in backup.channels.chunks(AT_ONCE) {
        let (node_id, network, channels) = (backup.node_id.clone(), backup.network, some.to_vec());
        let request = v1::RecoverChannelsRequest { node_id, network, channels, from_height };
        let call = async |mut c: Client| c.recover_channels(request.clone()).await;
        answers.extend(cluster.on_leader(Call::Patient(None), call).await?.channels);
    }
    Ok(answers)
}

pub async fn status(cluster: &Cluster) -> Result<Vec<v1::ChannelRecovery>, Failure> {
    let page = async |page_token: String| {
        let request = v1::ListChannelRecoveriesRequest { page_token, ..Default::default() };
        let call = async |mut c: Client| c.list_channel_recoveries(request.clone()).await;
        let list = cluster.on_leader(Call::Quick(None), call).await?;
        Ok((list.channels, list.next_page_token))
    };
    pages(page).await
}

pub fn read(file: &Path) -> Result<v1::ChannelBackup, Failure> {
    let File { node_id, network, channels, .. } = File::read(file)?;
    let network = v1::Network::from_word(&network).unwrap_or_default().into();
    Ok(v1::ChannelBackup { node_id, network, channels: channels.into_iter().map(Into::into).collect() })
}

/// The node of a backup file, and what a recovery needs of each channel.
pub fn contents(file: &Path) -> Result<(String, Vec<[String; 4]>), Failure> {
    let File { node_id, channels, .. } = File::read(file)?;
    let names = channels
        .into_iter()
        .map(|it| [it.channel_id, it.counterparty, it.funding_outpoint, it.channel_keys_id.unwrap_or_default()]);
    Ok((node_id, names.collect()))
}

fn recoveries(channels: &[v1::ChannelRecovery]) -> Output {
    let channels: Vec<Value> = shown::all(channels);
    let text = table(&channels, &["channel_id", "state", "recovered_sat", "detail"], "no recoveries");
    Output::ok(json!({ "channels": channels }), text)
}

/// The backup file. Fields that a later version added are ignored.
#[derive(Debug, Deserialize, Serialize)]
struct File {
    version: u64,
    node_id: String,
    network: String,
    channels: Vec<Entry>,
}

#[derive(Debug, Deserialize, Serialize)]
struct Entry {
    channel_id: String,
    counterparty: String,
    addresses: Vec<String>,
    funding_outpoint: String,
    capacity_sat: i64,
    channel_type: String,
    channel_keys_id: Option<String>,
    #[serde(default)]
    written_ms: u64,
    returned_by: Option<String>,
}

impl File {
    const VERSION: u64 = 1;

    fn of(backup: v1::ChannelBackup) -> Self {
        let network = backup.network().word();
        let channels = backup.channels.into_iter().map(Entry::from).collect();
        Self { version: Self::VERSION, node_id: backup.node_id, network, channels }
    }

    fn read(file: &Path) -> Result<Self, Failure> {
        let name = file.display();
        let text = holdfast_input::file::text(file, holdfast_input::file::CHANNEL_BACKUP).map_err(|error| {
            let exit = if error.kind() == io::ErrorKind::InvalidData { Exit::Data } else { Exit::NoInput };
            Failure::new(exit, format!("cannot read {name}: {error}"))
        })?;
        let wrong = |why: String| Failure::new(Exit::Data, format!("{name} is not a channel backup: {why}"));
        let backup: Self = serde_json::from_str(&text).map_err(|error| wrong(error.to_string()))?;
        match backup.version {
            Self::VERSION => Ok(backup),
            other => Err(wrong(format!("it has version {other}, but this program reads version {}", Self::VERSION))),
        }
    }
}

impl From<v1::ChannelBackupEntry> for Entry {
    fn from(entry: v1::ChannelBackupEntry) -> Self {
        let some = |text: String| Some(text).filter(|text| !text.is_empty());
        Self {
            channel_type: entry.channel_type().word(),
            written_ms: entry.write_time.as_ref().map_or(0, unix_ms),
            channel_id: entry.channel_id,
            counterparty: entry.counterparty,
            addresses: entry.addresses,
            funding_outpoint: entry.funding_outpoint,
            capacity_sat: entry.capacity_sat,
            channel_keys_id: some(entry.channel_keys_id),
            returned_by: some(entry.returned_by),
        }
    }
}

impl From<Entry> for v1::ChannelBackupEntry {
    fn from(entry: Entry) -> Self {
        Self {
            channel_type: v1::ChannelType::from_word(&entry.channel_type).unwrap_or_default().into(),
            write_time: Some(timestamp(entry.written_ms)),
            channel_id: entry.channel_id,
            counterparty: entry.counterparty,
            addresses: entry.addresses,
            funding_outpoint: entry.funding_outpoint,
            capacity_sat: entry.capacity_sat,
            channel_keys_id: entry.channel_keys_id.unwrap_or_default(),
            returned_by: entry.returned_by.unwrap_or_default(),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn an_invalid_backup_is_reported_with_its_file_and_the_reason() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("channels.json");
        assert_eq!(File::read(&file).unwrap_err().exit, Exit::NoInput);
        let entry = r#"{"channel_id":"cd","counterparty":"02","addresses":[],"funding_outpoint":"x","capacity_sat":5,
            "channel_type":"anchors","channel_keys_id":null,"written_ms":1,"later":true}"#;
        let whole = format!(r#"{{"version":1,"node_id":"03","network":"regtest","channels":[{entry}]}}"#);
        for (text, says) in [
            ("", "EOF"),
            ("[]", "invalid"),
            ("{}", "version"),
            (&whole.replace("\"version\":1", "\"version\":2"), "version 2"),
            (&whole.replace("capacity_sat\":5", "capacity_sat\":\"5\""), "expected i64"),
        ] {
            fs::write(&file, text).unwrap();
            let failure = File::read(&file).unwrap_err();
            assert_eq!(failure.exit, Exit::Data, "{text}");
            assert!(failure.message.contains("channels.json") && failure.message.contains(says), "{text}: {failure}");
        }
        fs::write(&file, whole).unwrap();
        let entry: v1::ChannelBackupEntry = File::read(&file).unwrap().channels.remove(0).into();
        assert_eq!((entry.channel_keys_id.as_str(), entry.capacity_sat), ("", 5));
        assert_eq!(entry.channel_type(), v1::ChannelType::Anchors);
        assert_eq!(v1::ChannelBackupEntry::from(Entry::from(entry.clone())), entry);
    }
}
