//! A payment to us succeeds only when its payer can no longer take it back.

use holdfast_model::PaymentStatus::{self, Failed, Held, Pending, Succeeded};
use holdfast_proto::{error::Error, node::v1};
use lightning::ln::types::ChannelId;

use super::{CloseOrder, ENDS, OURS, World, lost_invoices::quiet_world, poisoned::set_aside};

const AMOUNT_MSAT: u64 = 40_000_000;
/// Enough for the HTLC to expire, and for the payer's timeout to get six confirmations.
const BLOCKS_TO_TIME_OUT: u32 = 110;

#[test]
fn p2_a_claimed_payment_stays_pending_through_takeovers_until_its_payer_returns() {
    let mut world = claimed(2);
    world.payer_leaves();
    for _ in 0..2 {
        assert_eq!(world.deposit_status(), Pending);
        let answer = world.cancel_deposit();
        assert!(matches!(answer, Err(Error::Unavailable { .. })), "{answer:?}");
        world.crash();
        world.quiesce();
    }
    world.payer_returns();
    assert_eq!(world.deposit_status(), Succeeded);
    assert!(world.store.kv.keys().all(|key| key.primary != "inbound-claims"));
    world.finish();
    assert_eq!(world.violations, []);
}

/// LDK no longer lists the HTLC then, but our own commitment still has it.
#[test]
fn the_payers_revocation_alone_does_not_collect_a_payment() {
    let mut world = claimed(1);
    world.advance_until(|world| world.inbound_htlcs() == 0);
    world.payer_leaves();
    assert_eq!(world.deposit_status(), Pending);
    world.crash();
    world.quiesce();
    assert_eq!(world.deposit_status(), Pending);
    world.payer_returns();
    assert_eq!(world.deposit_status(), Succeeded);
}

#[test]
fn p9_a_collected_payment_that_is_set_aside_succeeds_only_after_its_release() {
    let mut world = claimed(1);
    world.payer_leaves();
    for _ in 0..3 {
        world.crash();
        world.quiesce();
    }
    let hash = world.payments[0].hash;
    set_aside(&mut world, hash.0);
    world.payer_returns();
    assert_eq!((world.inbound_htlcs(), world.deposit_status()), (0, Pending));

    let quarantine = world.ours.node.quarantine.clone();
    quarantine.release(&format!("payment:{hash}")).unwrap();
    world.ours.queue.with_state(|locked| drop(quarantine.unpark(locked)));
    world.quiesce();
    assert_eq!(world.deposit_status(), Succeeded);
}

#[test]
fn a_payment_that_we_claim_on_chain_succeeds_with_six_confirmations() {
    let mut world = claimed(1);
    world.payer_leaves();
    world.force_close(world.channels_with_deposit()[0]);
    world.mine_until_payer_has_preimage();
    for _ in 1..6 {
        assert_eq!(world.deposit_status(), Pending);
        world.mine();
        world.quiesce();
    }
    assert_eq!(world.deposit_status(), Succeeded);
}

#[test]
fn a_payment_that_its_payer_times_out_fails_for_good() {
    let mut world = claimed(2);
    world.payer_leaves();
    world.payer_times_out();
    assert!(world.payments[0].failed, "{:?}", world.payments[0]);
    // Each new leader hears of the claim again.
    for _ in 0..2 {
        assert_eq!(world.deposit_status(), Failed);
        world.crash();
        world.quiesce();
    }
    assert_eq!(world.deposit_status(), Failed);
    assert!(world.store.contradictions.is_empty(), "{:?}", world.store.contradictions);
    assert!(world.ours.node.payments.receiving.claims.partly_collected().is_empty());
}

#[test]
fn a_partly_collected_payment_stays_unpaid_and_is_named() {
    let mut world = claimed(2);
    world.payer_leaves();
    world.force_close(world.channels_with_deposit()[0]);
    world.mine_until_payer_has_preimage();
    world.payer_times_out();
    for _ in 0..2 {
        assert_eq!(world.deposit_status(), Pending);
        let named = world.ours.node.payments.receiving.claims.partly_collected();
        assert_eq!(named, [(world.payments[0].hash.0, AMOUNT_MSAT)]);
        world.crash();
        world.quiesce();
    }
    assert_eq!(world.deposit_status(), Pending);
}

#[test]
fn a_settled_hold_invoice_stays_held_until_its_payer_returns() {
    let mut world = World::with_payee();
    let receiving = world.ours.node.payments.receiving.clone();
    let request = v1::CreateInvoiceRequest { hold: true, final_cltv_delta: Some(60), ..Default::default() };
    let invoice = world.call(async move { receiving.create_invoice(request).await }).unwrap();
    world.peer_pays(&invoice);
    world.quiesce();
    world.payer_leaves();

    let receiving = world.ours.node.payments.receiving.clone();
    let settle = move || {
        let receiving = receiving.clone();
        let request = v1::SettleInvoiceRequest { payment_hash: invoice.payment_hash.clone(), ..Default::default() };
        async move { receiving.settle(request).await.map(|payment| payment.status()) }
    };
    let unanswered = world.around.bitcoind.runtime.spawn(settle());
    while !world.has_claimed_deposit() {
        world.ours.life().finish(world.ours.queue.woken());
        world.commit_all();
    }
    world.quiesce();
    unanswered.abort();
    let answer = world.ours.life().finish(unanswered);
    assert!(!matches!(answer, Ok(Ok(_))), "{answer:?}");
    assert_eq!(world.deposit_status(), Held);
    assert_eq!(world.cancel_deposit(), Err(Error::misuse("payment_hash", "is settled")));

    world.payer_returns();
    assert_eq!(world.call(settle()), Ok(v1::PaymentStatus::Succeeded));
}

/// Returns a node that has just committed its claim of a payment. The payer has not heard of that.
fn claimed(parts: u64) -> World {
    let mut world = quiet_world();
    world.pay_to(ENDS[0], OURS, AMOUNT_MSAT, parts, true);
    world.advance_until(World::has_claimed_deposit);
    world
}

impl World {
    /// Delivers one message at a time, and commits all that follows from it.
    fn advance_until(&mut self, is_done: impl Fn(&Self) -> bool) {
        for _ in 0..100 {
            self.fetch_our_messages();
            self.deliver_one();
            self.our_events();
            self.commit_all();
            if is_done(self) {
                return;
            }
        }
        panic!("the payment is stuck");
    }

    fn payer_leaves(&mut self) {
        self.links[0].is_away = true;
        self.disconnect(0);
        self.quiesce();
    }

    fn payer_returns(&mut self) {
        self.links[0].is_away = false;
        self.quiesce();
    }

    /// Our node sees no block until the payer has timed its remaining HTLCs out.
    fn payer_times_out(&mut self) {
        for channel in self.channels_with_deposit() {
            self.order(channel, CloseOrder::Forced);
        }
        for _ in 0..BLOCKS_TO_TIME_OUT {
            self.chain.lock().unwrap().mine();
            self.sync(ENDS[0]);
            self.peers[0].monitors.rebroadcast_pending_claims();
            self.settle_peer(0);
        }
        self.quiesce();
    }

    /// The payer learns the preimage from the block that has our claim.
    fn mine_until_payer_has_preimage(&mut self) {
        for _ in 0..30 {
            self.mine();
            self.quiesce();
            if self.payments[0].sent.is_some() {
                return;
            }
        }
        panic!("our claim does not confirm");
    }

    fn channels_with_deposit(&self) -> Vec<ChannelId> {
        let channels = self.channels_of(OURS).into_iter();
        channels.filter(|channel| !channel.pending_inbound_htlcs.is_empty()).map(|channel| channel.channel_id).collect()
    }

    fn has_claimed_deposit(&self) -> bool {
        let row = self.store.invoices.received(self.payments.last().unwrap().hash.0);
        row.is_some_and(|row| row.preimage.is_some())
    }

    fn deposit_status(&self) -> PaymentStatus {
        self.store.invoices.received(self.payments.last().unwrap().hash.0).unwrap().status
    }

    fn cancel_deposit(&mut self) -> Result<v1::PaymentStatus, Error> {
        let payment = self.payments.last().unwrap().clone();
        super::lost_invoices::cancel(self, &payment)
    }
}
