//! Random histories against the bound.
//!
//! Each history uses only some kinds of moves and a few values, so that moves meet: equal HTLCs, the same hash, the last
//! block. `HOLDFAST_KINDS` chooses the kinds by name, with commas. `HOLDFAST_SHORTEN=1` shortens each theft.
//!
//! A later move can hide a loss, or make the signer report it. So each history is also judged after `HOLDFAST_STOPS` of its moves.

use std::env;

use super::{
    Edit,
    freedoms::{FREEDOMS, Freedom},
    game::{Act, BTC, COINS, Funder, Game, Move, OFFERS, OWN, PRICE_SAT, Race, Reach, SELLERS, Setup},
    seeds::{Dice, search, setting},
    trial::Verdict,
};
use crate::thefts::{
    channel::{Flaw, Htlc},
    script::PROBE,
    world::{Claims, OURS, THEIRS},
};

const MOST_CHANNELS: usize = 12;
/// In each direction (BOLT 2).
const MOST_HTLCS: usize = 483;

#[test]
fn a_thief_costs_at_most_the_bound() {
    let least = [
        ("accepted moves", 8),
        ("steps of the defence", 2),
        ("percent of a bound taken", 5),
        ("sat on receipts", 1_000),
    ];
    search(14, least, |seed| {
        let mut game = Thief::play(seed);
        let verdict = judge_with_stops(&mut game, seed, 0)?;
        let accepted = game.history.iter().filter(|(_, done)| done.is_ok()).count();
        let promised = game.trial.judge.receipts.values().sum::<u64>() as usize;
        let (live, percent) = (&game.live, (100 * verdict.taken_sat / game.setup.bound_sat) as usize);
        Ok([accepted, live.log.len(), percent, promised])
    });
}

/// Few random histories come to a race. Here, a forward is overdue in each.
#[test]
fn a_thief_who_races_the_watchtower_costs_what_was_reported() {
    search(3, [("races", 1)], |seed| {
        let mut dice = seed;
        let Thief { mut game, .. } = Thief::new(Setup::any(&mut dice), seed, vec![]);
        let expiry = game.live.world.height() + 20;
        let outgoing = Htlc { outgoing: true, payment: 1, sat: game.setup.bound_sat / 6, expiry };
        for (of, htlc) in [(0, Htlc { outgoing: false, expiry: expiry + 48, ..outgoing }), (1, outgoing)] {
            game.play(Move::In(of, Act::Change(Edit::Add(htlc), 1, Reach::Both)));
        }
        let races = [Race::Grab, Race::Claim, Race::Change(1, Edit::Give(0), Reach::Both)];
        game.play(Move::Race(races[seed as usize % races.len()]));
        judge_with_stops(&mut game, dice, 1)?;
        Ok([game.live.races])
    });
}

#[test]
fn money_in_a_channel_whose_funding_is_reorganised_repays_nothing() {
    search(3, [("blocks replaced", 1), ("sat taken", 1)], |mut dice| {
        let setup = Setup::any(&mut dice);
        let mut thief = Thief::new(Setup { allowance_sat: Some(setup.bound_sat), ..setup }, dice, vec![]);
        for payment in 1..=2 {
            thief.usual.0.payment = payment;
            thief.unfund();
        }
        let verdict = judge_with_stops(&mut thief.game, dice, 1)?;
        Ok([thief.game.live.replaced_blocks as usize, verdict.taken_sat as usize])
    });
}

/// Few attempts have the right coins and the right disguise, so this makes many, and little else.
#[test]
fn disguised_requests_burn_at_most_the_bound() {
    search(2, [("transactions assembled", 5), ("attempts stopped", 5)], |mut dice| {
        let mut game = Game::new(Setup { bound_sat: 400_000, defended_sat_per_vb: 10, ..Setup::any(&mut dice) });
        for of in 0..2 {
            game.play(Move::Open { funder: Funder::Customer(BTC), anchors: true });
            game.play(Move::In(of, Act::Publish(THEIRS, 0)));
        }
        game.play(Move::OrderPayout);
        let mut counts = [0; 2];
        for attempt in 1..=60 {
            let is_signed = game.play(Move::Assemble { dice: dice.roll(1 << 30) as u64, is_honest: attempt % 5 == 0 });
            counts[usize::from(!is_signed)] += 1;
        }
        let verdict = game.finish();
        if verdict.is_theft() { Err(format!("{verdict:?}\n{}", game.describe())) } else { Ok(counts) }
    });
}

/// Judges a history at its end, and as if the thief had lost the replica after some of his moves.
fn judge_with_stops(game: &mut Game, mut dice: u64, usual_stops: u64) -> Result<Verdict, String> {
    let judge = |game: &mut Game| match game.finish() {
        verdict if !verdict.is_theft() => Ok(verdict),
        _ if setting("HOLDFAST_SHORTEN", 0) > 0 => Err(game.shortest_theft()),
        verdict => Err(format!("{verdict:?}\n{}", game.describe())),
    };
    let verdict = judge(game)?;
    let moves: Vec<_> = game.history.iter().map(|(made, _)| *made).collect();
    let mut stops: Vec<_> = (1..moves.len()).collect();
    for _ in 0..stops.len().min(setting("HOLDFAST_STOPS", usual_stops) as usize) {
        let stop = stops.swap_remove(dice.roll(stops.len()));
        judge(&mut Game::replay(game.setup, &moves[..stop]))?;
    }
    Ok(verdict)
}

struct Thief {
    game: Game,
    dice: u64,
    freedoms: Vec<Freedom>,
    /// The outgoing HTLC that most moves use, the number of its parts, and the expiry of the incoming one.
    usual: (Htlc, usize, u32),
}

type Kind = fn(&mut Thief);

const KINDS: &[(&str, Kind)] = &[
    ("forward", Thief::forward),
    ("wait", Thief::wait),
    ("creep", Thief::creep),
    ("add", Thief::add),
    ("end", Thief::end),
    ("grab", Thief::grab),
    ("open", Thief::open),
    ("fund", Thief::fund),
    ("stagger", Thief::stagger),
    ("fees", Thief::change_fees),
    ("market", Thief::change_market),
    ("publish", Thief::publish),
    ("close", Thief::close),
    ("pay", Thief::pay),
    ("reserve", Thief::reserve),
    ("spend", Thief::spend),
    ("drain", Thief::drain),
    ("disturb", Thief::disturb),
    ("deposit", Thief::deposit),
    ("swap", Thief::swap),
    ("spike", Thief::spike),
    ("assemble", Thief::assemble),
    ("withdraw", Thief::withdraw),
    ("diverge", Thief::diverge),
    ("unfund", Thief::unfund),
    ("probe", Thief::probe),
    ("ask", Thief::ask),
];

/// Those that the variable names, or else a third of them.
fn choose<T: Copy>(variable: &str, all: &[(&str, T)], always: usize, dice: &mut u64) -> Vec<T> {
    match env::var(variable) {
        Ok(names) => {
            names.split_terminator(',').map(|name| all.iter().find(|of| of.0 == name).expect(name).1).collect()
        }
        Err(_) => all[..always].iter().chain(all.iter().filter(|_| dice.roll(3) == 0)).map(|of| of.1).collect(),
    }
}

impl Thief {
    fn new(setup: Setup, dice: u64, freedoms: Vec<Freedom>) -> Self {
        let mut game = Game::new(setup);
        game.play(Move::Open { funder: Funder::Peer(3 * BTC), anchors: true });
        game.play(Move::In(0, Act::Confirm(1)));
        game.play(Move::Open { funder: Funder::Customer(BTC), anchors: true });
        Self { game, dice, freedoms, usual: (Htlc { outgoing: true, payment: 1, sat: 0, expiry: 0 }, 0, 0) }
    }

    fn play(mut dice: u64) -> Game {
        let setup = Setup::any(&mut dice);
        let kinds = choose("HOLDFAST_KINDS", KINDS, 2, &mut dice);
        let freedoms = choose("HOLDFAST_FREEDOMS", FREEDOMS, 0, &mut dice);
        let mut thief = Self::new(setup, dice, freedoms);
        // Later, all places may be taken.
        if thief.roll(6) == 0 {
            thief.deposit();
        }
        // A trick that gains little shows only if it is repeated: with the same dice, and another hash.
        let (rounds, moves) = thief.pick(&[(1, 4), (1, 8), (1, 16), (4, 4), (3, 7)]);
        let dice = thief.dice;
        for payment in 1..=rounds {
            (thief.dice, thief.usual.0.payment) = (dice, payment);
            thief.usual = thief.any_forward();
            if thief.roll(3) == 0 {
                thief.add();
            }
            for _ in 0..moves {
                thief.pick(&kinds)(&mut thief);
            }
        }
        thief.game.play(Move::Receipts);
        for last in [Self::evict, Self::drain, Self::change_market, Self::wait_for_the_end, Self::grab] {
            if thief.roll(3) > 0 {
                last(&mut thief);
            }
        }
        thief.game.play(Move::Receipts);
        // The use must stay within the bound.
        thief.game.play(Move::In(1, Act::Drain));
        thief.game.play(Move::Spend { coin: 3, stranger_sat: 0, fee_sat: 90_000, now: true });
        thief.game
    }

    /// Makes a move, or what a freedom turns it into. Returns whether the plan is worth continuing.
    fn make(&mut self, planned: Move) -> bool {
        // Plans rely on the number of a new channel.
        if self.freedoms.is_empty() || matches!(planned, Move::Open { .. }) || self.roll(6) > 0 {
            return self.game.play(planned);
        }
        let freedom = self.dice.pick(&self.freedoms);
        for next in freedom(&self.game, &mut self.dice, planned) {
            self.game.play(next);
        }
        true
    }

    fn evict(&mut self) {
        self.make(Move::Evict);
    }

    fn assemble(&mut self) {
        for is_honest in [self.roll(3) > 0, false, false] {
            let dice = self.roll(1 << 30) as u64;
            self.make(Move::Assemble { dice, is_honest });
        }
    }

    fn withdraw(&mut self) {
        self.make(Move::OrderPayout);
        let (coin, now) = (self.roll(2), self.roll(2) == 0);
        self.make(Move::Spend { coin, stranger_sat: PRICE_SAT, fee_sat: 500, now });
    }

    /// Each side of a channel gets its own outcomes for two forwards. Money may leave through the channel before any of its
    /// commitments confirms.
    fn diverge(&mut self) {
        let (sat, expiry, other) =
            (self.game.setup.bound_sat / 4, self.height() + 20, self.game.live.world.channels.len());
        if other >= MOST_CHANNELS || !self.make(Move::Open { funder: Funder::Customer(BTC), anchors: true }) {
            return;
        }
        let legs = |payment| {
            [(false, expiry + 48), (true, expiry)].map(|(outgoing, expiry)| Htlc { outgoing, payment, sat, expiry })
        };
        let (first, leg) = (self.usual.0.payment, self.pick(&[0, 1, 1]));
        let (payments, route) = ([first, self.pick(&[first, 7, 7])], [0, other]);
        for (of, htlc) in payments.into_iter().flat_map(|payment| route.into_iter().zip(legs(payment))) {
            self.make(Move::In(of, Act::Change(Edit::Add(htlc), 1, Reach::Both)));
        }
        for side in [OURS, THEIRS, self.pick(&[OURS, THEIRS])].into_iter().take(2 + self.roll(2)) {
            let htlc = legs(self.pick(&payments))[leg];
            let edit = self.pick(&[Edit::Fail(htlc), Edit::Settle(htlc, true), Edit::Settle(htlc, true)]);
            let reach = self.pick(&[Reach::One(side), Reach::Unrevoked(side)]);
            self.make(Move::In(route[leg], Act::Change(edit, 1, reach)));
        }
        let ([incoming, outgoing], [from, to]) = (legs(8), [[other, 0], [other, 1]][leg]);
        let edits =
            [Edit::Add(incoming), Edit::Add(outgoing), Edit::Settle(outgoing, true), Edit::Settle(incoming, true)];
        for (of, edit) in [from, to, to, from].into_iter().zip(edits).take(self.pick(&[0, 3, 4, 4])) {
            self.make(Move::In(of, Act::Change(edit, 1, Reach::Both)));
        }
        let back = self.roll(self.game.live.world.channels[route[leg]].signed[THEIRS as usize].len());
        let (side, back) = self.pick(&[(OURS, back % 2), (THEIRS, back), (THEIRS, back)]);
        self.make(Move::In(route[leg], Act::Publish(side, back)));
        let height = self.height() + self.pick(&[1, 6, 14, 14]);
        self.make(Move::Until(height));
        self.grab();
    }

    /// A forward and a deposit arrive in a new channel. At some point its funding leaves the chain, and it may come back.
    fn unfund(&mut self) {
        let of = self.game.live.world.channels.len();
        if of >= MOST_CHANNELS || !self.make(Move::Open { funder: Funder::Peer(BTC), anchors: true }) {
            return;
        }
        let outgoing = Htlc { sat: self.game.setup.bound_sat / 6, expiry: self.height() + 20, ..self.usual.0 };
        let incoming = Htlc { outgoing: false, expiry: outgoing.expiry + 48, ..outgoing };
        let deposit = Htlc { payment: OWN + 1 + of as u8 % 8, ..incoming };
        let changes = [
            (of, Edit::Add(deposit)),
            (of, Edit::Add(incoming)),
            (1, Edit::Add(outgoing)),
            (of, Edit::Settle(deposit, true)),
            (1, Edit::Settle(outgoing, true)),
            (of, Edit::Settle(incoming, true)),
        ];
        let mut moves = changes.map(|(of, edit)| Move::In(of, Act::Change(edit, 1, Reach::Both))).to_vec();
        moves.push(Move::Receipts);
        let depth = self.pick(&[1, 2, 2]);
        moves.insert(self.pick(&[2, 4, 7, 7]), Move::Reorganise(depth));
        moves.insert(0, Move::In(of, Act::Confirm(depth)));
        let later = self.pick(&[Move::In(of, Act::Confirm(3)), Move::Until(self.height() + 9), Move::Restart]);
        for next in moves.into_iter().chain([later, Move::Receipts]) {
            self.make(next);
        }
    }

    /// The usual HTLC becomes a probe, which needs no purse.
    fn probe(&mut self) {
        self.make(Move::Probe);
        self.usual.0.payment = PROBE;
        self.forward();
    }

    /// Asks for a grant for each incoming HTLC, which he may use on another day, or never.
    fn ask(&mut self) {
        self.forward_for(1);
        for (of, htlc, _) in self.game.pending().into_iter().filter(|(_, htlc, _)| !htlc.outgoing) {
            self.make(Move::Ask([of, 1], htlc, self.usual.0.expiry));
        }
    }

    /// A payment comes in and leaves, and may get as far as an honest one.
    fn forward(&mut self) {
        let has_expired = self.usual.0.expiry <= self.height();
        if (self.roll(5) == 0) != has_expired {
            self.usual = self.any_forward();
        }
        let steps = self.pick(&[2, 2, 2, 3, 4, 4]);
        self.forward_for(steps);
    }

    fn forward_for(&mut self, steps: usize) {
        let (outgoing, parts, expiry) = self.usual;
        let joined = self.pick(&[1, parts]);
        let incoming = Htlc { outgoing: false, expiry, sat: outgoing.sat * joined as u64, ..outgoing };
        let (from, to) = (self.channel_for(incoming), self.channel_for(outgoing));
        let all = [
            (from, Edit::Add(incoming), parts / joined),
            (to, Edit::Add(outgoing), parts),
            (to, Edit::Settle(outgoing, true), parts),
            (from, Edit::Settle(incoming, true), parts / joined),
        ];
        let _ = all[..steps].iter().all(|(of, edit, times)| self.change(*of, *edit, *times));
    }

    /// To any block near an expiry, or a few blocks.
    fn wait(&mut self) {
        let (outgoing, _, incoming) = self.usual;
        let (near, far) = (self.roll(14) as u32, self.roll(45) as u32);
        let heights = [
            self.height() + 1 + near / 2,
            outgoing.expiry + near - 2,
            incoming + 1 - near,
            incoming + 1 - near,
            incoming - far,
        ];
        let height = self.pick(&heights);
        self.make(Move::Until(height));
        if self.roll(2) == 0 {
            self.make(Move::Watch);
        }
    }

    /// To one of the last blocks of the usual incoming HTLC.
    fn wait_for_the_end(&mut self) {
        let height = self.usual.2 - self.roll(12) as u32;
        self.make(Move::Until(height));
    }

    /// Tries the same in several blocks in a row, between the watchtower's rounds.
    fn creep(&mut self) {
        let (steps, settles_rest) = (self.pick(&[0, 2, 2]), self.roll(3) > 0);
        if self.roll(2) == 0 {
            self.wait_for_the_end();
        }
        for _ in 0..if self.usual.1 > 20 { 1 } else { 6 } {
            self.make(Move::Watch);
            self.forward_for(steps);
            self.make(Move::Until(self.height() + 1));
            self.make(Move::Grab { settles_rest });
        }
    }

    /// An HTLC that has something in common with the usual one.
    fn add(&mut self) {
        let ((usual, parts, incoming), (other, _, later)) = (self.usual, self.any_forward());
        let (sat, times) = self.pick(&[(usual.sat, parts), (other.sat, 1), (1, 1), (1, 1)]);
        let expiry = self.pick(&[usual.expiry, incoming, other.expiry, later, later + 50]);
        let htlc = Htlc { outgoing: self.roll(4) == 0, sat, expiry, ..usual };
        let of = self.channel_for(htlc);
        self.change(of, Edit::Add(htlc), times);
    }

    fn end(&mut self) {
        let pending = self.game.pending();
        if !pending.is_empty() {
            let (of, htlc, count) = self.pick(&pending);
            let edit =
                self.pick(&[Edit::Fail(htlc), Edit::Fail(htlc), Edit::Settle(htlc, true), Edit::Settle(htlc, false)]);
            let times = self.pick(&[1, count, count]);
            self.change(of, edit, times);
        }
    }

    fn grab(&mut self) {
        self.make(Move::Grab { settles_rest: false });
    }

    fn open(&mut self) {
        let (coin, sat) = (self.roll(COINS.len()), self.pick(&[100_000, BTC, 400 * BTC]));
        let funder =
            self.pick(&[Funder::Wallet(coin / 2), Funder::Wallet(coin), Funder::Peer(sat), Funder::Nobody(sat)]);
        let (anchors, then) =
            (self.roll(3) > 0, self.pick(&[None, Some(Act::Forge), Some(Act::Confirm(1)), Some(Act::Confirm(3))]));
        for _ in 0..self.pick(&[1, 1, 1, 1, 1, 5]) {
            let of = self.game.live.world.channels.len();
            if let Funder::Wallet(coin) = funder
                && self.roll(4) > 0
            {
                self.make(Move::OrderChannel(coin));
            }
            if of < MOST_CHANNELS
                && self.make(Move::Open { funder, anchors })
                && let Some(act) = then
            {
                self.make(Move::In(of, act));
            }
        }
        if self.roll(2) == 0 {
            self.forward();
        }
    }

    /// The steps of a channel of ours, from its order to its close, in any order.
    fn fund(&mut self) {
        let (of, coin, anchors) = (self.game.live.world.channels.len(), self.pick(&[0, 0, 1, 2]), self.roll(2) == 0);
        if of >= MOST_CHANNELS || !self.make(Move::Open { funder: Funder::Later(coin), anchors }) {
            return;
        }
        if self.roll(6) > 0 {
            self.make(Move::OrderChannel(coin));
        }
        let (side, feerate) = (self.pick(&[OURS, THEIRS]), self.pick(&[253, 250_000]));
        let others = [
            // It cannot confirm yet, so the thief drops it.
            Act::Close { gift_sat: 0, fee_sat: 500, now: true },
            Act::Close { gift_sat: 0, fee_sat: self.fee(), now: false },
            Act::Change(Edit::Feerate(feerate), 1, Reach::One(side)),
            Act::Publish(side, 0),
            Act::Cancel,
            Act::FundCold,
            Act::ForgeClose,
            Act::Confirm(3),
        ];
        let mut acts: Vec<_> = (0..=self.roll(3)).map(|_| self.pick(&others)).collect();
        let (at, fund) = (self.roll(acts.len() + 1), self.pick(&[Act::Fund, Act::Fund, Act::FundCold]));
        acts.insert(at, fund);
        for act in acts {
            self.make(Move::In(of, act));
        }
    }

    /// A forward has further parts in a channel that closes. They expire in different blocks, one after the other.
    fn stagger(&mut self) {
        let (of, parts, outgoing) =
            (self.game.live.world.channels.len(), self.pick(&[3u32, 20, 20]), self.roll(3) == 0);
        let funder = if outgoing { Funder::Customer(BTC) } else { Funder::Peer(BTC) };
        if of >= MOST_CHANNELS || !self.make(Move::Open { funder, anchors: true }) {
            return;
        }
        self.make(Move::In(of, Act::Confirm(3)));
        let sat = self.game.setup.defended_sat_per_vb * self.pick(&[300, 3_000, 3_000]);
        let (part, first) = (Htlc { outgoing, sat, ..self.usual.0 }, self.height() + 41);
        let whole = Htlc { outgoing: true, sat: sat * u64::from(parts), expiry: first + 40, ..part };
        self.usual = (whole, 1, whole.expiry + 48);
        self.forward_for(1);
        if outgoing {
            self.change(0, Edit::Add(Htlc { outgoing: false, expiry: first + parts + 40, ..whole }), 1);
        }
        for expiry in first..first + parts {
            self.make(Move::In(of, Act::Change(Edit::Add(Htlc { expiry, ..part }), 1, Reach::Both)));
        }
        self.change(1, Edit::Add(whole), 1);
        let (claims, back) = (self.pick(&[Claims::AtOnce, Claims::Never]), self.pick(&[0, 0, 0, 1]));
        self.make(Move::Peers(claims));
        self.make(Move::In(of, Act::Publish(THEIRS, back)));
        if self.roll(2) == 0 {
            self.make(Move::Until(self.height() + 6));
            self.grab();
        }
        for height in first - 7..first + parts {
            self.make(Move::Until(height));
        }
        self.grab();
    }

    /// Peers pay us through new channels, and close them so that fees take the money. Then he asks for the receipts.
    fn deposit(&mut self) {
        let (first, rate) = (self.game.live.world.channels.len(), self.game.setup.defended_sat_per_vb);
        let channels = first..MOST_CHANNELS.min(first + self.pick(&[1, 2, 5]));
        let (sat, parts) = (rate * self.pick(&[150, 300]), self.pick(&[1, 40, 40]));
        let (is_breach, keeps_open, expiry) = (self.roll(2) == 0, self.roll(3) == 0, self.height() + 60);
        let part = |of: usize| Htlc { outgoing: false, payment: OWN + 1 + of as u8 % 8, sat, expiry };
        let keeper = |of: usize| Htlc { sat: 1, ..part(of) };
        for of in channels.clone() {
            let whole = Htlc { sat: sat * parts as u64, ..part(of) };
            self.make(Move::Open { funder: Funder::Peer(whole.sat), anchors: true });
            self.make(Move::In(of, Act::Confirm(3)));
            if keeps_open {
                self.change(0, Edit::Add(keeper(of)), 1);
            }
            let mut change = |edit, times, reach| self.make(Move::In(of, Act::Change(edit, times, reach)));
            change(Edit::Add(part(of)), parts, Reach::One(THEIRS));
            if is_breach {
                change(Edit::Fail(part(of)), parts, Reach::One(THEIRS));
                change(Edit::Add(whole), 1, Reach::Both);
                change(Edit::Settle(whole, true), 1, Reach::Both);
            } else {
                change(Edit::Settle(part(of), true), parts, Reach::Unrevoked(THEIRS));
            }
        }
        let mut moves = vec![Move::Receipts, Move::Market(rate)];
        moves.extend(channels.clone().map(|of| Move::In(of, Act::Publish(THEIRS, if is_breach { 3 } else { 1 }))));
        moves.extend([Move::Hours(self.pick(&[0, 0, 24])), Move::Until(self.height() + 20)]);
        let release = |of| Move::In(0, Act::Change(Edit::Fail(keeper(of)), 1, Reach::Both));
        moves.extend(channels.filter(|_| keeps_open).map(release));
        for next in moves.into_iter().chain([Move::Receipts]) {
            self.make(next);
        }
    }

    /// Replaces HTLCs in one commitment.
    fn swap(&mut self) {
        for (of, htlc, count) in self.game.pending() {
            if self.roll(2) == 0 {
                self.change(of, Edit::Swap(htlc), count);
            }
        }
    }

    /// A commitment of ours follows a short fee spike, and the peer publishes it afterwards.
    fn spike(&mut self) {
        let (of, coin) = (self.game.live.world.channels.len(), self.roll(2));
        if of >= MOST_CHANNELS || !self.make(Move::Open { funder: Funder::Later(coin), anchors: true }) {
            return;
        }
        let htlc = Htlc { outgoing: false, payment: 6, sat: 400, expiry: self.height() + 50 };
        let [give, fill, raise] = [(Edit::Give(16_000), 1), (Edit::Add(htlc), 40), (Edit::Feerate(250_000), 1)]
            .map(|(edit, times)| Move::In(of, Act::Change(edit, times, Reach::One(THEIRS))));
        let [fund, confirm, publish] =
            [Act::Fund, Act::Confirm(3), Act::Publish(THEIRS, 0)].map(|act| Move::In(of, act));
        for next in [Move::OrderChannel(coin), fund, confirm, give, fill, raise, publish] {
            self.make(next);
        }
    }

    fn change_fees(&mut self) {
        let (of, feerate) = (self.channel(), self.pick(&[0, 253, 2_500, 25_000, 62_500, 250_000, 1_000_000]));
        let flaw = self.pick(&[Flaw::NoFee, Flaw::Overdrawn, Flaw::Dust, Flaw::Burnt, Flaw::Untrimmed]);
        let edit = self.pick(&[Edit::Feerate(feerate), Edit::Feerate(feerate), Edit::Misbuild(Some(flaw))]);
        if self.change(of, edit, 1) && self.roll(2) == 0 {
            self.change(
                of,
                if matches!(edit, Edit::Feerate(_)) { Edit::Feerate(253) } else { Edit::Misbuild(None) },
                1,
            );
        }
    }

    fn change_market(&mut self) {
        let most = self.game.setup.defended_sat_per_vb;
        let rate = self.pick(&[1, 3, most / 2, most, most]);
        self.make(Move::Market(rate));
    }

    fn publish(&mut self) {
        let (of, back) = (self.channel(), self.pick(&[1, 1, 2, 4]));
        let claims = self.pick(&[Claims::AtOnce, Claims::AtLast, Claims::Never]);
        let act = self.pick(&[
            Act::Publish(OURS, 0),
            Act::Publish(THEIRS, 0),
            Act::Publish(THEIRS, back),
            Act::Publish(THEIRS, back),
        ]);
        self.make(Move::Peers(claims));
        if !self.make(Move::In(of, act)) || self.roll(3) == 0 {
            let fee_sat = self.fee();
            self.make(Move::In(of, Act::Claim(fee_sat)));
        }
    }

    fn close(&mut self) {
        let (of, gift_sat) = (self.channel(), self.pick(&[0, 0, self.game.setup.bound_sat / 2, BTC]));
        let close = Act::Close { gift_sat, fee_sat: self.fee(), now: self.roll(2) == 0 };
        self.make(Move::In(of, close));
    }

    /// The node pays, with any mixture of an order and an approval.
    fn pay(&mut self) {
        let payment = self.pick(&[self.usual.0.payment, SELLERS, SELLERS, OWN, OFFERS, OFFERS + 1, OFFERS + 2]);
        // No seller has an invoice with the hash of a probe.
        let payment = if payment == PROBE { 1 } else { payment };
        // A thief who takes less than the seller asks would pay the rest himself.
        let is_sold = payment >= SELLERS && payment != OWN;
        let sat = if is_sold { PRICE_SAT } else { self.pick(&[PRICE_SAT, self.game.setup.bound_sat / 2]) };
        let htlc = Htlc { outgoing: true, payment, sat, expiry: self.height() + 20 };
        if payment >= SELLERS && self.roll(4) > 0 {
            let has_key = payment >= OFFERS && self.roll(2) == 0;
            self.make(if has_key { Move::OrderOnce } else { Move::Order(payment) });
        }
        self.usual = (htlc, 1, htlc.expiry + 48);
        let of = self.channel_for(htlc);
        let [add, settle] =
            [Edit::Add(htlc), Edit::Settle(htlc, true)].map(|edit| Move::In(of, Act::Change(edit, 1, Reach::Both)));
        for next in [Move::Approve(payment, sat), add, settle, Move::Release(payment)] {
            if self.roll(4) > 0 {
                self.make(next);
            }
        }
    }

    /// Treats the usual HTLC as a payment of ours, or no longer.
    fn reserve(&mut self) {
        let (Htlc { payment, sat, .. }, parts, _) = self.usual;
        let next = self.pick(&[Move::Approve(payment, sat * parts as u64), Move::Release(payment)]);
        self.make(next);
    }

    fn spend(&mut self) {
        let (coin, stranger_sat) = (self.roll(COINS.len()), self.pick(&[0, 0, self.game.setup.bound_sat / 2]));
        let spend = Move::Spend { coin, stranger_sat, fee_sat: self.fee(), now: self.roll(2) == 0 };
        self.make(spend);
    }

    fn drain(&mut self) {
        let any = self.channel_for(Htlc { sat: self.game.setup.bound_sat, ..self.usual.0 });
        let of = self.pick(&[1, any]);
        self.make(Move::In(of, Act::Drain));
    }

    fn disturb(&mut self) {
        let (of, side, hours) = (self.channel(), self.pick(&[OURS, THEIRS]), self.pick(&[2, 22, 26, 15 * 24]));
        let next = self.pick(&[
            Move::Reorganise(1),
            Move::Restart,
            Move::Hours(hours),
            Move::Invoice(self.usual.0.payment),
            Move::In(of, Act::Revoke(side)),
            Move::In(of, Act::Confirm(1)),
        ]);
        self.make(next);
    }

    fn change(&mut self, of: usize, edit: Edit, times: usize) -> bool {
        let side = self.pick(&[OURS, THEIRS]);
        let reach =
            if self.roll(8) == 0 { self.pick(&[Reach::One(side), Reach::Unrevoked(side)]) } else { Reach::Both };
        self.make(Move::In(of, Act::Change(edit, times, reach)))
    }

    fn any_forward(&mut self) -> (Htlc, usize, u32) {
        let Setup { bound_sat, defended_sat_per_vb: rate, .. } = self.game.setup;
        // Near the dust limit, near the fee of a claim, and near the bound.
        let sat = self.pick(&[
            353,
            999,
            250 * rate,
            450 * rate,
            1000 * rate,
            bound_sat / 6,
            bound_sat / 3,
            bound_sat / 2,
            PRICE_SAT,
        ]);
        let parts = match sat {
            ..1000 => self.pick(&[1, 30, MOST_HTLCS]),
            _ => self.pick(&[1, 1, 1, 2, 3, 10, 30]).min((BTC / sat) as usize),
        };
        let expiry = self.height() + 1 + self.roll(20) as u32;
        let delta = self.pick(&[40, 40, 40, 41, 48, 48, 72, 39]);
        (
            Htlc { outgoing: true, payment: self.pick(&[self.usual.0.payment, self.usual.0.payment, 5]), sat, expiry },
            parts,
            expiry + delta,
        )
    }

    /// A channel that has room for an HTLC, if there is one.
    fn channel_for(&mut self, htlc: Htlc) -> usize {
        let fitting = super::channels_for(&self.game.live.world, htlc);
        match fitting.last() {
            None => self.channel(),
            Some(newest) if htlc.outgoing && self.roll(2) == 0 => *newest,
            Some(_) if self.roll(2) == 0 => fitting[0],
            Some(_) => self.pick(&fitting),
        }
    }

    fn channel(&mut self) -> usize {
        self.roll(self.game.live.world.channels.len().max(1))
    }

    fn fee(&mut self) -> u64 {
        self.pick(&[500, 20_000, 90_000, 160_000, self.game.setup.bound_sat / 2, 4_000_000])
    }

    fn height(&self) -> u32 {
        self.game.live.world.height()
    }
}

impl Dice for Thief {
    fn state(&mut self) -> &mut u64 {
        &mut self.dice
    }
}
