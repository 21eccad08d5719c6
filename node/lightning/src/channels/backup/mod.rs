//! The static channel backup: one [entry](BackupEntry) for each channel, kept up to date in the database and with peers.

mod keys_id;
pub mod returned;

use std::{
    collections::{BTreeMap, BTreeSet, HashMap, HashSet},
    sync::Arc,
};

use bitcoin::{BlockHash, secp256k1::PublicKey};
use holdfast_commit::{encode::encode_monitor, kv::BufferedKv, queue::CommitLock, stored};
use holdfast_proto::node::v1;
use holdfast_requests::clock::unix_now;
use holdfast_signer_client::{RemoteChannelSigner, RemoteKeys};
use lightning::{
    chain::{channelmonitor::ChannelMonitor, transaction::OutPoint},
    ln::types::ChannelId,
    util::ser::ReadableArgs,
};
use parking_lot::Mutex;

use super::{history::History, recovery::record, unfunded::Unfunded};
use crate::{
    ldk::{ChainMonitor, ChannelManager},
    peers::{
        dialer::Dialer,
        storage::{self, PeerStorage, entry::BackupEntry},
    },
};
pub use keys_id::{ChannelKeys, KeysIdRecorder};

/// The namespace of the entries, by channel id in hex.
pub const NAMESPACE: &str = "channel-backup";

/// Makes the operator's list of channels from three namespaces: ours, that of returned entries, and that of recoveries.
/// If a stranger's channel has the id of a lost one, the list has the lost one.
pub fn export(own: Records, returned: Records, recoveries: Records) -> Result<Vec<v1::ChannelBackupEntry>, String> {
    let parse = |records: Records| -> Result<Vec<_>, String> {
        records.into_iter().map(|(channel, bytes)| storage::entry::message(channel, &bytes)).collect()
    };
    let unfinished = record::unfinished(recoveries).map_err(|damaged| damaged.to_string())?;
    let all = parse(own)?.into_iter().chain(unfinished).chain(parse(returned)?);
    Ok(BTreeMap::from_iter(all.map(|entry| (entry.channel_id.clone(), entry))).into_values().collect())
}

/// A namespace's records, by key.
type Records = Vec<(String, Vec<u8>)>;

/// Keeps an entry for each channel that has a monitor, which is until all the channel's money is on chain.
pub struct ChannelBackups {
    pub manager: Arc<ChannelManager>,
    pub monitors: Arc<ChainMonitor>,
    pub dialer: Arc<Dialer>,
    pub keys: Arc<RemoteKeys>,
    pub kv: Arc<BufferedKv>,
    pub history: Arc<History>,
    pub unfunded: Arc<Unfunded>,
    /// The keys ids of the channels that existed at the start, and of those that were looked up since.
    pub keys_ids: Mutex<HashMap<ChannelId, [u8; 32]>>,
    /// Sends the entries to peers.
    pub storage: Arc<PeerStorage>,
    pub last: Mutex<Option<Inputs>>,
}

/// All that can change an entry. Each block asks for a refresh, and payments wait for it.
#[derive(PartialEq)]
pub struct Inputs {
    open: HashMap<ChannelId, (u64, PublicKey)>,
    fundings: HashMap<ChannelId, (OutPoint, PublicKey)>,
    /// The capacities of closed channels, which the manager forgets.
    closed_sat: HashMap<ChannelId, u64>,
    /// The channels that closed before they were funded.
    unfunded: HashSet<ChannelId>,
    addresses: HashMap<PublicKey, Vec<String>>,
    returned: BTreeMap<ChannelId, BackupEntry>,
}

impl ChannelBackups {
    pub fn keys_ids(channels: &ChannelKeys) -> Mutex<HashMap<ChannelId, [u8; 32]>> {
        Mutex::new(channels.iter().copied().collect())
    }

    /// Writes the entries that have changed.
    pub fn refresh(&self, locked: &CommitLock<'_>) {
        let (now, mut last) = (self.inputs(), self.last.lock());
        if last.as_ref() == Some(&now) {
            return;
        }
        let mut there = HashSet::new();
        let mut peers = BTreeSet::new();
        // Entries that peers returned are sent to peers again for as long as we keep them.
        let mut entries = now.returned.clone();
        for &channel_id in now.fundings.keys() {
            let name = hex::encode(channel_id.0);
            let old = self.stored(NAMESPACE, &name);
            let open = now.open.get(&channel_id);
            peers.extend(open.map(|(_, peer)| *peer));
            let listed_sat = old.as_ref().map(|old| old.capacity_sat).filter(|sat| *sat > 0);
            let capacity_sat = open.map(|(capacity_sat, _)| *capacity_sat).or(listed_sat);
            // A failed open has no money to recover. A channel that is listed already stays: it may still be funded.
            if capacity_sat.is_none() && now.unfunded.contains(&channel_id) {
                continue;
            }
            let capacity_sat = capacity_sat.or(now.closed_sat.get(&channel_id).copied());
            let entry = match (self.entry(channel_id, capacity_sat, old.as_ref()), old) {
                (Some(entry), Some(old)) if !old.differs_from(&entry) => Some(old),
                (Some(entry), _) => {
                    self.write(&name, &entry);
                    Some(entry)
                }
                (None, old) => old,
            };
            if let Some(entry) = entry {
                entries.entry(channel_id).or_insert(entry);
            }
            there.insert(name);
        }
        // These channels have no monitor any more, because all their money is on chain.
        for gone in self.kv.names(NAMESPACE).into_iter().filter(|name| !there.contains(name)) {
            self.kv.delete(NAMESPACE, &gone);
        }
        self.storage.changed(locked, &entries, peers);
        *last = Some(now);
    }

    fn inputs(&self) -> Inputs {
        let open = self.manager.list_channels().into_iter();
        let open: HashMap<_, _> =
            open.map(|it| (it.channel_id, (it.channel_value_satoshis, it.counterparty.node_id))).collect();
        let monitors = self.monitors.list_monitors().into_iter().filter_map(|id| self.monitors.get_monitor(id).ok());
        let fundings: HashMap<_, _> =
            monitors.map(|it| (it.channel_id(), (it.get_funding_txo(), it.get_counterparty_node_id()))).collect();
        let mut addresses = HashMap::new();
        for (_, peer) in fundings.values() {
            addresses.entry(*peer).or_insert_with(|| self.dialer.addresses(peer));
        }
        let closed = fundings.iter().filter(|(id, _)| !open.contains_key(*id));
        let closed_sat = closed
            .filter_map(|(id, (funding, _))| Some((*id, self.history.capacity_sat(funding.into_bitcoin_outpoint())?)))
            .collect();
        let unfunded = fundings.keys().copied().filter(|id| self.unfunded.has_closed(id)).collect();
        Inputs { open, fundings, closed_sat, unfunded, addresses, returned: self.returned() }
    }

    /// Whether the database has the channel, and not all of its money is on chain.
    pub fn knows(&self, channel_id: &ChannelId, entry: &BackupEntry) -> bool {
        let monitor = self.monitors.get_monitor(*channel_id);
        monitor.is_ok_and(|monitor| monitor.get_counterparty_node_id().to_string() == entry.counterparty)
    }

    /// Whether the channel is or was being recovered. Then the record of its recovery replaces the entry.
    pub fn is_recovered(&self, name: &str) -> bool {
        self.kv.get(record::NAMESPACE, name).is_some()
    }

    /// The entries that peers returned and that the database did not have.
    fn returned(&self) -> BTreeMap<ChannelId, BackupEntry> {
        let names = self.kv.names(storage::NAMESPACE);
        let (recovered, names): (Vec<_>, Vec<_>) = names.into_iter().partition(|name| self.is_recovered(name));
        for name in recovered {
            self.kv.delete(storage::NAMESPACE, &name);
        }
        let parsed = |name: &String| {
            let id = hex::decode(name).ok()?.try_into().ok()?;
            Some((ChannelId(id), self.stored(storage::NAMESPACE, name)?))
        };
        names.iter().filter_map(parsed).collect()
    }

    fn entry(
        &self,
        channel_id: ChannelId,
        capacity_sat: Option<u64>,
        old: Option<&BackupEntry>,
    ) -> Option<BackupEntry> {
        let monitor = self.monitors.get_monitor(channel_id).ok()?;
        let peer = monitor.get_counterparty_node_id();
        let anchors = monitor.channel_type_features().supports_anchors_zero_fee_htlc_tx();
        let keys_id = self.keys_id(channel_id, &monitor)?;
        Some(BackupEntry {
            counterparty: peer.to_string(),
            addresses: self.addresses(&peer, old),
            funding_outpoint: monitor.get_funding_txo().into_bitcoin_outpoint().to_string(),
            // Unknown if the channel closed before an import. The operator can then complete the entry.
            capacity_sat: capacity_sat.unwrap_or_default(),
            channel_type: if anchors { "anchors" } else { "static-remote-key" }.into(),
            channel_keys_id: hex::encode(keys_id),
            written_ms: unix_now() * 1000,
            returned_by: None,
        })
    }

    /// The addresses that are known now, or else those of the old entry.
    fn addresses(&self, peer: &PublicKey, old: Option<&BackupEntry>) -> Vec<String> {
        let known = self.dialer.addresses(peer);
        match old {
            Some(old) if known.is_empty() => old.addresses.clone(),
            _ => known,
        }
    }

    /// LDK reveals it only to the signer, and only when a monitor is read.
    fn keys_id(&self, channel_id: ChannelId, monitor: &ChannelMonitor<RemoteChannelSigner>) -> Option<[u8; 32]> {
        let mut known = self.keys_ids.lock();
        if let Some(keys_id) = known.get(&channel_id) {
            return Some(*keys_id);
        }
        let bytes = encode_monitor(monitor, 0);
        let recording = KeysIdRecorder::new(&*self.keys);
        let read =
            <(BlockHash, ChannelMonitor<RemoteChannelSigner>)>::read(&mut bytes.as_slice(), (&*self.keys, &recording));
        match (read, recording.last()) {
            (Ok(_), Some(keys_id)) => {
                known.insert(channel_id, keys_id);
                Some(keys_id)
            }
            (read, _) => {
                tracing::error!(channel = %channel_id, error = ?read.err(), "cannot read a channel monitor's keys id");
                None
            }
        }
    }

    fn stored(&self, namespace: &str, name: &str) -> Option<BackupEntry> {
        stored::read_or_skip(&self.kv, namespace, name, stored::json)
    }

    fn write(&self, name: &str, entry: &BackupEntry) {
        match serde_json::to_vec(entry) {
            Ok(bytes) => self.kv.put(NAMESPACE, name, bytes),
            Err(error) => tracing::error!(%error, channel = name, "cannot encode the backup of a channel"),
        }
    }
}
