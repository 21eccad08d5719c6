//! A payment that lost commits have sent is neither denied nor paid again.

use std::time::Duration;

use holdfast_model::PaymentStatus::{Failed, Pending, Succeeded};
use holdfast_onchain::withdrawals::record::Withdrawal;
use holdfast_payments::{expiry::Expiry, sending::job::Job};
use holdfast_proto::{
    error::Error,
    node::v1::{
        self,
        fence_request::{Failures, Subject},
        submit_request::Call,
    },
    signer::v1::{Payment as Ordered, order::What},
};
use lightning::ln::types::ChannelId;

use super::{
    World,
    retries::{AMOUNT_MSAT, PREIMAGE, hash},
};
use crate::store::Memory;

#[test]
fn p6_a_payment_that_waits_in_an_old_database_is_never_sent() {
    let mut world = World::with_payee();
    world.order_payment();
    world.crash();
    assert_eq!(world.keysend(world.request("waits")).1, Some(Pending));
    world.crash();
    world.quiesce();
    let payments = world.ours.node.payments.clone();
    world.keep_withdrawal("on chain");
    payments.sending.restore.resumes(ChannelId([0; 32]), true);
    assert_eq!((world.drive(), world.htlcs()), (Some(Pending), 0));
    let node = world.ours.node.clone();
    world.call(async move { node.accept_database_loss().await }).unwrap();
    assert_eq!((world.drive(), world.htlcs()), (Some(Failed), 0), "the signers know that nothing has left");
    let withdrawal = Withdrawal::get(&payments.sending.accepted.kv, "on chain").unwrap().unwrap();
    assert!(!withdrawal.is_open() && matches!(withdrawal.error(), Error::MayBeDone { .. }), "it may have been sent");
}

/// The signers have no newer count here, so only the channel shows the loss.
#[test]
fn p6_a_leader_notices_a_lost_payment_before_any_peer_connects() {
    for has_peer_answered in [true, false] {
        let mut world = World::with_payee();
        world.order_payment();
        let backup = world.store.back_up();
        assert_eq!((world.keysend(world.request("once")).1, world.htlcs()), (Some(Pending), 1));
        world.fetch_our_messages();
        if has_peer_answered {
            world.quiesce();
            assert_eq!(world.status(), Some(Succeeded));
        }
        world.crash();
        assert_eq!(world.ours.node.restore().admit(), Ok(()));

        world.restore(backup);
        let node = world.ours.node.clone();
        assert!(node.restore().admit().is_err(), "it would pay again; the peer has answered: {has_peer_answered}");
        let inquiry = v1::FenceRequest { subject: Some(Subject::PaymentId(hash().to_string())) };
        let answer = world.call(async move { node.fence(inquiry).await });
        assert!(matches!(answer, Err(Error::Refused { rule, .. }) if rule.name() == "database-behind"));
    }
}

#[test]
fn p6_a_payment_that_was_paid_after_the_backup_succeeds() {
    let mut world = World::with_payee();
    world.order_payment();
    world.crash();
    assert_eq!(world.keysend(world.request("waits")).1, Some(Pending));
    let backup = world.store.back_up();
    world.quiesce();
    world.drive();
    world.quiesce();
    assert_eq!(world.status(), Some(Succeeded));

    world.restore(backup);
    let node = world.ours.node.clone();
    assert!(world.witness(async move { node.accept_database_loss().await }).unwrap().was_behind);
    world.crash();
    assert!(matches!(world.decide(None), Err(Error::Misuse { .. })));
    assert_eq!((world.drive(), world.htlcs()), (Some(Succeeded), 0));
}

#[test]
fn p6_a_payment_that_the_backup_lacks_is_neither_unknown_nor_paid_again() {
    for is_paid in [true, false] {
        let mut world = World::with_payee();
        world.order_payment();
        let backup = world.store.back_up();
        assert_eq!(world.keysend(world.request("once")).1, Some(Pending));
        world.fetch_our_messages();
        if is_paid {
            world.quiesce();
        }
        world.restore(backup);
        let node = world.ours.node.clone();
        assert!(world.witness(async move { node.accept_database_loss().await }).unwrap().was_behind);
        world.crash();

        let by_key = world.look_up(Subject::IdempotencyKey("once".into())).unwrap().unwrap();
        let by_hash = world.look_up(Subject::PaymentId(hash().to_string())).unwrap().unwrap();
        assert_eq!(by_key, by_hash);
        assert_eq!((by_key.kind(), by_key.amount_msat), (v1::PaymentKind::Keysend, Some(AMOUNT_MSAT)));
        match is_paid {
            true => assert_eq!(by_hash.preimage, PREIMAGE.to_string()),
            false => assert_eq!(by_hash.status(), v1::PaymentStatus::Pending),
        }
        assert_eq!(world.keysend(world.request("once")).0, Ok(by_key));
        assert_eq!((world.drive(), world.htlcs()), (Some(if is_paid { Succeeded } else { Pending }), 0));
        if !is_paid {
            let node = world.ours.node.clone();
            world.witness(async move { node.decide_rest().await }).unwrap();
            assert_eq!(world.look_up(Subject::PaymentId(hex::encode([9; 32]))), Ok(None));
            assert_eq!(world.status(), Some(Pending));
            assert!(world.decide(None).is_err(), "the peer can still claim its HTLC");
            assert!(world.decide(Some([8; 32])).is_err());
            assert_eq!((world.decide(Some(PREIMAGE.0)), world.status()), (Ok(()), Some(Succeeded)));
        }
    }
}

#[test]
fn p6_a_lost_payment_returns_although_our_clock_was_ahead() {
    let mut world = World::with_payee();
    world.order_payment();
    let expiry = Expiry::load(world.ours.node.payments.sending.accepted.kv.clone());
    world.ours.queue.with_state(|locked| expiry.advance(locked, u32::MAX.into()));
    world.ours.node.keep_mark(world.signer.mark());
    world.commit_all();
    let backup = world.store.back_up();
    assert_eq!(world.keysend(world.request("once")).1, Some(Pending));
    world.quiesce();

    world.restore(backup);
    // A leader that is held gets new marks too.
    let node = world.ours.node.clone();
    node.keep_mark(world.signer.mark());
    assert!(world.witness(async move { node.accept_database_loss().await }).unwrap().was_behind);
    assert_eq!(world.status(), Some(Succeeded));
    assert!(!world.ours.node.restore().view().may_lack_payments);
}

#[test]
fn p6_no_order_reaches_signers_that_may_have_forgotten_its_lost_payment() {
    use holdfast_proto::signer::v1::approve_request::What as Leaving;

    for has_gap in [false, true] {
        let mut world = World::with_payee();
        let node = world.ours.node.clone();
        if has_gap {
            // A leader of version 0.5 leaves no note.
            let payment = Ordered { payment_hash: vec![9; 32], amount_msat: 1000 };
            world.ours.keys.order(What::Payment(payment.clone()));
            node.keys().approve(None, Some(Leaving::Payment(payment)), vec![]).unwrap();
        }
        node.restore().note_stale(ChannelId([0; 32]));
        world.witness(async move { node.accept_database_loss().await }).unwrap();
        // This order fails its payment as soon as the node tries to use it.
        let request = v1::SendKeysendRequest { order: vec![0xff], ..world.request("repeated") };
        assert_eq!(world.keysend(request).1, Some(if has_gap { Pending } else { Failed }));
    }
}

#[test]
fn p6_a_refused_payment_keeps_its_key_while_it_stays_pending() {
    let mut world = World::with_payee();
    let (node, unheard) = (world.ours.node.clone(), ChannelId([0; 32]));
    node.restore().listen_for([unheard].into());
    // Its first step refuses this order.
    let request = v1::SendKeysendRequest { order: vec![0xff], ..world.request("refused") };
    let (answer, status) = world.keysend(request);
    assert_eq!((answer.map(|it| it.status()), status), (Ok(v1::PaymentStatus::Pending), Some(Pending)));

    node.restore().heard(&unheard);
    let by_key =
        |world: &mut World| world.look_up(Subject::IdempotencyKey("refused".into())).unwrap().map(|it| it.status());
    assert_eq!(by_key(&mut world), Some(v1::PaymentStatus::Pending));
    assert_eq!((world.drive(), world.htlcs()), (Some(Failed), 0));
    assert_eq!(by_key(&mut world), Some(v1::PaymentStatus::Failed));
}

#[test]
fn p6_a_key_does_not_get_the_success_of_its_lost_retry() {
    let mut world = World::with_payee();
    world.order_payment();
    world.crash();
    let unroutable = v1::SendKeysendRequest { amount_msat: 5_000_000_000, ..world.request("first") };
    assert_eq!(world.keysend(unroutable).1, Some(Pending));
    let backup = world.store.back_up();
    world.quiesce();
    assert_eq!(world.drive(), Some(Failed));
    assert_eq!(world.keysend(world.request("second")).1, Some(Pending));
    world.quiesce();
    assert_eq!(world.status(), Some(Succeeded));

    world.restore(backup);
    // The second loss reads the same notes again.
    for loss in 0..2 {
        let node = world.ours.node.clone();
        node.restore().note_stale(ChannelId([loss; 32]));
        assert!(world.witness(async move { node.accept_database_loss().await }).unwrap().was_behind);
        for (key, status) in [("first", v1::PaymentStatus::Failed), ("second", v1::PaymentStatus::Succeeded)] {
            assert_eq!(world.look_up(Subject::IdempotencyKey(key.into())).unwrap().unwrap().status(), status, "{key}");
        }
    }
}

fn with_lost_payment_that_the_signers_do_not_know() -> World {
    let mut world = World::with_payee();
    world.order_payment();
    world.crash();
    assert_eq!(world.keysend(world.request("waits")).1, Some(Pending));
    assert!(world.decide(None).is_err(), "nothing is lost yet");
    // To the signers, an order that they have forgotten is like one for another hash.
    let node = world.ours.node.clone();
    let mut entry = node.payments.sending.accepted.get(&hash().0).unwrap();
    let Job::Send(transfer) = &mut entry.record.job else { panic!("a keysend has a hash") };
    transfer.hash = [9; 32];
    world.ours.queue.with_state(|locked| node.payments.sending.accepted.put(locked, hash().0, entry));
    node.restore().note_stale(ChannelId([0; 32]));
    world.witness(async move { node.accept_database_loss().await }).unwrap();
    world
}

#[test]
fn p6_a_lost_payment_that_the_signers_do_not_know_waits_for_an_operator() {
    let mut world = with_lost_payment_that_the_signers_do_not_know();
    for leader in ["the same", "the next"] {
        assert_eq!((world.drive(), world.htlcs()), (Some(Pending), 0), "{leader} leader");
        world.crash();
    }
    assert_eq!((world.decide(None), world.status()), (Ok(()), Some(Failed)));
}

#[test]
fn p6_no_lost_payment_fails_while_bitcoind_lacks_a_block_that_is_final_for_the_signers() {
    for (lacking, status) in [(5, Failed), (6, Pending)] {
        let mut world = with_lost_payment_that_the_signers_do_not_know();
        world.commit_all();
        world.around.bitcoind.show();
        (0..lacking).for_each(|_| world.chain.lock().unwrap().mine());
        world.ours.keys.see(&world.chain);
        let decided = world.decide(None);
        assert_eq!(world.status(), Some(status), "{lacking} blocks behind: {decided:?}");
        if status == Pending {
            assert!(matches!(decided, Err(Error::Unavailable { .. })), "{decided:?}");
            world.around.bitcoind.show();
            assert_eq!((world.decide(None), world.status()), (Ok(()), Some(Failed)));
        }
    }
}

#[test]
fn p6_a_payment_in_a_channel_that_has_not_moved_on_can_still_fail() {
    let mut world = World::with_payee();
    world.order_payment();
    assert_eq!((world.keysend(world.request("in flight")).1, world.htlcs()), (Some(Pending), 1));
    world.crash();
    let node = world.ours.node.clone();
    node.restore().note_stale(ChannelId([0; 32]));
    assert!(world.witness(async move { node.accept_database_loss().await }).unwrap().was_behind);
    world.stumbles = true;
    world.quiesce();
    assert_eq!((world.drive(), world.htlcs()), (Some(Failed), 0));
}

#[test]
fn p6_a_gateway_hears_of_a_failure_only_once_the_signers_would_notice_its_loss() {
    let mut world = World::with_payee();
    world.order_payment();
    let ask = |world: &World, call| {
        let (node, call) = (world.ours.node.clone(), Some(Call::SendKeysend(call)));
        let request = v1::SubmitRequest { call, arrived: Some(node.gateways.now()), ..Default::default() };
        async move { node.submit(request).await.map(drop) }
    };
    let fence = |world: &World, subject| {
        let node = world.ours.node.clone();
        async move { node.fence(v1::FenceRequest { subject: Some(subject) }).await.map(drop) }
    };
    let confirm = |world: &World| fence(world, Subject::Failures(Failures {}));
    world.witness(confirm(&world)).unwrap();
    let unroutable = v1::SendKeysendRequest { amount_msat: 5_000_000_000, ..world.request("fails") };
    assert_eq!(world.keysend(unroutable.clone()).1, Some(Failed));
    for leader in ["the same", "the next"] {
        let (asked, read) = (ask(&world, unroutable.clone()), confirm(&world));
        let first = async {
            tokio::select! { it = asked => it, it = read => it }
        };
        let early = world.call(async { tokio::time::timeout(Duration::from_millis(300), first).await });
        assert!(early.is_err(), "{leader} leader has answered: {early:?}");
        world.witness(ask(&world, unroutable.clone())).unwrap();
        world.call(confirm(&world)).unwrap();
        world.crash();
        world.quiesce();
    }
    // Any other answer needs no report.
    world.call(ask(&world, world.request("pays"))).unwrap();
    assert_eq!(world.htlcs(), 1);
}

impl World {
    pub(super) fn restore(&mut self, backup: Memory) {
        self.store = backup;
        self.standby = Default::default();
        self.crash();
    }

    fn look_up(&mut self, subject: Subject) -> Result<Option<v1::Payment>, Error> {
        let node = self.ours.node.clone();
        self.witness(async move { node.fence(v1::FenceRequest { subject: Some(subject) }).await }).map(|it| it.payment)
    }

    fn decide(&mut self, preimage: Option<[u8; 32]>) -> Result<(), Error> {
        let payments = self.ours.node.payments.clone();
        self.call(async move { payments.sending.decide_lost(hash().0, preimage).await })
    }
}
