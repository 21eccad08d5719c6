//! The judge of money. Whichever commitment a peer publishes, our wallet must get what the peer has paid us.
//!
//! The amounts come from the payees' events and from the chain, and not from our node's books.

use std::collections::BTreeMap;

use bitcoin::{OutPoint, Transaction};
use holdfast_hub::{ChannelMessage, Incoming};
use lightning::{
    events::Event,
    ln::{channel_state::ChannelDetails, types::ChannelId},
    types::payment::PaymentHash,
    util::ser::Writeable,
};

use super::run::Run;
use crate::chain::Chain;

/// What SECURITY.md allows a funder to burn of our money, in a channel with anchors.
const BURNABLE_SAT: u64 = 75_000;
/// By then, our node has had its turn at each output.
const MOST_BLOCKS: u32 = 180;

#[derive(Default)]
pub struct Books {
    /// What each payment has moved from the peer to our node. Our node may report one again after a takeover.
    moved_msat: BTreeMap<PaymentHash, i64>,
    /// Each commitment that the peer could once publish, oldest first.
    commitments: BTreeMap<ChannelId, Vec<Transaction>>,
}

/// One of the peer's commitments.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Commitment {
    First,
    Newest,
    HighestFee,
    /// Counted from the first, and again from there after the newest.
    Number(usize),
}

impl Run<'_> {
    /// Notes a payment that one of the three nodes has claimed.
    pub fn book(&mut self, event: &Event) {
        let Event::PaymentClaimed { receiver_node_id, payment_hash, amount_msat, htlcs, .. } = event else { return };
        let Some(books) = &mut self.hostility.books else { return };
        let is_from_peer = match *receiver_node_id == Some(self.ours.id) {
            true => htlcs.iter().any(|htlc| htlc.counterparty_node_id == Some(self.hostile.node.id)),
            false => self.hostility.payments.contains(payment_hash),
        };
        if *receiver_node_id == Some(self.hostile.node.id) {
            books.moved_msat.insert(*payment_hash, -amount_msat.cast_signed());
        } else if is_from_peer {
            books.moved_msat.insert(*payment_hash, amount_msat.cast_signed());
        }
    }

    /// Keeps the commitment for which this message has brought the peer our signature.
    pub fn keep_commitment(&mut self, message: &Incoming) {
        let Some(books) = &mut self.hostility.books else { return };
        let id = match message {
            Incoming::Channel(ChannelMessage::FundingSigned(signed)) => signed.channel_id,
            Incoming::Channel(ChannelMessage::CommitmentSigned(signed)) => signed.channel_id,
            _ => return,
        };
        let (fees, log) = (self.hostile.fees.clone(), self.hostile.log.clone());
        let commitment = self.hostile.ldk(|node| {
            let monitor = node.monitors.get_monitor(id).ok()?.encode();
            node.close_with(&monitor, &*fees, &log).into_iter().next()
        });
        books.commitments.entry(id).or_default().extend(commitment.flatten());
    }

    /// Publishes a commitment of this channel, and returns it. Returns `None` if the peer has none, or the channel is closed.
    pub fn publish(&mut self, channel: &ChannelDetails, which: Commitment) -> Option<Transaction> {
        let all = self.hostility.books.as_ref()?.commitments.get(&channel.channel_id)?;
        let commitment = match which {
            Commitment::First => all.first(),
            Commitment::Newest => all.last(),
            Commitment::HighestFee => all.iter().min_by_key(|commitment| outputs_sat(commitment)),
            Commitment::Number(number) => all.iter().cycle().nth(number),
        };
        let mut chain = self.chain.lock().unwrap();
        let commitment = commitment.filter(|it| chain.spender(&it.input[0].previous_output).is_none())?;
        self.hostile.closed_output = channel.funding_txo;
        chain.submit(commitment).then(|| commitment.clone())
    }

    /// Mines until our wallet has what the peer has pushed and paid us, in its only channel, which `commitment` closes.
    pub fn must_recover(&mut self, commitment: &Transaction, pushed_msat: u64) {
        let moved_msat: i64 = self.hostility.books.iter().flat_map(|books| books.moved_msat.values()).sum();
        let owed_sat = pushed_msat.saturating_add_signed(moved_msat) / 1000;
        let wallet_sat = |run: &Self| run.chain.lock().unwrap().owned_sat(|it| run.ours.chain.wallet.is_mine(it));
        let before_sat = wallet_sat(self);
        self.tally.recoveries += 1;
        let mut lost_sat = owed_sat;
        for _ in 0..MOST_BLOCKS / 3 {
            self.mine_and_claim(3);
            let fees_sat = fees_after(&self.chain.lock().unwrap(), commitment);
            lost_sat = (before_sat + owed_sat).saturating_sub(wallet_sat(self) + fees_sat);
            if lost_sat <= BURNABLE_SAT {
                return;
            }
        }
        panic!("our node has lost {lost_sat} of the {owed_sat} sat that the peer has paid it");
    }
}

/// The fees of all transactions that descend from `ancestor`.
fn fees_after(chain: &Chain, ancestor: &Transaction) -> u64 {
    let (mut parents, mut descendants) = (vec![ancestor], BTreeMap::new());
    while let Some(parent) = parents.pop() {
        let txid = parent.compute_txid();
        for child in (0..parent.output.len() as u32).filter_map(|vout| chain.spender(&OutPoint::new(txid, vout))) {
            if descendants.insert(child.compute_txid(), child).is_none() {
                parents.push(child);
            }
        }
    }
    let fee_sat = |tx: &Transaction| {
        let inputs = tx.input.iter().filter_map(|input| chain.output(&input.previous_output));
        inputs.map(|output| output.value.to_sat()).sum::<u64>().saturating_sub(outputs_sat(tx))
    };
    descendants.into_values().map(fee_sat).sum()
}

fn outputs_sat(tx: &Transaction) -> u64 {
    tx.output.iter().map(|output| output.value.to_sat()).sum()
}
