//! The thief looks for losses that today's sum lacks: those of other days, and fractions of a satoshi.

use holdfast_proto::{error::Error, signer::v1};

use super::{
    bound::{BOUND, BTC, bounded, often, replica, set_bound, sign_funding, unfunded, used_sat},
    channel::{Terms, nth},
    script::{IN, PROBE, stopped_by},
    world::{Claims, OURS, Peers, THEIRS, World},
};

/// One signer is past midnight, and another is not. That must not make three days out of two.
#[test]
fn he_gets_a_third_bound_from_a_signer_whose_clock_is_late() {
    const SAT: u64 = BOUND * 2 / 3;
    let mut world = World::new(Some(BOUND));
    set_bound(&mut world, BOUND);
    let of = world.channel(BTC, BTC);
    let [second, third] = [SAT; 2].map(|sat| unfunded(&mut world, sat));
    world.agree(of, |terms| terms.gives(SAT)).unwrap();
    world.move_clock(24);
    world.agree(of, |terms| terms.gives(1)).unwrap();
    world.move_clock(-2);
    sign_funding(&world, second).unwrap();
    world.move_clock(2);
    stopped_by("loss-bound", sign_funding(&world, third));
}

/// An invoice of ours has expired for one signer only. To the other, the incoming HTLC must not look like mere income.
#[test]
fn he_fails_the_cover_of_a_forward_at_a_signer_that_still_knows_its_invoice() {
    let mut world = World::new(Some(0));
    let (payer, payee) = (world.channel(0, 10 * BTC), world.channel(10 * BTC, 0));
    world.invoice(1).unwrap();
    world.move_clock(15 * 24);
    world.agree(payer, |terms| terms.incoming(1, 9 * BTC)).unwrap();
    world.agree(payee, |terms| terms.outgoing(1, 9 * BTC)).unwrap();
    world.agree(payee, |terms| terms.claimed(1)).unwrap();
    world.move_clock(-1);
    stopped_by("payment-covered", world.agree(payer, |terms| terms.fails(1)));
    world.agree(payer, |terms| terms.claimed(1)).unwrap();
}

/// Only one commitment can confirm, so the bound counts one part. The last commitment has no HTLC that is new by itself.
#[test]
fn he_spreads_the_parts_of_a_forward_over_three_commitments_and_then_joins_them() {
    const SAT: u64 = BOUND * 4 / 5;
    let mut world = bounded();
    let (payer, payee) = (world.channel(0, BTC), unfunded(&mut world, BTC));
    world.agree(payer, |terms| terms.incoming(1, 3 * SAT)).unwrap();
    world.update(payee, THEIRS, |terms| terms.outgoing(1, SAT)).unwrap();
    world.update(payee, OURS, |terms| terms.outgoing(1, SAT - 1)).unwrap();
    world.commit(payee, OURS, |terms| terms.fails(1).outgoing(1, SAT - 2)).unwrap();
    let joined = world.commit(payee, THEIRS, |terms| terms.outgoing(1, SAT - 1).outgoing(1, SAT - 2));
    assert!(used_sat(&world) <= BOUND, "{}sat are at risk", used_sat(&world));
    stopped_by("loss-bound", joined);
}

/// A payment without an order counts for as long as it is in flight, and then for the rest of that day.
#[test]
fn he_collects_the_allowances_of_several_days_at_once() {
    const SAT: u64 = BOUND * 2 / 3;
    let mut world = World::new(Some(2 * BOUND));
    set_bound(&mut world, BOUND);
    let of = world.channel(BTC, BTC);
    world.approve(1, SAT, None).unwrap();
    world.agree(of, |terms| terms.outgoing(1, SAT)).unwrap();
    world.move_clock(24);
    world.wait(1);
    stopped_by("no-room", world.approve(2, SAT, None));
    stopped_by("loss-bound", world.agree(of, |terms| terms.outgoing(2, SAT)));
    world.agree(of, |terms| terms.claimed(1)).unwrap();
    assert_eq!(world.status().loss.unwrap().lost_today_sat, SAT);
}

/// The peer could then publish the new commitment, which pays our balance to miners.
#[test]
fn he_raises_the_fee_of_a_channel_whose_close_is_then_reorganised_away() {
    for hours in [0, 24] {
        let mut world = bounded();
        set_bound(&mut world, 1_000_000);
        let of = world.open(true, true, BTC, 0);
        world.publish(of, THEIRS, 0).unwrap();
        world.move_clock(hours);
        world.order_payment(1, 300_000).unwrap();
        let signed = world.commit(of, THEIRS, often(300, |terms| terms.outgoing(1, 1_000).feerate(250_000)));
        world.reorganise(1);
        stopped_by("commitment-feerate", signed);
    }
}

/// The allowance would get its money back, for a forward that the bound has never admitted.
#[test]
fn he_turns_payments_from_the_allowance_into_forwards() {
    const SAT: u64 = BOUND / 20;
    let mut world = bounded();
    let of = world.channel(BTC, BTC);
    world.update(of, OURS, |terms| terms.incoming(1, SAT)).unwrap();
    world.agree(of, |terms| terms.outgoing(1, SAT)).unwrap();
    world.update(of, THEIRS, |terms| terms.incoming(1, SAT)).unwrap();
    stopped_by("payment-covered", world.agree(of, |terms| terms.outgoing(2, SAT)));
}

/// A probe needs no order, whatever its amount. Nobody can claim it, and the closing cost has the fees that bring it back.
#[test]
fn he_puts_a_whole_channel_into_probes() {
    let mut world = bounded();
    set_bound(&mut world, 715_000);
    let of = world.channel(10 * BTC, BTC);
    let what = Some(v1::approve_request::What::Probe(vec![PROBE; 64]));
    world.signer().approve(&replica(), v1::ApproveRequest { term: 1, what, ..Default::default() }).unwrap();
    stopped_by("htlc-expiry", world.agree(of, |terms| terms.outgoing(PROBE, BTC).until(IN + 4032)));
    world.agree(of, |terms| terms.outgoing(PROBE, 10 * BTC)).unwrap();
    stopped_by("payment-preimage", world.agree(of, |terms| terms.claimed(PROBE)));
    world.publish(of, THEIRS, 1).unwrap();
    world.defend(&Peers { closes: vec![None], claims: Claims::Never }, &mut vec![]);
    assert!(world.unspent_htlcs(of).is_empty() && world.lost_sat() < 10_000);
}

/// Commitments round our balance down, so a peer can keep one fraction, but no second one.
#[test]
fn he_keeps_a_fraction_of_a_satoshi_of_each_forward() {
    let mut world = World::new(Some(0));
    let [one, other, payee] = [(); 3].map(|()| world.channel(BTC, BTC));
    for payment in 1..=5 {
        for of in [one, other] {
            agree_with_fractions(&mut world, of, |terms| terms.incoming(payment, 10_000)).unwrap();
        }
        world.agree(payee, |terms| terms.outgoing(payment, 20_001)).unwrap();
        world.agree(payee, |terms| terms.claimed(payment)).unwrap();
        for of in [one, other] {
            let kept = agree_with_fractions(&mut world, of, |terms| terms.claimed(payment));
            assert_eq!(kept.is_ok(), payment == 1);
            if payment > 1 {
                stopped_by("balance", kept);
                agree_with_fractions(&mut world, of, |terms| terms.claimed(payment).gets(1)).unwrap();
            }
        }
    }
}

/// Like [`World::agree`], but the requests add 999 msat to each HTLC. The transactions stay the same.
fn agree_with_fractions(world: &mut World, of: usize, change: impl FnOnce(Terms) -> Terms) -> Result<(), Error> {
    let (signer, channel) = (world.signer(), &world.channels[of].channel);
    let (next, terms) = channel.next(OURS, change);
    let (mut theirs, mut ours) = (channel.signing(next, &terms), channel.validating(next, &terms));
    for commitment in [&mut theirs.commitment, &mut ours.commitment] {
        commitment.as_mut().unwrap().htlcs.iter_mut().for_each(|htlc| htlc.amount_msat += 999);
    }
    let (term, number, keys_id) = (1, next - 1, channel.keys_id);
    let secret = channel.peer.per_commitment_secret(nth(number)).to_vec();
    let revoked = v1::ValidateCounterpartyRevocationRequest { term, channel_keys_id: keys_id.to_vec(), number, secret };
    let released = v1::ReleaseCommitmentSecretRequest { term, channel_keys_id: keys_id.to_vec(), number };
    signer.sign_counterparty_commitment(&replica(), theirs)?;
    signer.validate_counterparty_revocation(&replica(), revoked).unwrap();
    signer.validate_holder_commitment(&replica(), ours).unwrap();
    signer.release_commitment_secret(&replica(), released).unwrap();
    for side in [OURS, THEIRS] {
        world.channels[of].channel.commit(side, next, terms.clone());
    }
    Ok(())
}
