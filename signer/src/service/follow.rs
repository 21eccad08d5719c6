//! Reads blocks from the signer's own bitcoind, so that the leader cannot hide them.
//!
//! They pass the same checks as the leader's blocks, and go into the same record. So it does not matter which source is
//! ahead, or which signer reads a block first.

use holdfast_proto::error::Error;

use super::signer::SignerCore;
use crate::{
    bitcoind::{Bitcoind, Tip},
    guard::Entry,
    rules::{
        Rule,
        chain::{Block, ChainView},
        spending::Books,
    },
};

/// How many blocks to connect at once. A reorganisation of fewer takes effect as a whole.
const BLOCKS: u32 = 8;
/// How many more headers may prove the work of a deeper one.
const HEADERS: u32 = 1000;
/// A signer without any block begins this far below the tip, so that its first block is not reorganised away.
const FIRST_DEPTH: u32 = 6;
/// The leader's bitcoind may be this far ahead for a moment.
const AHEAD: u32 = 3;

impl SignerCore {
    /// Connects the next few blocks up to `tip`. Returns whether the signer has reached it. A refusal means that
    /// waiting may not help.
    pub fn follow(&self, bitcoind: &Bitcoind, tip: &Tip) -> Result<bool, Error> {
        let _round = self.guard.round();
        let view = self.guard.look_first(|draft| draft.chain().clone());
        let Some(first) = next_block(&view, bitcoind, tip)? else { return Ok(true) };
        if let Some(why) = self.guard.with_priority(|| self.guard.impairment()) {
            return Err(Error::refused(Rule::GuardBehind, why));
        }
        let last = first + if first <= view.height { BLOCKS + HEADERS } else { BLOCKS } - 1;
        let mut blocks = vec![];
        for (height, hash) in (first..).zip(bitcoind.block_hashes(first..=last.min(tip.height))?) {
            let block = match height < first + BLOCKS {
                true => bitcoind.block(&hash)?,
                false => bitcoin::Block { header: bitcoind.header(&hash)?, txdata: vec![] },
            };
            blocks.push(Block::new(height, block)?);
        }
        self.guard.decide_first(|draft| self.connect(draft, first, &blocks))?;
        let is_done = tip.height < first + BLOCKS;
        if is_done {
            self.warn_of_deadlines();
        }
        Ok(is_done)
    }

    /// Forgets the blocks that the signers know, and begins again with bitcoind's block at `height`.
    pub fn reset_chain(&self, bitcoind: &Bitcoind, height: u32) -> Result<(), Error> {
        let first = [Block::new(height, bitcoind.block(&bitcoind.block_hash(height)?)?)?];
        self.guard.decide_first(|draft| {
            let mut chain = draft.chain().clone();
            chain.forget();
            draft.set_chain(chain);
            let (caller, call) = ("holdfast-signer guard".into(), "reset-chain".into());
            draft.enter(Entry { caller, call, subject: Default::default(), refusal: None });
            self.connect(draft, height, &first)
        })
    }
}

/// The height of bitcoind's first block that the signer lacks.
fn next_block(view: &ChainView, bitcoind: &Bitcoind, tip: &Tip) -> Result<Option<u32>, Error> {
    let kept = view.hashes().count() as u32;
    if kept == 0 {
        return Ok(Some(tip.height.saturating_sub(FIRST_DEPTH).max(tip.oldest)));
    }
    let oldest = view.height + 1 - kept;
    if tip.height < oldest || view.at(tip.height) == Some(tip.hash) {
        let behind = view.height - tip.height;
        return match behind > AHEAD {
            true => {
                Err(bitcoind.away(format!("is {behind} blocks behind the signer: is it cut off from the network?")))
            }
            false => Ok(None),
        };
    }
    let theirs = bitcoind.block_hashes(oldest..=view.height.min(tip.height))?;
    let common = (oldest..).zip(theirs).take_while(|(height, hash)| view.at(*height) == Some(*hash)).count() as u32;
    let next = oldest + common;
    let why = if common == 0 {
        format!("bitcoind and the signer have had no block in common since block {oldest}")
    } else if next < tip.oldest {
        format!("bitcoind has pruned block {next}, which the signer needs next")
    } else {
        return Ok(Some(next));
    };
    let remedy = "use another bitcoind, or run `holdfast-signer guard reset-chain`";
    Err(Error::refused(Rule::Chain, format!("{why}: {remedy}")))
}
