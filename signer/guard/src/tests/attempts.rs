//! A decision changes its notes and lives in place, and a step that fails must still leave no trace in them.

use std::sync::Arc;

use holdfast_signer_rules::{
    orders::Purpose,
    receipts,
    spending::{Books, life::Admitted},
};

use super::month::{MSAT, hash, open, order, withdraw};
use crate::EmbeddedStore;

#[test]
fn a_failed_step_undoes_its_own_notes_and_lives_and_keeps_the_earlier_ones() {
    let guard = open(&Arc::new(EmbeddedStore::in_memory().unwrap()), 1280);
    let records = |books: &dyn Books| {
        Vec::from_iter((0..Purpose::BUCKETS).map(|at| (books.orders(at).cloned(), books.lives(at).cloned())))
    };
    let decided = guard.decide(|draft| {
        order(draft, hash(1)).admit(draft, Admitted::default())?;
        receipts::record(draft, &hash(2), MSAT);
        let before = records(draft);
        // The first two hashes are in records that the decision has changed already.
        let step = draft.attempt(|draft| {
            for (sent, received) in [(1, 2), (3, 4)] {
                withdraw(draft, hash(sent), true).unwrap();
                receipts::record(draft, &hash(received), MSAT);
            }
            Err::<(), _>(records(draft))
        });
        Ok([step.unwrap_err() == before, records(draft) == before])
    });
    assert_eq!(decided.unwrap(), [false, true]);
}
