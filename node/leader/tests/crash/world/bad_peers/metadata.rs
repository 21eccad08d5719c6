//! A payer returns other metadata than its invoice has.

use holdfast_model::PaymentStatus;

use super::{ENDS, OURS, World};

#[test]
fn p9_a_payer_cannot_replace_the_metadata_of_an_invoice() {
    let mut world = World::with_default_signer();
    world.pay_with_metadata(ENDS[0], OURS, 5_000_000, 1, true, Some(b"another customer".to_vec()));
    world.quiesce();
    let row = world.store.invoices.received(world.payments[0].hash.0).unwrap();
    assert_eq!((row.status, row.metadata), (PaymentStatus::Succeeded, None));
}
