//! A payment that version 0.5 has approved keeps its part of the allowance, even before it has an HTLC.

use std::sync::Arc;

use holdfast_signer_rules::{
    Rule,
    orders::{Kind, Order, Purpose},
    purses::upgrade,
    spending::{
        approval::{DAY_MS, PlannedSpend},
        budget::allowance_msat,
    },
};

use super::month::{MSAT, START_MS, decide, hash};
use crate::EmbeddedStore;

#[test]
fn p9_an_upgrade_does_not_give_a_reserved_allowance_out_again() {
    let guard = super::guard(&Arc::new(EmbeddedStore::in_memory().unwrap()));
    guard.set_clock(|| START_MS);
    let refusals = decide(&guard, |books| {
        let left_msat = allowance_msat(books) - MSAT;
        let reservation = Order { left_msat, until_ms: START_MS + DAY_MS, kind: Kind::Allowed };
        books.set_order(Purpose::payment(&hash(0)), Some(reservation));
        upgrade::ensure(books)?;
        let payments =
            [1, 2].map(|number| PlannedSpend::Payment { hash: hash(number), msat: MSAT, spare_msat: 0, invoice: None });
        Ok(payments.map(|payment| payment.approve(books).err().map(|refusal| refusal.rule)))
    });
    assert_eq!(refusals.unwrap(), [None, Some(Rule::PaymentCovered)]);
}
