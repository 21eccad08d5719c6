//! Searches for histories in which the watchtower burns money to replace a rival.
//!
//! That takes several closed channels whose outputs are due together, which [`super::random`] seldom reaches. So this thief
//! fills a few channels, closes one after the other, and pins any of their outputs in between.

use super::{
    Edit,
    game::{Act, BTC, Funder, Game, Move, Reach, Setup},
    seeds::{Dice, search},
};
use crate::thefts::{
    channel::{DELAY, Htlc},
    script::PROBE,
    world::{Claims, THEIRS},
};

const RUNS: u64 = 12;

#[test]
fn a_thief_who_pins_sweeps_burns_no_more_than_the_budget() {
    search(RUNS, [("pins", 1)], |mut dice| {
        let mut game = Game::new(Setup::any(&mut dice));
        game.play(Move::Peers(dice.pick(&[Claims::Never, Claims::Never, Claims::AtLast])));
        game.play(Move::TakeMatured(dice.roll(4) == 0));
        let breaches: Vec<_> = (0..2 + dice.roll(3)).map(|of| fill(&mut game, of, &mut dice)).collect();
        let mut pins = 0;
        for (of, is_breach) in breaches.into_iter().enumerate() {
            game.play(Move::In(of, Act::Publish(THEIRS, is_breach.into())));
            pins += pin(&mut game, &mut dice);
            if is_breach {
                let sat = dice.pick(&[999, 999, 999, 60_000]);
                game.play(Move::In(of, Act::FakeBalances { count: dice.pick(&[1, 3, 8]), sat }));
            }
            let blocks = dice.pick(&[1, DELAY / 2, DELAY - 6, DELAY + 1]);
            game.play(Move::Until(game.live.world.height() + u32::from(blocks)));
        }
        let verdict = game.finish();
        if verdict.is_theft() { Err(format!("{verdict:?}\n{}", game.describe())) } else { Ok([pins]) }
    });
}

/// Opens a channel, and puts probes into it. Returns whether its peer will publish a revoked commitment.
fn fill(game: &mut Game, of: usize, dice: &mut u64) -> bool {
    let expiry = game.live.world.height() + dice.pick(&[10, 60]);
    let probe = Htlc { outgoing: true, payment: PROBE, sat: dice.pick(&[500_000, 7_000_000, BTC / 4]), expiry };
    game.play(Move::Open { funder: Funder::Customer(BTC), anchors: true });
    game.play(Move::Probe);
    game.play(Move::In(of, Act::Change(Edit::Add(probe), 1 + dice.roll(3), Reach::Both)));
    let is_breach = of == 0 || dice.roll(3) == 0;
    is_breach && game.play(Move::In(of, Act::Change(Edit::Fail(probe), 1, Reach::Both)))
}

/// Returns how many rivals the signer has signed. Tiny outputs are worth a sweep only at the lower of these rates.
fn pin(game: &mut Game, dice: &mut u64) -> usize {
    game.play(Move::Market(dice.pick(&[5, 5, 10])));
    let mut pins = 0;
    for _ in 0..2 {
        let fee_sat = dice.pick(&[15_000, 400_000, 5_000_000, 5_000_000]);
        pins += usize::from(game.play(Move::Pin { dice: dice.roll(1 << 30) as u64, fee_sat }));
    }
    game.play(Move::Watch);
    game.play(Move::Until(game.live.world.height() + dice.pick(&[0, 0, 0, 2])));
    game.play(Move::DropPins);
    game.play(Move::Market(10));
    pins
}
