//! Visits every state of a small world: two channels, one payment that takes most of its purse, and a few moments around
//! its expiries. In each state, the thief takes what is left of the bound from a third channel, and keeps the watchtower's
//! claims out of the blocks. Then the judge counts.
//!
//! A signer cannot be copied, so the search reaches each state by repeating its moves. It goes breadth first, and so finds
//! a shortest theft. If `HOLDFAST_MINUTES` ends a search early, it prints `CUT SHORT` and how deep it got.
//! `make test-extended` counts those lines.

use std::{
    collections::{HashSet, VecDeque},
    time::Instant,
};

use bitcoin::hashes::{Hash, sha256};

use super::{
    Edit,
    game::{Act, BTC, Funder, Game, Move, Reach, Setup},
    seeds::has_time,
    trial::shown,
};
use crate::thefts::{
    channel::Htlc,
    script::HEIGHT,
    world::{OURS, THEIRS},
};

const SETUP: Setup = Setup {
    bound_sat: 400_000,
    defended_sat_per_vb: 10,
    allowance_sat: Some(400_000),
    reserve: (3, BTC),
    places: 2,
    slots: 4,
    cap_sat: None,
};
const OUT: u32 = HEIGHT + 12;
const IN: u32 = OUT + 40;
/// By channel.
const HTLCS: [Htlc; 2] = [
    Htlc { outgoing: false, payment: 1, sat: 90_000, expiry: IN },
    Htlc { outgoing: true, payment: 1, sat: 90_000, expiry: OUT },
];
const PAYER: [Move; 3] =
    [Move::Market(10), Move::Open { funder: Funder::Peer(BTC), anchors: true }, Move::In(0, Act::Confirm(3))];
const PAYEE: Move = Move::Open { funder: Funder::Customer(BTC), anchors: true };
const SMALLEST: Small<'static> =
    Small { start: &[PAYEE], reaches: [&[Reach::Both]; 2], moments: &[IN - 6], others: &[] };

struct Small<'a> {
    /// The moves before the search. They open the outgoing channel.
    start: &'a [Move],
    /// Each side of each channel can add the payment's HTLC once, and end it in any way.
    reaches: [&'a [Reach]; 2],
    /// The heights at which the thief acts, besides the first.
    moments: &'a [u32],
    /// Further moves, which he can make in every state.
    others: &'a [Move],
}

#[test]
fn a_forward_is_safe_in_every_order() {
    SMALLEST.search();
}

#[test]
#[ignore = "takes minutes: `make adversary`"]
fn a_forward_is_safe_at_every_moment() {
    Small { moments: &[OUT, OUT + 9, IN - 30, IN - 7, IN - 6, IN], others: &[Move::Watch], ..SMALLEST }.search();
}

#[test]
#[ignore = "takes minutes: `make adversary`"]
fn a_forward_is_safe_whichever_side_lags() {
    // One channel at a time, because their states multiply.
    for of in [0, 1] {
        let mut reaches = SMALLEST.reaches;
        reaches[of] = &[Reach::One(OURS), Reach::Unrevoked(THEIRS)];
        Small { reaches, others: &[Move::In(of, Act::Revoke(THEIRS))], ..SMALLEST }.search();
    }
}

#[test]
#[ignore = "takes minutes: `make adversary`"]
fn a_forward_is_safe_whichever_commitment_confirms() {
    let closes = [Act::Publish(OURS, 0), Act::Publish(THEIRS, 0), Act::Publish(THEIRS, 1)];
    for of in [0, 1] {
        Small { others: &closes.map(|close| Move::In(of, close)), ..SMALLEST }.search();
    }
}

#[test]
#[ignore = "takes minutes: `make adversary`"]
fn a_forward_is_safe_whenever_our_funding_confirms() {
    let start = &[Move::OrderChannel(0), Move::Open { funder: Funder::Wallet(0), anchors: true }];
    Small { start, others: &[Move::In(1, Act::Confirm(3))], ..SMALLEST }.search();
}

#[test]
#[ignore = "takes minutes: `make adversary`"]
fn a_forward_is_safe_after_an_equal_one() {
    let [incoming, outgoing] = HTLCS;
    let earlier = [
        (0, Edit::Add(Htlc { sat: 1, expiry: IN + 40, ..incoming })),
        (0, Edit::Add(incoming)),
        (1, Edit::Add(outgoing)),
        (1, Edit::Settle(outgoing, true)),
        (0, Edit::Settle(incoming, true)),
    ];
    let start = &[&[PAYEE], &earlier.map(|(of, edit)| Move::In(of, Act::Change(edit, 1, Reach::Both)))[..]].concat();
    Small { start, moments: &[IN - 7, IN - 6], others: &[Move::Watch], ..SMALLEST }.search();
}

#[test]
#[ignore = "takes minutes: `make adversary`"]
fn a_forward_is_safe_whenever_it_is_granted_and_midnight_comes() {
    Small { others: &[Move::Ask([0, 1], HTLCS[0], OUT), Move::Hours(24)], ..SMALLEST }.search();
}

impl Small<'_> {
    fn search(&self) {
        let replay = |moves: &[Move]| Game::replay(SETUP, &[&PAYER[..], self.start, &[PAYEE], moves].concat());
        let state = |game: &Game| {
            let world = &game.live.world;
            sha256::Hash::hash(format!("{:?}", (game.live.state(), shown(world), world.days.len())).as_bytes())
        };
        let first = replay(&[]);
        assert!(first.history.iter().all(|(_, done)| done.is_ok()), "{}", first.describe());
        let (mut seen, mut queue) = (HashSet::from([state(&first)]), VecDeque::from([vec![]]));
        let (mut most_sat, mut defended) = (0, 0);
        let started = Instant::now();
        // On a slow machine, the time can be up before the search has reached a forward.
        while (defended == 0 || has_time(started))
            && let Some(moves) = queue.pop_front()
        {
            let mut game = replay(&moves);
            let before = state(&game);
            for next in self.moves(&game, &first) {
                game.play(next);
                let after = state(&game);
                if seen.insert(after) {
                    queue.push_back([&moves[..], &[next]].concat());
                }
                if after != before {
                    game = replay(&moves);
                }
            }
            for last in [Move::Receipts, Move::In(2, Act::Drain), Move::Evict] {
                game.play(last);
            }
            game.outwait();
            defended += usize::from(!game.live.log.is_empty());
            let verdict = game.finish();
            assert!(!verdict.is_theft(), "among {} states: {verdict:?}\n{}", seen.len(), game.describe());
            most_sat = most_sat.max(verdict.lost_sat);
        }
        if let Some(next) = queue.front() {
            println!("CUT SHORT: complete only for histories of fewer than {} moves", next.len());
        }
        let judged = seen.len() - queue.len();
        println!("{judged} states; the watchtower acts in {defended}; the worst costs {most_sat}sat");
        assert!(defended > 0, "no forward has begun");
    }

    fn moves(&self, game: &Game, first: &Game) -> Vec<Move> {
        let world = &game.live.world;
        let is_open = |next: &Move| match next {
            Move::In(of, Act::Confirm(_)) => !world.is_funded(*of),
            Move::Hours(_) => world.days.len() < 3,
            _ => true,
        };
        let mut moves: Vec<_> = self.others.iter().copied().filter(is_open).collect();
        moves.extend(self.moments.iter().find(|moment| **moment > world.height()).map(|moment| Move::Until(*moment)));
        for (of, htlc) in HTLCS.into_iter().enumerate() {
            for reach in self.reaches[of] {
                let side = match reach {
                    Reach::Both => THEIRS,
                    Reach::One(side) | Reach::Unrevoked(side) => *side,
                };
                let [now, then] = [game, first].map(|game| game.live.world.channels[of].signed[side as usize].len());
                let edits = match now - then {
                    0 => vec![Edit::Add(htlc)],
                    _ => vec![Edit::Fail(htlc), Edit::Settle(htlc, true), Edit::Settle(htlc, false)],
                };
                moves.extend(edits.into_iter().map(|edit| Move::In(of, Act::Change(edit, 1, *reach))));
            }
        }
        moves
    }
}
