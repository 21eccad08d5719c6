//! Checks the outcomes that the node states. The signer infers them if they are wrong, which would hide the fault.

use std::collections::BTreeMap;

use holdfast_signer_client::v1;

/// The commitments of one channel.
#[derive(Default)]
pub struct Outcomes {
    ours: BTreeMap<u64, v1::Commitment>,
    theirs: BTreeMap<u64, v1::Commitment>,
}

impl Outcomes {
    pub fn ours(&mut self, new: &v1::Commitment) -> bool {
        self.ours.insert(new.number, new.clone());
        let Some(old) = self.ours.get(&new.number.wrapping_sub(1)) else { return true };
        new.outcomes.is_some() && settled(new).all(|htlc| count(old, htlc) > count(new, htlc))
    }

    pub fn theirs(&mut self, new: &v1::Commitment, we_fund: bool) -> bool {
        if self.theirs.contains_key(&new.number) {
            return true;
        }
        self.theirs.insert(new.number, new.clone());
        let Some(old) = self.theirs.get(&new.number.wrapping_sub(1)) else { return true };
        let is_stated = new.outcomes.is_some() || pending(old).all(|htlc| count(old, htlc) <= count(new, htlc));
        let was_in_ours = |htlc: &v1::Htlc| {
            self.ours.values().rev().flat_map(settled).any(|ours| *ours == v1::Htlc { offered: true, ..htlc.clone() })
        };
        // Of the side that pays no fees.
        let sat = |of: &v1::Commitment| if we_fund { of.to_broadcaster_sat } else { of.to_countersignatory_sat };
        let offered = |htlc: &v1::Htlc| if htlc.offered == we_fund { htlc.amount_msat } else { 0 };
        let worth = |of: &v1::Commitment| sat(of) * 1000 + pending(of).map(offered).sum::<u64>();
        let paid: u64 = settled(new).map(offered).sum();
        let received = settled(new).map(|htlc| htlc.amount_msat).sum::<u64>() - paid;
        let rounding = if sat(old).min(sat(new)) == 0 { 354_000 } else { 1000 };
        is_stated
            && settled(new).all(|htlc| htlc.offered || was_in_ours(htlc))
            && (worth(new) + paid).abs_diff(worth(old) + received) < rounding
    }
}

fn pending(of: &v1::Commitment) -> impl Iterator<Item = &v1::Htlc> {
    of.htlcs.iter().chain(&of.trimmed)
}

fn count(of: &v1::Commitment, htlc: &v1::Htlc) -> usize {
    pending(of).filter(|other| *other == htlc).count()
}

fn settled(of: &v1::Commitment) -> impl Iterator<Item = &v1::Htlc> {
    of.outcomes.iter().flat_map(|outcomes| &outcomes.settled)
}
