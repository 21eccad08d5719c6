//! The thief's honest twin: the replica follows BOLT 2 and LDK's deadlines, and only the peers are hostile.
//!
//! The peers reuse hashes, fill all slots, raise fees, stall at any message, open channels, and publish any commitment. The
//! signer may say no when the node asks beforehand about a forward or a channel. Any other refusal fails the test: it would
//! hold a channel, or stop the operator. The signer restarts between any two messages.
//!
//! After each step, an ordered payment must pass, and each payment that has ended must have freed its purse or cap. In the
//! end, a deposit must get its receipt.

use std::{collections::BTreeMap, fmt::Debug};

use holdfast_proto::error::Error;
use holdfast_signer::rules::ledger::Side;

use super::{
    Edit, commit,
    game::{Act, BTC, Funder, Game, Move, SELLERS, Setup},
    seeds::{Dice, search},
    trial::shown,
};
use crate::thefts::{
    channel::Htlc,
    world::{Claims, OURS, THEIRS},
};

/// In blocks, as in LDK: the least between the expiries of a forward; the grace around an outgoing HTLC's expiry; how
/// early it closes to claim an incoming one; and the depth of a final transaction.
const DELTA: u32 = 48;
const GRACE: u32 = 3;
const CLAIM: u32 = 36;
const FINAL: u32 = 6;
/// Payments from this number on are for us.
const DEPOSITS: u8 = 100;
/// The payments that show whether the node still works.
const WITHDRAWAL: u8 = 90;
const DEPOSIT: u8 = 91;

#[test]
fn hostile_peers_cause_no_refusal() {
    search(12, [("commitments", 10), ("HTLCs offered", 2), ("HTLCs declined", 1), ("failed forwards", 1)], history);
}

#[test]
fn hostile_peers_cannot_crowd_out_an_agreed_forward() {
    search(2, [("HTLCs offered", 1)], |seed| {
        let counts = run(SMALL, seed, |node| {
            node.open(Funder::Peer(BTC), true, true)?;
            node.open(Funder::Customer(BTC), true, true)?;
            node.crowd()?;
            node.fail_all()
        })?;
        Ok([counts[1]])
    });
}

/// Few seeds fail a forward back while the penalty in its outgoing channel is incomplete.
#[test]
fn a_peers_breach_holds_no_other_channel() {
    for seed in [46, 147] {
        history(seed).unwrap();
    }
}

/// One of two HTLCs with the same hash is settled, and the peer stalls the failure of the other until it nearly expires.
#[test]
fn the_node_closes_before_the_watchtower_if_a_hash_is_reused() {
    history(8_135_823).unwrap();
}

#[test]
fn deposits_cannot_overtake_an_agreed_htlc() {
    search(2, [("commitments", 10), ("HTLCs offered", 1)], |seed| match run(SMALL, seed, Node::overtake)? {
        [commitments, offered, 0, _] => Ok([commitments, offered]),
        [.., declined, _] => Err(format!("{declined} HTLCs are declined, although deposits need no room")),
    });
}

const SMALL: Setup = Setup {
    bound_sat: 720_000,
    defended_sat_per_vb: 10,
    allowance_sat: None,
    reserve: (3, BTC),
    places: 6,
    slots: 128,
    cap_sat: Some(2 * BTC),
};

fn history(mut dice: u64) -> Result<[usize; 4], String> {
    let setup = Setup::any(&mut dice);
    // No history opens this many channels.
    run(Setup { places: 64, slots: 128, cap_sat: SMALL.cap_sat, ..setup }, dice, Node::play)
}

fn run(setup: Setup, dice: u64, play: fn(&mut Node) -> Result<(), Error>) -> Result<[usize; 4], String> {
    let game = Game::new(setup);
    let mut node = Node {
        game,
        dice,
        restarts: !dice,
        links: BTreeMap::new(),
        routes: vec![],
        own: None,
        log: vec![],
        counts: [0; 4],
    };
    match play(&mut node) {
        Ok(()) => Ok(node.counts),
        Err(error) => Err(format!("{error}\n{}\n  {}", node.game.describe(), node.log.join("\n  "))),
    }
}

struct Node {
    game: Game,
    dice: u64,
    /// The channels that are in use.
    links: BTreeMap<usize, Link>,
    routes: Vec<Route>,
    log: Vec<String>,
    counts: [usize; 4],
    /// The route of our own payment.
    own: Option<usize>,
    /// These dice choose the restarts, so that those change nothing else in a history.
    restarts: u64,
}

struct Link {
    updates: Vec<Update>,
    /// What each side may still offer.
    spare_sat: [u64; 2],
    /// The peer owes a revocation, so we cannot sign for it.
    awaits_peer: bool,
    /// The payments whose preimage this channel's monitor has. LDK keeps one while any HTLC here has its hash.
    preimages: Vec<u8>,
}

/// A change takes four steps: the receiver gets a commitment and revokes, and then the sender.
#[derive(Clone, Copy)]
struct Update {
    edit: Edit,
    receiver: Side,
    steps: u8,
    route: usize,
}

/// A forward, or a payment of ours.
#[derive(Clone, Copy)]
struct Route {
    incoming: Leg,
    outgoing: Leg,
    has_preimage: bool,
    /// The signer has agreed to forward it.
    is_granted: bool,
    /// Since when the outgoing channel is closed without an unspent output for it.
    gone_at: Option<u32>,
}

#[derive(Clone, Copy)]
struct Leg {
    of: usize,
    htlc: Htlc,
    state: State,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Absent,
    Changing,
    Locked,
}

impl Node {
    fn play(&mut self) -> Result<(), Error> {
        self.open(Funder::Peer(3 * BTC), true, true)?;
        self.open(Funder::Customer(BTC), true, true)?;
        for _ in 0..self.dice.pick(&[15, 40]) {
            let open: Vec<_> = self.links.keys().copied().collect();
            if open.is_empty() {
                break;
            }
            let of = self.dice.pick(&open);
            match self.dice.roll(24) {
                0..6 => self.begin_route(),
                6..10 => self.answer(),
                10..12 => self.exchange(of, 1)?,
                12..15 => self.wait()?,
                15 | 16 => self.change_fees(of),
                17 | 18 => self.open_any()?,
                19 => self.peer_closes(of),
                20 => self.crowd()?,
                23 => self.abort_channels(),
                _ => self.disturb(of),
            }
            for of in open {
                let messages = self.dice.pick(&[0, 1, 12, 12]);
                self.exchange(of, messages)?;
            }
            self.must_pay()?;
            self.must_have_freed()?;
        }
        self.fail_all()?;
        self.must_receive()
    }

    /// The peers of the open channels stop stalling, and fail all that they hold.
    fn fail_all(&mut self) -> Result<(), Error> {
        loop {
            for route in 0..self.routes.len() {
                if let Leg { htlc, state: State::Locked, .. } = self.routes[route].outgoing {
                    self.send(route, true, Edit::Fail(htlc));
                }
            }
            let Some((&of, _)) = self.links.iter().find(|(_, link)| !link.updates.is_empty()) else {
                return self.must_have_freed();
            };
            self.exchange(of, 12)?;
        }
    }

    /// A hash may count only while one of its HTLCs is pending, or if one of its channels has closed.
    fn must_have_freed(&mut self) -> Result<(), Error> {
        let has_ended = |leg: Leg| leg.state == State::Absent && self.links.contains_key(&leg.of);
        let open = self.routes.iter().filter(|route| !has_ended(route.incoming) || !has_ended(route.outgoing));
        let open: Vec<_> = open.map(|route| route.outgoing.htlc.payment).collect();
        let granted = self.routes.iter().filter(|route| route.is_granted);
        let (counted, freed): (Vec<&Route>, Vec<_>) =
            granted.partition(|route| open.contains(&route.outgoing.htlc.payment));
        self.counts[3] = freed.iter().filter(|route| !route.has_preimage).count();
        let world = &self.game.live.world;
        let mut ordered_sat = 0;
        match self.own.map(|route| self.routes[route]) {
            Some(own) if own.has_preimage || !has_ended(own.outgoing) => ordered_sat = own.outgoing.htlc.sat,
            _ => world.release(SELLERS)?,
        }
        let forwarded_sat = counted.iter().map(|route| route.incoming.htlc.sat).sum();
        let limits = world.status().limits;
        for (name, most_sat) in [("risk-budget", forwarded_sat), ("orders-by:one", ordered_sat)] {
            let used_sat = limits.iter().find(|limit| limit.name == name).expect(name).used_sat;
            if used_sat > most_sat {
                return Err(Error::unavailable(format!(
                    "{name} counts {used_sat}sat, and only {most_sat}sat are open"
                )));
            }
        }
        Ok(())
    }

    fn may_restart(&mut self) {
        if self.restarts.roll(8) == 0 {
            self.note("restart");
            self.game.live.world.restart();
        }
    }

    fn must_pay(&mut self) -> Result<(), Error> {
        let world = &mut self.game.live.world;
        world.order_payment(WITHDRAWAL, BTC)?;
        world.approve(WITHDRAWAL, BTC, None)?;
        world.release(WITHDRAWAL)
    }

    fn must_receive(&mut self) -> Result<(), Error> {
        let of = self.game.live.world.channels.len();
        self.open(Funder::Peer(BTC), true, true)?;
        let world = &mut self.game.live.world;
        let expiry = world.height() + 100;
        world.agree(of, |terms| terms.incoming(DEPOSIT, BTC / 2).until(expiry))?;
        assert!(world.may_claim(DEPOSIT), "a deposit is declined");
        world.agree(of, |terms| terms.claimed(DEPOSIT))?;
        assert_eq!(world.receipt_sat(DEPOSIT), BTC / 2, "a deposit gets no receipt");
        Ok(())
    }

    /// A stranger opens channels and aborts each, so the node forgets them. Then their funding confirms.
    fn abort_channels(&mut self) {
        let (first, anchors) = (self.game.live.world.channels.len(), self.dice.roll(2) == 0);
        for of in first..first + 3 {
            self.game.play(Move::Open { funder: Funder::Peer(self.game.setup.bound_sat / 3), anchors });
            self.game.play(Move::In(of, Act::Confirm(1)));
        }
        self.note((first, "three aborted channels confirm"));
    }

    fn open_any(&mut self) -> Result<(), Error> {
        let funder = self.dice.pick(&[Funder::Peer(100_000), Funder::Peer(BTC), Funder::Wallet(self.links.len() % 2)]);
        let (anchors, confirms) = (self.dice.roll(4) > 0, self.dice.roll(3) > 0);
        let is_spent =
            self.game.history.iter().any(|(made, _)| matches!(made, Move::Open { funder: of, .. } if *of == funder));
        if is_spent && matches!(funder, Funder::Wallet(_)) { Ok(()) } else { self.open(funder, anchors, confirms) }
    }

    fn open(&mut self, funder: Funder, anchors: bool, confirms: bool) -> Result<(), Error> {
        let world = &self.game.live.world;
        let (of, loss) = (world.channels.len(), world.status().loss.unwrap());
        let (ours_sat, theirs_sat) = if let Funder::Peer(sat) = funder { (0, sat) } else { (BTC, 0) };
        if !anchors && ours_sat + theirs_sat + 20_000 > loss.channel_room_sat() {
            return Ok(());
        }
        if let Funder::Wallet(coin) = funder {
            self.game.play(Move::OrderChannel(coin));
        }
        if !self.game.play(Move::Open { funder, anchors }) {
            return self.game.history.last().unwrap().1.clone();
        }
        // The rest pays for commitments.
        let mut spare_sat = [0; 2];
        (spare_sat[OURS as usize], spare_sat[THEIRS as usize]) = (ours_sat * 9 / 10, theirs_sat * 9 / 10);
        self.links.insert(of, Link { updates: vec![], spare_sat, awaits_peer: false, preimages: vec![] });
        if confirms {
            self.game.play(Move::In(of, Act::Confirm(1)));
            (0..2).try_for_each(|_| self.next_block())?;
        }
        Ok(())
    }

    /// A peer offers some equal HTLCs, or the operator pays.
    fn begin_route(&mut self) {
        let (risk_sat, rate) = (self.risk_sat(), self.game.setup.defended_sat_per_vb);
        let sat = self.dice.pick(&[353, 999, 450 * rate, 450 * rate, risk_sat / 8, risk_sat]);
        let expiry = self.height() + self.dice.pick(&[4, 8, 15, 100]);
        let mut htlc = Htlc { outgoing: true, payment: self.dice.pick(&[1, 1, 2, 3, 4, SELLERS]), sat, expiry };
        let mut later = expiry + self.dice.pick(&[DELTA, DELTA, DELTA, DELTA, 100, 0, 1_900]);
        if let Some(last) = self.routes.last().filter(|_| self.dice.roll(4) == 0) {
            (htlc, later) = (last.outgoing.htlc, last.incoming.htlc.expiry);
        }
        let [from, to] = [THEIRS, OURS].map(|side| {
            let rich: Vec<_> = self.links.iter().filter(|(_, link)| link.spare_sat[side as usize] >= sat).collect();
            if rich.is_empty() { 0 } else { *self.dice.pick(&rich).0 }
        });
        let incoming = Leg { of: from, htlc: Htlc { outgoing: false, expiry: later, ..htlc }, state: State::Absent };
        let route = Route {
            incoming,
            outgoing: Leg { of: to, htlc, ..incoming },
            has_preimage: false,
            is_granted: false,
            gone_at: None,
        };
        // The node pays an invoice once.
        let is_new = !self.game.history.iter().any(|(made, _)| matches!(made, Move::Order(_)));
        let is_ours = htlc.payment == SELLERS && is_new && self.game.play(Move::Order(SELLERS));
        if is_ours && !self.game.play(Move::Approve(SELLERS, htlc.sat)) {
            return;
        }
        if is_ours {
            self.own = Some(self.routes.len());
        }
        for _ in 0..if is_ours { 1 } else { self.dice.pick(&[1, 1, 1, 1, 2, 2, 3, 10, 50]) } {
            self.routes.push(route);
            self.add(self.routes.len() - 1, is_ours);
        }
    }

    /// One forward is held, and a second is agreed but in no commitment yet. Then a peer takes as much room as it can
    /// with HTLCs that have the hash of the first.
    fn crowd(&mut self) -> Result<(), Error> {
        let (risk_sat, rate) = (self.risk_sat(), self.game.setup.defended_sat_per_vb);
        let (expiry, sat) = (self.height() + 100, risk_sat / self.dice.pick(&[1, 4]));
        let offer = |node: &mut Self, payment, sat, delta| {
            let htlc = Htlc { outgoing: true, payment, sat, expiry };
            let outgoing = Leg { of: 1, htlc, state: State::Absent };
            let incoming = Leg { of: 0, htlc: Htlc { outgoing: false, expiry: expiry + delta, ..htlc }, ..outgoing };
            node.routes.push(Route { incoming, outgoing, has_preimage: false, is_granted: false, gone_at: None });
            node.add(node.routes.len() - 1, false);
        };
        offer(self, 5, sat, DELTA);
        self.exchange(0, 12)?;
        self.exchange(1, 12)?;
        offer(self, 6, 450 * rate, DELTA);
        self.exchange(0, 12)?;
        for htlcs in [16, 8, 4, 2, 1] {
            (0..htlcs).for_each(|_| offer(self, 5, 450 * rate, DELTA + htlcs));
            self.step(0, OURS)?;
        }
        self.exchange(1, 12)
    }

    /// Peers pay us their whole channels in parts that are not worth a penalty, and stall at any message. Meanwhile, the
    /// signer agrees to a forward or a payment whose next peer is slow.
    fn overtake(&mut self) -> Result<(), Error> {
        for funder in [Funder::Peer(BTC), Funder::Customer(BTC)].into_iter().chain([Funder::Peer(130_000); 4]) {
            self.open(funder, true, true)?;
        }
        let expiry = self.height() + 100;
        let offer = |node: &mut Self, of, payment, sat| {
            let htlc = Htlc { outgoing: true, payment, sat, expiry };
            let outgoing = Leg { of: 1, htlc, state: State::Absent };
            let incoming = Leg { of, htlc: Htlc { outgoing: false, expiry: expiry + DELTA, ..htlc }, ..outgoing };
            node.routes.push(Route { incoming, outgoing, has_preimage: false, is_granted: false, gone_at: None });
            node.add(node.routes.len() - 1, payment == SELLERS);
        };
        let (turn, is_ours) = (2 + self.dice.roll(4), self.dice.roll(2) == 0);
        for of in 2..6 {
            if of == turn && !is_ours {
                offer(self, 0, 1, 10_000);
                self.exchange(0, 30)?;
            } else if of == turn
                && self.game.play(Move::Order(SELLERS))
                && self.game.play(Move::Approve(SELLERS, 10_000))
            {
                offer(self, 0, SELLERS, 10_000);
            }
            (0..50).for_each(|_| offer(self, of, DEPOSITS + of as u8, 2_340));
            let messages = self.dice.pick(&[2, 5, 30]);
            self.exchange(of, messages)?;
        }
        (1..6).rev().try_for_each(|of| self.exchange(of, 30))
    }

    /// Returns whether the channel has room for it.
    fn add(&mut self, route: usize, outgoing: bool) -> bool {
        let Leg { of, htlc, .. } = *self.routes[route].leg(outgoing);
        let legs = self.routes.iter_mut().map(|route| *route.leg(outgoing));
        let used = legs.filter(|leg| leg.of == of && leg.state != State::Absent).count();
        let slots = if self.game.live.world.channels[of].channel.has_anchors() { 50 } else { 22 };
        let is_in_time = !outgoing || htlc.expiry > self.height() + GRACE;
        let spare = self.links.get_mut(&of).map(|link| &mut link.spare_sat[side(outgoing) as usize]);
        let Some(spare_sat) = spare.filter(|sat| **sat >= htlc.sat && used < slots && is_in_time) else { return false };
        *spare_sat -= htlc.sat;
        self.counts[1] += usize::from(outgoing);
        self.send(route, outgoing, Edit::Add(htlc));
        true
    }

    fn send(&mut self, route: usize, outgoing: bool, edit: Edit) {
        let leg = self.routes[route].leg(outgoing);
        if let Some(link) = self.links.get_mut(&leg.of) {
            leg.state = State::Changing;
            link.updates.push(Update {
                edit,
                receiver: side(outgoing != matches!(edit, Edit::Add(_))),
                steps: 0,
                route,
            });
        }
    }

    /// The peers settle or fail some of our HTLCs.
    fn answer(&mut self) {
        for route in 0..self.routes.len() {
            let Leg { of, htlc, state } = self.routes[route].outgoing;
            if state == State::Locked && self.links.contains_key(&of) {
                match self.dice.roll(3) {
                    0 => self.send(route, true, Edit::Fail(htlc)),
                    1 => {
                        self.send(route, true, Edit::Settle(htlc, true));
                        self.pass_back(route, true);
                    }
                    _ => {}
                }
            }
        }
    }

    fn pass_back(&mut self, route: usize, has_preimage: bool) {
        let Leg { of, htlc, state } = self.routes[route].incoming;
        self.routes[route].has_preimage |= has_preimage;
        if state == State::Locked {
            if let Some(link) = self.links.get_mut(&of).filter(|_| has_preimage) {
                link.preimages.push(htlc.payment);
            }
            self.send(route, false, if has_preimage { Edit::Settle(htlc, true) } else { Edit::Fail(htlc) });
        }
    }

    /// Up to so many commitments and revocations, in any order that the protocol allows.
    fn exchange(&mut self, of: usize, messages: usize) -> Result<(), Error> {
        for _ in 0..messages {
            let side = self.dice.pick(&[OURS, THEIRS]);
            self.step(of, side)?;
        }
        Ok(())
    }

    /// One side gets its next commitment, or the peer revokes.
    fn step(&mut self, of: usize, side: Side) -> Result<(), Error> {
        let Some(link) = self.links.get_mut(&of) else { return Ok(()) };
        if side == OURS || !link.awaits_peer {
            let edits = link.advance(side, 0);
            if edits.is_empty() {
                return Ok(());
            }
            link.awaits_peer |= side == THEIRS;
            self.counts[0] += 1;
            let equal = edits.chunk_by(|one, other| one == other).map(|equal| (equal.len(), equal[0]));
            self.note((of, side, equal.collect::<Vec<_>>()));
            self.may_restart();
            commit(&mut self.game.live.world, of, side, &edits, false)?;
            if side == THEIRS {
                return Ok(());
            }
        }
        self.revoke(of, side)
    }

    fn revoke(&mut self, of: usize, revoker: Side) -> Result<(), Error> {
        self.note((of, revoker, "revokes"));
        self.may_restart();
        self.game.live.world.revoke(of, revoker)?;
        let link = self.links.get_mut(&of).unwrap();
        link.awaits_peer &= revoker == OURS;
        link.advance(revoker, 1);
        for Update { edit, route, .. } in link.updates.extract_if(.., |update| update.steps == 4).collect::<Vec<_>>() {
            match edit {
                Edit::Add(htlc) => {
                    self.routes[route].leg(htlc.outgoing).state = State::Locked;
                    if !htlc.outgoing {
                        self.forward(route)?;
                    }
                }
                Edit::Fail(htlc) | Edit::Settle(htlc, _) => {
                    let has_failed = edit == Edit::Fail(htlc);
                    self.routes[route].leg(htlc.outgoing).state = State::Absent;
                    self.links.get_mut(&of).unwrap().spare_sat[side(htlc.outgoing == has_failed) as usize] += htlc.sat;
                    if htlc.outgoing {
                        self.pass_back(route, !has_failed);
                    }
                }
                _ => {}
            }
        }
        let legs = self.routes.iter().flat_map(|route| [route.incoming, route.outgoing]);
        let pending = legs.filter(|leg| leg.of == of && leg.state != State::Absent);
        let link = self.links.get_mut(&of).unwrap();
        link.preimages.retain(|payment| pending.clone().any(|leg| leg.htlc.payment == *payment));
        Ok(())
    }

    fn forward(&mut self, route: usize) -> Result<(), Error> {
        let Route { incoming, outgoing, .. } = self.routes[route];
        if incoming.htlc.payment >= DEPOSITS {
            let claims = self.game.live.world.may_claim(incoming.htlc.payment);
            self.counts[2] += usize::from(!claims);
            self.pass_back(route, claims);
            return Ok(());
        }
        let expiries = self.height() + GRACE..=incoming.htlc.expiry - DELTA;
        let is_valid = expiries.contains(&outgoing.htlc.expiry);
        let is_covered =
            is_valid && self.game.live.world.may_forward([incoming.of, outgoing.of], incoming.htlc, expiries)?;
        self.routes[route].is_granted = is_covered;
        self.counts[2] += usize::from(is_valid && !is_covered);
        if !(is_covered && self.add(route, true)) {
            self.pass_back(route, false);
        }
        Ok(())
    }

    /// The funder sets any rate that the node accepts.
    fn change_fees(&mut self, of: usize) {
        let channel = &self.game.live.world.channels[of].channel;
        let (is_ours, link) = (channel.ours.is_outbound_from_holder, self.links.get_mut(&of).unwrap());
        // Two and a half times the defended rate, in satoshi per 1000 weight units.
        let most = 625 * self.game.setup.defended_sat_per_vb as u32;
        if let Some(sat) =
            link.spare_sat[side(is_ours) as usize].checked_sub(BTC / 50).filter(|_| channel.has_anchors())
        {
            link.spare_sat[side(is_ours) as usize] = sat;
            let edit = Edit::Feerate(self.dice.pick(&[253, 2_500, most]));
            link.updates.push(Update { edit, receiver: side(!is_ours), steps: 0, route: 0 });
        }
    }

    fn peer_closes(&mut self, of: usize) {
        let (claims, back) = (self.dice.pick(&[Claims::AtOnce, Claims::Never]), self.dice.pick(&[0, 0, 1, 3]));
        self.game.play(Move::Peers(claims));
        if self.game.play(Move::In(of, Act::Publish(THEIRS, back))) {
            self.note((of, "the peer has closed", back));
            self.close(of);
            self.read_chain();
        }
    }

    fn disturb(&mut self, of: usize) {
        let market = Move::Market(self.game.setup.defended_sat_per_vb);
        let next = self.dice.pick(&[market, Move::Restart, Move::Hours(2), Move::In(of, Act::Confirm(1))]);
        self.note(next);
        self.game.play(next);
        self.game.live.watch();
        self.read_chain();
    }

    fn wait(&mut self) -> Result<(), Error> {
        (0..self.dice.pick(&[1, 2, 8])).try_for_each(|_| self.next_block())
    }

    /// The node closes the channels with overdue HTLCs, and claims what it can.
    fn next_block(&mut self) -> Result<(), Error> {
        self.read_chain();
        for Route { incoming, outgoing, .. } in self.routes.clone() {
            let has_preimage =
                self.links.get(&incoming.of).is_some_and(|link| link.preimages.contains(&incoming.htlc.payment));
            for (leg, from) in [(outgoing, outgoing.htlc.expiry + GRACE), (incoming, incoming.htlc.expiry - CLAIM)] {
                if leg.state != State::Absent && from <= self.height() && (leg.htlc.outgoing || has_preimage) {
                    self.close(leg.of);
                }
            }
        }
        let (world, mut block) = (&self.game.live.world, vec![]);
        let knows = |payment| self.routes.iter().any(|of| of.has_preimage && of.incoming.htlc.payment == payment);
        for (of, open) in world.channels.iter().enumerate().filter(|(of, _)| !self.links.contains_key(of)) {
            match world.closed(of) {
                Some(_) if world.breach(of).is_some() => {
                    let is_deferred = |error: &Error| matches!(error, Error::Refused { rule, .. } if rule.name() == "penalty-deferred");
                    block.extend(world.penalties(of).into_iter().filter(|of| !of.as_ref().is_err_and(is_deferred)));
                }
                Some(_) => block.extend(world.signed_claims(of, knows)),
                None if world.is_funded(of) => {
                    block.push(world.publishable(of, OURS, open.signed[OURS as usize].len() - 1))
                }
                None => {}
            }
        }
        self.game.live.mine(block.into_iter().collect::<Result<_, _>>()?);
        self.read_chain();
        Ok(())
    }

    fn close(&mut self, of: usize) {
        self.recall(of, u32::MAX);
        if self.links.remove(&of).is_some() {
            self.note((of, "ends"));
        }
    }

    /// Gives up our HTLCs that no commitment has yet, up to this expiry.
    fn recall(&mut self, of: usize, expiry: u32) {
        let Some(link) = self.links.get_mut(&of) else { return };
        let is_late = |of: &mut Update| {
            of.steps == 0 && matches!(of.edit, Edit::Add(htlc) if htlc.outgoing && htlc.expiry <= expiry)
        };
        for Update { route, .. } in link.updates.extract_if(.., is_late).collect::<Vec<_>>() {
            self.routes[route].outgoing.state = State::Absent;
            self.pass_back(route, false);
        }
    }

    /// Passes back the outcome of each outgoing HTLC that has ended on the chain.
    fn read_chain(&mut self) {
        let height = self.height();
        (0..self.game.live.world.channels.len()).for_each(|of| self.recall(of, height + GRACE));
        for index in 0..self.routes.len() {
            let (world, route) = (&self.game.live.world, &mut self.routes[index]);
            let Leg { of, htlc, state } = route.outgoing;
            if state == State::Absent || self.links.contains_key(&of) || world.closed(of).is_none() {
                continue;
            }
            let inputs = world.mined.iter().flat_map(|(_, transaction)| &transaction.input);
            let is_claimed = inputs.flat_map(|input| input.witness.iter()).any(|item| item == [htlc.payment; 32]);
            if world
                .unspent_htlcs(of)
                .iter()
                .all(|left| (left.cltv_expiry, left.amount_msat) != (htlc.expiry, htlc.sat * 1000))
            {
                route.gone_at.get_or_insert(height);
            }
            if is_claimed || route.gone_at.is_some_and(|at| at + FINAL <= height + 1) {
                route.outgoing.state = State::Absent;
                self.pass_back(index, is_claimed);
            }
        }
    }

    fn note(&mut self, what: impl Debug) {
        self.log.push(format!("{}: {what:?}", self.height()));
    }

    fn risk_sat(&self) -> u64 {
        shown(&self.game.live.world).risk_budget_sat()
    }

    fn height(&self) -> u32 {
        self.game.live.world.height()
    }
}

impl Link {
    /// Takes the updates one step further that wait for this side's commitment (0) or revocation (1), and returns them.
    fn advance(&mut self, side: Side, step: u8) -> Vec<Edit> {
        let due = self.updates.iter_mut().filter(|of| of.steps == step + if of.receiver == side { 0 } else { 2 });
        let advance = |update: &mut Update| {
            update.steps += 1;
            match update.edit {
                // The node shows a preimage only with the first of the two commitments.
                Edit::Settle(htlc, _) => Edit::Settle(htlc, update.receiver == side),
                edit => edit,
            }
        };
        due.map(advance).collect()
    }
}

impl Route {
    fn leg(&mut self, outgoing: bool) -> &mut Leg {
        if outgoing { &mut self.outgoing } else { &mut self.incoming }
    }
}

fn side(is_ours: bool) -> Side {
    if is_ours { OURS } else { THEIRS }
}
