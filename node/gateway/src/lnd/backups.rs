//! The channel backup. Clients store LND's as opaque bytes, so ours takes its place.

use bitcoin::hashes::{Hash, sha256};
use holdfast_client::v1;
use prost::Message;
use tokio::time::sleep;
use tonic::Status;

use super::{
    convert::{channel_point, channel_point_text},
    proto::lnrpc::{self, restore_chan_backup_request::Backup},
};
use crate::{
    gateway::{Call, POLL},
    leader::ask,
    methods::Answers,
};

/// Then follow the SHA-256 of an encoded `ChannelBackup`, and that message.
const HEADER: &[u8] = b"holdfast channel backup 1\n";
/// The node recovers this many channels in one call.
const AT_ONCE: usize = 1000;

pub async fn all(call: Call, _: lnrpc::ChanBackupExportRequest) -> Result<lnrpc::ChanBackupSnapshot, Status> {
    Ok(snapshot(&export(&call).await?))
}

pub async fn one(call: Call, request: lnrpc::ExportChannelBackupRequest) -> Result<lnrpc::ChannelBackup, Status> {
    let (point, backup) = (channel_point_text(request.chan_point.as_ref())?, export(&call).await?);
    let entry = backup.channels.iter().find(|entry| entry.funding_outpoint == point);
    Ok(single(&backup, entry.ok_or_else(|| Status::not_found("unable to find target channel"))?))
}

/// Sends the whole backup after each change.
pub async fn subscribe(call: Call, _: lnrpc::ChannelBackupSubscription, answers: Answers) -> Result<(), Status> {
    let began = std::time::Instant::now();
    let mut known = export(&call).await?;
    // It may have changed while the call waited for other readers.
    if began.elapsed() > POLL {
        answers.send(&snapshot(&known)).await;
    }
    loop {
        sleep(5 * POLL).await;
        let now = export(&call).await?;
        if now != known {
            answers.send(&snapshot(&now)).await;
            known = now;
        }
    }
}

pub async fn verify(call: Call, request: lnrpc::ChanBackupSnapshot) -> Result<lnrpc::VerifyChanBackupResponse, Status> {
    let singles = request.single_chan_backups.unwrap_or_default().chan_backups.into_iter().map(|it| it.chan_backup);
    let files = singles.chain(request.multi_chan_backup.map(|it| it.multi_chan_backup)).collect();
    let channels = read(&call, files).await?.channels;
    Ok(lnrpc::VerifyChanBackupResponse { chan_points: channels.into_iter().map(|it| it.funding_outpoint).collect() })
}

/// The node leaves the channels alone that it still has.
pub async fn restore(
    call: Call,
    request: lnrpc::RestoreChanBackupRequest,
) -> Result<lnrpc::RestoreBackupResponse, Status> {
    let files = match request.backup {
        Some(Backup::ChanBackups(singles)) => singles.chan_backups.into_iter().map(|it| it.chan_backup).collect(),
        Some(Backup::MultiChanBackup(file)) => vec![file],
        None => vec![],
    };
    let (backup, mut num_restored) = (read(&call, files).await?, 0);
    for channels in backup.channels.chunks(AT_ONCE) {
        let (node_id, network, channels) = (backup.node_id.clone(), backup.network, channels.to_vec());
        let request = v1::RecoverChannelsRequest { node_id, network, channels, from_height: 0 };
        for recovery in ask!(call, recover_channels, request).await?.channels {
            num_restored += u32::from(recovery.state() != v1::ChannelRecoveryState::Refused);
        }
    }
    Ok(lnrpc::RestoreBackupResponse { num_restored })
}

async fn export(call: &Call) -> Result<v1::ChannelBackup, Status> {
    ask!(call, export_channel_backup, v1::ExportChannelBackupRequest {}).await
}

/// The channels of all files, which must be this node's.
async fn read(call: &Call, files: Vec<Vec<u8>>) -> Result<v1::ChannelBackup, Status> {
    if files.is_empty() {
        return Err(Status::invalid_argument("the request contains no backup"));
    }
    let v1::GetInfoResponse { node_id, network, .. } = call.info().await?;
    let mut channels = Vec::new();
    for file in files {
        let backup = unpack(&file).map_err(Status::invalid_argument)?;
        if backup.node_id != node_id || backup.network != network {
            return Err(Status::invalid_argument("the backup is of another node or network"));
        }
        channels.extend(backup.channels);
    }
    channels.sort_by(|a, b| a.channel_id.cmp(&b.channel_id));
    channels.dedup_by(|a, b| a.channel_id == b.channel_id);
    Ok(v1::ChannelBackup { node_id, network, channels })
}

fn snapshot(backup: &v1::ChannelBackup) -> lnrpc::ChanBackupSnapshot {
    let chan_backups: Vec<_> = backup.channels.iter().map(|entry| single(backup, entry)).collect();
    let chan_points = chan_backups.iter().filter_map(|single| single.chan_point.clone()).collect();
    lnrpc::ChanBackupSnapshot {
        single_chan_backups: Some(lnrpc::ChannelBackups { chan_backups }),
        multi_chan_backup: Some(lnrpc::MultiChanBackup { chan_points, multi_chan_backup: pack(backup) }),
    }
}

fn single(all: &v1::ChannelBackup, entry: &v1::ChannelBackupEntry) -> lnrpc::ChannelBackup {
    let backup =
        v1::ChannelBackup { node_id: all.node_id.clone(), network: all.network, channels: vec![entry.clone()] };
    lnrpc::ChannelBackup { chan_point: Some(channel_point(&entry.funding_outpoint)), chan_backup: pack(&backup) }
}

fn pack(backup: &v1::ChannelBackup) -> Vec<u8> {
    let encoded = backup.encode_to_vec();
    [HEADER, &sha256::Hash::hash(&encoded)[..], &encoded[..]].concat()
}

fn unpack(file: &[u8]) -> Result<v1::ChannelBackup, &'static str> {
    let rest =
        file.strip_prefix(HEADER).ok_or("the backup is not from a Holdfast gateway: only LND can read its own")?;
    let whole =
        rest.split_first_chunk::<32>().filter(|(sum, encoded)| sha256::Hash::hash(encoded).to_byte_array() == **sum);
    whole
        .and_then(|(_, encoded)| v1::ChannelBackup::decode(encoded).ok())
        .ok_or("the backup is damaged: use another copy")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_backup_that_is_cut_or_changed_is_refused() {
        let entry = v1::ChannelBackupEntry { capacity_sat: 7, ..Default::default() };
        let backup = v1::ChannelBackup { node_id: "02".into(), network: 1, channels: vec![entry; 2] };
        let file = pack(&backup);
        assert_eq!(unpack(&file), Ok(backup));
        for at in 0..file.len() {
            let mut changed = file.clone();
            changed[at] ^= 1;
            assert!(unpack(&file[..at]).is_err() && unpack(&changed).is_err(), "{at}");
        }
    }
}
