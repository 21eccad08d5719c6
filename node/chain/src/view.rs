//! Decides which tip the node follows, and which bitcoinds are fit to answer. Does no IO, and reads no clock.
//!
//! 1. The tip is the block with the most work that counts. Its work never falls, and on a tie it stays.
//! 2. A block counts if the node has connected it, if two bitcoinds have it, or if one has it and no other could judge it.
//! 3. Any other block is a [`Claim`]: the others must check it first.

use std::{
    collections::{BTreeMap, HashMap, VecDeque},
    net::SocketAddr,
    time::{Duration, Instant},
};

use bitcoin::{BlockHash, Network, block::Header};
use holdfast_bitcoind::printable;
use lightning::chain::BestBlock;
use lightning_block_sync::BlockHeaderData;
use serde::Deserialize;

use crate::{position::Position, tree::Tree};

/// A bitcoind that has not answered for this long is asked last, and nobody waits for it.
pub const SLOW: Duration = Duration::from_secs(1);
/// After this long, it counts as down.
const SILENT: Duration = Duration::from_secs(3);
/// How long a bitcoind is avoided after a false answer.
const DISTRUST: Duration = Duration::from_secs(300);
/// A bitcoind is syncing if it knows more headers than this beyond its blocks.
const SYNCING: u32 = 6;
/// How many of the newest headers a [`Position`] has, and how many stale ones.
const NEWEST: usize = 6;
const STALE: usize = 32;

/// A table of the configuration, and one of its addresses if its host name has several.
pub type Id = (usize, Option<SocketAddr>);

/// A bitcoind's answer to `getblockchaininfo`.
#[derive(Clone, Debug, Deserialize)]
pub struct Info {
    pub chain: String,
    pub blocks: u32,
    pub headers: u32,
    #[serde(rename = "bestblockhash")]
    pub best: BlockHash,
    #[serde(rename = "initialblockdownload", default)]
    pub initial_download: bool,
    /// The oldest block that it still has.
    #[serde(rename = "pruneheight", default)]
    pub oldest: u32,
}

/// What we know about one bitcoind.
pub struct Report {
    pub name: String,
    /// The last check, if one has ended.
    pub look: Option<Result<(Info, Duration), String>>,
    /// Since when it owes us an answer.
    pub asked: Option<Instant>,
    /// Its last false answer.
    pub lie: Option<(Instant, String)>,
    /// Its tip, if others call that invalid or fail to check it, and their reason.
    pub disputed: Option<(BlockHash, String)>,
}

/// The state of all bitcoinds, for monitoring.
#[derive(Clone, Debug, Default)]
pub struct Status {
    /// Why the replica cannot follow the chain.
    pub trouble: Option<String>,
    /// The height of the tip, while a bitcoind has it.
    pub height: Option<u32>,
    pub endpoints: Vec<EndpointStatus>,
}

#[derive(Clone, Debug)]
pub struct EndpointStatus {
    pub name: String,
    /// Why it is of no use: it is down, behind, on another network, or lying.
    pub trouble: Option<String>,
    pub took: Option<Duration>,
    /// The height that it reports.
    pub height: Option<u32>,
    /// The oldest block that it has, if it is pruned.
    pub pruned_below: Option<u32>,
}

/// Blocks with more work than the tip, which only one bitcoind has.
#[derive(Debug, PartialEq, Eq)]
pub struct Claim {
    pub tip: BlockHash,
    /// The blocks that our chain lacks, oldest first.
    pub blocks: Vec<BlockHash>,
    /// How much higher than our tip it is.
    pub lead: u32,
    /// The other bitcoinds that can check it.
    pub judges: Vec<Id>,
}

pub struct View {
    pub network: Network,
    pub reports: BTreeMap<Id, Report>,
    /// The newest block of the node: unknown at first, and `Some(None)` for a node that has stored none.
    pub floor: Option<Option<BestBlock>>,
    /// Headers from the node's [`Position`].
    pub stored: HashMap<BlockHash, Header>,
    /// Why the node did not get the block that it needs next.
    pub missing: Option<String>,
    /// Absent until `floor` is known and a bitcoind has served the headers below it.
    tree: Option<Tree>,
    /// The best chain, from the bottom of the tree to the tip.
    chain: VecDeque<BlockHash>,
    /// Blocks that have left the best chain, oldest first.
    stale: VecDeque<Header>,
}

impl Report {
    pub fn new(name: String) -> Self {
        Self { name, look: None, asked: None, lie: None, disputed: None }
    }

    pub fn info(&self) -> Option<&Info> {
        self.look.as_ref()?.as_ref().ok().map(|(info, _)| info)
    }

    pub fn is_slow(&self, now: Instant) -> bool {
        self.owes(now) > SLOW
    }

    fn owes(&self, now: Instant) -> Duration {
        self.asked.map_or(Duration::ZERO, |asked| now.saturating_duration_since(asked))
    }

    fn recent_lie(&self, now: Instant) -> Option<&String> {
        self.lie.as_ref().filter(|(at, _)| now.saturating_duration_since(*at) < DISTRUST).map(|(_, why)| why)
    }
}

impl View {
    pub fn new(network: Network) -> Self {
        let (reports, stored, chain, stale) = Default::default();
        Self { network, reports, floor: None, stored, missing: None, tree: None, chain, stale }
    }

    pub fn tree(&self) -> Option<&Tree> {
        self.tree.as_ref()
    }

    pub fn tree_mut(&mut self) -> Option<&mut Tree> {
        self.tree.as_mut()
    }

    pub fn header(&self, hash: &BlockHash) -> Option<&BlockHeaderData> {
        self.tree.as_ref()?.get(hash)
    }

    pub fn tip(&self) -> Option<&BlockHeaderData> {
        self.header(self.chain.back()?)
    }

    /// The block of the best chain at this height, if the tree reaches it.
    pub fn hash_at(&self, height: u32) -> Option<BlockHash> {
        self.chain.get(height.checked_sub(self.tree.as_ref()?.bottom().height)? as usize).copied()
    }

    pub fn is_in_chain(&self, hash: BlockHash) -> bool {
        self.header(&hash).is_some_and(|block| self.hash_at(block.height) == Some(hash))
    }

    /// Starts the tree, with `root` as the tip.
    pub fn plant(&mut self, root: Header, height: u32, older: &[Header]) {
        self.tree = Some(Tree::new(self.network, root, height, older));
        self.chain = older.iter().rev().chain([&root]).map(Header::block_hash).collect();
    }

    pub fn extend_down(&mut self, older: &[Header]) {
        let Some(tree) = &mut self.tree else { return };
        tree.extend_down(older);
        while let Some(parent) = self.chain.front().and_then(|hash| tree.get(hash)).map(|old| old.header.prev_blockhash)
            && tree.get(&parent).is_some()
        {
            self.chain.push_front(parent);
        }
    }

    /// Notes how far the node has come.
    pub fn resume(&mut self, position: Option<Position>) {
        let Some(Position { tip, headers, .. }) = position else {
            self.floor.get_or_insert(None);
            return;
        };
        // We still wait for a higher block, so this position was read earlier.
        if self.unknown_floor().is_some_and(|floor| floor.height > tip.height) {
            return;
        }
        self.floor = Some(Some(tip));
        if !headers.is_empty() {
            self.stored = headers.iter().map(|header| (header.block_hash(), *header)).collect();
            // The next leader's bitcoinds may not know them either.
            for header in headers.into_iter().skip(NEWEST) {
                self.remember_stale(header);
            }
        }
    }

    /// The position of a node whose newest block is `tip`.
    pub fn position(&self, tip: BestBlock) -> Position {
        let newest = self.tree.iter().zip(self.header(&tip.block_hash)).flat_map(|(tree, tip)| tree.ancestry(tip));
        let headers = newest.take(NEWEST).map(|block| block.header).chain(self.stale.iter().copied());
        Position { headers: headers.collect(), ..tip.into() }
    }

    /// The node's newest block, if the tree lacks it.
    pub fn unknown_floor(&self) -> Option<BestBlock> {
        self.floor.flatten().filter(|floor| self.header(&floor.block_hash).is_none_or(|at| at.height != floor.height))
    }

    /// Moves the tip to the best block that counts without a check.
    pub fn choose(&mut self) {
        if let Some(floor) = self.floor.flatten() {
            self.adopt(floor.block_hash);
        }
        let Some(tree) = &self.tree else { return };
        let judges: Vec<_> = self.reports.values().filter(|report| self.can_judge(report)).collect();
        let tips: Vec<_> = judges.iter().filter_map(|report| tree.get(&report.info()?.best)).collect();
        let best = match judges[..] {
            [only] => tips.first().copied().filter(|_| only.disputed.is_none()),
            _ => {
                let pairs = tips.iter().enumerate().flat_map(|(i, a)| tips[..i].iter().map(move |b| (*a, *b)));
                pairs.map(|(a, b)| tree.fork(a, b)).max_by_key(|common| common.chainwork)
            }
        };
        if let Some(hash) = best.map(|best| best.header.block_hash()) {
            self.adopt(hash);
        }
    }

    /// Makes the block the tip if it has more work.
    pub fn adopt(&mut self, hash: BlockHash) {
        let (Some(tree), Some(old), Some(new)) = (&self.tree, self.tip(), self.header(&hash)) else { return };
        if new.chainwork <= old.chainwork {
            return;
        }
        let fork = tree.fork(old, new).height;
        let above = |tip| tree.ancestry(tip).take_while(|block| block.height > fork).map(|block| block.header);
        let (left, joined): (Vec<_>, Vec<_>) = (above(old).collect(), above(new).collect());
        self.chain.truncate(self.chain.len() - left.len());
        self.chain.extend(joined.iter().rev().map(Header::block_hash));
        left.into_iter().rev().for_each(|header| self.remember_stale(header));
    }

    /// What this bitcoind has beyond the tip.
    pub fn claim(&self, id: Id) -> Option<Claim> {
        let hash = self.reports.get(&id)?.info()?.best;
        let (tree, ours, theirs) = (self.tree.as_ref()?, self.tip()?, self.header(&hash)?);
        if theirs.chainwork <= ours.chainwork {
            return None;
        }
        let new = tree.ancestry(theirs).take((theirs.height - tree.fork(ours, theirs).height) as usize);
        let mut blocks: Vec<_> = new.map(|block| block.header.block_hash()).collect();
        blocks.reverse();
        let judges = self.reports.iter().filter(|(other, report)| **other != id && self.can_judge(report));
        let (lead, judges) = (theirs.height.saturating_sub(ours.height), judges.map(|(id, _)| *id).collect());
        Some(Claim { tip: hash, blocks, lead, judges })
    }

    /// The bitcoinds whose chain and mempool are up to date, the most trustworthy ones only.
    pub fn synced(&self, now: Instant) -> Vec<Id> {
        let fit = self.reports.iter().filter(|(_, report)| self.why_unfit(report, now).is_none());
        let rank = |report: &Report| (report.recent_lie(now).is_some(), report.is_slow(now));
        let best = fit.clone().map(|(_, report)| rank(report)).min();
        fit.filter(|(_, report)| Some(rank(report)) == best).map(|(id, _)| *id).collect()
    }

    /// The bitcoinds that may have the block at this height, the most promising first.
    pub fn sources(&self, height: Option<u32>, now: Instant) -> Vec<Id> {
        let up = self.reports.iter().filter_map(|(id, report)| Some((*id, report, self.on_our_network(report)?)));
        let mut up: Vec<_> = up.collect();
        up.sort_by_key(|(_, report, info)| {
            let lacks = height.is_some_and(|height| !(info.oldest..=info.blocks).contains(&height));
            (lacks, report.is_slow(now), report.recent_lie(now).is_some())
        });
        up.into_iter().map(|(id, ..)| id).collect()
    }

    /// The bitcoind's last answer, if it is on our network.
    pub fn on_our_network<'a>(&self, report: &'a Report) -> Option<&'a Info> {
        report.info().filter(|info| info.chain == self.network.to_core_arg())
    }

    /// Whether the bitcoind's chain has as much work as ours.
    pub fn has_tip(&self, report: &Report) -> bool {
        let Some(info) = self.on_our_network(report) else { return false };
        match self.tip() {
            Some(tip) => self.header(&info.best).is_some_and(|theirs| theirs.chainwork >= tip.chainwork),
            None => self.floor.flatten().is_none_or(|floor| info.blocks >= floor.height),
        }
    }

    /// Why the node cannot follow the chain, or could not if it started now.
    pub fn trouble(&self, now: Instant) -> Option<String> {
        if self.synced(now).is_empty() {
            return Some(self.reasons(now));
        }
        let floor = self.floor?;
        if self.tree.is_none() {
            return Some("reading the newest headers".into());
        }
        if let Some(BestBlock { block_hash, height }) = self.unknown_floor() {
            return Some(format!("none has the node's newest block, {block_hash} at height {height}"));
        }
        let oldest = self.oldest_block().unwrap_or(0);
        if let Some(next) = floor.map(|floor| floor.height + 1).filter(|next| *next < oldest) {
            return Some(format!("pruned below block {oldest}, but the node needs block {next}: add one that has it"));
        }
        self.missing.clone()
    }

    /// The height from which some bitcoind has all blocks.
    pub fn oldest_block(&self) -> Option<u32> {
        self.reports.values().filter_map(|report| self.on_our_network(report)).map(|info| info.oldest).min()
    }

    /// Why each bitcoind is of no use.
    pub fn reasons(&self, now: Instant) -> String {
        let why = |report: &Report| Some(format!("{}: {}", report.name, self.why_unfit(report, now)?));
        self.reports.values().filter_map(why).collect::<Vec<_>>().join("; ")
    }

    pub fn status(&self, now: Instant) -> Status {
        let endpoints = self.reports.values().map(|report| {
            let answer =
                report.look.as_ref().and_then(|look| look.as_ref().ok()).filter(|_| report.owes(now) <= SILENT);
            let disputed = report.disputed.as_ref().map(|(_, why)| why);
            EndpointStatus {
                name: report.name.clone(),
                trouble: self.why_unfit(report, now).or_else(|| disputed.or(report.recent_lie(now)).cloned()),
                took: answer.map(|(_, took)| *took),
                height: answer.map(|(info, _)| info.blocks),
                pruned_below: answer.map(|(info, _)| info.oldest).filter(|oldest| *oldest > 0),
            }
        });
        let height = self.tip().map(|tip| tip.height).filter(|_| !self.synced(now).is_empty());
        Status { trouble: self.trouble(now), height, endpoints: endpoints.collect() }
    }

    fn why_unfit(&self, report: &Report, now: Instant) -> Option<String> {
        let info = match &report.look {
            Some(Err(why)) => return Some(why.clone()),
            _ if report.owes(now) > SILENT => return Some(format!("no answer in {} s", report.owes(now).as_secs())),
            None => return Some("no answer yet".into()),
            Some(Ok((info, _))) => info,
        };
        let Info { chain, blocks, headers, .. } = info;
        if self.on_our_network(report).is_none() {
            return Some(format!("is on the network {}, not on {}", printable(chain), self.network));
        }
        let ours = self.tip().map(|tip| tip.height).max(self.unknown_floor().map(|floor| floor.height));
        if !self.has_tip(report) || self.unknown_floor().is_some_and(|floor| *blocks < floor.height) {
            let ours = ours.unwrap_or(0);
            return Some(match *blocks < ours {
                true => format!("is behind: it has blocks up to {blocks}, and we have seen {ours}"),
                false => format!("its chain of {blocks} blocks is not known to have as much work as ours"),
            });
        }
        if *headers > blocks.saturating_add(SYNCING) {
            return Some(format!("is syncing: it has {blocks} of {headers} blocks"));
        }
        // A new leader must not start far below the real tip while the others still check it.
        let ahead =
            self.header(&info.best).zip(self.tip()).filter(|(theirs, ours)| theirs.height > ours.height + SYNCING);
        ahead.map(|_| match &report.disputed {
            Some((_, why)) => why.clone(),
            None => format!("no other bitcoind has confirmed its block {blocks} yet"),
        })
    }

    /// Whether the bitcoind could check a block on top of the tip, or we do not know yet.
    fn can_judge(&self, report: &Report) -> bool {
        let unread =
            |info: &Info| self.header(&info.best).is_none() && self.tip().is_some_and(|tip| info.blocks >= tip.height);
        report.look.is_none() || self.has_tip(report) || self.on_our_network(report).is_some_and(unread)
    }

    fn remember_stale(&mut self, header: Header) {
        if !self.stale.contains(&header) {
            self.stale.push_back(header);
        }
        if self.stale.len() > STALE {
            self.stale.pop_front();
        }
    }
}

#[cfg(test)]
mod tests;
