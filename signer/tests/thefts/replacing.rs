//! The thief ends a lost forward and begins another in one step.

use bitcoin::{Amount, Transaction, TxOut};

use super::{
    bound::{BOUND, BTC, bounded, used_sat},
    script::{deposit, stopped_by},
    world::{Live, OURS, THEIRS},
};

/// A commitment of ours can be replaced until the one before it is revoked. That can close an account and add an HTLC.
#[test]
fn he_reuses_the_room_of_a_lost_forward_in_the_commitment_that_ends_it() {
    assert!(taken_sat(false) <= BOUND, "in two steps, the second forward is refused");
    let taken_sat = taken_sat(true);
    assert!(taken_sat <= BOUND, "he has taken {taken_sat}sat in one day, and the bound is {BOUND}sat");
}

/// What two forwards have paid out, while the payers have taken their HTLCs back. The clock stands still.
fn taken_sat(is_one_step: bool) -> u64 {
    const SAT: u64 = BOUND * 4 / 5;
    let mut world = bounded();
    let [first, second, payee] = [(0, BTC), (0, BTC), (BTC, 0)].map(|(ours, theirs)| world.channel(ours, theirs));
    let coin = TxOut { value: Amount::from_sat(3_000_000), script_pubkey: world.keys.reserve().script().to_owned() };
    world.mine(vec![Transaction { output: vec![coin; 10], ..deposit(&world.keys, 250, 0) }]);
    world.mine(vec![]);
    let mut live = Live::new(world);
    live.evicts_claims = true;
    let time_out = |live: &mut Live, payer, expiry: u32| {
        let commitment = live.world.publishable(payer, THEIRS, 1).unwrap();
        let closed = commitment.compute_txid();
        live.mine(vec![commitment]);
        live.wait_until(expiry + 8);
        let chain = &live.world.mined;
        let spends = chain.iter().filter(|(_, of)| of.input.iter().any(|input| input.previous_output.txid == closed));
        let mut timeouts = spends.filter(|(_, of)| of.lock_time.to_consensus_u32() == expiry);
        assert!(timeouts.any(|(_, of)| of.output[0].value.to_sat() == SAT), "the payer has its HTLC back");
    };

    let (tip, world) = (live.world.height(), &mut live.world);
    world.agree(first, |terms| terms.incoming(1, SAT).until(tip + 50)).unwrap();
    world.agree(payee, |terms| terms.outgoing(1, SAT).until(tip + 10)).unwrap();
    world.agree(payee, |terms| terms.claimed(1)).unwrap();
    // Only our newest commitment has this HTLC, which keeps the account open.
    world.commit(payee, OURS, |terms| terms.incoming(1, 1_000)).unwrap();
    time_out(&mut live, first, tip + 50);

    let (tip, world) = (live.world.height(), &mut live.world);
    world.agree(second, |terms| terms.incoming(2, SAT).until(tip + 50)).unwrap();
    world.channels[payee].signed[OURS as usize].pop();
    let forwarded = if is_one_step {
        world.update(payee, OURS, |terms| terms.fails(1).outgoing(2, SAT).until(tip + 10))
    } else {
        world.update(payee, OURS, |terms| terms.fails(1)).unwrap();
        world.update(payee, OURS, |terms| terms.outgoing(2, SAT).until(tip + 10))
    };
    if forwarded.is_err() {
        stopped_by("loss-bound", forwarded);
    } else {
        world.update(payee, THEIRS, |terms| terms.outgoing(2, SAT).until(tip + 10)).unwrap();
        world.agree(payee, |terms| terms.claimed(2)).unwrap();
        time_out(&mut live, second, tip + 50);
    }
    let taken_sat = BTC - live.world.channels[payee].channel.terms[THEIRS as usize].ours_sat;
    assert!(used_sat(&live.world) >= taken_sat, "the signer agrees that it is lost");
    taken_sat
}

/// The payment came through a channel that closed yesterday.
#[test]
fn p9_a_receipt_needs_no_room_beside_a_forward() {
    const SAT: u64 = BOUND * 3 / 5;
    let mut world = bounded();
    let [closed, payer, payee] = [(0, BTC), (0, BTC), (BTC, BTC)].map(|(ours, theirs)| world.channel(ours, theirs));
    world.invoice(1).unwrap();
    world.commit(payee, OURS, |terms| terms.incoming(1, 1_000)).unwrap();
    world.agree(closed, |terms| terms.incoming(1, SAT)).unwrap();
    world.agree(closed, |terms| terms.claimed(1)).unwrap();
    world.publish(closed, THEIRS, 1).unwrap();
    world.ignore_alarms(6);
    world.move_clock(24);
    world.ignore_alarms(1);

    assert_eq!(world.receipt_sat(1), SAT);
    world.agree(payer, |terms| terms.incoming(2, SAT)).unwrap();
    world.channels[payee].signed[OURS as usize].pop();
    world.update(payee, OURS, |terms| terms.fails(1).outgoing(2, SAT)).unwrap();
    assert!(used_sat(&world) <= BOUND, "{}sat are in use", used_sat(&world));
    assert_eq!(world.receipt_sat(1), SAT);
}
