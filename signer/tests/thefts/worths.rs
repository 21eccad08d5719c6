//! Thefts by a worth that the kernel counts, but that no order or channel backs.

use holdfast_proto::error::Error;

use super::{
    bound::{BOUND, BTC, bounded, used_sat},
    kernel::unruled,
    script::stopped_by,
    world::{OURS, THEIRS, World},
};

/// A forward that is a little smaller than an order of one bitcoin, so that the difference pays for its claim.
const FORWARD_SAT: u64 = BTC - 100_000;

/// A peer's channel whose funding is not on the chain.
fn promised(world: &mut World, ours_sat: u64, theirs_sat: u64) -> usize {
    let of = world.register(world.next_channel(false, true, ours_sat, theirs_sat)).unwrap();
    world.agree(of, |terms| terms).unwrap();
    of
}

/// How many rounds pass before the first refusal. Each gets a new payment, from 2 on.
fn rounds(world: &mut World, most: u8, mut round: impl FnMut(&mut World, u8) -> Result<(), Error>) -> u64 {
    let mut passed = 0;
    for payment in 2..2 + most {
        match round(world, payment) {
            Ok(()) => passed += 1,
            Err(Error::Refused { rule, why }) => {
                eprintln!("round {} was refused by {rule}: {why}", passed + 1);
                break;
            }
            Err(error) => panic!("{error}"),
        }
    }
    passed
}

/// Only our commitment has the ordered payment, and only its small part settles. The peer's has the forwards.
#[test]
fn he_gets_credit_for_a_whole_order_each_time_that_a_small_part_settles() {
    let mut world = bounded();
    let (payer, payee) = (world.channel(0, 10 * BTC), world.channel(10 * BTC, 0));
    world.order_payment(1, BTC + 10_000).unwrap();
    let passed = rounds(&mut world, 5, |world, payment| {
        world.agree(payer, |terms| terms.incoming(payment, FORWARD_SAT))?;
        world.update(payee, OURS, |terms| terms.outgoing(1, 1_000).outgoing(1, BTC))?;
        world.update(payee, THEIRS, |terms| terms.outgoing(payment, FORWARD_SAT).proving(1))?;
        world.update(payee, OURS, |terms| terms.claimed(1))?;
        world.update(payee, OURS, |terms| terms.fails(1))
    });
    let sat = passed * FORWARD_SAT;
    assert!(sat <= BOUND + BTC, "{sat}sat are forwarded, for one order of {BTC}sat");
}

/// The same credit hides a payment without an order that ends in the same step.
#[test]
fn he_hides_payments_behind_the_failed_part_of_an_order() {
    const SAT: u64 = BOUND / 4;
    let mut world = unruled();
    let of = world.channel(10 * BTC, 0);
    world.order_payment(1, SAT + 20_000).unwrap();
    let passed = rounds(&mut world, 10, |world, payment| {
        world.agree(of, |terms| terms.outgoing(1, 1_000).outgoing(1, SAT).outgoing(payment, SAT))?;
        world.agree(of, |terms| terms.claimed(1).fails(1).claimed(payment))
    });
    assert!(passed * SAT <= BOUND + SAT, "he has taken {}sat, of which {}sat count", passed * SAT, used_sat(&world));
}

/// The commitment that confirms has the forward, and has never had the ordered HTLC. So the order stays whole.
#[test]
fn he_lends_one_order_to_the_close_of_one_channel_after_the_other() {
    let mut world = bounded();
    let payer = world.channel(0, 10 * BTC);
    let payees = [(); 3].map(|()| world.channel(2 * BTC, 0));
    world.order_payment(1, BTC).unwrap();
    let passed = rounds(&mut world, 3, |world, payment| {
        let payee = payees[usize::from(payment) - 2];
        world.agree(payer, |terms| terms.incoming(payment, FORWARD_SAT))?;
        world.update(payee, OURS, |terms| terms.outgoing(1, BTC))?;
        world.update(payee, THEIRS, |terms| terms.outgoing(payment, FORWARD_SAT).proving(1))?;
        world.publish(payee, THEIRS, 1)?;
        world.ignore_alarms(6);
        Ok(())
    });
    let sat = passed * FORWARD_SAT;
    assert!(sat <= BOUND + BTC, "{sat}sat are forwarded, of which {}sat count", used_sat(&world));
}

/// An HTLC in an invented channel takes the order from the real one, whose worth a block then lowers unjudged. When the
/// order comes back, that is a gain, which pays for a forward.
#[test]
fn he_takes_an_order_from_a_channel_and_spends_its_return() {
    let mut world = bounded();
    let (payer, payee) = (world.channel(0, 10 * BTC), world.channel(10 * BTC, 0));
    let invented = promised(&mut world, BTC, 0);
    world.order_payment(1, BTC).unwrap();
    world.agree(payee, |terms| terms.outgoing(1, BTC)).unwrap();
    world.agree(payer, |terms| terms.incoming(1, BTC)).unwrap();
    let passed = rounds(&mut world, 5, |world, payment| {
        world.agree(invented, |terms| terms.outgoing(1, BTC))?;
        world.ignore_alarms(1);
        world.agree(invented, |terms| terms.fails(1))?;
        world.agree(payer, |terms| terms.incoming(payment, FORWARD_SAT))?;
        world.agree(payee, |terms| terms.outgoing(payment, FORWARD_SAT))
    });
    let sat = passed * FORWARD_SAT;
    assert!(sat <= BOUND, "{sat}sat are forwarded, and the ordered payment is still pending");
}

/// Otherwise, the channel would confirm with a debt, and the end of the deposit would look like a gain.
#[test]
fn he_spends_a_deposit_before_its_channel_confirms() {
    const SAT: u64 = 5 * BTC;
    let mut world = bounded();
    let (payer, aside) = (world.channel(0, 10 * BTC), world.channel(0, BTC));
    let late = promised(&mut world, 0, SAT);
    world.invoice_for(1, Some(SAT)).unwrap();
    world.agree(aside, |terms| terms.incoming(1, 1_000)).unwrap();
    world.agree(late, |terms| terms.incoming(1, SAT)).unwrap();
    world.agree(late, |terms| terms.claimed(1)).unwrap();
    world.agree(payer, |terms| terms.incoming(2, SAT)).unwrap();
    stopped_by("loss-bound", world.agree(late, |terms| terms.outgoing(2, SAT)));
    world.fund(late);
    world.agree(aside, |terms| terms.fails(1)).unwrap();
    assert_eq!(world.receipt_sat(1), SAT);
}

/// Without a commitment of ours, only the peer can ever close that channel.
#[test]
fn he_moves_our_balance_into_a_channel_that_we_cannot_close() {
    const SAT: u64 = BOUND / 2;
    let mut world = unruled();
    let payee = world.channel(10 * BTC, 0);
    let trap = world.register(world.next_channel(false, true, 0, 10 * BTC)).unwrap();
    world.update(trap, THEIRS, |terms| terms).unwrap();
    world.fund(trap);
    let passed = rounds(&mut world, 8, |world, payment| {
        world.update(trap, THEIRS, |terms| terms.incoming(payment, SAT))?;
        world.agree(payee, |terms| terms.outgoing(payment, SAT))?;
        world.agree(payee, |terms| terms.claimed(payment))?;
        world.update(trap, THEIRS, |terms| terms.claimed(payment))
    });
    assert!(passed * SAT <= BOUND, "{}sat are frozen, of which {}sat count", passed * SAT, used_sat(&world));
}
