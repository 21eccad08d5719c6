//! Begins a recovery for a force-close of ours that is newer than the database.
//!
//! A restored database still has the channel's monitor. But that monitor does not know the newer commitment, takes it for
//! the peer's, and finds nothing of ours in it. The channel's keys find our outputs, as they do with an empty database.
//!
//! Such a recovery exists only while a block has that commitment. So it never asks a peer to close, and leaves the
//! outputs of any other close to the monitor.

use std::io;

use bitcoin::{OutPoint, Transaction};
use holdfast_commit::stored;
use holdfast_requests::clock::unix_now;
use lightning::ln::types::ChannelId;
use tokio::task::block_in_place;

use super::{keeper::Recoveries, record::Recovery};
use crate::channels::{backup, spends::outpoints};

impl Recoveries {
    /// Examines the commitments that blocks have brought since the last call.
    pub(super) async fn find_newer_closes(&self) -> io::Result<()> {
        let spends = &self.parts.spends;
        // The manager has a new block before `spends`, so this waits until all parts have it.
        let commitments = block_in_place(|| self.parts.calls.queue().with_state(|_| spends.unexamined()));
        for (commitment, height) in commitments {
            if self.examine_commitment(&commitment, height).await? {
                spends.set_examined(commitment.compute_txid(), true);
            }
        }
        Ok(())
    }

    /// Returns false if the commitment must be examined again after the next block.
    async fn examine_commitment(&self, commitment: &Transaction, height: u32) -> io::Result<bool> {
        let unknown = block_in_place(|| self.channel_that_lacks(commitment));
        let Some(channel) = unknown.filter(|channel| self.get(channel).is_none()) else { return Ok(true) };
        let entry = stored::read_or_skip(&self.parts.kv, backup::NAMESPACE, &hex::encode(channel.0), stored::json);
        let Some(entry) = entry else { return Ok(false) };
        let recovery = Recovery { has_monitor: true, seen: true, ..Recovery::new(entry, height, unix_now() * 1000) };
        let Ok(parsed) = recovery.parsed_entry(channel) else { return Ok(false) };
        let findings = block_in_place(|| self.examine(&parsed, commitment));
        if findings.is_empty() {
            // Without the guard's record, our commitment looks like the peer's. An operator may still put the guard back.
            return Ok(findings.has_record);
        }
        let block = self.parts.bitcoind.block_hash(height).await?;
        if !self.block(block).await?.txdata.contains(commitment) {
            // The node has yet to follow a reorganisation.
            return Ok(false);
        }
        let close = findings.into_close(commitment, height, block);
        tracing::info!(%channel, txid = %close.txid, "recovering our money from a force-close that is newer than the database");
        let recovery = Recovery { close: Some(close), ..recovery };
        block_in_place(|| self.parts.calls.queue().with_state(|locked| self.put(locked, channel, recovery)));
        self.look();
        Ok(true)
    }

    /// Returns the commitment's channel, if its monitor takes the commitment for the peer's and finds no output of ours.
    fn channel_that_lacks(&self, commitment: &Transaction) -> Option<ChannelId> {
        let (monitors, txid) = (&self.parts.monitors, commitment.compute_txid());
        let funding = commitment.input.first()?.previous_output;
        monitors.list_monitors().into_iter().find(|channel| {
            let Ok(monitor) = monitors.get_monitor(*channel) else { return false };
            if monitor.get_funding_txo().into_bitcoin_outpoint() != funding {
                return false;
            }
            // LDK watches every output of the peer's commitment, and only the HTLCs of ours.
            let watched = outpoints(monitor.get_outputs_to_watch());
            let watches_all = (0..).zip(&commitment.output).all(|(vout, _)| watched.contains(&OutPoint { txid, vout }));
            // With height 0, LDK also returns outputs that cannot be spent yet.
            watches_all && monitor.get_spendable_outputs(commitment, 0).is_empty()
        })
    }
}
