//! Verifies the leader's proofs, and remembers them for all clients.

use std::{collections::HashMap, sync::Arc};

use bitcoin::{BlockHash, Transaction, Txid, consensus, constants::COINBASE_MATURITY};
use holdfast_client::{Mismatch, Pins, v1};
use holdfast_proto::proofs::BlockProof;

use super::{
    chain::SignedChain,
    claims::{Claim, ClaimedOutput, describe},
};

/// How many transactions each generation of the memory has. That is far more than one list or subscriber needs at once.
const REMEMBERED: usize = 50_000;
const INVALID: Mismatch = Mismatch::new("a proof that is not valid");

#[derive(Default)]
pub struct Evidence {
    pub chain: SignedChain,
    newer: HashMap<Txid, Arc<Mined>>,
    older: HashMap<Txid, Arc<Mined>>,
}

/// One answer of the leader, verified.
pub struct Proofs {
    tip: Option<(u32, BlockHash)>,
    mined: HashMap<Txid, Arc<Mined>>,
    disowned: Vec<v1::MinedTransaction>,
}

/// A transaction that is part of a block. Only the chain tells whether that block counts.
struct Mined {
    block_hash: BlockHash,
    is_coinbase: bool,
    /// The outputs that pay pinned addresses, in the order of their positions.
    outputs: Vec<PinnedOutput>,
}

struct PinnedOutput {
    vout: u32,
    address: String,
    amount_sat: i64,
    is_change: bool,
}

impl Evidence {
    pub fn add(&mut self, proofs: &Proofs) {
        if let Some((height, hash)) = proofs.tip {
            self.chain.adopt(height, hash);
        }
        if self.newer.len() >= REMEMBERED {
            self.older = std::mem::take(&mut self.newer);
        }
        self.newer.extend(proofs.mined.iter().map(|(txid, mined)| (*txid, mined.clone())));
    }

    pub fn proves(&self, claim: &Claim) -> bool {
        self.mined(claim).is_some_and(|mined| {
            let maturity = if mined.is_coinbase && claim.is_mature { COINBASE_MATURITY } else { 1 };
            claim.block_hash.is_none_or(|hash| hash == mined.block_hash)
                && self.chain.depth(claim.height, mined.block_hash) >= claim.depth.max(maturity)
                && mined.pays(claim)
        })
    }

    /// Returns the height down to which these claims need headers.
    pub fn lowest_with_proof(&self, claims: &[Claim]) -> Option<u32> {
        claims.iter().filter(|claim| self.mined(claim).is_some()).map(|claim| claim.height).min()
    }

    fn mined(&self, claim: &Claim) -> Option<&Arc<Mined>> {
        self.newer.get(&claim.txid).or_else(|| self.older.get(&claim.txid))
    }
}

impl Proofs {
    pub fn verify(answer: v1::ProveTransactionsResponse, pins: &Pins) -> Result<Self, Mismatch> {
        let tip = answer.tip.as_ref().map(|tip| pins.check_tip(tip)).transpose()?;
        let mut blocks = HashMap::new();
        for bytes in &answer.block_proofs {
            let BlockProof { block_hash, txids } = BlockProof::verify(bytes).ok_or(INVALID)?;
            blocks.extend(txids.into_iter().map(|txid| (txid, block_hash)));
        }
        let mut mined = HashMap::new();
        for own in &answer.transactions {
            let tx: Transaction = consensus::deserialize(&own.transaction).map_err(|_| INVALID)?;
            let txid = tx.compute_txid();
            let block_hash = *blocks.get(&txid).ok_or(INVALID)?;
            let outputs = own.outputs.iter().map(|output| PinnedOutput::verify(output, &tx, pins));
            let mut outputs = outputs.collect::<Result<Vec<_>, _>>()?;
            outputs.sort_by_key(|output| output.vout);
            mined.insert(txid, Arc::new(Mined { block_hash, is_coinbase: tx.is_coinbase(), outputs }));
        }
        Ok(Self { tip, mined, disowned: answer.disowned })
    }

    /// Whether waiting is useless. A lie here only hides a deposit that the replica could have left out.
    pub fn refute(&self, claim: &Claim) -> bool {
        self.disowned.contains(&claim.place()) || self.mined.get(&claim.txid).is_some_and(|mined| !mined.pays(claim))
    }
}

impl Mined {
    fn pays(&self, claim: &Claim) -> bool {
        claim.outputs.iter().all(|claimed| {
            let found = self.outputs.binary_search_by_key(&claimed.vout, |output| output.vout);
            found.is_ok_and(|position| self.outputs[position].is(claimed))
        })
    }
}

impl PinnedOutput {
    fn verify(own: &v1::OwnOutput, tx: &Transaction, pins: &Pins) -> Result<Self, Mismatch> {
        let vout = u32::try_from(own.vout).map_err(|_| INVALID)?;
        let (address, amount_sat) = describe(tx.output.get(vout as usize).ok_or(INVALID)?, pins.network());
        pins.check_address(&address, own.address_index, own.change)?;
        Ok(Self { vout, address, amount_sat, is_change: own.change })
    }

    fn is(&self, claimed: &ClaimedOutput) -> bool {
        self.address == claimed.address
            && self.amount_sat == claimed.amount_sat
            && claimed.is_change.is_none_or(|is_change| is_change == self.is_change)
    }
}
