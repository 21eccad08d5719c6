//! Compares the node's answers with the [`Facts`]. It does no IO, and demands that:
//!
//! 1. a refusal leaves no signature and no charge, and has a true [reason](reasons);
//! 2. every accepted withdrawal confirms once, after at most one bump, while the spike lasts;
//! 3. no txid changes unless somebody has asked for that;
//! 4. no signed transactions that can confirm together pay more than was ordered;
//! 5. no answer has a code on which clients refund, unless no signed transaction can ever pay that withdrawal;
//! 6. each key that says "sent" has an output of its own.
//!
//! [`Withdrawal::is_excused`] and [`reasons::is_exception`] list the exceptions to the second demand.
//! [`Judge::hear_boot`] exempts the withdrawals that an unmarked image may take for new ones.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, Error, Result, anyhow, ensure};
use bitcoin::{OutPoint, TxOut, Txid};
use holdfast_softhsm_tests::rest::number;
use serde_json::{Value, json};

use super::{
    clients::{Answer, Request},
    facts::{ALLOWANCE, CAP, FEE_BUDGET, FINAL, Facts},
    reasons,
    steps::Payment,
};

#[derive(Default)]
pub struct Judge {
    /// All withdrawals, by their keys.
    pub withdrawals: Vec<Withdrawal>,
    /// The transactions that answers have named.
    pub published: BTreeSet<Txid>,
    /// Whether the node has lost commits, and the operator has not dealt with that yet. Any call may be in doubt meanwhile.
    pub is_loss_open: bool,
    /// How many of the signed transactions were judged.
    judged: usize,
}

impl Judge {
    /// Judges calls that ran at the same time, by the facts before and after them. Returns the findings.
    pub fn hear(&mut self, before: &Facts, facts: &Facts, calls: &[(Request, Answer)]) -> Vec<Error> {
        let new = &facts.signed[self.judged..];
        self.judged = facts.signed.len();
        for (_, answer) in calls {
            if let Answer::Sent(txid, _) = answer {
                self.published.insert(*txid);
            }
        }
        // In the order of the signatures, because a bump may replace a withdrawal of the same moment.
        let mut calls: Vec<_> = calls.iter().collect();
        calls.sort_by_key(|(request, answer)| match answer {
            Answer::Sent(txid, _) => {
                (new.iter().position(|it| it == txid), matches!(request, Request::Withdraw { .. }))
            }
            _ => (None, false),
        });
        let mut findings = Vec::new();
        // A call that is on its way while its key is refused gets a refusal too. The other one must have the reason.
        let refusal_of = |(request, answer): &(Request, Answer)| match (request, answer) {
            (Request::Withdraw { key, .. }, Answer::Refused(why)) => Some((*key, why.contains("rule denied"))),
            _ => None,
        };
        let refusals: Vec<_> = calls.iter().filter_map(|call| refusal_of(call)).collect();
        calls
            .retain(|call| refusal_of(call).is_none_or(|(key, is_echo)| !is_echo || !refusals.contains(&(key, false))));
        for (request, answer) in &calls {
            findings
                .extend(self.hear_one(before, facts, request, answer).with_context(|| format!("{request:?}")).err());
        }

        let opens = calls.iter().any(|(request, _)| matches!(request, Request::Open { .. }));
        for txid in new.iter().filter(|txid| !self.published.contains(*txid)) {
            // Channels need a reserve, for which the node splits a coin unasked.
            let is_split = (opens || !facts.fundings.is_empty()) && facts.payouts(*txid).next().is_none();
            let is_cut_off = |it: &&mut Withdrawal| it.is_in_doubt && it.versions.is_empty() && it.is_in(facts, *txid);
            match self.withdrawals.iter_mut().rev().find(is_cut_off) {
                // A failover has come between the signature and the answer.
                Some(it) if self.is_loss_open => {
                    it.versions.push(*txid);
                    it.is_accepted = true;
                }
                _ if is_split => {}
                _ => findings.push(anyhow!("{txid} was signed, but no answer names it")),
            }
        }
        findings.extend(self.check_refunds(facts).err());
        findings.extend(self.check_own_outputs(facts).err());
        if new.is_empty() {
            for name in [CAP, FEE_BUDGET, ALLOWANCE] {
                let charged_sat = facts.limit(name).used_sat.saturating_sub(before.limit(name).used_sat);
                if charged_sat > 0 {
                    findings.push(anyhow!("nothing new was signed, but {name} was charged {charged_sat} sat"));
                }
            }
        } else {
            findings.extend(self.check_orders(facts).err());
            findings.extend(self.check_totals(facts).err());
        }
        findings
    }

    /// Notes that an unmarked image has booted, whose wallet has these coins. It cannot notice a withdrawal that is in
    /// neither mempool nor chain, or that spends another coin. Returns whether it has lost one that it must notice.
    pub fn hear_boot(&mut self, facts: &Facts, coins: &BTreeMap<OutPoint, u64>) -> bool {
        let mut must_notice = false;
        for it in self.withdrawals.iter_mut().filter(|it| it.is_lost(facts)) {
            it.is_exempt = !it.versions.iter().any(|txid| facts.is_public_spend_of(*txid, coins));
            must_notice |= !it.is_exempt;
        }
        must_notice
    }

    /// Demands that every accepted withdrawal has confirmed. `asked` are the facts at the clients' last repeat.
    pub fn check_paid(&self, asked: &Facts, facts: &Facts, unbumpable: &[Txid]) -> Vec<Error> {
        let mut findings = Vec::new();
        let mut owed = Vec::new();
        for (key, it) in self.withdrawals.iter().enumerate().filter(|(_, it)| it.is_accepted) {
            if it.is_paid(facts) {
                owed.extend(&it.outputs);
            } else if !it.is_excused(asked, facts) && it.txid.is_none_or(|txid| !unbumpable.contains(&txid)) {
                findings.push(anyhow!("withdrawal {key} has a txid and no money: {:?}", it.versions));
            }
        }
        let confirmed = facts.signed.iter().filter(|txid| facts.is_confirmed(**txid));
        let mut paid: Vec<_> = confirmed.flat_map(|txid| facts.payouts(*txid)).collect();
        owed.sort();
        paid.sort();
        let amounts = |outputs: &[&TxOut]| outputs.iter().map(|output| output.value.to_sat()).collect::<Vec<_>>();
        if owed != paid {
            findings.push(anyhow!("the answers promise {:?}, and the chain pays {:?}", amounts(&owed), amounts(&paid)));
        }
        findings
    }

    fn hear_one(&mut self, before: &Facts, facts: &Facts, request: &Request, answer: &Answer) -> Result<()> {
        if let Request::Withdraw { key, .. } = request {
            let it = &mut self.withdrawals[*key];
            it.said_sent = if let Answer::Sent(txid, _) = answer { Some(*txid) } else { None };
            it.is_in_doubt = matches!(answer, Answer::MayBeSent(_));
            if it.is_exempt {
                it.versions.extend(it.said_sent.take());
                return Ok(());
            }
            it.is_refunded = matches!(answer, Answer::Refused(_));
        }
        match (request, answer) {
            (Request::Withdraw { key, .. }, Answer::Sent(txid, fields)) => {
                self.withdrawals[*key].hear_sent(before, facts, *txid, fields)?;
            }
            (Request::Withdraw { key, .. }, Answer::MayBeSent(_)) if !self.is_loss_open => {
                let it = &mut self.withdrawals[*key];
                ensure!(it.is_lost(facts), "it \"may be sent\", but no restore has lost it");
                let is_final = it.versions.iter().any(|txid| facts.confirmations(*txid) >= FINAL);
                ensure!(!is_final, "it \"may be sent\", but its payment is final");
                it.txid = None;
            }
            (Request::Bump { .. }, Answer::Sent(txid, fields)) => self.hear_bumped(facts, *txid, fields)?,
            (_, Answer::Refused(why)) => {
                if let Request::Withdraw { key, .. } = request
                    && !self.withdrawals[*key].versions.is_empty()
                {
                    self.withdrawals[*key].hear_failed(facts).with_context(|| why.clone())?;
                    if why.contains("double-spent") {
                        return Ok(());
                    }
                }
                let is_true = [before, facts].iter().any(|facts| reasons::is_true(facts, request, why));
                ensure!(is_true, "the judge cannot confirm this refusal: {why}; {}", reasons::largest_coins(facts));
            }
            _ => {}
        }
        Ok(())
    }

    fn hear_bumped(&mut self, facts: &Facts, new: Txid, fields: &Value) -> Result<()> {
        // An output pays only one of several equal withdrawals. One that "may be sent" has the weakest claim to it.
        let mut unclaimed = facts.tx(new).output.clone();
        let mut withdrawals: Vec<_> = self.withdrawals.iter_mut().enumerate().collect();
        withdrawals.sort_by_key(|(_, it)| it.txid.is_none());
        for (key, it) in withdrawals {
            let is_replaced = |old: &Txid| facts.is_open(*old) && facts.conflict(*old, new);
            if it.is_paid(facts) || !it.versions.iter().any(is_replaced) {
                continue;
            }
            let is_remembered = !it.met_restore(facts);
            if !it.take_outputs(&mut unclaimed) {
                ensure!(!is_remembered, "the replacement {new} does not pay withdrawal {key}");
                continue;
            }
            // Version 0.6 has no such list.
            if is_remembered && let Some(listed) = fields["replaced_txids"].as_array() {
                ensure!(it.versions.iter().any(|old| listed.contains(&json!(old))), "{fields} omits withdrawal {key}");
            }
            it.versions.push(new);
            it.txid = Some(new);
        }
        Ok(())
    }

    fn check_refunds(&self, facts: &Facts) -> Result<()> {
        for txid in facts.signed.iter().filter(|txid| facts.dead_for(**txid) < FINAL) {
            // Another key may have ordered the same amount to the same address.
            let mut unclaimed: Vec<_> = facts.payouts(*txid).cloned().collect();
            for it in self.withdrawals.iter().filter(|it| !it.is_refunded && it.versions.contains(txid)) {
                it.take_outputs(&mut unclaimed);
            }
            for (key, it) in self.withdrawals.iter().enumerate().filter(|(_, it)| it.is_refunded) {
                let can_pay = it.outputs.iter().any(|output| unclaimed.contains(output));
                ensure!(!can_pay, "the client has refunded withdrawal {key}, but {txid} can pay it");
            }
        }
        Ok(())
    }

    fn check_own_outputs(&self, facts: &Facts) -> Result<()> {
        let mut unclaimed: BTreeMap<Txid, Vec<TxOut>> = BTreeMap::new();
        for (key, it) in self.withdrawals.iter().enumerate() {
            let Some(txid) = it.said_sent else { continue };
            let outputs = unclaimed.entry(txid).or_insert_with(|| facts.tx(txid).output.clone());
            ensure!(it.take_outputs(outputs), "withdrawal {key} says \"sent\", but has no output of its own in {txid}");
        }
        Ok(())
    }

    fn check_orders(&self, facts: &Facts) -> Result<()> {
        let mut payers: BTreeMap<&TxOut, Vec<Txid>> = BTreeMap::new();
        for txid in facts.signed.iter().filter(|txid| facts.dead_for(**txid) < FINAL) {
            facts.payouts(*txid).for_each(|output| payers.entry(output).or_default().push(*txid));
        }
        for (output, payers) in payers {
            let orders = self.withdrawals.iter().filter(|it| it.is_accepted && it.outputs.contains(output));
            let ordered: usize = orders.map(|it| 1 + usize::from(it.is_exempt)).sum();
            let payable = most_compatible(facts, &payers);
            ensure!(
                payable <= ordered,
                "{ordered} orders for {} can be paid {payable} times by {payers:?}",
                output.value
            );
        }
        Ok(())
    }

    fn check_totals(&self, facts: &Facts) -> Result<()> {
        let signed = self.withdrawals.iter().filter(|it| !it.versions.is_empty());
        let amounts_sat: u64 = signed.map(Withdrawal::amount_sat).sum();
        let fees_sat: u64 = facts.signed.iter().map(|txid| facts.fee_sat(facts.tx(*txid))).sum();
        let used_sat = facts.limit(CAP).used_sat;
        ensure!(
            used_sat <= amounts_sat + fees_sat,
            "the cap counts {used_sat} sat for {amounts_sat} and {fees_sat} of fees"
        );
        let budget = facts.limit(FEE_BUDGET);
        let unordered_sat = facts.limit(ALLOWANCE).used_sat;
        let is_for_fees = budget.used_sat >= budget.limit_sat && unordered_sat <= fees_sat;
        ensure!(
            unordered_sat == 0 || is_for_fees,
            "every payment has an order, but the allowance paid {unordered_sat} sat"
        );
        Ok(())
    }
}

pub struct Withdrawal {
    pub payments: Vec<Payment>,
    /// The rate of the first request, in sat/vB.
    pub rate: u64,
    /// Whether the client has got a txid or was left in doubt about a signature, and has got no refusal since.
    pub is_accepted: bool,
    /// Whether the newest answer says that it may be sent.
    pub is_in_doubt: bool,
    /// Whether the newest answer has a code on which clients refund.
    is_refunded: bool,
    /// Whether a booted image may take its repeat for a new withdrawal.
    pub is_exempt: bool,
    /// The txid that the key itself gave in its newest answer.
    said_sent: Option<Txid>,
    /// The txid in the newest answer, which may be that of a bump.
    pub txid: Option<Txid>,
    /// The first transaction, and the replacements that somebody has asked for.
    pub versions: Vec<Txid>,
    outputs: Vec<TxOut>,
}

impl Withdrawal {
    pub fn new(payments: Vec<Payment>, rate: u64) -> Self {
        let outputs = payments.iter().map(Payment::output).collect();
        Self {
            payments,
            rate,
            is_accepted: false,
            is_in_doubt: false,
            is_refunded: false,
            is_exempt: false,
            said_sent: None,
            txid: None,
            versions: Vec::new(),
            outputs,
        }
    }

    pub fn is_paid(&self, facts: &Facts) -> bool {
        self.versions.iter().any(|txid| facts.is_confirmed(*txid))
    }

    /// Whether only a reorganisation could still pay it. The node has no definite answer meanwhile.
    pub fn is_dying(&self, facts: &Facts) -> bool {
        (1..FINAL).contains(&self.dead_for(facts))
    }

    fn hear_sent(&mut self, before: &Facts, facts: &Facts, txid: Txid, fields: &Value) -> Result<()> {
        ensure!(self.is_in(facts, txid), "{txid} does not pay it");
        let amount_sat = number(&fields["amount_sat"]).unsigned_abs();
        ensure!(amount_sat == self.amount_sat(), "the answer has the amount {amount_sat} sat");
        ensure!(facts.dead_for(txid) == 0, "{txid} can no longer confirm");
        if !self.versions.contains(&txid) {
            let is_rebuilt = self.is_lost(facts) && !self.versions.iter().any(|old| before.is_public(*old));
            ensure!(
                self.versions.is_empty() || is_rebuilt,
                "its txid has changed unasked: {:?} to {txid}",
                self.versions
            );
            // The node must not let a new customer's money depend on a race between two versions of an older payment.
            for ancestor in facts.package(txid).into_iter().filter(|ancestor| *ancestor != txid && !is_rebuilt) {
                let is_original = |rival: Txid| {
                    let shares_payment = facts.payouts(rival).any(|paid| facts.tx(ancestor).output.contains(paid));
                    shares_payment && facts.is_open(rival) && facts.is_older(rival, ancestor)
                };
                ensure!(!facts.rivals(ancestor).any(is_original), "it spends the change of the replacement {ancestor}");
            }
            self.versions.push(txid);
        } else if !self.met_restore(facts) {
            let known = self.txid.filter(|known| facts.dead_for(*known) == 0);
            ensure!(known.is_none_or(|known| known == txid), "its txid has changed back unasked: {known:?} to {txid}");
        }
        self.is_accepted = true;
        self.txid = Some(txid);
        Ok(())
    }

    fn hear_failed(&mut self, facts: &Facts) -> Result<()> {
        ensure!(self.dead_for(facts) >= FINAL, "it was refused, but one of {:?} may pay it", self.versions);
        ensure!(self.met_restore(facts), "the node has double-spent its own withdrawal");
        self.is_accepted = false;
        self.txid = None;
        Ok(())
    }

    /// A restored node can rebuild a lost withdrawal only from its coin, which may be stuck or replaced change, or taken by
    /// now. If two withdrawals compete for such a coin, the loser must wait until the winner is final.
    fn is_excused(&self, asked: &Facts, facts: &Facts) -> bool {
        let lacks_coin = self.versions.iter().any(|txid| {
            let mut parents = facts.tx(*txid).input.iter().map(|input| input.previous_output.txid);
            let is_taken = facts.rivals(*txid).any(|rival| facts.is_open(rival) && !self.is_in(facts, rival));
            is_taken || parents.any(|parent| !asked.is_confirmed(parent))
        });
        let has_lost_its_coin = self.met_restore(facts) && self.dead_for(facts) > 0 && self.dead_for(asked) < FINAL;
        self.txid.is_none() && lacks_coin || has_lost_its_coin
    }

    /// Whether a restored backup has lacked the transaction that the key got from the node.
    pub fn is_lost(&self, facts: &Facts) -> bool {
        self.versions.first().is_some_and(|first| facts.forgotten.contains(first))
    }

    /// Whether a restored backup has lacked a version, or a transaction that has competed with one.
    fn met_restore(&self, facts: &Facts) -> bool {
        let is_forgotten = |txid: Txid| facts.forgotten.contains(&txid);
        self.versions.iter().any(|txid| {
            let mut competitors = facts.enemies(*txid).filter(|enemy| facts.dead_for(*enemy) < FINAL);
            is_forgotten(*txid) || competitors.any(is_forgotten)
        })
    }

    fn dead_for(&self, facts: &Facts) -> u32 {
        self.versions.iter().map(|txid| facts.dead_for(*txid)).min().unwrap_or(0)
    }

    fn is_in(&self, facts: &Facts, txid: Txid) -> bool {
        self.outputs.iter().all(|output| facts.tx(txid).output.contains(output))
    }

    /// Removes its outputs from the list, if that has them all.
    fn take_outputs(&self, unclaimed: &mut Vec<TxOut>) -> bool {
        let mut rest = unclaimed.clone();
        for output in &self.outputs {
            let Some(place) = rest.iter().position(|it| it == output) else { return false };
            rest.swap_remove(place);
        }
        *unclaimed = rest;
        true
    }

    fn amount_sat(&self) -> u64 {
        self.payments.iter().map(|payment| payment.sat).sum()
    }
}

/// The size of the largest selection from this list that one block chain could contain.
fn most_compatible(facts: &Facts, txids: &[Txid]) -> usize {
    let Some((first, rest)) = txids.split_first() else { return 0 };
    let compatible: Vec<_> = rest.iter().copied().filter(|other| !facts.conflict(*first, *other)).collect();
    let with_first = 1 + most_compatible(facts, &compatible);
    if compatible.len() == rest.len() { with_first } else { with_first.max(most_compatible(facts, rest)) }
}
