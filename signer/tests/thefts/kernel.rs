//! The kernel alone limits each kind of theft. The daily allowance is endless here, so the other rules about money refuse
//! nothing, as if each had a hole.

use holdfast_proto::error::Error;

use super::{
    bound::{BOUND, BTC, may_forward, set_bound, used_sat},
    script::stopped_by,
    world::{THEIRS, World},
};

const SAT: u64 = BOUND * 3 / 10;

pub fn unruled() -> World {
    let mut world = World::new(Some(21_000_000 * BTC));
    set_bound(&mut world, BOUND);
    world
}

/// Takes `SAT` through the payer's and the payee's channel, with a new payment.
type Theft = fn(&mut World, [usize; 2], u8) -> Result<(), Error>;

fn pay(world: &mut World, of: usize, payment: u8) -> Result<(), Error> {
    world.agree(of, |terms| terms.outgoing(payment, SAT))?;
    world.agree(of, |terms| terms.claimed(payment))
}

const THEFTS: [(&str, Theft); 6] = [
    ("a gift", |world, [_, payee], _| world.agree(payee, |terms| terms.gives(SAT))),
    ("a payment without an order", |world, [_, payee], payment| pay(world, payee, payment)),
    ("a forward whose cover fails", |world, [payer, payee], payment| {
        world.agree(payer, |terms| terms.incoming(payment, SAT))?;
        pay(world, payee, payment)?;
        world.agree(payer, |terms| terms.fails(payment))
    }),
    ("a cover that is used twice", |world, [payer, payee], payment| {
        world.agree(payer, |terms| terms.incoming(payment, SAT))?;
        pay(world, payee, payment)?;
        world.agree(payer, |terms| terms.claimed(payment))?;
        pay(world, payee, payment)
    }),
    ("an order that is used twice", |world, [_, payee], payment| {
        world.order_payment(payment, SAT)?;
        pay(world, payee, payment)?;
        pay(world, payee, payment)
    }),
    ("an ordered HTLC that goes without its preimage", |world, [_, payee], payment| {
        world.order_payment(payment, SAT)?;
        world.agree(payee, |terms| terms.outgoing(payment, SAT))?;
        world.agree(payee, |terms| terms.fails(payment).gives(SAT))
    }),
];

#[test]
fn he_repeats_each_theft_until_the_kernel_stops_him() {
    for (name, theft) in THEFTS {
        let mut world = unruled();
        let channels = [(); 2].map(|()| world.channel(10 * BTC, 10 * BTC));
        for payment in 1..=3 {
            theft(&mut world, channels, payment).expect(name);
        }
        assert_eq!(used_sat(&world), 3 * SAT, "{name}");
        stopped_by("loss-bound", theft(&mut world, channels, 4));
    }
}

#[test]
fn he_spends_a_deposit_before_it_gets_its_receipt() {
    let mut world = unruled();
    let (of, aside) = (world.channel(0, 2 * BTC), world.channel(0, BTC));
    world.agree(aside, |terms| terms.incoming(1, 1_000)).unwrap();
    world.agree(of, |terms| terms.incoming(1, BTC)).unwrap();
    world.agree(of, |terms| terms.claimed(1)).unwrap();
    stopped_by("loss-bound", world.agree(of, |terms| terms.outgoing(2, BTC)));
    world.agree(aside, |terms| terms.fails(1)).unwrap();
    assert_eq!((world.receipt_sat(1), used_sat(&world)), (BTC, 0));
}

/// Not a theft. A stranger leaves an HTLC with the hash of his forward in a closed channel.
#[test]
fn a_leftover_keeps_no_forward_in_the_bound() {
    for is_outgoing in [true, false] {
        let mut world = unruled();
        let [payer, payee, closing] = [(); 3].map(|()| world.channel(BTC, BTC));
        world.agree(payer, |terms| terms.incoming(1, SAT)).unwrap();
        world.agree(payee, |terms| terms.outgoing(1, SAT - 700)).unwrap();
        world
            .agree(closing, |terms| if is_outgoing { terms.outgoing(1, 700) } else { terms.incoming(1, 700) })
            .unwrap();
        world.publish(closing, THEIRS, 1).unwrap();
        world.ignore_alarms(6);
        world.agree(payee, |terms| terms.claimed(1)).unwrap();
        world.agree(payer, |terms| terms.claimed(1)).unwrap();
        world.move_clock(24);
        world.ignore_alarms(1);
        assert_eq!(used_sat(&world), 0);
        world.agree(payer, |terms| terms.incoming(2, SAT)).unwrap();
        assert!(may_forward(&world, [payer, payee], 2, SAT));
    }
}
