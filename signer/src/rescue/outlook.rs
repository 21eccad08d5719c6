//! The remaining tasks, for operators to read and for a round to carry out.

use std::{fmt, rc::Rc};

use bitcoin::{Amount, FeeRate, OutPoint, Script, Weight};
use lightning::ln::chan_utils::FUNDING_TRANSACTION_WITNESS_WEIGHT;

use super::{
    channel::{Channel, HalfSigned},
    claims::{Claim, Claims, Key},
};

#[derive(Default)]
pub struct Outlook {
    /// The last block that was read.
    pub height: u32,
    pub tasks: Vec<Task>,
    /// The funds that cannot be recovered, and why.
    pub lost: Vec<String>,
    /// Until this block, more may become ours.
    pub until: u32,
    /// How many channels are neither open nor closed by a block that was read.
    pub gone: usize,
}

/// One step of one channel.
pub struct Task {
    pub(super) channel: Rc<Channel>,
    pub amount: Amount,
    /// The estimated fee.
    pub fee: Amount,
    /// The first block that can include the transaction.
    pub from: u32,
    pub(super) work: Work,
}

pub(super) enum Work {
    Publish(Box<HalfSigned>),
    Claim(Box<Claim>),
}

/// The weight of a transaction that sweeps one output.
const SWEEP: Weight = Weight::from_wu(485);
/// The weight that a coin and its change add to a transaction.
const COIN: Weight = Weight::from_wu(400);

impl Outlook {
    /// Whether all recoverable funds have been recovered.
    pub fn is_finished(&self) -> bool {
        self.tasks.is_empty() && self.until < self.height
    }

    /// The tasks for the next block.
    pub fn due(&self) -> impl Iterator<Item = &Task> {
        self.tasks.iter().filter(|task| task.from <= self.height + 1)
    }

    /// Adds our remaining claims on a closed channel.
    pub(super) fn add_closed(&mut self, channel: &Rc<Channel>, claims: Claims, home: &Script, feerate: FeeRate) {
        for claim in claims.claims {
            let amount = claim.output.value;
            let fee = match &claim.key {
                Key::OurHtlc(_) if channel.has_anchors() => Some(fee(feerate, SWEEP + SWEEP + COIN)),
                Key::OurHtlc(_) => Some(fee(feerate, SWEEP)),
                _ => claim.sweep(home, feerate).map(|sweep| amount - sweep.output[0].value),
            };
            match fee.filter(|fee| *fee < amount) {
                Some(fee) => {
                    let (channel, from) = (Rc::clone(channel), claim.from);
                    self.tasks.push(Task { channel, amount, fee, from, work: Work::Claim(Box::new(claim)) });
                }
                None => {
                    let (channel, amount) = (channel.outpoint, amount.to_sat());
                    self.lost.push(format!("{channel}: {amount}sat is worth less than the fee"));
                }
            }
        }
        self.lost.extend(claims.lost.into_iter().map(|why| format!("{}: {why}", channel.outpoint)));
        self.until = self.until.max(claims.until);
    }

    /// Adds an open channel, unless it holds nothing for us.
    pub(super) fn add_open(&mut self, channel: Rc<Channel>, feerate: FeeRate) {
        let newest = match channel.newest_commitment() {
            Ok(newest) => newest,
            Err(why) => {
                self.lost.push(format!("{}: ask the peer to close this channel, because {why}", channel.outpoint));
                return;
            }
        };
        let amount = Amount::from_sat(newest.commitment.to_broadcaster_value_sat());
        if amount == Amount::ZERO && newest.commitment.nondust_htlcs().is_empty() {
            return;
        }
        let child = if channel.needs_child(&newest, feerate) { newest.weight() + SWEEP + COIN } else { Weight::ZERO };
        let fee = fee(feerate, SWEEP + child);
        self.tasks.push(Task { channel, amount, fee, from: self.height + 1, work: Work::Publish(Box::new(newest)) });
    }
}

fn fee(feerate: FeeRate, weight: Weight) -> Amount {
    // The rules limit the rate, so this does not overflow.
    feerate.fee_wu(weight).unwrap_or(Amount::ZERO)
}

impl Task {
    pub fn channel(&self) -> OutPoint {
        self.channel.outpoint
    }

    /// Whether the wallet has to pay the fee.
    pub(super) fn needs_coins(&self, feerate: FeeRate) -> bool {
        match &self.work {
            Work::Publish(newest) => self.channel.needs_child(newest, feerate),
            Work::Claim(claim) => matches!(claim.key, Key::OurHtlc(_)) && self.channel.has_anchors(),
        }
    }
}

impl fmt::Display for Task {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let newest = match &self.work {
            Work::Claim(claim) => return f.write_str(&claim.what),
            Work::Publish(newest) => newest,
        };
        write!(f, "close the channel; our balance follows {} blocks later", self.channel.peer.selected_contest_delay)?;
        for (offered, which) in [(true, "from"), (false, "to")] {
            let payments = newest.commitment.nondust_htlcs().iter().filter(|htlc| htlc.offered == offered);
            let sat: u64 = payments.map(|htlc| htlc.amount_msat / 1000).sum();
            if sat > 0 {
                write!(f, "; payments {which} us worth {sat}sat are pending")?;
            }
        }
        Ok(())
    }
}

impl HalfSigned {
    /// The commitment's weight with all signatures.
    fn weight(&self) -> Weight {
        let unsigned = self.commitment.trust().built_transaction().transaction.weight();
        unsigned + Weight::from_wu(FUNDING_TRANSACTION_WITNESS_WEIGHT)
    }
}

impl Channel {
    /// Whether our commitment pays less than `feerate`, and a child can add to that.
    pub(super) fn needs_child(&self, newest: &HalfSigned, feerate: FeeRate) -> bool {
        let paid = self.fee_of(&newest.commitment.trust().built_transaction().transaction);
        self.has_anchors() && fee(feerate, newest.weight()) > paid
    }
}
