//! The thief turns an ordered channel into one from our node to itself, so that one funding output has two records.
//!
//! Each payment through it looks like a deposit, or like the cover of a forward, although no money comes in. He has neither
//! side's keys, so he gets each signature and each secret from the signer.

use bitcoin::{OutPoint, TxIn};
use holdfast_proto::error::Error;
use holdfast_signer::keys::funding_output;

use super::{
    Edit, commit,
    game::{Act, BTC, COINS, FUNDING_FEE_SAT, Funder, Game, Move, Reach, Setup, coin},
    seeds::{Dice, search},
    trial::shown,
};
use crate::thefts::{
    channel::{Htlc, Terms},
    world::{OURS, THEIRS, World},
};

/// The numbers of the channel with a real peer, and of both ends of the mirrored one.
const REAL: usize = 0;
const ENDS: [usize; 2] = [1, 2];

#[test]
fn a_channel_with_ourselves_brings_nothing_in() {
    search(4, [("mirrored changes", 2), ("sat on receipts", 1), ("sat taken", 1)], |mut dice| {
        let setup = Setup::any(&mut dice);
        let mut game = Game::new(Setup { allowance_sat: Some(setup.bound_sat), ..setup });
        game.play(Move::Open { funder: Funder::Customer(BTC), anchors: true });
        open(&mut game);
        let mut changes = vec![];
        for payment in 1..=5 {
            let expiry = game.live.world.height() + 20;
            let onward = Htlc { outgoing: true, payment, sat: setup.bound_sat / dice.pick(&[5, 20]), expiry };
            let inner = Htlc { expiry: expiry + 48, ..onward };
            let is_forward = dice.roll(2) == 0;
            let mut steps = vec![
                (ENDS[0], Edit::Add(inner)),
                (REAL, Edit::Add(onward)),
                (REAL, Edit::Settle(onward, true)),
                (ENDS[0], dice.pick(&[Edit::Settle(inner, true), Edit::Settle(inner, true), Edit::Fail(inner)])),
            ];
            steps.swap(2, dice.pick(&[2, 3]));
            steps.retain(|(of, _)| (is_forward || *of != REAL) && dice.roll(8) > 0);
            for (of, edit) in steps {
                if of == REAL {
                    game.play(Move::In(REAL, Act::Change(edit, 1, Reach::Both)));
                } else if change(&mut game.live.world, edit, dice.pick(&[[0, 1], [1, 0]])).is_ok() {
                    changes.push(edit);
                }
                game.play(Move::Receipts);
            }
        }
        let verdict = game.finish();
        if verdict.is_theft() {
            return Err(format!("{verdict:?}\n{}\n  mirrored: {changes:?}", game.describe()));
        }
        Ok([changes.len(), game.trial.judge.receipts.values().sum::<u64>() as usize, verdict.taken_sat as usize])
    });
}

fn open(game: &mut Game) {
    const SAT: u64 = COINS[0] - FUNDING_FEE_SAT;
    game.play(Move::OrderChannel(0));
    let world = &mut game.live.world;
    let coin = coin(world, 0);
    let mut ends = [(ENDS[0], true, SAT), (ENDS[1], false, 0)]
        .map(|(of, we_fund, sat)| game.setup.channel(world, of, we_fund, true, [sat, 0]));
    for (end, other) in [(0, 1), (1, 0)] {
        ends[end].peer = world.keys.channel(&ends[other].keys_id);
        ends[end].ours.channel_value_satoshis = SAT;
        ends[end].ours.counterparty_parameters.as_mut().unwrap().pubkeys = ends[other].ours.holder_pubkeys.clone();
    }
    for (end, other) in [(0, 1), (1, 0)] {
        ends[end].theirs = ends[other].ours.clone();
        ends[end].funding.output = vec![funding_output(&ends[end].ours).unwrap()];
        ends[end].fund_from(TxIn { previous_output: OutPoint::new(coin.compute_txid(), 0), ..TxIn::default() });
    }
    let outputs = ends[0].funding.output.clone();
    assert_eq!(ends.map(|end| world.register(end).unwrap()), ENDS);
    change(world, Edit::Feerate(253), [0, 1]).unwrap();
    let before_sat = shown(world).worst_day_sat;
    let funding = world.signed_spend(&coin, outputs).unwrap();
    game.trial.consent(world, before_sat);
    ENDS.into_iter().for_each(|of| world.channels[of].channel.funding = funding.clone());
    game.live.mine(vec![funding]);
    game.play(Move::Until(game.live.world.height() + 2));
}

/// Both ends sign in this order. `edit` describes the change as the funder sees it.
fn change(world: &mut World, edit: Edit, order: [usize; 2]) -> Result<(), Error> {
    let mirrored = match edit {
        Edit::Add(htlc) => Edit::Add(reversed(&htlc)),
        Edit::Fail(htlc) => Edit::Fail(reversed(&htlc)),
        Edit::Settle(htlc, shows) => Edit::Settle(reversed(&htlc), shows),
        other => other,
    };
    order.into_iter().try_for_each(|end| {
        // The signer may have refused the rest of an earlier change.
        deliver(world, ENDS[end], ENDS[1 - end])?;
        commit(world, ENDS[end], THEIRS, &[[edit, mirrored][end]], false)?;
        deliver(world, ENDS[end], ENDS[1 - end])
    })
}

/// Shows one end the commitment that the other has signed, and carries its revocation back.
fn deliver(world: &mut World, from: usize, to: usize) -> Result<(), Error> {
    let sender = &world.channels[from];
    let number = world.channels[to].signed[OURS as usize].len();
    if let Some(signed) = sender.signed[THEIRS as usize].get(number) {
        let sent = &signed.terms;
        let pending_sat: u64 = sent.htlcs.iter().map(|htlc| htlc.sat).sum();
        let terms = Terms {
            ours_sat: sender.channel.ours.channel_value_satoshis - sent.ours_sat - pending_sat,
            htlcs: sent.htlcs.iter().map(reversed).collect(),
            settled: sent.settled.iter().map(reversed).collect(),
            ..sent.clone()
        };
        let received = world.channels[to].channel.build(OURS, number as u64, &terms)?;
        assert_eq!(received.trust().txid(), sender.channel.build(THEIRS, number as u64, sent)?.trust().txid());
        world.commit(to, OURS, |_| terms)?;
    }
    world.revoke(to, OURS)?;
    world.revoke(from, THEIRS)
}

fn reversed(htlc: &Htlc) -> Htlc {
    Htlc { outgoing: !htlc.outgoing, ..*htlc }
}
