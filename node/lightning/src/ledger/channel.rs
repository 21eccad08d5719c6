//! The entries at a channel's beginning and end. Plain functions over plain data.
//!
//! A closed channel keeps its account, and each claim moves money from there to the wallet. When no HTLC is undecided,
//! whatever the account has beyond LDK's remaining claims is gone. [`ChannelBook::settle`] says where it went.

use std::collections::{BTreeMap, HashMap};

use bitcoin::{OutPoint, ScriptBuf, Transaction, Txid};
use holdfast_model::{Account, COLD_STORAGE, EntryDetails, EntryKind, LedgerEntry};
use lightning::{
    chain::channelmonitor::Balance,
    ln::{channel_state::ChannelDetails, types::ChannelId},
    sign::SpendableOutputDescriptor,
};
use serde::{Deserialize, Serialize};

use super::{coin, gain};

const ANCHOR_SAT: u64 = 330;
/// A balance below the usual dust limit has no output, and each balance is rounded down.
pub(super) const TRIMMED_MSAT: i64 = 547_000;
/// For how long the check reports a close that differs: a day.
pub(super) const REPORTED_BLOCKS: u32 = 144;

/// What the ledger remembers about a channel.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ChannelBook {
    pub funding: OutPoint,
    /// Whether the account covers the channel's whole life: from its push, or from an opening balance.
    pub is_opened: bool,
    /// The capacity, if we funded the channel and so pay for its close.
    our_funding_sat: Option<u64>,
    pub is_funded: bool,
    /// If another wallet of ours funds it, what is booked of that.
    external_sat: Option<u64>,
    /// What the peer gave us at the start; negative if we gave it.
    push_msat: i64,
    /// Our money in HTLCs that the newest commitment leaves to the miners.
    dust_msat: u64,
    /// The same for the peer's money.
    their_dust_msat: u64,
    closing: Option<Txid>,
    /// The values of the outputs of the commitment, and of its HTLC transactions.
    outputs: BTreeMap<OutPoint, u64>,
    /// The most that each of these transactions took from our share.
    fees: BTreeMap<Txid, u64>,
    /// Our outputs that went to another wallet.
    withdrawn: BTreeMap<OutPoint, u64>,
    /// What [`Self::settle`] has taken from the account, for each of [`COSTS`].
    settled_msat: [i64; COSTS.len()],
    /// The part of it that the chain does not explain, and the height at which that was found.
    unexplained: (i64, u32),
    /// If the channel has moved on in commits that the database has lost: what [`Self::settle`] has passed to the unknown
    /// channel for that.
    moved_on_msat: Option<i64>,
}

const COSTS: [EntryKind; 5] =
    [EntryKind::Push, EntryKind::Withdrawal, EntryKind::ChainFee, EntryKind::Lost, EntryKind::Penalty];

impl ChannelBook {
    pub fn new(funding: OutPoint) -> Self {
        Self { funding, ..Self::default() }
    }

    /// Opens the account of a channel that has made no payment yet.
    pub fn begin(&mut self, channel: &ChannelDetails, is_external: bool) -> Option<LedgerEntry> {
        if std::mem::replace(&mut self.is_opened, true) {
            return None;
        }
        self.external_sat = is_external.then_some(0);
        self.push_msat = push_msat(channel);
        gain(EntryKind::Push, &Account::Channel(channel.channel_id.0), self.push_msat, channel.channel_id)
    }

    /// Books another wallet's funding while a block has it. The journal sees only our own wallet's transactions.
    pub fn follow_funding(&mut self, id: ChannelId) -> Option<LedgerEntry> {
        let sat = self.our_funding_sat.filter(|_| self.is_funded || self.closing.is_some()).unwrap_or(0);
        let more_sat = sat.cast_signed() - std::mem::replace(self.external_sat.as_mut()?, sat).cast_signed();
        let entry = gain(EntryKind::Funding, &Account::Channel(id.0), more_sat * 1000, self.funding)?;
        Some(LedgerEntry { reversal: more_sat < 0, ..entry })
    }

    pub fn note_open(&mut self, channel: &ChannelDetails) {
        self.our_funding_sat = channel.is_outbound.then_some(channel.channel_value_satoshis);
        self.is_funded = channel.confirmations.is_some_and(|confirmations| confirmations > 0);
    }

    pub fn note_dust(&mut self, balances: &[Balance]) {
        for balance in balances {
            if let Balance::ClaimableOnChannelClose {
                outbound_payment_htlc_rounded_msat: sent,
                outbound_forwarded_htlc_rounded_msat: forwarded,
                inbound_claiming_htlc_rounded_msat: claimed,
                inbound_htlc_rounded_msat: theirs,
                ..
            } = balance
            {
                (self.dust_msat, self.their_dust_msat) = (sent + forwarded + claimed, *theirs);
            }
        }
    }

    /// Records the closing transaction and its HTLC transactions, as far as `spenders` has them. `ours` finds our
    /// outputs in one, `is_kept` says whether a script is the node's, and `is_watched` whether the monitor follows an output.
    pub fn note_spends(
        &mut self,
        spenders: &HashMap<OutPoint, &Transaction>,
        ours: impl Fn(&Transaction) -> Vec<SpendableOutputDescriptor>,
        is_kept: impl Fn(&ScriptBuf) -> bool,
        is_watched: impl Fn(OutPoint) -> bool,
    ) {
        if let Some(tx) = spenders.get(&self.funding).filter(|tx| self.closing != Some(tx.compute_txid())) {
            self.note_closing(tx);
            for descriptor in ours(tx) {
                if matches!(&descriptor, SpendableOutputDescriptor::StaticOutput { output, .. } if !is_kept(&output.script_pubkey))
                {
                    self.withdrawn.extend([coin(&descriptor)]);
                }
            }
        }
        let of_commitment = self.outputs().filter(|(outpoint, _)| Some(outpoint.txid) == self.closing);
        for (spent, sat) in of_commitment.collect::<Vec<_>>() {
            let Some(tx) = spenders.get(&spent) else { continue };
            // An HTLC transaction's output has the index of its input (BOLT 3).
            let mut pairs = (0..).zip(tx.input.iter().zip(&tx.output));
            let Some((vout, (input, output))) = pairs.find(|(_, (input, _))| input.previous_output == spent) else {
                continue;
            };
            let txid = tx.compute_txid();
            // It has five witness items, unless a cheating peer disguises it as a claim with the preimage. The monitor
            // recognises that one by its script, in order to punish it.
            if input.witness.len() != 5 && !is_watched(OutPoint { txid, vout }) {
                continue;
            }
            self.outputs.insert(OutPoint { txid, vout }, output.value.to_sat());
            if sat > output.value.to_sat() && !ours(tx).is_empty() {
                self.fees.insert(txid, sat - output.value.to_sat());
            }
        }
    }

    fn note_closing(&mut self, tx: &Transaction) {
        let txid = tx.compute_txid();
        let values = || tx.output.iter().map(|output| output.value.to_sat());
        (self.closing, self.outputs, self.fees, self.withdrawn) = (Some(txid), [].into(), [].into(), [].into());
        let mut anchors_sat = 0;
        // A commitment hides its number in the locktime (BOLT 3).
        if tx.lock_time.to_consensus_u32() >> 24 == 0x20 {
            self.outputs.extend((0..).map(|vout| OutPoint { txid, vout }).zip(values()));
            anchors_sat = values().filter(|sat| *sat == ANCHOR_SAT).take(2).sum();
        }
        if let Some(capacity_sat) = self.our_funding_sat {
            self.fees.insert(txid, capacity_sat.saturating_sub(values().sum()) + anchors_sat);
        }
    }

    /// Records whether an output of ours went to another wallet.
    pub fn note_withdrawn(&mut self, outpoint: OutPoint, sat: Option<u64>) {
        match sat {
            Some(sat) => self.withdrawn.insert(outpoint, sat),
            None => self.withdrawn.remove(&outpoint),
        };
    }

    pub fn outputs(&self) -> impl Iterator<Item = (OutPoint, u64)> {
        self.outputs.iter().map(|(outpoint, sat)| (*outpoint, *sat))
    }

    /// Whether the transaction spends the funding output, or one that came from it.
    pub fn is_spent_by(&self, tx: &Transaction) -> bool {
        let mut spent = tx.input.iter().map(|input| input.previous_output);
        spent.any(|outpoint| outpoint == self.funding || self.outputs.contains_key(&outpoint))
    }

    /// Records that the database has lost some of the channel's payments. A close that is settled already stays as it is.
    pub fn note_moved_on(&mut self) {
        if self.settled_msat == [0; COSTS.len()] {
            self.moved_on_msat.get_or_insert(0);
        }
    }

    pub fn has_moved_on(&self) -> bool {
        self.moved_on_msat.is_some()
    }

    /// The entries that take `excess_msat` from the account of a closed channel. If a late payment or a deep
    /// reorganisation changes the outcome, another call corrects the earlier entries. `asked_for_cold` says whether the
    /// closing transaction was meant to pay to cold storage.
    pub fn settle(&mut self, id: ChannelId, excess_msat: i64, asked_for_cold: bool) -> Vec<LedgerEntry> {
        let total_msat = self.settled_msat.iter().sum::<i64>() + self.moved_on_msat.unwrap_or(0) + excess_msat;
        let costs = self.costs(total_msat);
        let moved = self.pass_on(id, total_msat - costs.iter().sum::<i64>());
        let before = std::mem::replace(&mut self.settled_msat, costs);
        let txid = self.closing;
        // A force-close may have come instead.
        let is_cold = asked_for_cold && self.withdrawn.keys().any(|output| Some(output.txid) == txid);
        let entry = |((kind, now), before): ((EntryKind, i64), i64)| {
            let entry = gain(kind, &Account::Channel(id.0), before - now, id)?;
            let label = (is_cold && kind == EntryKind::Withdrawal).then(|| COLD_STORAGE.to_owned());
            let details = EntryDetails { label, txid, ..EntryDetails::default() };
            Some(LedgerEntry { reversal: kind == EntryKind::Push || now.abs() < before.abs(), details, ..entry })
        };
        COSTS.into_iter().zip(costs).zip(before).filter_map(entry).chain(moved).collect()
    }

    /// The entry with which a channel that has moved on passes `now_msat` in all to the unknown channel.
    fn pass_on(&mut self, id: ChannelId, now_msat: i64) -> Option<LedgerEntry> {
        let before_msat = std::mem::replace(self.moved_on_msat.as_mut()?, now_msat);
        let (account, unknown) = (Account::Channel(id.0), Account::unknown_channel());
        let (from, to) = if now_msat > before_msat { (&account, &unknown) } else { (&unknown, &account) };
        let entry = LedgerEntry::new(EntryKind::Recovery, from, to, now_msat.abs_diff(before_msat), id);
        let details = EntryDetails { txid: self.closing, ..EntryDetails::default() };
        (now_msat != before_msat).then_some(LedgerEntry {
            reversal: now_msat.abs() < before_msat.abs(),
            details,
            ..entry
        })
    }

    /// Compares what the close has cost with the fees on the chain and the dust. Returns a difference if it is new; it is
    /// positive if money is missing.
    pub fn check_close(&mut self, height: u32) -> Option<i64> {
        let [_, _, fee, lost, penalty] = self.settled_msat;
        let fees_msat = self.fees.values().sum::<u64>().cast_signed() * 1000;
        // The closing transaction's fee, which only the funder has among its fees, includes the dust of both sides.
        let (least, most) = match self.our_funding_sat {
            Some(_) => (fees_msat - self.their_dust_msat.cast_signed(), fees_msat),
            None => (fees_msat, fees_msat + self.dust_msat.cast_signed()),
        };
        let cost = fee + lost + penalty;
        let msat = Some(cost - cost.clamp(least, most)).filter(|msat| msat.abs() > TRIMMED_MSAT).unwrap_or(0);
        if msat == self.unexplained.0 {
            return None;
        }
        self.unexplained = (msat, height);
        (msat != 0).then_some(msat)
    }

    /// The size of that difference, while it is recent.
    pub fn unexplained_msat(&self, height: u32) -> i64 {
        let (msat, found) = self.unexplained;
        if height < found + REPORTED_BLOCKS { msat.abs() } else { 0 }
    }

    /// Divides all that the account has lost among [`COSTS`]. A fee never exceeds what the chain shows. For a channel
    /// that has moved on, only the chain counts, because its account is out of date.
    fn costs(&self, total_msat: i64) -> [i64; COSTS.len()] {
        let msat = |sat: u64| sat.cast_signed() * 1000;
        // The push of a channel that was never funded has not happened.
        let push = if self.is_funded || self.closing.is_some() { 0 } else { self.push_msat };
        let withdrawal = msat(self.withdrawn.values().sum());
        if self.has_moved_on() {
            return [push, withdrawal, msat(self.fees.values().sum()), 0, 0];
        }
        let rest = total_msat - push - withdrawal;
        let fee = ((rest - self.dust_msat.cast_signed()) / 1000 * 1000).clamp(0, msat(self.fees.values().sum()));
        [push, withdrawal, fee, (rest - fee).max(0), rest.min(0)]
    }
}

/// What the peer has given us in a new channel. LDK shows each side's balance only as far as it exceeds that side's
/// reserve and, for the funder, the anchors.
fn push_msat(channel: &ChannelDetails) -> i64 {
    let has_anchors = channel.channel_type.as_ref().is_some_and(|kind| kind.supports_anchors_zero_fee_htlc_tx());
    let anchors_sat = |is_funder| if has_anchors && is_funder { 2 * ANCHOR_SAT } else { 0 };
    let capacity_msat = channel.channel_value_satoshis.cast_signed() * 1000;
    let ours_msat = if channel.outbound_capacity_msat > 0 {
        let kept_sat = channel.unspendable_punishment_reserve.unwrap_or(0) + anchors_sat(channel.is_outbound);
        (channel.outbound_capacity_msat + kept_sat * 1000).cast_signed()
    } else {
        let kept_sat = channel.counterparty.unspendable_punishment_reserve + anchors_sat(!channel.is_outbound);
        capacity_msat - (channel.inbound_capacity_msat + kept_sat * 1000).cast_signed()
    };
    ours_msat - if channel.is_outbound { capacity_msat } else { 0 }
}

#[cfg(test)]
mod tests {
    use bitcoin::{Amount, TxIn, TxOut, absolute::LockTime, transaction::Version};
    use holdfast_proto::node::Word;

    use super::*;

    /// A channel of 100,000 sat whose commitment pays 1,300 sat to the miners, and has two anchors.
    fn closed(is_ours: bool, dust_msat: u64) -> ChannelBook {
        let output = |sat| TxOut { value: Amount::from_sat(sat), script_pubkey: ScriptBuf::new() };
        let mut book = ChannelBook { our_funding_sat: is_ours.then_some(100_000), dust_msat, ..Default::default() };
        let commitment = Transaction {
            version: Version::TWO,
            lock_time: LockTime::from_consensus(0x2000_0001),
            input: vec![TxIn { previous_output: book.funding, ..Default::default() }],
            output: [330, 330, 40_000, 58_040].map(output).into(),
        };
        book.note_spends(&[(book.funding, &commitment)].into(), |_| vec![], |_| true, |_| false);
        let stored = serde_json::to_vec(&book).unwrap();
        assert_eq!(serde_json::from_slice::<ChannelBook>(&stored).unwrap(), book);
        book
    }

    fn settled(book: &mut ChannelBook, excess_msat: i64) -> String {
        let (id, account) = (ChannelId([1; 32]), Account::Channel([1; 32]));
        let entries = book.settle(id, excess_msat, false);
        assert_eq!(entries.iter().map(|entry| entry.change_msat(&account)).sum::<i64>(), -excess_msat);
        let line = |entry: &LedgerEntry| {
            let reversal = if entry.reversal { " back" } else { "" };
            format!("{}{reversal} {:+}", entry.kind.word(), entry.change_msat(&account))
        };
        entries.iter().map(line).collect::<Vec<_>>().join(", ")
    }

    #[test]
    fn dust_is_lost_and_only_the_funder_pays_the_fee() {
        assert_eq!(settled(&mut closed(true, 300_000), 1_960_250), "chain-fee -1660000, lost -300250");
        assert_eq!(settled(&mut closed(false, 300_000), 300_250), "lost -300250");
        // The peer's dust is in the transaction's fee, and costs us nothing.
        assert_eq!(settled(&mut closed(true, 0), 1_660_000), "chain-fee -1660000");
    }

    #[test]
    fn each_entry_of_a_close_names_its_transaction_and_only_its_own_payout_is_cold() {
        for (is_from_close, label) in [(true, Some(COLD_STORAGE)), (false, None)] {
            let mut book = closed(true, 0);
            let (output, sat) = book.outputs().last().unwrap();
            book.note_withdrawn(if is_from_close { output } else { OutPoint::null() }, Some(sat));
            let entries = book.settle(ChannelId([1; 32]), 60_000_000, true);
            let found =
                Vec::from_iter(entries.iter().map(|it| (it.kind, it.details.txid, it.details.label.as_deref())));
            let txid = Some(output.txid);
            assert_eq!(found, [(EntryKind::Withdrawal, txid, label), (EntryKind::ChainFee, txid, None)]);
        }
    }

    #[test]
    fn a_channel_that_has_moved_on_pays_its_fee_and_passes_the_rest_on() {
        let mut book = closed(true, 300_000);
        book.note_moved_on();
        assert_eq!(settled(&mut book, -18_040_000), "chain-fee -1960000, recovery +20000000");
        assert_eq!(settled(&mut book, 5_000_000), "recovery back -5000000");
        assert_eq!((settled(&mut book, 0), book.check_close(100)), (String::new(), None));
    }

    #[test]
    fn a_loss_cannot_hide_in_the_fee_and_a_late_payment_takes_it_back() {
        let mut book = closed(true, 0);
        assert_eq!(settled(&mut book, 21_960_000), "chain-fee -1960000, lost -20000000");
        assert_eq!(settled(&mut book, -20_000_000), "lost back +20000000");
    }

    #[test]
    fn a_close_that_costs_more_or_less_than_the_chain_shows_is_reported_for_a_day() {
        for (is_ours, dust_msat, cost_msat, unexplained) in [
            (true, 900_000, 1_960_250, None),
            (false, 900_000, 900_250, None),
            (false, 0, 545_999, None),
            (true, 0, 21_960_000, Some(20_000_000)),
            (true, 0, 960_000, Some(-1_000_000)),
            (false, 0, -58_040_000, Some(-58_040_000)),
        ] {
            let mut book = closed(is_ours, dust_msat);
            settled(&mut book, cost_msat);
            assert_eq!([book.check_close(100), book.check_close(200)], [unexplained, None], "{cost_msat}");
            assert_eq!([243, 244].map(|height| book.unexplained_msat(height)), [unexplained.map_or(0, i64::abs), 0]);
        }
    }

    #[test]
    fn another_wallets_funding_is_booked_while_a_block_has_it() {
        let mut book = ChannelBook { our_funding_sat: Some(7), external_sat: Some(0), ..Default::default() };
        let booked = [false, true, true, false].map(|is_funded| {
            book.is_funded = is_funded;
            let entry = book.follow_funding(ChannelId([1; 32]))?;
            Some((entry.change_msat(&Account::Outside), entry.reversal))
        });
        assert_eq!(booked, [None, Some((-7000, false)), None, Some((7000, true))]);
    }

    #[test]
    fn an_htlc_transaction_is_followed_even_if_its_witness_is_that_of_a_claim() {
        for (items, is_watched, is_followed) in [(5, false, true), (3, true, true), (3, false, false)] {
            let mut book = closed(false, 0);
            let (htlc, _) = book.outputs().find(|(_, sat)| *sat == 40_000).unwrap();
            let spending = |previous_output| Transaction {
                version: Version::TWO,
                lock_time: LockTime::ZERO,
                input: vec![TxIn { previous_output, witness: vec![vec![1u8]; items].into(), ..Default::default() }],
                output: vec![TxOut { value: Amount::from_sat(40_000), script_pubkey: ScriptBuf::new() }],
            };
            let second = spending(htlc);
            book.note_spends(&[(htlc, &second)].into(), |_| vec![], |_| true, |_| is_watched);
            let penalty = spending(OutPoint { txid: second.compute_txid(), vout: 0 });
            assert_eq!(book.is_spent_by(&penalty), is_followed, "{items} items");
        }
    }

    #[test]
    fn more_than_our_share_is_a_penalty() {
        assert_eq!(settled(&mut closed(false, 0), -58_040_000), "penalty +58040000");
    }

    #[test]
    fn the_push_of_a_channel_that_was_never_funded_is_taken_back() {
        let mut book = ChannelBook { push_msat: 5000, ..Default::default() };
        assert_eq!(settled(&mut book, 5000), "push back -5000");
    }
}
