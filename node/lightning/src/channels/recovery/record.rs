//! The record of a channel that is being recovered. The key-value store has one for each such channel.

use std::collections::HashMap;

use bitcoin::{BlockHash, OutPoint, Transaction, Txid, consensus, secp256k1::PublicKey};
use holdfast_commit::{kv::BufferedKv, stored};
use holdfast_model::KvKey;
use holdfast_proto::{
    error::Error,
    node::{Word, unix_ms, v1},
};
use holdfast_requests::calls::limits;
use lightning::ln::types::ChannelId;
use serde::{Deserialize, Serialize};

use super::outputs::{ANCHOR_SAT, CloseKind};
use crate::{ldk::Sweeper, peers::storage::entry::BackupEntry};

/// The namespace of the records, by channel id in hex.
pub const NAMESPACE: &str = "channel-recovery";

/// How many confirmations a closing transaction needs before its outputs are swept: as many as LDK requires for other
/// channels.
pub const CONFIRMATIONS: u32 = 6;
/// After this many blocks, a recovery is final: no reorganisation is deeper.
pub(crate) const FINAL_AFTER: u32 = 2016;
/// How many blocks are searched again, in case the chain was reorganised since.
const REORGANISED: u32 = 24;
/// A backup may be forged, so a record keeps only this many of its addresses, and none that is overlong.
pub(super) const MOST_ADDRESSES: usize = 32;
const LONGEST_ADDRESS: usize = 300;

#[derive(Debug, thiserror::Error)]
#[error("the record of the recovery of channel {0} does not parse")]
pub struct RecoveryError(String);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Recovery {
    pub entry: BackupEntry,
    pub added_ms: u64,
    /// The search goes down to this block.
    pub from_height: u32,
    /// Whether the funding output was seen unspent.
    pub seen: bool,
    /// No block up to this one spends the funding output.
    pub unspent_through: Option<u32>,
    pub search: Option<Search>,
    pub close: Option<Close>,
    /// The closing transaction that a reorganisation removed from the chain, in hex.
    pub taken_back: Option<String>,
    /// The node id in the backup, if ours is another one. The peer knows only that id.
    #[serde(default)]
    pub former_node: Option<String>,
    /// Whether the database has an older state of the channel, whose monitor handles any other close than this one.
    #[serde(default)]
    pub has_monitor: bool,
}

/// A search for the transaction that spends the funding output, from the chain's tip downwards.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Search {
    pub top: u32,
    /// The next block to search.
    pub next: u32,
}

/// The transaction that closed the channel.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Close {
    /// In hex.
    pub transaction: String,
    pub txid: Txid,
    pub height: u32,
    pub block: BlockHash,
    pub how: CloseKind,
    pub outputs: Vec<FoundOutput>,
    /// Whether the sweeper and the wallet have their outputs.
    pub given: bool,
    /// If it is our own commitment, its HTLC outputs that no block up to `htlcs_through` spends.
    #[serde(default)]
    pub htlcs: Vec<u32>,
    #[serde(default)]
    pub htlcs_through: u32,
}

/// An output of ours.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FoundOutput {
    /// The HTLC transaction that has it. Absent for an output of the closing transaction.
    #[serde(default)]
    pub txid: Option<Txid>,
    pub vout: u32,
    pub value_sat: u64,
    pub takes: Takes,
    /// The transaction that swept it, once that is in a block.
    pub sweep: Option<Txid>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Takes {
    Sweeper,
    /// It pays to the wallet.
    Wallet,
    /// An earlier sweep has spent it already.
    Nobody,
}

/// An entry of a backup, parsed.
#[derive(Clone, Debug)]
pub(crate) struct ParsedEntry {
    pub channel: ChannelId,
    pub peer: PublicKey,
    pub funding: OutPoint,
    pub keys_id: [u8; 32],
    pub entry: BackupEntry,
}

/// `kv` is the store's content at the start.
pub fn load(kv: &HashMap<KvKey, Vec<u8>>) -> Result<HashMap<ChannelId, Recovery>, RecoveryError> {
    let records = kv.iter().filter(|(key, _)| key.primary == NAMESPACE);
    let parsed = records.map(|(key, bytes)| {
        let wrong = || RecoveryError(key.key.clone());
        let id: [u8; 32] = hex::decode(&key.key).ok().and_then(|id| id.try_into().ok()).ok_or_else(wrong)?;
        let recovery: Recovery = serde_json::from_slice(bytes).map_err(|_| wrong())?;
        // Later callers parse the entry again, and rely on success.
        recovery.parsed_entry(ChannelId(id)).map_err(|_| wrong())?;
        Ok((ChannelId(id), recovery))
    });
    parsed.collect()
}

/// The entries of unfinished recoveries, which still belong in a backup.
pub fn unfinished(records: Vec<(String, Vec<u8>)>) -> Result<Vec<v1::ChannelBackupEntry>, stored::Damaged> {
    let mut entries = Vec::new();
    for (channel, bytes) in records {
        let recovery: Recovery = stored::parse(NAMESPACE, &channel, &bytes, stored::json)?;
        if !recovery.is_done() {
            entries.push(recovery.entry.into_message(channel));
        }
    }
    Ok(entries)
}

/// Whether the channel has a recovery that may still give the sweeper an output.
pub(crate) fn may_find_more(kv: &BufferedKv, channel: ChannelId) -> bool {
    let recovery: Option<Recovery> = stored::read_or_skip(kv, NAMESPACE, &hex::encode(channel.0), stored::json);
    recovery.is_some_and(|recovery| recovery.close.is_none_or(|close| !close.given || !close.htlcs.is_empty()))
}

impl ParsedEntry {
    /// Errors name the channel and the field.
    pub fn parse(wire: &v1::ChannelBackupEntry) -> Result<Self, Error> {
        let id: [u8; 32] = hex::decode(&wire.channel_id).ok().and_then(|id| id.try_into().ok()).ok_or_else(|| {
            Error::misuse("channels.channel_id", format!("{:?} is not 64 hex digits", wire.channel_id))
        })?;
        let channel = hex::encode(id);
        let wrong =
            |field: &str, why: &str| Error::misuse(format!("channels.{field}"), format!("channel {channel}: {why}"));
        let peer = wire.counterparty.parse().map_err(|_| wrong("counterparty", "must be a node id"))?;
        let funding: OutPoint =
            wire.funding_outpoint.parse().map_err(|_| wrong("funding_outpoint", "must be txid:vout"))?;
        if funding.vout > u32::from(u16::MAX) {
            return Err(wrong("funding_outpoint", "the number of the output must be at most 65535"));
        }
        let keys_id = hex::decode(&wire.channel_keys_id).ok().and_then(|id| id.try_into().ok());
        let keys_id: [u8; 32] = keys_id.ok_or_else(|| wrong("channel_keys_id", "must be 64 hex digits"))?;
        let capacity_sat = limits::sat("channels.capacity_sat", wire.capacity_sat)
            .map_err(|_| wrong("capacity_sat", "must be from 1sat to 21 million bitcoin"))?;
        if capacity_sat == 0 {
            let why = "is 0, so the channel was probably never funded: if it was, correct the entry in your file";
            return Err(wrong("capacity_sat", why));
        }
        let channel_type = v1::ChannelType::try_from(wire.channel_type).unwrap_or_default();
        if channel_type == v1::ChannelType::Unspecified {
            return Err(wrong("channel_type", "must be anchors or static-remote-key"));
        }
        // The peer chooses its addresses, so they must not make the entry unusable.
        let addresses = wire.addresses.iter().filter(|address| address.len() <= LONGEST_ADDRESS);
        let entry = BackupEntry {
            counterparty: wire.counterparty.clone(),
            addresses: addresses.take(MOST_ADDRESSES).cloned().collect(),
            funding_outpoint: funding.to_string(),
            capacity_sat,
            channel_type: channel_type.word(),
            channel_keys_id: hex::encode(keys_id),
            written_ms: wire.write_time.as_ref().map_or(0, unix_ms),
            returned_by: Some(wire.returned_by.clone()).filter(|peer| !peer.is_empty()),
        };
        Ok(Self { channel: ChannelId(id), peer, funding, keys_id, entry })
    }
}

impl Recovery {
    pub fn new(entry: BackupEntry, from_height: u32, now_ms: u64) -> Self {
        Self {
            entry,
            added_ms: now_ms,
            from_height,
            seen: false,
            unspent_through: None,
            search: None,
            close: None,
            taken_back: None,
            former_node: None,
            has_monitor: false,
        }
    }

    pub(crate) fn parsed_entry(&self, channel: ChannelId) -> Result<ParsedEntry, Error> {
        ParsedEntry::parse(&self.entry.clone().into_message(hex::encode(channel.0)))
    }

    /// The lowest block that may spend the funding output.
    pub fn floor(&self) -> u32 {
        let looked = self.unspent_through.map_or(0, |height| height.saturating_sub(REORGANISED));
        self.from_height.max(looked)
    }

    /// Notes that the block at `height` does not spend the funding output. `has_funding` says whether the block
    /// contains the funding transaction, which ends the search.
    pub fn searched(&mut self, height: u32, has_funding: bool) {
        let floor = self.floor();
        let Some(search) = &mut self.search else { return };
        if has_funding || height <= floor {
            self.unspent_through = Some(search.top);
            self.search = None;
        } else {
            search.next = height - 1;
        }
    }

    /// Notes that a reorganisation removed the closing transaction from the chain.
    pub fn reorganised(&mut self) {
        if let Some(close) = self.close.take() {
            self.unspent_through = Some(close.height.saturating_sub(1));
            self.taken_back = Some(close.transaction);
        }
    }

    /// Whether nothing can change any more.
    pub fn is_final(&self, height: u32) -> bool {
        self.is_done() && self.close.as_ref().is_some_and(|close| height >= close.height.saturating_add(FINAL_AFTER))
    }

    /// Whether everything that was found is in the wallet, and no HTLC can add to it.
    pub fn is_done(&self) -> bool {
        let home = |ours: &FoundOutput| ours.takes != Takes::Sweeper || ours.sweep.is_some();
        self.close.as_ref().is_some_and(|close| close.given && close.htlcs.is_empty() && close.outputs.iter().all(home))
    }

    /// Our outputs in a close that wait for their confirmations, before the sweeper gets them.
    pub fn found_sat(&self) -> u64 {
        let outputs = self.close.iter().filter(|close| !close.given).flat_map(|close| &close.outputs);
        outputs.filter(|ours| ours.takes == Takes::Sweeper).map(|ours| ours.value_sat).sum()
    }

    /// Records the sweeps that are in a block. Returns whether anything changed.
    pub(crate) fn note_sweeps(&mut self, sweeper: &Sweeper) -> bool {
        use lightning::util::sweep::OutputSpendStatus::PendingThresholdConfirmations;
        let Some(close) = &mut self.close else { return false };
        let mut news = false;
        for tracked in sweeper.tracked_spendable_outputs() {
            let outpoint = tracked.descriptor.spendable_outpoint();
            let closing = close.txid;
            let is_it = |ours: &&mut FoundOutput| {
                (ours.txid.unwrap_or(closing), ours.vout) == (outpoint.txid, u32::from(outpoint.index))
            };
            let Some(ours) = close.outputs.iter_mut().find(is_it) else { continue };
            let sweep = match &tracked.status {
                PendingThresholdConfirmations { latest_spending_tx, .. } => Some(latest_spending_tx.compute_txid()),
                _ => None,
            };
            news |= ours.sweep != sweep;
            ours.sweep = sweep;
        }
        news
    }
}

impl Close {
    /// Whether it is the peer's commitment, with more outputs than two balances and the anchors.
    pub(crate) fn has_foreign_htlcs(&self) -> bool {
        let is_followed = !self.htlcs.is_empty() || self.htlcs_through > 0;
        let Some(tx) = self.transaction().filter(|_| self.how == CloseKind::Commitment && !is_followed) else {
            return false;
        };
        tx.output.iter().filter(|output| output.value.to_sat() > ANCHOR_SAT).count() > self.outputs.len() + 1
    }

    pub fn transaction(&self) -> Option<Transaction> {
        consensus::deserialize(&hex::decode(&self.transaction).ok()?).ok()
    }
}

#[cfg(test)]
mod tests {
    use holdfast_proto::node::timestamp;

    use super::*;

    fn wire() -> v1::ChannelBackupEntry {
        v1::ChannelBackupEntry {
            channel_id: "cd".repeat(32),
            counterparty: "02eec7245d6b7d2ccb30380bfbe2a3648cd7a942653f5aa340edcea1f283686619".into(),
            addresses: vec!["peer.example:9735".into()],
            funding_outpoint: format!("{}:1", "ab".repeat(32)),
            capacity_sat: 100_000,
            channel_type: v1::ChannelType::Anchors.into(),
            channel_keys_id: "11".repeat(32),
            write_time: Some(timestamp(5)),
            returned_by: String::new(),
        }
    }

    fn recovery() -> Recovery {
        Recovery::new(ParsedEntry::parse(&wire()).unwrap().entry, 0, 1)
    }

    #[test]
    fn an_exported_entry_parses_and_a_wrong_one_is_refused_by_field() {
        let parsed_entry = ParsedEntry::parse(&wire()).unwrap();
        assert_eq!(parsed_entry.entry.clone().into_message("cd".repeat(32)), wire());
        assert_eq!(
            (parsed_entry.channel.0, parsed_entry.keys_id, parsed_entry.funding.vout),
            ([0xcd; 32], [0x11; 32], 1)
        );
        type Change = fn(&mut v1::ChannelBackupEntry);
        let changes: [(&str, Change); 8] = [
            ("channel_id", |e| e.channel_id = "cd".into()),
            ("counterparty", |e| e.counterparty = "05".repeat(33)),
            ("funding_outpoint", |e| e.funding_outpoint = "ab:1".into()),
            ("funding_outpoint", |e| e.funding_outpoint = format!("{}:65536", "ab".repeat(32))),
            ("capacity_sat", |e| e.capacity_sat = 0),
            ("capacity_sat", |e| e.capacity_sat = i64::MAX),
            ("channel_type", |e| e.channel_type = 99),
            ("channel_keys_id", |e| e.channel_keys_id = String::new()),
        ];
        for (wanted, change) in changes {
            let mut entry = wire();
            change(&mut entry);
            let Err(Error::Misuse { field, why, .. }) = ParsedEntry::parse(&entry) else {
                panic!("{wanted} was not refused")
            };
            assert_eq!(field, format!("channels.{wanted}"));
            assert!(wanted == "channel_id" || why.contains(&"cd".repeat(32)), "{why}");
        }
    }

    #[test]
    fn excess_addresses_are_dropped() {
        let addresses = [vec!["x".repeat(301)], vec!["peer:1".to_owned(); 33]].concat();
        let parsed = ParsedEntry::parse(&v1::ChannelBackupEntry { addresses, ..wire() }).unwrap();
        assert_eq!(parsed.entry.addresses, ["peer:1"; 32]);
    }

    #[test]
    fn a_search_ends_at_the_lowest_possible_block_and_the_next_one_is_short() {
        let mut recovery = Recovery { from_height: 90, search: Some(Search { top: 300, next: 300 }), ..recovery() };
        let mut looked = 0;
        while let Some(search) = recovery.search {
            looked += 1;
            recovery.searched(search.next, false);
        }
        assert_eq!((looked, recovery.unspent_through), (211, Some(300)));
        assert_eq!(recovery.floor(), 300 - REORGANISED);

        // The block that contains the funding transaction ends the search as well.
        recovery.search = Some(Search { top: 400, next: 400 });
        recovery.searched(400, true);
        assert_eq!((recovery.search, recovery.unspent_through), (None, Some(400)));
        let mut deep = Recovery { search: Some(Search { top: 1, next: 1 }), ..self::recovery() };
        deep.searched(1, false);
        deep.searched(0, false);
        assert_eq!(deep.unspent_through, Some(1));
    }

    #[test]
    fn a_stored_record_is_read_again_and_a_damaged_one_is_named() {
        let key = |name: &str| KvKey { primary: NAMESPACE.into(), secondary: String::new(), key: name.into() };
        let bytes = serde_json::to_vec(&recovery()).unwrap();
        let loaded = load(&HashMap::from([(key(&"cd".repeat(32)), bytes.clone())])).unwrap();
        assert_eq!(loaded, HashMap::from([(ChannelId([0xcd; 32]), recovery())]));
        for (name, bytes) in [("cd", bytes.clone()), (&*"cd".repeat(32), bytes[1..].to_vec())] {
            let error = load(&HashMap::from([(key(name), bytes)])).unwrap_err();
            assert!(error.to_string().contains(name), "{error}");
        }
    }

    #[test]
    fn a_backup_names_unfinished_recoveries() {
        let close = |given| Close {
            transaction: String::new(),
            txid: "ab".repeat(32).parse().unwrap(),
            height: 7,
            block: "cd".repeat(32).parse().unwrap(),
            how: CloseKind::Commitment,
            outputs: vec![FoundOutput { txid: None, vout: 0, value_sat: 5, takes: Takes::Sweeper, sweep: None }],
            given,
            htlcs: vec![],
            htlcs_through: 0,
        };
        let stored = |recovery: &Recovery| vec![("cd".repeat(32), serde_json::to_vec(recovery).unwrap())];
        let mut recovery = recovery();
        assert_eq!(unfinished(stored(&recovery)).unwrap(), [wire()]);
        assert!(unfinished(vec![("cd".repeat(32), b"{".to_vec())]).is_err(), "a backup must not silently lack it");
        let named = |entry: &BackupEntry| vec![(wire().channel_id, serde_json::to_vec(entry).unwrap())];
        let strangers = named(&BackupEntry { counterparty: "03".repeat(33), ..recovery.entry.clone() });
        for (returned, recoveries) in [(named(&recovery.entry), vec![]), (vec![], stored(&recovery))] {
            assert_eq!(crate::channels::backup::export(strangers.clone(), returned, recoveries), Ok(vec![wire()]));
        }
        for given in [false, true] {
            recovery.close = Some(close(given));
            assert_eq!(unfinished(stored(&recovery)).unwrap().len(), 1);
        }
        recovery.close.as_mut().unwrap().outputs[0].sweep = Some("ef".repeat(32).parse().unwrap());
        assert_eq!(unfinished(stored(&recovery)).unwrap().len(), 0);
        assert!(recovery.is_done() && !recovery.is_final(7 + FINAL_AFTER - 1) && recovery.is_final(7 + FINAL_AFTER));
        recovery.reorganised();
        assert_eq!((recovery.close.is_none(), recovery.unspent_through), (true, Some(6)));
        assert_eq!(recovery.taken_back.as_deref(), Some(""));
    }
}
