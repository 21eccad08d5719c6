//! The hashes of the blocks below the signed tip. Each header names its parent, so nobody can forge one.

use std::{collections::VecDeque, mem};

use bitcoin::{BlockHash, block::Header};
use holdfast_client::v1;
use holdfast_proto::{node::count, proofs::HEADERS_AT_ONCE};

#[derive(Default)]
pub struct SignedChain {
    /// It ends at the highest signed tip.
    newest: Segment,
    /// It ends at an earlier tip, and counts again once `newest` reaches down to a block of it.
    earlier: Segment,
}

/// Consecutive blocks, oldest first.
#[derive(Default)]
struct Segment {
    bottom: u32,
    hashes: VecDeque<BlockHash>,
}

impl Segment {
    fn top(&self) -> Option<u32> {
        Some(self.bottom + u32::try_from(self.hashes.len()).ok()?.checked_sub(1)?)
    }

    fn at(&self, height: u32) -> Option<BlockHash> {
        self.hashes.get(height.checked_sub(self.bottom)? as usize).copied()
    }
}

impl SignedChain {
    pub fn height(&self) -> Option<u32> {
        self.newest.top()
    }

    /// Returns the confirmations of a block, or 0 unless it is known to have this height in the chain.
    pub fn depth(&self, height: u32, hash: BlockHash) -> u32 {
        match self.height() {
            Some(tip) if self.newest.at(height) == Some(hash) => tip - height + 1,
            _ => 0,
        }
    }

    /// Takes a signed tip, unless it is no higher than the last. A replica could keep the signature of a stale fork.
    pub fn adopt(&mut self, height: u32, hash: BlockHash) {
        if Some(height) > self.height() {
            let last = mem::replace(&mut self.newest, Segment { bottom: height, hashes: [hash].into() });
            if last.hashes.len() >= self.earlier.hashes.len() {
                self.earlier = last;
            }
        }
    }

    /// Returns the request for the next headers on the way down to this height.
    pub fn missing(&self, height: u32) -> Option<v1::GetBlockHeadersRequest> {
        let Segment { bottom, hashes } = &self.newest;
        if *bottom <= height {
            return None;
        }
        let goal = self.earlier.top().filter(|top| top < bottom).unwrap_or(0).max(height);
        Some(v1::GetBlockHeadersRequest {
            block_hash: hashes.front()?.to_string(),
            block_height: count(*bottom),
            header_count: count(HEADERS_AT_ONCE.min(bottom - goal)),
        })
    }

    /// Takes headers, newest first, as far as they continue the chain downwards.
    pub fn extend(&mut self, headers: impl IntoIterator<Item = Header>) {
        for header in headers {
            if self.newest.bottom == 0 || self.newest.hashes.front() != Some(&header.block_hash()) {
                return;
            }
            self.newest.bottom -= 1;
            self.newest.hashes.push_front(header.prev_blockhash);
            if self.earlier.at(self.newest.bottom) == Some(header.prev_blockhash) {
                let mut joined = mem::take(&mut self.earlier);
                joined.hashes.truncate((self.newest.bottom - joined.bottom) as usize);
                joined.hashes.append(&mut self.newest.hashes);
                self.newest = joined;
            }
        }
    }
}
