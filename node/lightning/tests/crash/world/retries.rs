//! A failed payment is tried again while the peers are not back from a takeover.

use std::time::{Duration, Instant};

use holdfast_model::PaymentStatus::{self, Failed, Pending};
use holdfast_proto::{
    error::Error,
    node::{duration, v1},
    signer::v1::{Payment, order::What},
};
use lightning::types::payment::{PaymentHash, PaymentPreimage};

use super::World;
use crate::{commits::Order, plan};

const PREIMAGE: PaymentPreimage = PaymentPreimage([7; 32]);

#[test]
fn a_retry_is_pending_until_it_is_sent_or_its_caller_has_gone() {
    let mut world = World::new(plan(2, Order::Right));
    let (hash, later) = (PaymentHash::from(PREIMAGE).0, || Instant::now() + Duration::from_secs(30));
    world.ours.keys.order(What::Payment(Payment { payment_hash: hash.to_vec(), amount_msat: 9_000_000_000 }));
    assert!(matches!(world.keysend("too much", 5_000_000_000), (Ok(_), Failed)));

    world.crash();
    assert!(matches!(world.keysend("hangs up", 5000), (Err(Error::Unavailable { .. }), Pending)));
    assert!(matches!(world.keysend("another", 5000), (Err(Error::AlreadyExists(_)), Pending)));
    world.crash();
    world.ours.node.payments.restore.resumes(lightning::ln::types::ChannelId([0; 32]), true);
    world.fail_abandoned(later());
    assert_eq!(world.store.invoices.sent(hash).unwrap().status, Pending, "the database is behind");
    world.ours.node.payments.restore.accept([]);
    world.fail_abandoned(later());
    assert!(matches!(world.keysend("hangs up", 5000), (Ok(_), Failed)), "a late repetition must not pay");

    assert!(matches!(world.keysend("repeats", 5000), (Err(Error::Unavailable { .. }), Pending)));
    world.crash();
    world.fail_abandoned(Instant::now());
    world.quiesce();
    assert!(matches!(world.keysend_within("repeats", 5000, Some(1_000_000_000)), (Ok(_), Pending)));
    let is_idle = world.ours.channels().iter().all(|channel| channel.pending_outbound_htlcs.is_empty());
    assert!(is_idle, "no budget has counted the higher fee limit");
    for _ in 0..2 {
        assert!(matches!(world.keysend("repeats", 5000), (Ok(_), Pending)));
        assert_eq!(world.ours.channels().iter().flat_map(|channel| &channel.pending_outbound_htlcs).count(), 1);
        world.fail_abandoned(later());
    }
}

impl World {
    /// Makes the operator's call. Returns its answer, and the committed status.
    fn keysend(&mut self, key: &str, amount_msat: i64) -> (Result<v1::Payment, Error>, PaymentStatus) {
        self.keysend_within(key, amount_msat, None)
    }

    fn keysend_within(
        &mut self,
        key: &str,
        amount_msat: i64,
        max_fee_msat: Option<i64>,
    ) -> (Result<v1::Payment, Error>, PaymentStatus) {
        let request = v1::SendKeysendRequest {
            max_fee_msat,
            node_id: self.peers[0].id.to_string(),
            amount_msat,
            preimage: PREIMAGE.to_string(),
            idempotency_key: key.into(),
            wait: Some(duration(Duration::from_millis(1))),
            ..Default::default()
        };
        // The call blocks in a task, which the runtime of a life does not allow.
        let payments = self.ours.node.payments.clone();
        let call = self.around.bitcoind.runtime.spawn(async move { payments.keysend(request).await });
        while !call.is_finished() {
            self.commit_all();
            std::thread::sleep(Duration::from_millis(20));
        }
        let row = self.store.invoices.sent(PaymentHash::from(PREIMAGE).0).unwrap();
        (self.ours.life().finish(call).unwrap(), row.status)
    }

    fn fail_abandoned(&mut self, now: Instant) {
        self.ours.queue.with_state(|| self.ours.node.payments.fail_abandoned(now));
        self.commit_all();
    }
}
