//! The node is honest. Any router learns a payment's hash, and can send us HTLCs with it.

use super::{
    bound::{BTC, as_installed, may_forward, used_sat},
    world::{OURS, Spender, THEIRS, World},
};

const SAT: u64 = 2_000_000;

fn three_peers() -> (World, [usize; 3]) {
    let mut world = as_installed();
    let channels = [(); 3].map(|()| world.channel(BTC, BTC));
    (world, channels)
}

#[test]
fn p9_a_keysend_with_the_hash_of_a_forward_is_failed_back() {
    let (mut world, [stranger, next, payer]) = three_peers();
    world.agree(stranger, |terms| terms.incoming(1, 1_000)).unwrap();
    assert!(may_forward(&world, [stranger, next], 1, 1_000));
    world.agree(payer, |terms| terms.incoming(1, SAT).incoming(2, SAT)).unwrap();
    assert!(!world.may_claim(1) && world.may_claim(2));
}

#[test]
fn p9_a_forward_does_not_take_the_hash_of_a_keysend_that_we_have_claimed() {
    let (mut world, [stranger, next, payer]) = three_peers();
    world.agree(payer, |terms| terms.incoming(1, SAT)).unwrap();
    world.update(payer, THEIRS, |terms| terms.claimed(1)).unwrap();
    world.agree(stranger, |terms| terms.incoming(1, 1_000)).unwrap();
    assert!(!may_forward(&world, [stranger, next], 1, 1_000));
}

#[test]
fn p9_a_forward_does_not_take_the_hash_of_a_keysend_that_we_claim_on_the_chain() {
    let (mut world, [stranger, next, payer]) = three_peers();
    world.agree(payer, |terms| terms.incoming(1, SAT)).unwrap();
    world.publish(payer, THEIRS, 1).unwrap();
    world.agree(stranger, |terms| terms.incoming(1, 1_000)).unwrap();
    assert!(!may_forward(&world, [stranger, next], 1, 1_000));
    world.agree(stranger, |terms| terms.fails(1)).unwrap();
    world.spend_htlc(payer, &world.unspent_htlcs(payer)[0], Spender::Node).unwrap();
    world.ignore_alarms(6);
    assert_eq!(world.receipt_sat(1), SAT);
}

#[test]
fn p9_a_half_added_htlc_keeps_no_receipt_back() {
    let (mut world, [stranger, _, payer]) = three_peers();
    world.invoice_for(1, None).unwrap();
    world.update(stranger, OURS, |terms| terms.incoming(1, 1)).unwrap();
    world.agree(payer, |terms| terms.incoming(1, SAT)).unwrap();
    world.agree(payer, |terms| terms.claimed(1)).unwrap();
    assert_eq!(world.receipt_sat(1), SAT);
}

#[test]
fn p9_a_queued_part_keeps_its_grant_after_its_payer_has_closed() {
    let (mut world, [payer, next, slow]) = three_peers();
    world.agree(payer, |terms| terms.incoming(1, 5_000).incoming(1, SAT)).unwrap();
    assert!(may_forward(&world, [payer, next], 1, 5_000) && may_forward(&world, [payer, slow], 1, SAT));
    world.agree(next, |terms| terms.outgoing(1, 5_000)).unwrap();
    world.agree(next, |terms| terms.claimed(1)).unwrap();
    world.publish(payer, THEIRS, 1).unwrap();
    for htlc in world.unspent_htlcs(payer) {
        world.spend_htlc(payer, &htlc, Spender::Node).unwrap();
    }
    world.ignore_alarms(6);
    world.agree(slow, |terms| terms.outgoing(1, SAT)).unwrap();
    world.agree(slow, |terms| terms.claimed(1)).unwrap();
    assert_eq!(used_sat(&world), 0);
}

#[test]
fn p9_a_granted_payment_can_be_repeated_beside_a_strangers_htlc() {
    let (mut world, [stranger, next, _]) = three_peers();
    world.order_payment(1, SAT).unwrap();
    world.approve(1, SAT, None).unwrap();
    world.agree(stranger, |terms| terms.incoming(1, 1_000)).unwrap();
    world.approve(1, SAT, None).unwrap();
    assert!(!may_forward(&world, [stranger, next], 1, 1_000));
}
