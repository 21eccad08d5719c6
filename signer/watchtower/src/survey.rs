//! Compares the guard's records with the chain, and finds out what is left to do.
//!
//! A hijacked replica can register any number of channels, on any outputs. So a record costs no request of its own, and
//! counts only if the chain has the channel's script.

use std::{
    collections::{BTreeSet, HashMap, HashSet},
    rc::Rc,
    sync::Arc,
};

use bitcoin::{FeeRate, OutPoint, ScriptBuf, TxIn, TxOut, Txid, WScriptHash, hashes::Hash};
use holdfast_proto::{error::Error, lightning::CommitmentNumber};
use holdfast_signer_keys::funding_output;
use holdfast_signer_rules::{
    bound::penalties,
    channel::ChannelState,
    ledger::{FundingSpend, Side},
    spending::Books,
};

use super::{
    Rescue, Scope,
    blocks::{Chain, Mined, Wanted},
    channel::Channel,
    deadlines::Payments,
    outlook::Outlook,
    reserve,
};
use crate::{bitcoind::Tip, recorded_parameters};

/// The most blocks between a close and the last sweep of a leader: those of a payment, and `to_self_delay`.
const SETTLED: u32 = 3 * 2016;
/// How many of the last blocks that the signer knows may have been replaced.
const REORGANISED: u32 = 144;
/// A bitcoind that lacks more of the signer's blocks is not synced.
const BEHIND: u32 = 6;

/// The record of a channel with a single funding output.
struct Record {
    id: [u8; 32],
    outpoint: OutPoint,
    state: Arc<ChannelState>,
}

/// The records, and how far the signer and bitcoind have come.
struct Survey<'a> {
    rescue: &'a Rescue<'a>,
    records: Vec<Record>,
    /// The last block that the signer knows.
    seen: u32,
    tip: Tip,
    /// The ids of the channels whose funding outputs are unspent.
    open: HashSet<[u8; 32]>,
}

impl Rescue<'_> {
    /// Reads the new blocks, and finds out what is left to do.
    pub fn look(&self, chain: &mut Chain, feerate: FeeRate) -> Result<Outlook, Error> {
        let _round = self.guard.round();
        let mut outlook = Outlook::default();
        match self.guard.with_priority(|| self.guard.catch_up()) {
            // The records in memory and the copy of the archive are enough for a penalty.
            Err(Error::Unavailable { .. }) if self.scope == Scope::Deadlines => outlook.is_guard_away = true,
            caught_up => caught_up?,
        }
        let mut survey = Survey::new(self, &mut outlook)?;
        chain.undo_replaced(self.bitcoind)?;
        survey.find_open(chain)?;
        survey.read_blocks(chain, &mut outlook)?;
        outlook.height = survey.tip.height;
        // The guard may not have these blocks yet.
        self.guard.look_first(|draft| self.guard.listening().saw_tip(draft, self.network, outlook.height));
        if self.scope == Scope::Deadlines {
            outlook.reserve = chain.reserve.unspent(self.bitcoind, outlook.height)?;
        }
        survey.list_tasks(chain, feerate, &mut outlook)?;
        let since = |output| (output, chain.due_since.get(&output).copied().unwrap_or(outlook.height));
        chain.due_since = outlook.due().map(|task| since(task.output())).collect();
        outlook.due_since = chain.due_since.clone();
        if self.scope == Scope::Deadlines && !outlook.is_guard_away {
            // If this fails, the rules go on with what the last round has told them.
            let _ = self.guard.decide_first(|draft| {
                penalties::note_round(draft);
                Ok(())
            });
        }
        Ok(outlook)
    }
}

impl<'a> Survey<'a> {
    fn new(rescue: &'a Rescue<'a>, outlook: &mut Outlook) -> Result<Self, Error> {
        let guard = rescue.guard;
        let (seen, mut states) =
            guard.with_priority(|| (guard.look(|draft| draft.chain().height), guard.known_states()));
        states.sort_by_key(|(id, _)| *id);
        let mut records = vec![];
        for (id, state) in states {
            match &state.fundings[..] {
                [] => {}
                [funding] => {
                    let txid = Txid::from_byte_array(funding.outpoint.txid.0);
                    records.push(Record { id, outpoint: OutPoint::new(txid, funding.outpoint.vout.into()), state });
                }
                _ => outlook.lost.push(format!("the channel with keys {} was spliced", hex::encode(id))),
            }
        }
        let tip = rescue.bitcoind.tip()?;
        // Its missing channels would seem to be closed long ago.
        if rescue.scope == (Scope::Everything { first_block: None }) && tip.height + BEHIND < seen {
            let why = format!("is at block {}, and the signer at {seen}: wait until it is synced", tip.height);
            return Err(rescue.bitcoind.away(why));
        }
        Ok(Self { rescue, records, seen, tip, open: HashSet::new() })
    }

    fn concerns(&self, record: &Record) -> bool {
        self.rescue.scope != Scope::Deadlines || record.has_payments() || record.state.counterparty.revoked.is_some()
    }

    fn find_open(&mut self, chain: &Chain) -> Result<(), Error> {
        let may_be_open = |record: &&Record| self.concerns(record) && chain.spender(&record.outpoint).is_none();
        let asked: Vec<_> = self.records.iter().filter(may_be_open).collect();
        let outpoints: Vec<_> = asked.iter().map(|record| record.outpoint).collect();
        let found = asked.into_iter().zip(self.rescue.bitcoind.unspent(&outpoints)?);
        let open = found.filter(|(record, output)| output.is_some() && *output == record.funding_output());
        self.open = open.map(|(record, _)| record.id).collect();
        // Only now, so that the blocks up to the tip contain every close that the answers have shown.
        self.tip = self.rescue.bitcoind.tip()?;
        Ok(())
    }

    fn read_blocks(&self, chain: &mut Chain, outlook: &mut Outlook) -> Result<(), Error> {
        let (bitcoind, Tip { height: tip, oldest, .. }) = (self.rescue.bitcoind, self.tip);
        let mut by_outpoint: HashMap<OutPoint, Vec<&Record>> = HashMap::new();
        self.records.iter().for_each(|record| by_outpoint.entry(record.outpoint).or_default().push(record));
        let closes = |input: &TxIn| {
            let records = by_outpoint.get(&input.previous_output);
            records.is_some_and(|records| records.iter().any(|record| record.is_closed_by(input)))
        };
        let wanted = Wanted { closes: &closes, reserve: self.rescue.keys.reserve().script() };

        let not_open = || self.records.iter().filter(|record| self.concerns(record) && !self.open.contains(&record.id));
        for record in not_open() {
            let sighted = record.state.sightings.spent.map(|(height, _)| height);
            let height = sighted.filter(|height| *height <= tip && self.may_have_left_something(record, *height));
            match height.filter(|_| chain.spender(&record.outpoint).is_none()) {
                Some(height) if height >= oldest => chain.read_single(bitcoind, &wanted, height)?,
                Some(height) if self.is_recent(height) || record.state.sightings.unpunished().is_some() => {
                    let channel = record.outpoint;
                    outlook.lost.push(format!("{channel}: bitcoind has pruned block {height}, which has its close"));
                }
                _ => {}
            }
        }
        if self.rescue.scope != Scope::Deadlines {
            // Claims with deadlines must go on if bitcoind is busy with another search.
            match chain.unswept.take().map_or_else(|| self.find_unswept(), Ok) {
                Ok(heights) => chain.unswept = Some(heights),
                Err(error) => outlook.lost.push(format!("the search for what old closes have left: {error}")),
            }
            for height in chain.unswept.clone().into_iter().flatten().filter(|height| *height <= tip) {
                match height >= oldest {
                    true => chain.read_second(bitcoind, &wanted, height)?,
                    false => {
                        outlook.lost.push(format!("bitcoind has pruned block {height}, which has an unswept payment"))
                    }
                }
            }
        }
        let (payments, mut first) = (self.payments(chain), tip);
        for record in not_open() {
            first = first.min(self.first_block(record, chain, &payments)?);
        }
        if let Scope::Everything { first_block: Some(block) } = self.rescue.scope {
            first = block.min(tip);
        }
        if first < oldest && self.rescue.scope != Scope::Deadlines {
            let why = format!("bitcoind has pruned blocks {first} to {}, so closes in them stay unseen", oldest - 1);
            outlook.lost.push(why);
        }
        chain.read(bitcoind, &wanted, (oldest, first, tip))
    }

    /// The blocks in which HTLCs of old closes were claimed, and not swept afterwards.
    fn find_unswept(&self) -> Result<BTreeSet<u32>, Error> {
        let second_level = |record: &Record| {
            let (_, txid) = record.state.sightings.spent.filter(|(height, _)| !self.is_recent(*height))?;
            let (_, FundingSpend::Commitment(Side::Holder, number)) = record.state.live(txid)? else { return None };
            let (channel, number) = (self.channel(record).ok()?, CommitmentNumber::new("number", number).ok()?);
            Some(format!(
                "raw({})",
                channel.keys.second_level_script(&channel.parameters, number).ok()?.to_hex_string()
            ))
        };
        let funded =
            self.records.iter().filter(|record| record.state.sightings.funded.is_some() || record.state.ledger.backed);
        let descriptors: Vec<_> = funded.filter_map(second_level).collect();
        let found = if descriptors.is_empty() { vec![] } else { self.rescue.bitcoind.scan(&descriptors, 1)? };
        Ok(found.into_iter().map(|found| found.height).collect())
    }

    fn is_recent(&self, closed: u32) -> bool {
        closed + SETTLED >= self.seen
    }

    /// Whether it is worth reading the block in which the signer has seen the close.
    fn may_have_left_something(&self, record: &Record, closed: u32) -> bool {
        let state = &record.state;
        let has_revoked = state.counterparty.revoked.is_some();
        if self.rescue.scope != Scope::Deadlines {
            return self.is_recent(closed) || has_revoked || state.sightings.funded.is_some();
        }
        let is_live = state.sightings.spent.is_some_and(|(_, txid)| state.live(txid).is_some());
        let may_be_cooperative = state.close_signed && state.sightings.unpunished().is_none();
        record.has_payments() || has_revoked && !is_live && (!may_be_cooperative || self.is_recent(closed))
    }

    /// From which block on a channel that is not open needs all blocks.
    fn first_block(&self, record: &Record, chain: &Chain, payments: &Payments) -> Result<u32, Error> {
        let (tip, is_tower) = (self.tip.height, self.rescue.scope == Scope::Deadlines);
        let Some((closing, channel)) = self.closed(record, chain)? else {
            let unsure = self.seen.min(tip).saturating_sub(REORGANISED);
            return Ok(match record.state.sightings.spent {
                Some((height, _)) if height < unsure => tip,
                _ if self.seen > 0 => unsure,
                _ => tip.saturating_sub(if is_tower { REORGANISED } else { SETTLED }),
            });
        };
        if self.is_recent(closing.height) && (!is_tower || record.has_payments())
            || payments.may_be_revealed_in(&record.state)
        {
            return Ok(closing.height);
        }
        // The peer may move an HTLC of a revoked commitment at any time, and must then wait for this long.
        let delay = u32::from(channel.parameters.holder_selected_contest_delay);
        Ok(if channel.is_breach(&closing.transaction) { closing.height.max(tip.saturating_sub(delay)) } else { tip })
    }

    fn closed<'c>(&self, record: &Record, chain: &'c Chain) -> Result<Option<(&'c Mined, Channel)>, Error> {
        let Some(closing) = record.closing(chain) else { return Ok(None) };
        Ok(Some((closing, self.channel(record)?)))
    }

    fn payments(&self, chain: &Chain) -> Payments {
        let is_real = |record: &Record| self.open.contains(&record.id) || record.closing(chain).is_some();
        let busy = self.records.iter().filter(|record| record.has_payments());
        Payments::new(busy.map(|record| (&*record.state, is_real(record))), &chain.preimages)
    }

    fn channel(&self, record: &Record) -> Result<Channel, Error> {
        Channel::new(self.rescue.keys, record.id, Arc::clone(&record.state))
    }

    fn list_tasks(&self, chain: &Chain, feerate: FeeRate, outlook: &mut Outlook) -> Result<(), Error> {
        let Rescue { scope, home, guard, .. } = self.rescue;
        let payments = self.payments(chain);
        let mut guarded = vec![];
        for record in self.records.iter().filter(|record| self.concerns(record)) {
            if let Some((closing, channel)) = self.closed(record, chain)? {
                let claims = channel.claims(closing, chain, &payments.preimages, &|each| {
                    // The other outputs and channels must not wait for these.
                    let read = guard.revoked_htlcs(&record.id, outlook.is_guard_away, each);
                    read.inspect_err(|error| tracing::error!(%error, "cannot read all HTLCs of a revoked commitment"))
                        .is_ok_and(|()| !outlook.is_guard_away)
                });
                outlook.add_closed(&Rc::new(channel), claims, &payments, *scope, home, feerate);
            } else if self.open.contains(&record.id) {
                let stake = payments.stake(&record.state, *scope, self.tip.height, feerate);
                if *scope != Scope::Deadlines || stake.is_some() {
                    outlook.add_open(Rc::new(self.channel(record)?), stake, *scope, feerate);
                }
                guarded.push(&*record.state);
            } else {
                outlook.gone += 1;
            }
        }
        outlook.reserve_needed = reserve::needed(guarded.into_iter());
        Ok(())
    }
}

impl Record {
    fn has_payments(&self) -> bool {
        self.state.ledger.htlcs().next().is_some()
    }

    fn closing<'c>(&self, chain: &'c Chain) -> Option<&'c Mined> {
        chain.spender(&self.outpoint).filter(|closing| closing.transaction.input.iter().any(|i| self.is_closed_by(i)))
    }

    fn funding_output(&self) -> Option<TxOut> {
        funding_output(&recorded_parameters(self.state.fundings.first()?).ok()?).ok()
    }

    /// The last element of the witness is the script of the output that the input spends.
    fn is_closed_by(&self, input: &TxIn) -> bool {
        let spent = || input.witness.last().map(|script| ScriptBuf::new_p2wsh(&WScriptHash::hash(script)));
        input.previous_output == self.outpoint
            && self.funding_output().is_some_and(|output| Some(output.script_pubkey) == spent())
    }
}
