//! Puts a revoked commitment back into the monitor that a [trim](holdfast_commit::trim) has taken it from.
//!
//! This stores nothing. If the leader dies before it has written the monitor, the next one meets the same block.

use bitcoin::BlockHash;
use holdfast_commit::{encode::encode_monitor, trim::Lack};
use holdfast_encoding::{Commitments, empty_entry, find_entry};
use holdfast_model::{MonitorKey, Reader, Recalled};
use holdfast_signer_client::{RemoteChannelSigner, RemoteKeys};
use lightning::{chain::channelmonitor::ChannelMonitor, ln::msgs::DecodeError, util::ser::ReadableArgs};
use tokio::task::block_in_place;

use super::load::LoadError;

/// Prepares a monitor for the transaction that it lacks. LDK's chain monitor must not have the monitor yet.
pub(super) async fn recall(
    monitor: &mut ChannelMonitor<RemoteChannelSigner>,
    Lack { txid, number }: Lack,
    reader: &dyn Reader,
    keys: &RemoteKeys,
) -> Result<(), LoadError> {
    let channel = monitor.channel_id();
    let entry = match reader.revoked_commitment(MonitorKey(channel.0), number).await {
        Recalled::Rows(rows) => rows.iter().find_map(|row| find_entry(row, txid)).map(<[u8]>::to_vec),
        Recalled::NotMoved => None,
        Recalled::Lost => {
            tracing::error!(
                %channel, %txid, number,
                "the HTLCs of a revoked commitment are missing from holdfast.revoked_commitments: this node takes the \
                 peer's balance, and only a watchtower can take the HTLCs"
            );
            Some(empty_entry(txid))
        }
    };
    let Some(entry) = entry else {
        tracing::warn!(%channel, %txid, "the channel was closed by an old commitment that the peer has never had");
        return Ok(());
    };
    let read = || {
        let bytes =
            Commitments::parse(&encode_monitor(&*monitor, 0)).and_then(|commitments| commitments.with_entry(&entry));
        <(BlockHash, ChannelMonitor<_>)>::read(&mut &bytes.ok_or(DecodeError::InvalidValue)?[..], (keys, keys))
    };
    (_, *monitor) = block_in_place(read).map_err(|error| LoadError::Monitor { channel: channel.to_string(), error })?;
    tracing::info!(%channel, %txid, number, "put a revoked commitment back into its monitor");
    Ok(())
}
