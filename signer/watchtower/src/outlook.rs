//! The remaining tasks, for operators to read and for a round to carry out.

use std::{collections::BTreeMap, fmt, rc::Rc};

use bitcoin::{Amount, FeeRate, OutPoint, Script, TxOut};
pub(super) use holdfast_signer_rules::bound::watch::{CHILD, CLAIM, COIN, HTLC, SWEEP};

use super::{
    Scope,
    bid::fee,
    channel::{Channel, HalfSigned},
    claims::{Claim, Claims, Key, sweep},
    deadlines::{Payments, Stake, Timing},
    reserve::SPIKE,
};

#[derive(Default)]
pub struct Outlook {
    /// The last block that was read.
    pub height: u32,
    pub tasks: Vec<Task>,
    /// The funds that cannot be recovered, or not now, and why.
    pub lost: Vec<String>,
    /// More can be recovered later: when fees fall, or when a peer moves an output.
    pub waits: bool,
    /// How many channels are neither open nor closed by a block that was read.
    pub gone: usize,
    /// The watchtower's confirmed coins.
    pub reserve: Vec<(OutPoint, TxOut)>,
    /// What they should be worth.
    pub reserve_needed: Amount,
    /// By output: the height at which its task was first found due.
    pub(super) due_since: BTreeMap<OutPoint, u32>,
    pub is_guard_away: bool,
}

/// One step of one channel.
pub struct Task {
    pub(super) channel: Rc<Channel>,
    pub amount: Amount,
    /// The estimated fee.
    pub fee: Amount,
    /// The first block that can include the transaction.
    pub from: u32,
    /// The last block that is in time, if waiting can cost the money.
    pub deadline: Option<u32>,
    /// The amount that limits the fee.
    pub(super) worth: Amount,
    pub(super) work: Work,
}

pub(super) enum Work {
    Publish(Box<HalfSigned>),
    Claim(Box<Claim>),
}

/// Fees fall to this rate sooner or later.
const CALM: FeeRate = FeeRate::from_sat_per_vb_u32(10);

impl Outlook {
    /// Whether all recoverable funds have been recovered.
    pub fn is_finished(&self) -> bool {
        self.tasks.is_empty() && !self.waits
    }

    /// The tasks for the next block.
    pub fn due(&self) -> impl Iterator<Item = &Task> {
        self.tasks.iter().filter(|task| task.from <= self.height + 1)
    }

    /// Whether the reserve pays for the open channels during a spike, and for the claims that closed ones still need.
    pub fn has_enough_reserve(&self) -> bool {
        let needs_coin = |task: &&Task| {
            task.channel.has_anchors()
                && matches!(&task.work, Work::Claim(claim) if matches!(claim.key, Key::OurHtlc(_)))
        };
        let claims = self.tasks.iter().filter(needs_coin).count() as u64;
        let reserve: Amount = self.reserve.iter().map(|(_, coin)| coin.value).sum();
        reserve > Amount::ZERO && reserve >= self.reserve_needed + fee(SPIKE, CLAIM * claims)
    }

    /// Adds our remaining claims on a closed channel.
    pub(super) fn add_closed(
        &mut self,
        channel: &Rc<Channel>,
        claims: Claims,
        payments: &Payments,
        scope: Scope,
        home: &Script,
        feerate: FeeRate,
    ) {
        for claim in claims.claims {
            let Some(Timing { from, deadline }) = payments.timing(channel, &claim, scope) else { continue };
            let amount = claim.output.value;
            let weight = match &claim.key {
                Key::OurHtlc(_) if channel.has_anchors() => CLAIM + SWEEP,
                Key::OurHtlc(_) => SWEEP,
                _ => sweep(&[&claim], home).weight(),
            };
            let is_worth = |feerate| fee(feerate, weight) + home.minimal_non_dust() <= amount;
            // Only we can spend a balance, so it need not lose most of its value to a spike.
            let can_wait = matches!(claim.key, Key::Balance(_)) && feerate > CALM && fee(feerate, weight) > amount / 2;
            let (name, sat) = (channel.outpoint, amount.to_sat());
            if is_worth(feerate) && !can_wait {
                let (channel, fee, work) = (Rc::clone(channel), fee(feerate, weight), Work::Claim(Box::new(claim)));
                self.tasks.push(Task { channel, amount, fee, from, deadline, worth: amount, work });
            } else if is_worth(CALM) {
                self.waits = true;
                self.lost.push(format!("{name}: {sat}sat wait for lower fees"));
            } else {
                self.lost.push(format!("{name}: {sat}sat is worth less than the fee"));
            }
        }
        self.lost.extend(claims.lost.into_iter().map(|why| format!("{}: {why}", channel.outpoint)));
        self.waits |= claims.waits;
    }

    /// Adds an open channel, unless it holds nothing for us. The watchtower closes it only if the stake pays for that.
    pub(super) fn add_open(&mut self, channel: Rc<Channel>, stake: Option<Stake>, scope: Scope, feerate: FeeRate) {
        let name = channel.outpoint;
        let newest = match channel.newest_commitment() {
            Ok(newest) => newest,
            Err(why) => {
                self.lost.push(format!("{name}: ask the peer to close this channel, because {why}"));
                return;
            }
        };
        let amount = Amount::from_sat(newest.commitment.to_broadcaster_value_sat());
        if amount == Amount::ZERO && newest.commitment.nondust_htlcs().is_empty() && stake.is_none() {
            return;
        }
        let is_short = channel.has_anchors() && fee(feerate, newest.weight()) > channel.fee_of(newest.unsigned());
        let fee = fee(feerate, if is_short { newest.weight() + CHILD + SWEEP } else { SWEEP });
        let worth = stake.map_or(amount, |stake| stake.amount);
        if scope == Scope::Deadlines && worth <= fee {
            self.lost.push(format!("{name}: its overdue payments are worth less than the fees of a close"));
            return;
        }
        // Peers can open channels that the bound has no room for, and fill them with HTLCs of their own.
        let owned = Amount::from_sat(channel.state.ledger.owned_msat() / 1000);
        if owned.max(worth) <= fee {
            self.lost.push(format!("{name}: our part of it is worth less than the fees of a close"));
            return;
        }
        let (from, deadline) = (self.height + 1, stake.map(|stake| stake.deadline));
        self.tasks.push(Task { channel, amount, fee, from, deadline, worth, work: Work::Publish(Box::new(newest)) });
    }
}

impl Task {
    /// Whether it punishes a peer that gets the output when its delay ends.
    pub(super) fn takes_balance(&self) -> bool {
        matches!(&self.work, Work::Claim(claim) if matches!(claim.key, Key::Revoked { htlc: None, .. }))
    }

    /// The output that it spends.
    pub(super) fn output(&self) -> OutPoint {
        match &self.work {
            Work::Publish(_) => self.channel.outpoint,
            Work::Claim(claim) => claim.outpoint,
        }
    }

    pub fn channel(&self) -> OutPoint {
        self.channel.outpoint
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
