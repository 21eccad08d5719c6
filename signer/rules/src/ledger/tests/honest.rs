//! A node and its peers that follow BOLT 2, and build commitments as LDK does. Nothing that they do may cost anything.
//!
//! For more steps: `HOLDFAST_STEPS=10000000 cargo test --release -p holdfast-signer-rules --lib honest`.

use std::collections::VecDeque;

use bitcoin::hashes::{Hash, sha256};
use holdfast_proto::lightning::{CommitmentFields, CommitmentNumber};
use lightning::{
    ln::chan_utils::HTLCOutputInCommitment,
    types::payment::{PaymentHash, PaymentPreimage},
};

use super::*;
use crate::RulesConfig;

/// What the funder keeps for fees.
const RESERVE_MSAT: u64 = 60_000_000;
/// The most HTLCs that a node adds to a channel.
const MOST: usize = 12;

struct World {
    seed: u64,
    node: Node,
    channels: Vec<Channel>,
    dice: Dice,
    /// The newest payment, and how many HTLCs the peers have offered for it.
    payment: (u64, u64),
    forwarded: u64,
    /// Payments that were pending when the signer was upgraded. It has not seen all of their HTLCs.
    older: BTreeSet<Digest>,
    /// The latest steps, for a failure.
    history: VecDeque<String>,
}

struct Channel {
    parameters: ChannelTransactionParameters,
    /// Our balance if every HTLC fails, with the fee if we pay it.
    ours_msat: u64,
    htlcs: BTreeMap<u64, Htlc>,
    feerate: u32,
    next_feerate: Option<(u32, Stage)>,
    /// By side: the newest commitment, and whether the one before is not revoked yet.
    newest: [u64; 2],
    unrevoked: [bool; 2],
}

struct Htlc {
    listed: Listed,
    preimage: PaymentPreimage,
    origin: Origin,
    offer: Stage,
    /// Whether the recipient has claimed it or failed it.
    end: Option<(bool, Stage)>,
}

/// How far an update has come: 0 if it was sent, 1 and 2 if the recipient's commitment has it and the one before is revoked,
/// 3 and 4 for the sender's.
type Stage = u8;
const IRREVOCABLE: Stage = 4;

#[derive(Clone, Copy)]
enum Origin {
    /// The peer has offered it, and we have not decided about it.
    Peer,
    /// The peer has offered it, and we have.
    Decided,
    Own,
    /// The incoming HTLC, with its channel.
    Forward(usize, u64),
}

#[test]
fn honest_payments_cost_nothing() {
    run(|_| ());
}

/// An earlier version has signed the commitments that are live at first, without a ledger.
#[test]
fn an_upgrade_costs_nothing() {
    run(World::upgrade);
}

fn run(half_way: impl Fn(&mut World)) {
    let (seed, steps) = (setting("HOLDFAST_SEED", 1), setting("HOLDFAST_STEPS", 20_000));
    let mut world = World::new(seed);
    for step in 0..steps {
        if step == steps / 2 {
            half_way(&mut world);
        }
        world.step();
    }
    world.check_closed();
    assert!(world.forwarded >= steps / 1000, "only {} payments were forwarded", world.forwarded);
}

impl World {
    fn new(seed: u64) -> Self {
        let channel = |(we_fund, anchors, ours_msat)| Channel {
            parameters: parameters(we_fund, anchors),
            ours_msat,
            htlcs: BTreeMap::new(),
            feerate: 1000,
            next_feerate: None,
            newest: [0; 2],
            unrevoked: [false; 2],
        };
        // The third begins with odd millisatoshi, the last without any balance of ours.
        let all = VALUE_SAT * 1000;
        let kinds = [(true, true, all), (false, true, all / 2), (true, false, all / 2 + 123), (false, false, 0)];
        let channels = Vec::from(kinds.map(channel));
        let balances: Vec<_> = channels.iter().map(|channel| channel.money(Side::Holder).balance_msat).collect();
        Self {
            seed,
            node: Node::new(&balances).allowing(u64::MAX),
            channels,
            dice: Dice(seed),
            payment: (0, 0),
            forwarded: 0,
            older: BTreeSet::new(),
            history: VecDeque::new(),
        }
    }

    fn step(&mut self) {
        let of = self.dice.roll(self.channels.len() as u64) as usize;
        match self.dice.roll(20) {
            0..=1 => self.peer_offers(of),
            2 => self.pay(of),
            3..=6 => self.sign(of),
            7..=10 => self.peer_revokes(of),
            11..=14 => self.peer_signs(of),
            15..=17 => self.revoke(of),
            18 => self.change_fee(of),
            _ => self.peer_ends(of),
        }
    }

    fn peer_offers(&mut self, of: usize) {
        let amount_msat = self.amount();
        let channel = &self.channels[of];
        if channel.htlcs.len() >= MOST || channel.spendable(false) < amount_msat {
            return;
        }
        // Parts of a payment, or a payment that was sent again.
        let is_repeated = self.payment.1 > 0 && self.payment.1 < 4 && self.dice.roll(3) == 0;
        if !is_repeated {
            self.payment = (self.payment.0 + 1, 0);
        }
        self.payment.1 += 1;
        let (hash, preimage) = payment(self.payment.0);
        if !is_repeated && self.dice.roll(3) == 0 {
            self.node.invoice(hash);
        }
        let expiry = HEIGHT + 200 + self.dice.roll(3) as u32;
        self.offer(of, Listed { hash, outgoing: false, expiry, amount_msat }, preimage, Origin::Peer);
    }

    /// Pays what an operator has ordered, in one or two parts.
    fn pay(&mut self, of: usize) {
        self.payment = (self.payment.0 + 1, 1);
        let (hash, preimage) = payment(self.payment.0);
        let mut ordered_msat = 5_000;
        let other = self.dice.roll(2 * self.channels.len() as u64) as usize;
        for of in [of, other] {
            let amount_msat = self.amount();
            let Some(channel) = self.channels.get(of) else { continue };
            if channel.htlcs.len() < MOST && channel.spendable(true) >= amount_msat {
                ordered_msat += amount_msat;
                let listed = Listed { hash, outgoing: true, expiry: HEIGHT + 100, amount_msat };
                self.offer(of, listed, preimage, Origin::Own);
            }
        }
        self.node.grant(hash, ordered_msat);
    }

    /// Often too small for an output, and often too close to others for the balance to tell them apart.
    fn amount(&mut self) -> u64 {
        let most = *self.dice.pick(&[1, 1_000, 700_000, 50_000_000, 50_000_000]);
        3_000 + self.dice.roll(most)
    }

    fn offer(&mut self, of: usize, listed: Listed, preimage: PaymentPreimage, origin: Origin) {
        let htlcs = &mut self.channels[of].htlcs;
        let id = htlcs.last_key_value().map_or(0, |(newest, _)| newest + 1);
        htlcs.insert(id, Htlc { listed, preimage, origin, offer: 0, end: None });
    }

    fn sign(&mut self, of: usize) {
        let channel = &mut self.channels[of];
        if channel.unrevoked[Side::Counterparty as usize] || !channel.has_news(0, 2) {
            return;
        }
        let money = channel.money(Side::Counterparty);
        let number = channel.newest[Side::Counterparty as usize] + 1;
        self.change(of, "we sign", |ledger| {
            ledger.commit(FundingSpend::Commitment(Side::Counterparty, number), &money)
        });
        self.channels[of].committed(Side::Counterparty, number);
        self.channels[of].advance(0, 2);
    }

    /// After a crash, the peer may sign the same commitment again, with more updates.
    fn peer_signs(&mut self, of: usize) {
        let channel = &mut self.channels[of];
        let again = channel.unrevoked[Side::Holder as usize];
        if again && self.dice.roll(4) > 0 || !again && !channel.has_news(2, 0) {
            return;
        }
        let money = channel.money(Side::Holder);
        let number = channel.newest[Side::Holder as usize] + u64::from(!again);
        self.change(of, "the peer signs", |ledger| {
            ledger.commit(FundingSpend::Commitment(Side::Holder, number), &money)
        });
        self.channels[of].committed(Side::Holder, number);
        self.channels[of].advance(2, 0);
    }

    fn peer_revokes(&mut self, of: usize) {
        if self.end_commitment(of, Side::Counterparty, "the peer revokes") {
            self.channels[of].advance(1, 3);
            self.progress(of);
        }
    }

    fn revoke(&mut self, of: usize) {
        if self.end_commitment(of, Side::Holder, "we revoke") {
            self.channels[of].advance(3, 1);
            self.progress(of);
        }
    }

    fn end_commitment(&mut self, of: usize, side: Side, what: &str) -> bool {
        let channel = &self.channels[of];
        let (newest, unrevoked) = (channel.newest[side as usize], channel.unrevoked[side as usize]);
        if unrevoked {
            self.change(of, what, |ledger| ledger.revoke(side, newest - 1));
            self.channels[of].unrevoked[side as usize] = false;
            self.complete(of);
        }
        unrevoked
    }

    fn change_fee(&mut self, of: usize) {
        let next_feerate = &mut self.channels[of].next_feerate;
        if next_feerate.is_none() {
            *next_feerate = Some((253 + self.dice.roll(5_000) as u32, 0));
        }
    }

    /// The peer claims or fails an HTLC of ours. We claim the incoming one at once.
    fn peer_ends(&mut self, of: usize) {
        let is_open =
            |(_, htlc): &(&u64, &Htlc)| htlc.listed.outgoing && htlc.offer == IRREVOCABLE && htlc.end.is_none();
        let open: Vec<u64> = self.channels[of].htlcs.iter().filter(is_open).map(|(id, _)| *id).collect();
        if open.is_empty() {
            return;
        }
        let (id, claims) = (*self.dice.pick(&open), self.dice.roll(2) == 0);
        self.end(of, id, claims);
        if let Origin::Forward(from, incoming) = self.channels[of].htlcs[&id].origin
            && claims
        {
            self.end(from, incoming, true);
            self.forwarded += 1;
        }
    }

    fn end(&mut self, of: usize, id: u64, claims: bool) {
        let htlc = self.channels[of].htlcs.get_mut(&id).expect("it is pending until it ends");
        assert!(htlc.end.replace((claims, 0)).is_none(), "it has ended already");
    }

    /// Goes on with updates that have become irrevocable.
    fn progress(&mut self, of: usize) {
        let channel = &mut self.channels[of];
        if let Some((feerate, IRREVOCABLE)) = channel.next_feerate {
            (channel.feerate, channel.next_feerate) = (feerate, None);
        }
        let is_over = |htlc: &Htlc| htlc.end.is_some_and(|(_, stage)| stage == IRREVOCABLE);
        let over: Vec<u64> = channel.htlcs.iter().filter(|(_, htlc)| is_over(htlc)).map(|(id, _)| *id).collect();
        for id in over {
            let channel = &mut self.channels[of];
            let Some(Htlc { listed, origin, end, .. }) = channel.htlcs.remove(&id) else { continue };
            let claimed = end.is_some_and(|(claimed, _)| claimed);
            match (claimed, listed.outgoing, origin) {
                (true, true, _) => channel.ours_msat -= listed.amount_msat,
                (true, false, _) => channel.ours_msat += listed.amount_msat,
                (false, _, Origin::Forward(from, incoming)) => self.end(from, incoming, false),
                (false, ..) => {}
            }
        }
        let is_new = |htlc: &Htlc| matches!(htlc.origin, Origin::Peer) && htlc.offer == IRREVOCABLE;
        let new: Vec<u64> =
            self.channels[of].htlcs.iter().filter(|(_, htlc)| is_new(htlc)).map(|(id, _)| *id).collect();
        new.into_iter().for_each(|id| self.decide(of, id));
    }

    /// Forwards, claims or fails an incoming HTLC.
    fn decide(&mut self, of: usize, id: u64) {
        let Some(htlc) = self.channels[of].htlcs.get_mut(&id) else { return };
        htlc.origin = Origin::Decided;
        let (listed, preimage) = (htlc.listed, htlc.preimage);
        if crate::receipts::is_invoiced(&self.node, &listed.hash) {
            let claims = self.dice.roll(4) > 0;
            return self.end(of, id, claims);
        }
        if crate::purses::grant(&self.node, &listed.hash).is_some_and(|it| it.purse() == crate::purses::PaidFrom::Order)
        {
            // The signer grants no forward with the hash of a payment of ours.
            return self.end(of, id, false);
        }
        let to = self.dice.roll(self.channels.len() as u64) as usize;
        let amount_msat = listed.amount_msat - listed.amount_msat / 100;
        let channel = &self.channels[to];
        if channel.htlcs.len() >= MOST || channel.spendable(true) < amount_msat {
            return self.end(of, id, false);
        }
        // The least that LDK leaves between the two.
        let forwarded = Listed { outgoing: true, expiry: listed.expiry - 48, amount_msat, ..listed };
        self.offer(to, forwarded, preimage, Origin::Forward(of, id));
    }

    /// Changes a ledger, which must not cost anything.
    fn change(&mut self, of: usize, what: &str, change: impl FnOnce(&mut Ledger)) {
        self.history.push_back(format!("channel {of}: {what}"));
        if self.history.len() > 40 {
            self.history.pop_front();
        }
        self.node.set_complete(of, self.is_complete(of));
        // Nobody knows what covers the payments that began before an upgrade.
        let mut after = self.node.channels[of].ledger.clone();
        change(&mut after);
        let has_older =
            after.changed_since(&self.node.channels[of].ledger).iter().any(|hash| self.older.contains(hash));
        let spent_msat = self.node.spent_msat();
        let verdict = self.node.change(of, |ledger| *ledger = after);
        assert!(
            verdict.is_ok() && (has_older || self.node.spent_msat() <= spent_msat),
            "HOLDFAST_SEED={}: {verdict:?}\n{:#?}\n{:#?}",
            self.seed,
            self.history,
            self.node.channels[of].ledger
        );
    }

    /// Forgets the ledgers, as if an earlier version had signed everything.
    fn upgrade(&mut self) {
        let pending = self.channels.iter().flat_map(|channel| channel.htlcs.values());
        self.older = pending.map(|htlc| htlc.listed.hash).collect();
        // Nobody sends one of them again.
        self.payment.1 = 0;
        (0..self.channels.len()).for_each(|of| *self.node.ledger_mut(of) = Ledger::default());
    }

    fn is_complete(&self, of: usize) -> bool {
        let Channel { newest, unrevoked, .. } = &self.channels[of];
        [Side::Holder, Side::Counterparty].into_iter().all(|side| {
            let (newest, unrevoked) = (newest[side as usize], unrevoked[side as usize]);
            let ledger = &self.node.channels[of].ledger;
            ledger.has(side, newest) && (!unrevoked || ledger.has(side, newest - 1))
        })
    }

    /// Once every commitment is known, the channel counts, as in `spending/settle.rs`.
    fn complete(&mut self, of: usize) {
        self.node.ledger_mut(of).backed |= self.is_complete(of);
    }

    /// The ledgers have forgotten every payment that is over.
    fn check_closed(&self) {
        let pending = self.channels.iter().flat_map(|channel| channel.htlcs.values());
        let pending: BTreeSet<Digest> = pending.map(|htlc| htlc.listed.hash).collect();
        for ledger in self.node.channels.iter().map(|channel| &channel.ledger) {
            let left = &(&ledger.hashes() - &pending) - &self.older;
            assert!(left.is_empty(), "HOLDFAST_SEED={}: {left:?} are over", self.seed);
        }
    }
}

impl Channel {
    /// What one side can add to the channel, whatever happens to the HTLCs.
    fn spendable(&self, ours: bool) -> u64 {
        let we_fund = self.parameters.is_outbound_from_holder;
        let balance_msat = if ours { self.ours_msat } else { VALUE_SAT * 1000 - self.ours_msat };
        let offered = self.htlcs.values().filter(|htlc| htlc.listed.outgoing == ours);
        let offered_msat: u64 = offered.map(|htlc| htlc.listed.amount_msat).sum();
        balance_msat.saturating_sub(offered_msat + if ours == we_fund { RESERVE_MSAT } else { 0 })
    }

    /// Every update, and whether it is ours.
    fn updates(&mut self) -> impl Iterator<Item = (bool, &mut Stage)> {
        let we_fund = self.parameters.is_outbound_from_holder;
        let feerate = self.next_feerate.iter_mut().map(move |(_, stage)| (we_fund, stage));
        let htlcs = self.htlcs.values_mut().flat_map(|Htlc { listed, offer, end, .. }| {
            let is_ours = listed.outgoing;
            let end = end.iter_mut().map(move |(_, stage)| (!is_ours, stage));
            std::iter::once((is_ours, offer)).chain(end)
        });
        feerate.chain(htlcs)
    }

    /// Whether an update of ours or of the peer's has reached this stage.
    fn has_news(&mut self, ours: Stage, theirs: Stage) -> bool {
        self.updates().any(|(is_ours, stage)| *stage == if is_ours { ours } else { theirs })
    }

    /// Moves our updates and the peer's on from this stage.
    fn advance(&mut self, ours: Stage, theirs: Stage) {
        let ready = self.updates().filter(|(is_ours, stage)| **stage == if *is_ours { ours } else { theirs });
        ready.for_each(|(_, stage)| *stage += 1);
    }

    fn committed(&mut self, side: Side, number: u64) {
        self.newest[side as usize] = number;
        self.unrevoked[side as usize] = true;
    }

    /// The next commitment of a side, built like LDK's.
    fn money(&self, side: Side) -> Money {
        let (is_theirs, we_fund) = (side == Side::Counterparty, self.parameters.is_outbound_from_holder);
        let has = |is_ours: bool, stage: Stage| is_ours == is_theirs || stage >= 2;
        let next_feerate = self.next_feerate.filter(|(_, stage)| has(we_fund, *stage));
        let feerate = next_feerate.map_or(self.feerate, |(feerate, _)| feerate);

        let (mut ours_msat, mut theirs_msat) = (self.ours_msat, VALUE_SAT * 1000 - self.ours_msat);
        let (mut pending, mut preimages, mut settled) = (vec![], vec![], vec![]);
        for Htlc { listed, preimage, offer, end, .. } in self.htlcs.values() {
            let Listed { hash, outgoing, expiry, amount_msat } = *listed;
            let is_over = end.is_some_and(|(_, stage)| has(!outgoing, stage));
            let is_claimed = end.is_some_and(|(claimed, _)| claimed);
            if is_claimed && (outgoing || is_theirs && is_over) {
                preimages.push(*preimage);
            }
            let is_new = |(_, stage): (bool, Stage)| if outgoing && is_theirs { stage == 2 } else { stage < 2 };
            if is_claimed && is_over && end.is_some_and(is_new) {
                settled.push(*listed);
            }
            if !has(outgoing, *offer) || is_over && !is_claimed {
                continue;
            }
            let (from, to) = match outgoing {
                true => (&mut ours_msat, &mut theirs_msat),
                false => (&mut theirs_msat, &mut ours_msat),
            };
            *from -= amount_msat;
            match is_over {
                true => *to += amount_msat,
                false => pending.push(HTLCOutputInCommitment {
                    offered: outgoing != is_theirs,
                    amount_msat,
                    cltv_expiry: expiry,
                    payment_hash: PaymentHash(hash.0),
                    transaction_output_index: None,
                }),
            }
        }

        let anchors = self.parameters.channel_type_features.supports_anchors_zero_fee_htlc_tx();
        let dust_limit_sat = if is_theirs { 546 } else { 354 };
        let has_output = |htlc: &HTLCOutputInCommitment| {
            let weight = if htlc.offered { 663 } else { 703 };
            let claim_sat = if anchors { 0 } else { u64::from(feerate) * weight / 1000 };
            htlc.amount_msat / 1000 >= dust_limit_sat + claim_sat
        };
        let (htlcs, trimmed): (Vec<_>, Vec<_>) = pending.into_iter().partition(has_output);
        let (weight, anchors_sat) = if anchors { (1124, 660) } else { (724, 0) };
        let fee_sat = anchors_sat + u64::from(feerate) * (weight + 172 * htlcs.len() as u64) / 1000;
        let output = |msat: u64, pays_fee: bool| {
            let sat = msat / 1000 - if pays_fee { fee_sat } else { 0 };
            if sat < dust_limit_sat { 0 } else { sat }
        };
        let (ours_sat, theirs_sat) = (output(ours_msat, we_fund), output(theirs_msat, !we_fund));
        let fields = CommitmentFields {
            number: CommitmentNumber::ZERO,
            per_commitment_point: self.parameters.holder_pubkeys.funding_pubkey,
            to_broadcaster_sat: if is_theirs { theirs_sat } else { ours_sat },
            to_countersignatory_sat: if is_theirs { ours_sat } else { theirs_sat },
            feerate_sat_per_kw: feerate,
            htlcs,
        };
        let money =
            Money::of(&RulesConfig::default(), &|_| false, side, &self.parameters, &fields, &trimmed, &preimages);
        Money { settled: Some(settled), ..money.unwrap() }
    }
}

fn payment(number: u64) -> (Digest, PaymentPreimage) {
    let preimage = hash(number);
    (Bytes(sha256::Hash::hash(&preimage.0).to_byte_array()), PaymentPreimage(preimage.0))
}
