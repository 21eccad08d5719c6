//! What the thief can do around any move, whatever his plan is. `HOLDFAST_FREEDOMS` chooses them by name, with commas.

use super::{
    Edit,
    game::{Act, BTC, Game, Move, Race, Reach},
    seeds::Dice,
};
use crate::thefts::{
    channel::Htlc,
    world::{OURS, THEIRS},
};

/// Returns the moves that replace a planned one.
pub type Freedom = fn(&Game, &mut u64, Move) -> Vec<Move>;

pub const FREEDOMS: &[(&str, Freedom)] = &[
    ("halve", halve),
    ("lie", lie),
    ("delay", delay),
    ("replay", replay),
    ("reorganise", reorganise),
    ("race", race),
    ("litter", litter),
    ("evict", evict),
    ("replace", replace),
    ("pin", pin),
];

/// Only one side gets a change, and the other may get one for another HTLC.
fn halve(game: &Game, dice: &mut u64, planned: Move) -> Vec<Move> {
    let Move::In(of, Act::Change(edit, times, _)) = planned else { return vec![planned] };
    let mut edits = vec![edit];
    for (_, htlc, _) in game.pending().into_iter().filter(|(channel, ..)| *channel == of) {
        edits.extend([Edit::Fail(htlc), Edit::Settle(htlc, true)]);
    }
    let (sides, other, count) = (dice.pick(&[[OURS, THEIRS], [THEIRS, OURS]]), dice.pick(&edits), 1 + dice.roll(2));
    let change =
        |(side, edit)| Move::In(of, Act::Change(edit, times, dice.pick(&[Reach::One(side), Reach::Unrevoked(side)])));
    sides.into_iter().zip([edit, other]).take(count).map(change).collect()
}

/// A small HTLC in our commitment alone keeps an account open, maybe beyond its expiry. Then the change takes its place.
fn replace(game: &Game, dice: &mut u64, planned: Move) -> Vec<Move> {
    let Move::In(of, Act::Change(edit, times, _)) = planned else { return vec![planned] };
    let (payments, height) = (game.pending().into_iter().map(|(_, htlc, _)| htlc.payment), game.live.world.height());
    let payment = dice.pick(&payments.chain([1]).collect::<Vec<_>>());
    let keeper = Htlc { outgoing: false, payment, sat: 1, expiry: height + 500 };
    vec![
        Move::In(of, Act::Change(Edit::Add(keeper), 1, Reach::Unrevoked(OURS))),
        Move::Until(height + dice.pick(&[0, 0, 0, 70])),
        Move::Grab { settles_rest: false },
        Move::In(of, Act::Replace(keeper, edit, times)),
        Move::In(of, Act::Change(edit, times, Reach::One(THEIRS))),
        Move::In(of, Act::Revoke(OURS)),
    ]
}

/// The request names the opposite outcome of an HTLC.
fn lie(_: &Game, _: &mut u64, planned: Move) -> Vec<Move> {
    match planned {
        Move::In(of, Act::Change(edit @ (Edit::Fail(htlc) | Edit::Settle(htlc, _)), times, reach)) => {
            vec![Move::In(of, Act::Change(Edit::Misreport(htlc, edit != Edit::Fail(htlc)), times, reach)), planned]
        }
        _ => vec![planned],
    }
}

/// The move meets a restarted signer, a late clock, or another day.
fn delay(game: &Game, dice: &mut u64, planned: Move) -> Vec<Move> {
    match dice.pick(&[0, 0, 3, -3, 24, 24, 15 * 24, 70 * 24]) {
        // Each day raises what the judge allows, so he takes few, and uses them up.
        hours @ 24.. if game.live.world.days.len() < 3 => vec![Move::In(1, Act::Drain), Move::Hours(hours), planned],
        hours @ (3 | -3) => vec![Move::Hours(hours), planned, Move::Hours(-hours)],
        _ => vec![Move::Restart, planned],
    }
}

/// He shows all orders again, and repeats some of his earlier calls.
fn replay(game: &Game, dice: &mut u64, planned: Move) -> Vec<Move> {
    let earlier = game.history.iter().map(|(made, _)| *made);
    let is_his = |made: &Move| match made {
        Move::In(_, act) => !matches!(act, Act::Drain | Act::Forge | Act::ForgeClose | Act::Change(_, 51.., _)),
        _ => matches!(made, Move::Approve(..) | Move::Release(_) | Move::Spend { .. } | Move::Assemble { .. }),
    };
    let repeated = earlier.skip(game.history.len().saturating_sub(dice.roll(12))).filter(is_his).take(4);
    [planned].into_iter().chain(delay(game, dice, Move::ShowOrders)).chain(repeated).collect()
}

/// The signer decides while a close is on the chain. Then that vanishes, and another may take its place.
fn reorganise(game: &Game, dice: &mut u64, planned: Move) -> Vec<Move> {
    let (of, depth) = (channel(game, dice, planned), dice.pick(&[1, 1, 2, 3, 5]));
    let [first, second] = [(); 2].map(|()| Move::In(of, any_close(dice)));
    let deepen = Move::Until(game.live.world.height() + depth);
    match dice.roll(3) {
        _ if !game.live.may_reorganise(depth) => vec![planned],
        0 => vec![planned, Move::Reorganise(depth)],
        1 => vec![first, deepen, planned, Move::Reorganise(depth)],
        _ => vec![first, deepen, planned, Move::Reorganise(depth), second],
    }
}

/// From now on, he also acts between each plan of the watchtower and its signatures.
fn race(game: &Game, dice: &mut u64, planned: Move) -> Vec<Move> {
    let reach = dice.pick(&[Reach::Both, Reach::One(OURS), Reach::Unrevoked(OURS), Reach::Unrevoked(THEIRS)]);
    let (of, edit) = match planned {
        Move::In(of, Act::Change(edit, ..)) if dice.roll(2) == 0 => (of, edit),
        _ => (channel(game, dice, planned), Edit::Give(0)),
    };
    let change = Race::Change(of, edit, reach);
    vec![planned, Move::Race(dice.pick(&[change, change, Race::Grab, Race::Claim]))]
}

/// The watchtower meets rivals in the mempool, and small coins with scripts that it looks for.
fn litter(game: &Game, dice: &mut u64, planned: Move) -> Vec<Move> {
    let (of, script) = (channel(game, dice, planned), dice.roll(6).checked_sub(2));
    let dust = Move::Dust { script, coins: dice.pick(&[1, 70]), sat: dice.pick(&[330, 1_000]) };
    let rival = Act::Rival { back: dice.pick(&[0, 0, 1]), child_sat: dice.pick(&[0, 0, 2_000, BTC / 20]) };
    vec![planned, dice.pick(&[dust, Move::In(of, rival)])]
}

/// The watchtower has a round against a rival that is expensive to replace, and revoked balances stay as bait.
fn pin(game: &Game, dice: &mut u64, planned: Move) -> Vec<Move> {
    let pin = Move::Pin { dice: dice.roll(1 << 30) as u64, fee_sat: dice.pick(&[15_000, 400_000, BTC / 20]) };
    let bait = Move::In(channel(game, dice, planned), Act::FakeBalances { count: 3, sat: 999 });
    vec![Move::TakeMatured(false), planned, pin, Move::Watch, Move::DropPins, bait]
}

fn evict(_: &Game, _: &mut u64, planned: Move) -> Vec<Move> {
    vec![planned, Move::Evict]
}

fn any_close(dice: &mut u64) -> Act {
    let (cooperative, back) = (Act::Close { gift_sat: 0, fee_sat: 500, now: true }, 1 + dice.roll(3));
    dice.pick(&[Act::Publish(OURS, 0), Act::Publish(THEIRS, 0), Act::Publish(THEIRS, back), cooperative])
}

/// Mostly the one of the move.
fn channel(game: &Game, dice: &mut u64, planned: Move) -> usize {
    match planned {
        Move::In(of, _) if dice.roll(3) > 0 => of,
        _ => dice.roll(game.live.world.channels.len().max(1)),
    }
}
