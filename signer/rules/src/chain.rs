//! The signer's view of the chain, from blocks that it has checked itself: `chain`, `funding-spent`, `htlc-expiry`.
//!
//! The leader shows each new block, and so does the signer's own bitcoind, if it has one. The leader cannot invent
//! one, because that takes the work of the whole network's miners. It can withhold blocks, which raises an alarm.
//!
//! The first block that a signer ever sees is taken as given: its work is checked, but not the chain before it (trust
//! on first use). So an attacker who controls a replica during the very first start of a node could show an invented
//! chain.
//!
//! - [`ChainView`]: the newest blocks; [`Block`]: a block that is shown;
//! - [`Progress`]: the effect of new blocks on a channel.

mod block;
mod progress;
mod spends;

#[cfg(test)]
mod tests;

use std::{collections::VecDeque, mem};

use bitcoin::{BlockHash, CompactTarget, Network, Target, Work, hashes::Hash};
use serde::{Deserialize, Serialize};

pub use self::{
    block::Block,
    progress::{FINAL, FUNDING_DEPTH, Progress, Scripts, WORTH_CLAIMING},
    spends::Payees,
};
use super::{
    Refusal, Rule,
    bytes::{Bytes, Digest},
    ledger::Listed,
    limits::MOST_BLOCKS,
    orders::Purpose,
    pass::{Pass, Passes},
};

/// The newest blocks. The default is that of a signer that has never seen one.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChainView {
    /// Of the newest block.
    pub height: u32,
    /// The newest one is the last. No reorganisation can be deeper.
    blocks: VecDeque<Known>,
    /// When the difficulty period of the newest block began, and the one before. `None` if the signer has not seen
    /// that.
    periods: [Option<u32>; 2],
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Known {
    hash: Digest,
    bits: u32,
    /// The header's timestamp, in seconds since 1970.
    time: u32,
}

/// How many blocks to keep: a day.
const KEPT: usize = 144;
/// The difficulty changes after this many blocks.
const PERIOD: u32 = 2016;
/// On mainnet, the first block needs at least a hundredth of the work that was usual in 2025.
const EASIEST_FIRST: u32 = 0x1800_ffff;

impl ChainView {
    /// A view that knows a height, and no block.
    pub fn of_height(height: u32) -> Self {
        Self { height, ..Self::default() }
    }

    /// `htlc-expiry`. Does not apply until the signer has seen a block.
    pub fn check_expiry(&self, passes: Passes<'_>, htlc: &Listed) -> Result<(), Refusal> {
        let (height, expiry) = (self.height, htlc.expiry);
        if height == 0 || (height + 1..=height + MOST_BLOCKS).contains(&expiry) {
            return Ok(());
        }
        let pass = Pass { purpose: Purpose::expiry(&htlc.hash, expiry), msat: htlc.amount_msat };
        pass.demand(passes, Rule::HtlcExpiry, format!("an HTLC expires at block {expiry}, and the tip is {height}"))
    }

    /// The timestamp of the newest block, in seconds since 1970.
    pub fn time(&self) -> Option<u32> {
        self.blocks.back().map(|block| block.time)
    }

    /// The hashes of the blocks that the signer keeps, the newest first.
    pub fn hashes(&self) -> impl Iterator<Item = BlockHash> {
        self.blocks.iter().rev().map(|block| BlockHash::from_byte_array(block.hash.0))
    }

    /// `chain`. Adds blocks, the first of which has this height. They replace known ones only if they have more work.
    /// The last ones may come without transactions: they are not added, and only prove work. Returns `None` if there is
    /// nothing new.
    pub fn connect<'a>(
        &mut self,
        network: Network,
        height: u32,
        blocks: &'a [Block],
    ) -> Result<Option<Progress<'a>>, Refusal> {
        let known = blocks.iter().zip(height..).take_while(|(block, height)| self.at(*height) == Some(block.hash));
        let known = known.count();
        let (height, blocks) = (height + known as u32, &blocks[known..]);
        let (new, following) = blocks.split_at(blocks.iter().position(Block::is_bare).unwrap_or(blocks.len()));
        let Some(first) = new.first() else { return Ok(None) };

        let mut next = match self.blocks.is_empty() {
            true => Self::default(),
            false => self.up_to(height, first)?,
        };
        next.add(network, height, new)?;
        if height <= self.height {
            next.clone().add(network, height + new.len() as u32, following)?;
            let replaced = self.blocks.iter().rev().take((self.height + 1 - height) as usize);
            if work(blocks.iter().map(|block| block.header.bits)) <= work(replaced.map(Known::bits)) {
                return Rule::Chain.refuse(format!("the chain that forks at block {height} does not have more work"));
            }
        }
        let before = mem::replace(self, next).height;
        Ok(Some(Progress { first: height, before, blocks: new }))
    }

    /// Forgets all blocks, so that the next one is taken as given. The height stays until then.
    pub fn forget(&mut self) {
        *self = Self { height: self.height, ..Self::default() };
    }

    /// The hash of the block at a height, if it is still known.
    pub fn at(&self, height: u32) -> Option<BlockHash> {
        self.hashes().nth(self.height.checked_sub(height)? as usize)
    }

    /// The view without the blocks from `height` on, so that `next` can be added there.
    fn up_to(&self, height: u32, next: &Block) -> Result<Self, Refusal> {
        if height > self.height + 1 {
            return Rule::Chain.refuse(format!("block {} is missing before block {height}", self.height + 1));
        }
        let mut view = self.clone();
        while view.height >= height && view.blocks.pop_back().is_some() {
            if view.height.is_multiple_of(PERIOD) {
                view.periods = [view.periods[1], None];
            }
            view.height = view.height.saturating_sub(1);
        }
        let follows = view.hashes().next() == Some(next.header.prev_blockhash);
        match follows {
            true => Ok(view),
            false => Rule::Chain.refuse(format!("block {height} does not follow one of the last {KEPT} blocks")),
        }
    }

    fn add(&mut self, network: Network, height: u32, blocks: &[Block]) -> Result<(), Refusal> {
        for (block, height) in blocks.iter().zip(height..) {
            let header = &block.header;
            if self.hashes().next().is_some_and(|last| last != header.prev_blockhash) {
                return Rule::Chain.refuse(format!("block {height} does not follow the block before"));
            }
            if !self.allows(network, height, header.bits) || !header.target().is_met_by(block.hash) {
                return Rule::Chain.refuse(format!("block {height} has too little work"));
            }
            if height.is_multiple_of(PERIOD) {
                self.periods = [Some(header.time), self.periods[0]];
            }
            let hash = Bytes(block.hash.to_byte_array());
            self.blocks.push_back(Known { hash, bits: header.bits.to_consensus(), time: header.time });
            if self.blocks.len() > KEPT {
                self.blocks.pop_front();
            }
            self.height = height;
        }
        Ok(())
    }

    /// Whether a block at this height may have this target.
    fn allows(&self, network: Network, height: u32, bits: CompactTarget) -> bool {
        let (params, target) = (network.params(), Target::from(bits));
        let Some(last) = self.blocks.back() else {
            return network != Network::Bitcoin
                || target <= Target::from_compact(CompactTarget::from_consensus(EASIEST_FIRST));
        };
        if network != Network::Bitcoin {
            // Test networks allow the easiest target after twenty minutes without a block, and a signet may have any
            // block time. Their coins are worth nothing.
            return target <= params.max_attainable_target;
        }
        if !height.is_multiple_of(PERIOD) {
            return bits == last.bits();
        }
        match self.periods[0] {
            Some(begin) => {
                let took = u64::from(last.time.saturating_sub(begin));
                bits == CompactTarget::from_next_work_required(last.bits(), took, params)
            }
            None => target <= Target::from(last.bits()).max_transition_threshold(params),
        }
    }
}

impl Known {
    fn bits(&self) -> CompactTarget {
        CompactTarget::from_consensus(self.bits)
    }
}

fn work(targets: impl Iterator<Item = CompactTarget>) -> Option<Work> {
    targets.map(|bits| Target::from(bits).to_work()).reduce(|sum, work| sum + work)
}
