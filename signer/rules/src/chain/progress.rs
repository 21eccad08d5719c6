//! How new blocks change the records of channels.

use bitcoin::{OutPoint, ScriptBuf, Transaction, TxOut, Txid, hashes::Hash};

use super::{
    block::Block,
    spends::{self, Payees},
};
use crate::{
    channel::{Bytes, ChannelState, Funding, TxId},
    ledger::{FundingSpend, Listed},
    sightings::{Fate, Output, Sightings},
};

/// How many confirmations a channel that the peer funds needs before its incoming payments may be forwarded. LDK waits
/// for six blocks. A channel that we fund needs one, because nobody else can spend its coins.
pub const FUNDING_DEPTH: u32 = 3;
/// From this depth on, LDK considers a transaction final, and fails incoming HTLCs accordingly.
pub const FINAL: u32 = 6;
/// In satoshi. Smaller outputs may cost more to claim than they are worth.
pub const WORTH_CLAIMING: u64 = 1000;
/// In satoshi. If the smaller outputs of a breach add up to this, they raise the alarm too.
const WORTH_AN_ALARM: u64 = 100_000;
/// In satoshi (BOLT 3).
const ANCHOR: u64 = 330;

/// New blocks.
pub struct Progress<'a> {
    /// The height of the first new block. The new blocks replace any known ones from this height on.
    pub(super) first: u32,
    /// The height of the previous tip.
    pub(super) before: u32,
    pub(super) blocks: &'a [Block],
}

/// Script checks that need a channel's keys.
pub trait Scripts: Payees {
    /// Whether the transaction has the funding output with the script and the value that were registered.
    fn funds(&self, transaction: &Transaction, funding: &Funding) -> bool;
    /// The script of each HTLC's output in a commitment. `None` if the keys are not known.
    fn of_htlcs(
        &self,
        keys_id: &[u8; 32],
        channel: &ChannelState,
        commitment: (&Funding, FundingSpend),
        htlcs: &[Listed],
    ) -> Option<Vec<ScriptBuf>>;
}

impl Progress<'_> {
    /// Returns the channel's new record, if the blocks change it.
    pub fn apply(&self, keys_id: &[u8; 32], channel: &ChannelState, scripts: &impl Scripts) -> Option<ChannelState> {
        if !self.concerns(channel) {
            return None;
        }
        let mut next = channel.clone();
        self.undo(&mut next);
        for (block, height) in self.blocks.iter().zip(self.first..) {
            see_funding(&mut next, keys_id, block, height, scripts);
            spends::see(&mut next, keys_id, block, height, scripts);
        }
        self.settle(&mut next);
        (next != *channel).then_some(next)
    }

    /// Whether the channel's record may change. This has to be fast, because a block affects few channels.
    pub(super) fn concerns(&self, channel: &ChannelState) -> bool {
        let Sightings { funded, spent, outputs, .. } = &channel.sightings;
        let closed = spent.map(|(height, _)| height);
        let changed = |output: &Output| match output.fate {
            Fate::Moved { height, spent: None, .. } => Some(height),
            fate => fate.ended(),
        };
        let mut heights = funded.iter().chain(&closed).copied().chain(outputs.iter().filter_map(changed));
        // A transaction that was not final may become final, or be reorganised out.
        heights.any(|height| height + FINAL > self.first)
            || closed.is_some() && channel.ledger.may_forward(self.before)
            || self.blocks.iter().any(|block| {
                let funded = |funding: &Funding| {
                    let output = funding.output();
                    block.transactions.contains_key(&output.txid) || block.spends.contains_key(&output)
                };
                let claimed = |(_, txid): (u32, TxId)| {
                    outputs
                        .iter()
                        .filter_map(|output| output.watched(txid))
                        .any(|coin| block.spends.contains_key(&coin))
                };
                channel.fundings.iter().any(funded) || spent.is_some_and(claimed)
            })
    }

    /// Whether an earlier block at this height is no longer in the chain.
    pub(crate) fn replaces(&self, height: u32) -> bool {
        height >= self.first
    }

    /// Returns the new transaction that spends a coin, and its height.
    pub fn spender(&self, coin: &OutPoint) -> Option<(u32, Txid, &Transaction)> {
        self.blocks.iter().zip(self.first..).find_map(|(block, height)| {
            let txid = block.spends.get(coin)?;
            Some((height, *txid, block.transactions.get(txid)?))
        })
    }

    /// Returns all new transactions, and their heights.
    pub(crate) fn transactions(&self) -> impl Iterator<Item = (u32, Txid, &Transaction)> {
        self.blocks.iter().zip(self.first..).flat_map(|(block, height)| {
            block.transactions.iter().map(move |(txid, transaction)| (height, *txid, transaction))
        })
    }

    fn tip(&self) -> u32 {
        self.first + self.blocks.len() as u32 - 1
    }

    /// Undoes the effects of disconnected blocks. Like LDK, it does not reopen a channel whose close was final.
    fn undo(&self, channel: &mut ChannelState) {
        let is_gone = |height: u32| height >= self.first;
        let sightings = &mut channel.sightings;
        if sightings.funded.is_some_and(is_gone) {
            sightings.funded = None;
            channel.ledger.backed = false;
        }
        if sightings.spent.is_some_and(|(height, _)| is_gone(height) && !is_deep(height, FINAL, self.before)) {
            (sightings.spent, sightings.on_chain) = (None, None);
            sightings.outputs.clear();
        }
        for output in &mut sightings.outputs {
            output.fate = output.fate.before(self.first);
        }
    }

    /// Updates the ledger for transactions that now have enough confirmations.
    ///
    /// LDK cannot take back a forward that waits for the next peer. So an incoming HTLC stays as its cover even if the
    /// miners or a penalty got it. That gives a thief nothing: they could have forwarded it before the close.
    fn settle(&self, channel: &mut ChannelState) {
        let (tip, is_complete) = (self.tip(), channel.is_ledger_complete());
        let ChannelState { fundings, ledger, sightings, lost, .. } = channel;
        if let Some(height) = sightings.funded
            && !ledger.backed
            && !*lost
            && is_complete
        {
            let depth = if fundings.first().is_some_and(is_ours) { 1 } else { FUNDING_DEPTH };
            ledger.backed = is_deep(height, depth, tip);
        }
        if !sightings.spent.is_some_and(|(height, _)| is_deep(height, FINAL, tip)) {
            return;
        }
        sightings.timeouts.clear();
        let on_chain = sightings.on_chain;
        let has_ended = |output: &Output| output.fate.ended().is_some_and(|height| is_deep(height, FINAL, tip));
        match on_chain {
            Some(commitment) => ledger.keep_only(commitment),
            // A close leaves nothing pending, and after a breach everything is ours once the penalties are final.
            None if sightings.outputs.iter().all(has_ended) && !ledger.may_forward(tip) => ledger.clear(),
            // After a loss of records, an unknown commitment need not be a revoked one.
            None if *lost => {}
            None => ledger.forfeit_outgoing(),
        }
        sightings.outputs.retain(|output| {
            let is_cover =
                matches!(output.fate, Fate::Trimmed(_)) && output.htlc.is_some_and(|htlc| htlc.may_be_forwarded(tip));
            let is_final = !is_cover && has_ended(output);
            if let (true, Some(htlc), Some(commitment)) = (is_final, output.htlc, on_chain) {
                let is_claimed = match output.fate {
                    Fate::Ours(_) => !htlc.outgoing,
                    Fate::Theirs(_) => htlc.outgoing,
                    _ => false,
                };
                ledger.resolve_on_chain(commitment, &htlc, is_claimed);
            }
            !is_final
        });
    }
}

/// Notices that the funding output is created or spent.
fn see_funding(channel: &mut ChannelState, keys_id: &[u8; 32], block: &Block, height: u32, scripts: &impl Scripts) {
    let mut spender = None;
    for funding in &channel.fundings {
        let output = funding.output();
        if block.transactions.get(&output.txid).is_some_and(|transaction| scripts.funds(transaction, funding)) {
            channel.sightings.funded = Some(height);
        }
        spender = spender.or(block.spends.get(&output));
    }
    let Some((txid, transaction)) = spender.and_then(|txid| block.transactions.get_key_value(txid)) else { return };
    let txid = Bytes(txid.to_byte_array());
    if channel.fundings.iter().any(|funding| funding.outpoint.txid == txid) {
        // The channel continues after a splice.
        return;
    }
    let live = channel.live(txid);
    let on_chain = live.map(|(_, place)| place);
    let mut outputs = vec![];
    if let Some((funding, place)) = live {
        let pending = channel.ledger.pending(place);
        let htlc_scripts = scripts.of_htlcs(keys_id, channel, (funding, place), &pending);
        for (htlc, script) in pending.into_iter().zip(htlc_scripts.into_iter().flatten()) {
            let is_its = |(index, output): &(u32, &TxOut)| {
                let is_taken = outputs.iter().any(|taken: &Output| taken.index == *index);
                output.script_pubkey == script && output.value.to_sat() == htlc.amount_msat / 1000 && !is_taken
            };
            let found = (0..).zip(&transaction.output).find(is_its);
            let (index, fate) = found.map_or((u32::MAX, Fate::Trimmed(height)), |(index, _)| (index, Fate::Unspent));
            outputs.push(Output { index, htlc: Some(htlc), fate });
        }
    } else if is_breach(channel, transaction) {
        // Our own balance has no deadline.
        let ours = channel.fundings.first().and_then(|funding| scripts.to_remote(funding));
        let values = transaction.output.iter().map(|output| output.value.to_sat());
        let small_sat: u64 = values.filter(|sat| *sat < WORTH_CLAIMING).sum();
        let least_sat = if small_sat < WORTH_AN_ALARM { WORTH_CLAIMING } else { ANCHOR + 1 };
        let is_due =
            |output: &TxOut| output.value.to_sat() >= least_sat && Some(&output.script_pubkey) != ours.as_ref();
        let due = (0..).zip(&transaction.output).filter(|(_, output)| is_due(output));
        outputs.extend(due.map(|(index, _)| Output { index, htlc: None, fate: Fate::Unspent }));
    }
    let sightings = &mut channel.sightings;
    (sightings.spent, sightings.on_chain, sightings.outputs) = (Some((height, txid)), on_chain, outputs);
}

/// Whether this closing transaction is a breach, given that it is not a live commitment.
fn is_breach(channel: &ChannelState, transaction: &Transaction) -> bool {
    // BOLT 3 hides the number of a commitment in these fields.
    let sequence = transaction.input.first().map_or(0, |input| input.sequence.to_consensus_u32());
    let is_commitment = transaction.lock_time.to_consensus_u32() >> 24 == 0x20 && sequence >> 24 == 0x80;
    // Anybody can name some coin as the funding of a new channel, and then spend it.
    let is_real = channel.sightings.funded.is_some() || channel.counterparty.revoked.is_some();
    // If the channel's newest record was lost, its newest commitment is not known.
    is_real && !channel.lost && (is_commitment || !channel.close_signed)
}

/// Whether we paid for the funding output.
fn is_ours(funding: &Funding) -> bool {
    funding.decoded().is_outbound_from_holder
}

fn is_deep(height: u32, depth: u32, tip: u32) -> bool {
    height + depth <= tip + 1
}

pub(super) fn outpoint(txid: TxId, index: u32) -> OutPoint {
    OutPoint::new(Txid::from_byte_array(txid.0), index)
}
