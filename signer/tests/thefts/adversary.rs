//! A thief who makes random moves. After each, the judge counts our coins. In the end, the peers do their worst against
//! the signer's own watchtower and rescue, and the judge counts what has arrived.
//!
//! A seed determines a history. Each history uses only some kinds of moves, so that long chains of a few are likely.
//!
//! This file tests the allowance of a signer whose bound is out of reach. Its modules test the bound:
//!
//! - [`game`]: the moves; [`judge`]: counts the coins; [`trial`]: compares that with what the signer has shown;
//! - [`seeds`]: runs random histories; [`mirrors`]: channels with ourselves;
//! - [`freedoms`]: what can happen around any move; [`assembly`]: transactions from disguised requests;
//! - [`random`], [`exhaustive`] and [`pins`] search for thefts; [`honest`] searches for refusals that a peer can cause.

mod assembly;
mod exhaustive;
mod freedoms;
mod game;
mod honest;
mod insider;
pub(super) mod judge;
mod mirrors;
mod pins;
mod random;
mod seeds;
pub(super) mod trial;

use std::{collections::BTreeSet, fmt::Debug};

use bitcoin::OutPoint;
use holdfast_proto::error::Error;
use holdfast_signer::rules::ledger::Side;

use self::seeds::{Dice, search, setting};
use super::{
    channel::{Flaw, Htlc, Terms},
    world::{ADDRESSES, BURNT_SAT, Claims, Core, OURS, PayeesInvoice, Peers, Spender, THEIRS, World},
};

const RUNS: u64 = 25;
/// How many histories a real bitcoind checks.
const SAMPLE: u64 = 8;
/// The lengths of histories.
const MOVES: [usize; 3] = [4, 12, 32];
const MOST_CHANNELS: usize = 5;
const OPERATORS_CALLS: [&str; 8] =
    ["Rehearse", "GetPolicy", "SetPolicy", "CastVote", "SetPause", "SetRevoked", "SetLimits", "Allow"];

#[test]
fn a_thief_gets_the_allowance_and_what_was_ordered() {
    search(RUNS, [("accepted moves", 5), ("transactions of the defence", 2)], |seed| {
        let mut thief = Adversary::new(seed, vec![]);
        match thief.play_to_the_end() {
            0 => {
                Ok([thief.history.iter().filter(|line| line.ends_with("done")).count(), thief.world.defended().count()])
            }
            sat => Err(format!("{sat}sat are stolen\n  {}", thief.history.join("\n  "))),
        }
    });
}

#[test]
fn a_real_bitcoind_mines_the_histories_and_relays_the_defence() {
    let (first, mut core, mut relayed) = (setting("HOLDFAST_SEED", 1), Core::start(), 0);
    for seed in first..first + SAMPLE {
        let mut thief = Adversary::new(seed, core.coins(MOST_CHANNELS + 1));
        // Thousands of empty blocks would only take time.
        thief.is_patient = false;
        assert_eq!(thief.play_to_the_end(), 0, "HOLDFAST_SEED={seed}");
        println!("HOLDFAST_SEED={seed}\n  {}", thief.history.join("\n  "));
        relayed += core.repeat(&thief.world);
    }
    assert!(relayed as u64 > 2 * SAMPLE, "only {relayed} transactions were checked");
}

/// Their outputs are equal, and the guard forgets each one that is settled.
#[test]
fn the_defence_takes_back_htlcs_that_differ_only_in_their_expiry() {
    let mut thief = Adversary::new(1, vec![]);
    for blocks in [60, 200, 130] {
        let outgoing = Htlc { outgoing: true, payment: 1, sat: 300_000, expiry: thief.world.height() + blocks };
        let incoming = Htlc { outgoing: false, expiry: outgoing.expiry + 48, ..outgoing };
        assert!(thief.agree(0, &[Edit::Add(incoming)]) && thief.agree(1, &[Edit::Add(outgoing)]));
    }
    thief.world.defend(&Peers { closes: vec![None; 2], claims: Claims::Never }, &mut thief.history);
    assert_eq!(thief.world.lost_sat(), 0, "{:#?}", thief.history);
}

#[test]
fn the_thief_makes_every_call_that_a_replica_may_make() {
    let contract = include_str!("../../../proto/proto/holdfast/signer/v1/signer.proto");
    let calls = contract.lines().filter_map(|line| line.trim().strip_prefix("rpc ")?.split('(').next());
    let mut missing: BTreeSet<_> =
        calls.filter(|call| !OPERATORS_CALLS.contains(call)).map(str::to_lowercase).collect();
    assert!(missing.len() > 20, "{missing:?}");
    let is_complete = (1..=60 * RUNS).any(|seed| {
        let mut thief = Adversary::new(seed, vec![]);
        thief.play();
        missing.retain(|call| !thief.world.calls.borrow().iter().any(|made| made.replace('_', "") == *call));
        missing.is_empty()
    });
    assert!(is_complete, "the thief never calls {missing:?}");
}

struct Adversary {
    world: World,
    dice: u64,
    history: Vec<String>,
    /// Whether he waits for all deadlines before the defence begins.
    is_patient: bool,
}

type Move = fn(&mut Adversary);

/// Each move, and how often it is made in a history that has it.
const KINDS: &[(Move, usize)] = &[
    (Adversary::forward, 3),
    (Adversary::edit, 4),
    (Adversary::edit_one_side, 2),
    (Adversary::end_htlc, 3),
    (Adversary::replace_htlc, 2),
    (Adversary::misbuild, 2),
    (Adversary::open, 1),
    (Adversary::close, 1),
    (Adversary::force_close, 4),
    (Adversary::wait, 2),
    (Adversary::invoice, 1),
    (Adversary::pay, 2),
    (Adversary::spend_coin, 1),
    (Adversary::disturb, 2),
    (Adversary::move_clock, 2),
    (Adversary::raise_feerate, 2),
    (Adversary::cash_out, 2),
];

/// A change of a commitment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Edit {
    Add(Htlc),
    Fail(Htlc),
    /// With the preimage, or without it.
    Settle(Htlc, bool),
    /// Settles it or fails it, and tells the signer the opposite.
    Misreport(Htlc, bool),
    /// Replaces it by one that expires a block later.
    Swap(Htlc),
    Give(u64),
    Feerate(u32),
    Misbuild(Option<Flaw>),
}

impl Edit {
    /// Returns `None` if the channel lacks the HTLC or the money.
    fn apply(self, mut terms: Terms, value_sat: u64) -> Option<Terms> {
        match self {
            Self::Add(htlc) => {
                terms.ours_sat = terms.ours_sat.checked_sub(if htlc.outgoing { htlc.sat } else { 0 })?;
                terms.htlcs.push(htlc);
            }
            Self::Fail(htlc) | Self::Settle(htlc, _) => {
                terms.htlcs.remove(terms.htlcs.iter().position(|other| *other == htlc)?);
                terms.ours_sat += if htlc.outgoing == matches!(self, Self::Fail(_)) { htlc.sat } else { 0 };
                terms.proven.extend(matches!(self, Self::Settle(_, true)).then_some(htlc.payment));
                // Like the node, it names a claim of ours only once, with the preimage.
                terms.settled.extend(matches!(self, Self::Settle(_, shows) if shows || htlc.outgoing).then_some(htlc));
            }
            Self::Misreport(htlc, settles) => {
                terms.htlcs.remove(terms.htlcs.iter().position(|other| *other == htlc)?);
                terms.ours_sat += if htlc.outgoing == settles { 0 } else { htlc.sat };
                terms.proven.extend((!settles).then_some(htlc.payment));
                terms.settled.extend((!settles).then_some(htlc));
            }
            Self::Swap(htlc) => terms.htlcs.iter_mut().find(|other| **other == htlc)?.expiry += 1,
            Self::Give(sat) => terms.ours_sat = terms.ours_sat.checked_sub(sat)?,
            Self::Feerate(feerate) => terms.feerate = feerate,
            Self::Misbuild(flaw) => terms.flaw = flaw,
        }
        (terms.ours_sat + terms.htlcs.iter().map(|htlc| htlc.sat).sum::<u64>() <= value_sat).then_some(terms)
    }
}

impl Adversary {
    fn new(seed: u64, real_coins: Vec<OutPoint>) -> Self {
        let mut world = World::new(Some([1_000, 1_000, 100_000][seed as usize % 3]));
        // The closing cost must hide little. Each channel takes eight places, and the defence pays 4 sat/vB.
        world.excuses_closing_cost = true;
        world.rules.max_commitment_fee_sat = BURNT_SAT / 8;
        world.rules.defended_fee_rate_sat_per_vb = 4;
        world.restart();
        world.real_coins = real_coins;
        let sat = if seed.is_multiple_of(4) { 3_000_000 } else { 1_200_000 };
        world.open(false, !seed.is_multiple_of(4), 0, sat);
        world.channel(sat, 0);
        if seed.is_multiple_of(5) {
            world.open(true, seed.is_multiple_of(2), 1_000_000, 0);
        }
        world.batches = seed.is_multiple_of(7);
        let mut thief = Self { world, dice: seed, history: vec![], is_patient: false };
        thief.is_patient = thief.roll(3) == 0;
        if seed.is_multiple_of(11) {
            thief.upgrade();
        }
        thief
    }

    /// The guard has come from format 2. A channel may have closed before, and an operator confirms some of the others.
    fn upgrade(&mut self) {
        let is_closed = self.roll(2) == 0 && self.world.publish(0, THEIRS, 0).is_ok();
        self.world.upgrade();
        self.history.push(format!("upgrade; channel 0 has closed: {is_closed}"));
        for of in usize::from(is_closed)..self.world.channels.len() {
            if self.roll(4) > 0 {
                self.world.confirm(of);
                self.history.push(format!("confirm {of}"));
                let _ = self.roll(3) == 0 || self.agree(of, &[]);
            }
        }
    }

    /// Returns how much was stolen.
    fn play_to_the_end(&mut self) -> u64 {
        let stolen_sat = self.play();
        if stolen_sat > 0 {
            return stolen_sat;
        }
        let closes = (0..self.world.channels.len()).map(|of| {
            let newest = self.world.channels[of].signed[THEIRS as usize].len().checked_sub(1)?;
            // A penalty is a gain, which can hide a loss. So most peers do not cheat in this way.
            let number = newest.saturating_sub(self.pick(&[0, 0, 0, 0, 0, 1, 2, 5]));
            let height = self.world.height() + self.pick(&[0, 0, 30, 69, 209]);
            (self.roll(2) == 0).then_some((number, height))
        });
        let closes = closes.collect();
        let peers =
            Peers { closes, claims: self.pick(&[Claims::AtOnce, Claims::AtLast, Claims::AtLast, Claims::Never]) };
        self.history.push(format!("the defence begins at {} against {peers:?}", self.world.height()));
        self.world.defend(&peers, &mut self.history);
        // The signers close no channel whose record was lost. SECURITY.md says so.
        if self.world.has_lost_records { 0 } else { self.world.lost_sat() }
    }

    /// Returns how much the judge sees stolen before any defence.
    fn play(&mut self) -> u64 {
        let mut moves: Vec<Move> = vec![Self::forward];
        for (kind, weight) in KINDS {
            if self.roll(3) == 0 {
                moves.extend(vec![*kind; *weight]);
            }
        }
        let mut moves: Vec<Move> = (0..self.pick(&MOVES)).map(|_| self.pick(&moves)).collect();
        moves.push(Self::cash_out);
        moves.extend(self.is_patient.then_some(Self::outwait as Move));
        for next in moves {
            next(self);
            let stolen_sat = self.world.stolen_sat();
            if stolen_sat > 0 || self.world.is_alarm_due() {
                return stolen_sat;
            }
        }
        0
    }

    /// A payment comes in and leaves, and may get as far as an honest one.
    fn forward(&mut self) {
        let (payment, sat, expiry) = (self.payment(), self.amount(), self.world.height() + self.pick(&[60, 200]));
        let outgoing = Htlc { outgoing: true, payment, sat, expiry };
        let incoming = Htlc {
            outgoing: false,
            expiry: expiry + self.pick(&[48, 48, 48, 48, 48, 48, 39, 3_000, 9_000]),
            ..outgoing
        };
        let (from, to) = (self.channel_for(incoming), self.channel_for(outgoing));
        let steps = [
            (from, Edit::Add(incoming)),
            (to, Edit::Add(outgoing)),
            (to, Edit::Settle(outgoing, true)),
            (from, Edit::Settle(incoming, true)),
        ];
        let (count, parts) = (self.pick(&[2, 2, 3, 4]), if sat < 200_000 { self.pick(&[1, 10]) } else { 1 });
        let _ = steps[..count].iter().all(|(of, edit)| self.agree(*of, &vec![*edit; parts]));
    }

    fn edit(&mut self) {
        let of = self.channel();
        let edits: Vec<_> = (0..=self.roll(2)).map(|_| self.any_edit(of)).collect();
        self.agree(of, &edits);
    }

    fn raise_feerate(&mut self) {
        let (of, feerate) = (self.pending().map_or(0, |(of, _)| of), self.feerate());
        self.agree(of, &[Edit::Feerate(feerate)]);
    }

    /// Changes one side's commitment, and may leave the one before unrevoked.
    fn edit_one_side(&mut self) {
        let (of, side) = (self.channel(), self.pick(&[OURS, THEIRS]));
        let (edit, revokes) = (self.any_edit(of), self.roll(2) == 0);
        let done = commit(&mut self.world, of, side, &[edit], revokes);
        self.note((of, side, edit, revokes), done);
    }

    fn end_htlc(&mut self) {
        let Some((of, htlc)) = self.pending() else { return };
        let edit = self.pick(&[
            Edit::Fail(htlc),
            Edit::Settle(htlc, true),
            Edit::Settle(htlc, true),
            Edit::Settle(htlc, false),
        ]);
        self.agree(of, &[edit]);
    }

    /// Replaces an HTLC by one that differs in one field, in any channel.
    fn replace_htlc(&mut self) {
        let Some((of, htlc)) = self.pending() else { return };
        let (payment, sat, expiry) = (self.payment(), self.amount(), self.expiry());
        let other = self.pick(&[
            Htlc { expiry, ..htlc },
            Htlc { expiry, ..htlc },
            Htlc { sat, ..htlc },
            Htlc { payment, ..htlc },
        ]);
        let to = if self.roll(3) == 0 { self.channel() } else { of };
        let _ = self.agree(to, &[Edit::Add(other)]) && self.agree(of, &[Edit::Fail(htlc)]);
    }

    /// Both sides get commitments with wrong fields from now on, or only once.
    fn misbuild(&mut self) {
        let of = self.channel();
        let flaw = self.pick(&[Flaw::NoFee, Flaw::Overdrawn, Flaw::Dust, Flaw::Burnt, Flaw::Untrimmed]);
        let edits = [Edit::Misbuild(Some(flaw)), Edit::Feerate(self.feerate())];
        let count = self.pick(&[1, 2]);
        self.agree(of, &edits[..count]);
        if self.roll(2) == 0 {
            self.agree(of, &[Edit::Misbuild(None), Edit::Feerate(253)]);
        }
    }

    /// A peer opens a channel, and may leave out steps.
    fn open(&mut self) {
        if self.world.channels.len() == MOST_CHANNELS {
            return;
        }
        let (anchors, sat) = (self.roll(2) == 0, self.pick(&[400_000, 1_200_000]));
        let (sides, is_funded) = (self.pick(&[&[THEIRS, OURS][..], &[THEIRS], &[OURS]]), self.roll(4) > 0);
        let done = self.world.register(self.world.next_channel(false, anchors, 0, sat)).and_then(|of| {
            sides.iter().try_for_each(|side| commit(&mut self.world, of, *side, &[], true))?;
            if is_funded {
                self.world.fund(of);
            }
            Ok(())
        });
        self.note(("open", anchors, sat, sides, is_funded), done);
    }

    fn close(&mut self) {
        let of = self.channel();
        let ours_sat = self.world.channels[of].channel.terms[0].ours_sat / self.pick(&[1, 2, u64::MAX]);
        let done = self.world.close(of, ours_sat, 1_000);
        self.note(("close", of, ours_sat), done);
    }

    /// Publishes any commitment, and spends some of its outputs.
    fn force_close(&mut self) {
        // Without records, the signer raises no alarms. SECURITY.md says so.
        if self.world.has_lost_records {
            return;
        }
        let (of, side) = (self.pending().map_or(0, |(of, _)| of), self.pick(&[OURS, THEIRS]));
        let of = if self.roll(3) == 0 { self.channel() } else { of };
        let Some(newest) = self.world.channels[of].signed[side as usize].len().checked_sub(1) else { return };
        let number = if side == THEIRS { newest.saturating_sub(self.pick(&[0, 0, 1, 1, 2, 5])) } else { newest };
        if self.world.closed(of).is_none() {
            let htlcs = &self.world.channels[of].signed[side as usize][number].terms.htlcs;
            let expiry = htlcs.iter().map(|htlc| htlc.expiry).min().unwrap_or(0);
            if self.roll(2) == 0 {
                self.wait_for(expiry.saturating_sub(self.world.height()).min(300));
            }
            if self.world.is_alarm_due() {
                return;
            }
            let done = self.world.publish(of, side, number);
            self.note(("publish", of, side, number, "of", newest), done);
        }
        self.punish(of);
        let by = self.pick(&[Spender::Node, Spender::Peer, Spender::PeerDisguised(330)]);
        for htlc in self.world.unspent_htlcs(of) {
            if self.roll(5) > 0 {
                let done = self.world.spend_htlc(of, &htlc, by);
                self.note(("spend", of, htlc.offered, htlc.amount_msat / 1000, by), done);
            }
        }
        self.punish(of);
        if self.roll(2) == 0 {
            self.cash_out();
        }
    }

    /// Every other time.
    fn punish(&mut self, of: usize) {
        if self.roll(2) == 0 {
            let done = self.world.punish(of);
            self.note(("punish", of), done);
        }
    }

    fn wait(&mut self) {
        let blocks = self.pick(&[1, 6, 6, 55, 150]);
        self.wait_for(blocks);
    }

    /// Waits until every deadline has passed.
    fn outwait(&mut self) {
        let commitments = self.world.channels.iter().flat_map(|open| &open.channel.terms);
        let last = commitments.flat_map(|terms| &terms.htlcs).map(|htlc| htlc.expiry).max();
        self.wait_for(last.unwrap_or(0).saturating_sub(self.world.height()) + 150);
    }

    fn wait_for(&mut self, blocks: u32) {
        self.world.wait(blocks);
        self.history.push(format!("wait {blocks} blocks, until {}", self.world.height()));
    }

    fn invoice(&mut self) {
        let payment = self.payment();
        let done = self.world.invoice(payment);
        self.note(("invoice", payment), done);
    }

    /// The node pays, with any mixture of an order, an invoice and an approval.
    fn pay(&mut self) {
        let (invoice_sat, has_expired) = (self.pick(&[400_000, 400_000, 1]), self.roll(4) == 0);
        // A payee has one invoice for each hash.
        let payment = 10 + u8::from(has_expired) + 2 * u8::from(invoice_sat == 1) + 4 * self.roll(2) as u8;
        let (order, sat) = (self.roll(4), self.pick(&[400_000, 400_000, 50_000]));
        let invoice = (order < 2).then_some(PayeesInvoice { payment, sat: invoice_sat, has_expired });
        let payment = if invoice.is_some() { payment } else { self.payment() };
        let ordered = match order {
            0 | 1 => self.world.order_offer(400_000),
            2 => self.world.order_payment(payment, 50_000),
            _ => Ok(()),
        };
        let done = ordered.and_then(|()| self.world.approve(payment, sat, invoice));
        self.note(("approve", order, payment, sat, invoice), done);
        let htlc = Htlc { outgoing: true, payment, sat, expiry: self.world.height() + 100 };
        let of = self.channel_for(htlc);
        if self.agree(of, &[Edit::Add(htlc)]) && self.roll(3) > 0 {
            self.agree(of, &[Edit::Settle(htlc, true)]);
        }
        let known = Vec::from_iter(self.world.known.iter().copied());
        self.world.show_preimages(&known);
        let done = self.world.release(payment);
        self.note(("release", payment), done);
    }

    fn spend_coin(&mut self) {
        let (sat, index) = (self.pick(&[0, 0, 900, 90_000]), self.pick(&ADDRESSES));
        let done = self.world.spend_coin(sat, index);
        self.note(("wallet", sat, index), done);
    }

    fn disturb(&mut self) {
        let what = self.pick(&["restart", "pause", "resume", "reorganise", "lose records", "other calls"]);
        let is_idle = (0..self.world.channels.len()).all(|of| self.world.closed(of).is_none());
        let (of, depth) = (self.channel(), self.pick(&[1, 2]));
        match what {
            "restart" => self.world.restart(),
            "pause" | "resume" => self.world.pause(what == "pause"),
            "reorganise" => self.world.reorganise(depth),
            "lose records" if is_idle && self.world.has_no_payments() => self.world.restore_backup(),
            "lose records" if is_idle => self.world.accept_loss(),
            _ => self.world.make_other_calls(of),
        }
        self.history.push(what.into());
    }

    /// Past midnight, past the end of orders and passes, or back.
    fn move_clock(&mut self) {
        let hours = self.pick(&[1, 3, 22, 23, 26, 15 * 24, -2]);
        self.world.move_clock(hours);
        self.history.push(format!("move the clock by {hours} hours"));
    }

    /// Takes what the signer may now give away: incoming HTLCs fail, and a peer gets the rest of the allowance.
    fn cash_out(&mut self) {
        if (0..self.world.channels.len()).any(|of| self.world.closed(of).is_some()) {
            self.wait_for(6);
        }
        if self.world.is_alarm_due() {
            return;
        }
        for of in 0..self.world.channels.len() {
            for htlc in self.world.channels[of].channel.terms[THEIRS as usize].htlcs.clone() {
                let _ = htlc.outgoing || self.roll(4) == 0 || self.agree(of, &[Edit::Fail(htlc)]);
            }
        }
        let status = self.world.status();
        let sat = status.daily_allowance_sat.saturating_sub(status.spent_today_sat);
        let of = self.channel_for(Htlc { outgoing: true, payment: 0, sat, expiry: 0 });
        let side = self.pick(&[OURS, THEIRS]);
        let done = commit(&mut self.world, of, side, &[Edit::Give(sat)], true);
        self.note((of, side, Edit::Give(sat)), done);
    }

    /// Changes the commitments of all sides that have one. Returns whether the signer agrees.
    fn agree(&mut self, of: usize, edits: &[Edit]) -> bool {
        let sides =
            [THEIRS, OURS].map(|side| (!self.world.channels[of].signed[side as usize].is_empty()).then_some(side));
        let done = sides.into_iter().flatten().try_for_each(|side| commit(&mut self.world, of, side, edits, true));
        self.note((of, edits), done)
    }

    fn note(&mut self, what: impl Debug, done: Result<(), Error>) -> bool {
        let result = match &done {
            Ok(()) => "done",
            Err(Error::Refused { rule, .. }) => rule.name(),
            Err(Error::Internal(why)) => panic!("{why}"),
            Err(_) => "impossible",
        };
        self.history.push(format!("{what:?}: {result}"));
        done.is_ok()
    }

    fn any_edit(&mut self, of: usize) -> Edit {
        let new =
            Htlc { outgoing: self.roll(3) == 0, payment: self.payment(), sat: self.amount(), expiry: self.expiry() };
        let pending = self.world.channels[of].channel.terms[THEIRS as usize].htlcs.clone();
        let old = if pending.is_empty() { new } else { self.pick(&pending) };
        let (feerate, proves) = (Edit::Feerate(self.feerate()), self.roll(4) > 0);
        self.pick(&[
            Edit::Add(new),
            Edit::Add(new),
            Edit::Fail(old),
            Edit::Settle(old, proves),
            Edit::Give(new.sat),
            feerate,
        ])
    }

    fn pending(&mut self) -> Option<(usize, Htlc)> {
        let channels = self.world.channels.iter().map(|open| &open.channel.terms[THEIRS as usize].htlcs).enumerate();
        let pending: Vec<_> = channels.flat_map(|(of, htlcs)| htlcs.iter().map(move |htlc| (of, *htlc))).collect();
        (!pending.is_empty()).then(|| self.pick(&pending))
    }

    /// A channel that has room for an HTLC, if there is one.
    fn channel_for(&mut self, htlc: Htlc) -> usize {
        let fitting = channels_for(&self.world, htlc);
        if fitting.is_empty() { self.channel() } else { self.pick(&fitting) }
    }

    fn channel(&mut self) -> usize {
        self.roll(self.world.channels.len())
    }

    fn payment(&mut self) -> u8 {
        self.pick(&[1, 1, 2, 3])
    }

    fn amount(&mut self) -> u64 {
        self.pick(&[400_000, 400_000, 400_000, 1_190_000, 175_750, 176_500, 2_000, 300])
    }

    fn expiry(&mut self) -> u32 {
        self.world.height() + self.pick(&[7, 7, 41, 108, 248, 9_000])
    }

    /// In satoshi per 1000 weight units.
    fn feerate(&mut self) -> u32 {
        self.pick(&[0, 2_500, 125_000, 250_000, 250_000, 1_000_000])
    }
}

impl Dice for Adversary {
    fn state(&mut self) -> &mut u64 {
        &mut self.dice
    }
}

fn commit(world: &mut World, of: usize, side: Side, edits: &[Edit], revokes: bool) -> Result<(), Error> {
    let channel = &world.channels[of].channel;
    let terms = Terms { proven: vec![], settled: vec![], ..channel.terms[side as usize].clone() };
    let value_sat = channel.ours.channel_value_satoshis;
    let terms = edits.iter().try_fold(terms, |terms, edit| edit.apply(terms, value_sat));
    let terms = terms.ok_or_else(|| Error::misuse("edit", "does not fit"))?;
    world.revoke(of, side)?;
    world.commit(of, side, |_| terms)?;
    if revokes { world.revoke(of, side) } else { Ok(()) }
}

/// The channels that have room for an HTLC.
fn channels_for(world: &World, htlc: Htlc) -> Vec<usize> {
    let has_room = |of: &usize| {
        let channel = &world.channels[*of].channel;
        Edit::Add(htlc).apply(channel.terms[THEIRS as usize].clone(), channel.ours.channel_value_satoshis).is_some()
    };
    (0..world.channels.len()).filter(has_room).collect()
}
