//! The operators' calls for recoveries: begins them, and reports their progress.

use std::collections::HashSet;

use bitcoin::{OutPoint, secp256k1::PublicKey};
use holdfast_proto::{
    error::Error,
    node::{
        Word, count, signed,
        v1::{self, ChannelRecoveryState as State},
    },
};
use holdfast_requests::{calls::limits, clock::unix_now};
use lightning::ln::types::ChannelId;
use tokio::task::block_in_place;

use super::{
    keeper::{Recoveries, RecoveryParts},
    outputs::CloseKind,
    record::{CONFIRMATIONS, Close, MOST_ADDRESSES, ParsedEntry, Recovery, Takes},
};
use crate::peers::storage::entry::BackupEntry;

/// Keeps an answer below gRPC's limit. The `holdfast` command splits a larger backup into several calls.
const AT_ONCE: usize = 1000;

impl Recoveries {
    pub async fn recover(&self, request: v1::RecoverChannelsRequest) -> Result<v1::RecoverChannelsResponse, Error> {
        let calls = &self.parts.calls;
        calls.must_run()?;
        let (keys, network) = (&self.parts.keys, self.parts.network.to_string());
        let former_node = check_whose(&request, &keys.node_id().to_string(), keys.info().identity_in_token, &network)?;
        let from_height = limits::height("from_height", request.from_height)?;
        let entries = parse(&request.channels)?;
        let live = self.live();
        let mut answers = Vec::with_capacity(entries.len());
        let mut begun = HashSet::new();
        block_in_place(|| {
            calls.queue().with_state(|locked| {
                calls.must_run()?;
                for (wire, entry) in request.channels.iter().zip(&entries) {
                    let parsed = match entry {
                        Ok(parsed) => parsed,
                        Err(error) => {
                            answers.push(refused(wire, error.to_string()));
                            continue;
                        }
                    };
                    // A search that has found nothing begins again if it may go further back now.
                    let was = self.get(&parsed.channel).filter(|was| was.seen || was.from_height <= from_height);
                    match live.refuses(parsed).map_or_else(|| begin(was.as_ref(), parsed), Begin::Refuse) {
                        Begin::Refuse(why) => answers.push(refused(wire, why)),
                        Begin::Nothing => answers.push(self.message(parsed.channel)),
                        Begin::With(entry) => {
                            let recovery = Recovery::new(entry, from_height, unix_now() * 1000);
                            self.put(locked, parsed.channel, Recovery { former_node: former_node.clone(), ..recovery });
                            self.parts.asked.recovers(parsed.channel, parsed.peer);
                            begun.insert(parsed.peer);
                            answers.push(self.message(parsed.channel));
                        }
                    }
                }
                Ok::<_, Error>(())
            })
        })?;
        calls.committed().await?;
        // A connected peer resumed the channel before the recovery began, so it must connect again.
        let manager = &self.parts.manager;
        let without_channel = begun.iter().filter(|peer| manager.list_channels_with_counterparty(peer).is_empty());
        for peer in without_channel {
            self.parts.dialer.hub().disconnect(peer);
        }
        self.look();
        Ok(v1::RecoverChannelsResponse { channels: answers })
    }

    /// How many of the channels are known to be open.
    pub fn open_count(&self) -> usize {
        self.all().iter().filter(|(_, recovery)| recovery.seen && recovery.close.is_none()).count()
    }

    pub fn list(&self) -> Vec<v1::ChannelRecovery> {
        self.all().into_iter().map(|(channel, _)| self.message(channel)).collect()
    }
}

/// Returns the backup's node id if it differs from ours. A seed gets a new id when its token is lost, and only a channel's
/// close shows whether its keys are ours. A node key in a token came with a fresh seed, which has had no other id.
fn check_whose(
    request: &v1::RecoverChannelsRequest,
    node_id: &str,
    is_in_token: bool,
    network: &str,
) -> Result<Option<String>, Error> {
    let former = Some(request.node_id.clone()).filter(|theirs| theirs != node_id);
    if former.as_ref().is_some_and(|former| is_in_token || former.parse::<PublicKey>().is_err()) {
        let why = format!("the backup is of node {}, and this is {node_id}: recover it there", request.node_id);
        return Err(Error::misuse("node_id", why));
    }
    let theirs = request.network().word();
    if theirs != network {
        let why = format!("the backup is for {theirs}, and this node is on {network}");
        return Err(Error::misuse("network", why));
    }
    Ok(former)
}

/// One result for each entry, so that an unusable one does not stop the recovery of the others.
fn parse(channels: &[v1::ChannelBackupEntry]) -> Result<Vec<Result<ParsedEntry, Error>>, Error> {
    if channels.len() > AT_ONCE {
        return Err(Error::misuse("channels", format!("must be at most {AT_ONCE}: send the others in another call")));
    }
    let mut seen = HashSet::new();
    let parse_once = |wire: &v1::ChannelBackupEntry| {
        let parsed = ParsedEntry::parse(wire)?;
        match seen.insert(parsed.channel) {
            true => Ok(parsed),
            false => Err(Error::misuse("channels.channel_id", format!("{} appears twice", parsed.channel))),
        }
    };
    Ok(channels.iter().map(parse_once).collect())
}

fn refused(entry: &v1::ChannelBackupEntry, why: String) -> v1::ChannelRecovery {
    v1::ChannelRecovery {
        channel_id: entry.channel_id.clone(),
        counterparty: entry.counterparty.clone(),
        funding_outpoint: entry.funding_outpoint.clone(),
        capacity_sat: entry.capacity_sat,
        channel_type: entry.channel_type().into(),
        state: State::Refused.into(),
        detail: why,
        ..Default::default()
    }
}

/// What to do with an entry.
#[derive(Debug, PartialEq, Eq)]
enum Begin {
    /// Begin a recovery with this entry.
    With(BackupEntry),
    /// The channel is being recovered, or was.
    Nothing,
    Refuse(String),
}

/// Repeating an entry can only add addresses of the peer. An entry with other keys or another funding output replaces
/// the old one only as long as the old one has found no output of ours.
fn begin(was: Option<&Recovery>, parsed: &ParsedEntry) -> Begin {
    let Some(was) = was else { return Begin::With(parsed.entry.clone()) };
    let (old, new) = (&was.entry, &parsed.entry);
    let same = (&old.counterparty, &old.funding_outpoint, &old.channel_keys_id)
        == (&new.counterparty, &new.funding_outpoint, &new.channel_keys_id);
    let found = was.close.as_ref().is_some_and(|close| !close.outputs.is_empty());
    if same && (found || new.addresses.iter().all(|address| old.addresses.contains(address))) {
        return Begin::Nothing;
    }
    if found {
        return Begin::Refuse("another entry of this channel has already found our money".into());
    }
    let mut entry = new.clone();
    if same {
        let known = old.addresses.iter().filter(|address| !new.addresses.contains(address));
        entry.addresses.extend(known.cloned());
        entry.addresses.truncate(MOST_ADDRESSES);
    }
    Begin::With(entry)
}

/// The channels of the database. They cannot be recovered, because they are not lost.
struct Live(Vec<LiveChannel>);

struct LiveChannel {
    id: ChannelId,
    funding: Option<OutPoint>,
    peer: PublicKey,
    is_funded: bool,
}

impl Live {
    /// A stranger can open a channel that names a lost one's funding output, and so has its id. That costs nothing, and
    /// never confirms.
    fn refuses(&self, parsed: &ParsedEntry) -> Option<String> {
        let mut alike = self.0.iter().filter(|live| live.id == parsed.channel || live.funding == Some(parsed.funding));
        let known = alike.any(|live| live.is_funded || live.peer == parsed.peer);
        known.then(|| "the database has this channel, so it is not lost".into())
    }
}

impl Recoveries {
    fn live(&self) -> Live {
        let RecoveryParts { monitors, manager, unfunded, .. } = &self.parts;
        let watched = monitors.list_monitors().into_iter().filter_map(|id| monitors.get_monitor(id).ok());
        let watched = watched.map(|it| (it.channel_id(), Some(it.get_funding_txo()), it.get_counterparty_node_id()));
        let open =
            manager.list_channels().into_iter().map(|it| (it.channel_id, it.funding_txo, it.counterparty.node_id));
        let live = watched.chain(open).map(|(id, funding, peer)| {
            let funding = funding.map(|outpoint| outpoint.into_bitcoin_outpoint());
            LiveChannel { id, funding, peer, is_funded: funding.is_some() && !unfunded.has(&id) }
        });
        Live(live.collect())
    }

    fn message(&self, channel: ChannelId) -> v1::ChannelRecovery {
        let Some(recovery) = self.get(&channel) else { return v1::ChannelRecovery::default() };
        let Ok(parsed) = recovery.parsed_entry(channel) else { return v1::ChannelRecovery::default() };
        let seen = Seen {
            connected: self.parts.dialer.is_connected(&parsed.peer),
            asked: self.parts.asked.was_asked(&channel),
            height: self.parts.manager.current_best_block().height,
            trouble: self.trouble(),
        };
        let mut message = v1::ChannelRecovery { peer_connected: seen.connected, ..message_of(&parsed) };
        let (state, detail) = describe(&recovery, &seen);
        (message.state, message.detail) = (state.into(), detail);
        if let Some(close) = &recovery.close {
            message.closing_txid = close.txid.to_string();
            message.closing_height = count(close.height);
            message.recovered_sat = signed(close.outputs.iter().map(|ours| ours.value_sat).sum());
            let sweeps: HashSet<String> = close.outputs.iter().filter_map(|o| Some(o.sweep?.to_string())).collect();
            message.sweep_txids = sweeps.into_iter().collect();
            message.sweep_txids.sort();
        }
        message
    }
}

fn message_of(parsed: &ParsedEntry) -> v1::ChannelRecovery {
    v1::ChannelRecovery {
        channel_id: hex::encode(parsed.channel.0),
        counterparty: parsed.entry.counterparty.clone(),
        funding_outpoint: parsed.entry.funding_outpoint.clone(),
        capacity_sat: signed(parsed.entry.capacity_sat),
        channel_type: v1::ChannelType::from_word(&parsed.entry.channel_type).unwrap_or_default().into(),
        ..Default::default()
    }
}

/// The inputs to a recovery's state, besides its record.
struct Seen {
    connected: bool,
    asked: bool,
    height: u32,
    trouble: Option<String>,
}

/// The state, what it means, and what the operator can do.
fn describe(recovery: &Recovery, seen: &Seen) -> (State, String) {
    let (state, mut detail) = match &recovery.close {
        Some(close) => {
            let (state, detail) = closed(close, seen.height);
            let hint = "; the peer's commitment has HTLCs: `holdfast-signer rescue` can claim those that are ours";
            (state, if close.has_foreign_htlcs() { detail + hint } else { detail })
        }
        None => open(recovery, seen),
    };
    if !recovery.is_done()
        && let Some(trouble) = &seen.trouble
    {
        detail = format!("{detail}; bitcoind: {trouble}");
    }
    (state, detail)
}

fn open(recovery: &Recovery, seen: &Seen) -> (State, String) {
    if let Some(search) = recovery.search {
        let detail =
            format!("the funding output is spent: searching for the transaction, from block {} downwards", search.next);
        return (State::Searching, detail);
    }
    if recovery.taken_back.is_some() {
        let detail = "a reorganisation removed the transaction that closed it: it was broadcast again";
        return (State::TakenBack, detail.into());
    }
    if !recovery.seen && recovery.unspent_through.is_some() {
        let detail = "no searched block contains or spends the funding output: check the entry, and that the funding transaction \
                      is confirmed";
        return (State::NotFound, detail.into());
    }
    if let Some(former) = &recovery.former_node {
        let remedy = "ask its operator to force-close, or run `holdfast-signer rescue` if the guard is left";
        return (State::Waiting, format!("its peer knows only node {former}. If that node had this seed, {remedy}"));
    }
    match (seen.asked, seen.connected) {
        (true, _) => {
            let detail = "its peer was told that we have lost the channel, and should close it; if it does not, ask its operator for a \
                          force-close";
            (State::Asked, detail.into())
        }
        (false, true) => (State::Connected, "its peer is connected, and has not resumed the channel".into()),
        (false, false) => {
            let where_to = match recovery.entry.addresses.as_slice() {
                [] => "no address is known: use `holdfast peer connect` if you have one".into(),
                addresses => format!("trying {}", addresses.join(" ")),
            };
            (State::Waiting, format!("its peer is not connected; {where_to}"))
        }
    }
}

fn closed(close: &Close, height: u32) -> (State, String) {
    let in_block = format!("closed in block {}", close.height);
    if close.outputs.is_empty() && close.htlcs.is_empty() {
        let why = match close.how {
            CloseKind::OtherKeys => {
                "with keys that differ from this entry's: the entry does not belong to this channel"
            }
            CloseKind::Cooperative => {
                "cooperatively, and paid to no address that the wallet watches: run `holdfast wallet rescan` if the money \
                 is missing"
            }
            CloseKind::Commitment => {
                "with a commitment without an output for the entry's keys: our balance was zero, dust or in HTLCs, or it is our \
                 own commitment and the signer has lost its record"
            }
        };
        return (State::Nothing, format!("{in_block}, {why}"));
    }
    if !close.given {
        let confirmations = (height + 1).saturating_sub(close.height);
        return (State::Closed, format!("{in_block}; it has {confirmations} of {CONFIRMATIONS} confirmations"));
    }
    if close.outputs.iter().any(|ours| ours.takes == Takes::Sweeper && ours.sweep.is_none()) {
        return (State::Sweeping, format!("{in_block}; our money is on its way to the wallet"));
    }
    if !close.htlcs.is_empty() {
        let remedy = "the peer takes its own, and `holdfast-signer rescue` can claim ours";
        return (State::Closed, format!("{in_block}; undecided HTLCs: {}; {remedy}", close.htlcs.len()));
    }
    let detail = match close.outputs.iter().any(|ours| ours.takes == Takes::Nobody) {
        false => "our money is in the wallet",
        true => {
            "our money was swept before: `holdfast wallet rescan` from that block on finds it, unless the wallet has it already"
        }
    };
    (State::Recovered, format!("{in_block}; {detail}"))
}

#[cfg(test)]
mod tests;
