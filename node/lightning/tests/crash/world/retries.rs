//! An accepted payment comes to one end, whoever leads, and a denied one never begins.

use std::time::{Duration, Instant};

use bitcoin::{Address, Network, Script};
use holdfast_lightning::calls::{
    idempotency::fingerprint,
    waiting::{WaitingWithdrawal, Withdrawal},
};
use holdfast_lightning::payments::sending::job::Job;
use holdfast_model::{
    KeyRow,
    PaymentStatus::{self, Failed, Pending, Succeeded},
};
use holdfast_proto::{
    error::Error,
    node::{
        LATE, duration,
        v1::{
            self,
            fence_request::{Failures, Subject},
            submit_request::Call,
        },
    },
    signer::v1::{Payment as Ordered, order::What},
};
use lightning::{
    ln::{msgs::BaseMessageHandler, types::ChannelId},
    types::payment::{PaymentHash, PaymentPreimage},
};

use super::{ENDS, OURS, Payment, World};
use crate::{commits::Order, plan, store::Memory};

const PREIMAGE: PaymentPreimage = PaymentPreimage([7; 32]);
const AMOUNT_MSAT: i64 = 5_000_000;

#[test]
fn p2_the_next_leaders_pay_a_retry_that_nobody_repeats() {
    let mut world = World::with_payee();
    let too_much = v1::SendKeysendRequest { amount_msat: 5_000_000_000, ..world.request("too much") };
    assert!(matches!(world.keysend(too_much.clone()), (Err(Error::Refused { .. }), Some(Failed))));
    world.order_payment();
    assert!(world.store.invoices.keys.lock().unwrap().is_empty(), "a refusal leaves its key unused");
    assert!(matches!(world.keysend(too_much), (Ok(_), Some(Failed))));

    world.crash();
    assert!(matches!(world.keysend(world.request("hangs up")), (Ok(_), Some(Pending))));
    assert!(matches!(world.keysend(world.request("another")), (Err(Error::AlreadyExists(_)), Some(Pending))));
    world.crash();
    world.quiesce();
    assert_eq!((world.drive(), world.htlcs()), (Some(Pending), 1));

    world.crash();
    world.stumbles = true;
    world.quiesce();
    assert!(std::mem::take(&mut world.payments[0].failed));
    assert_eq!((world.drive(), world.htlcs()), (Some(Pending), 1));
    world.quiesce();
    assert_eq!(world.status(), Some(Succeeded));
    assert!(world.store.kv.keys().all(|key| key.primary != "accepted-payments"));
}

/// LDK hears first that a peer is gone, and the payment comes just then.
#[test]
fn p7_a_payment_does_not_fail_at_the_moment_when_its_peer_is_dropped() {
    let mut world = World::with_payee();
    world.order_payment();
    assert!(!world.ours.node.payments.forwards.absent.any(&world.ours.manager, |_| true));
    world.ours.manager.peer_disconnected(world.peers[0].id);
    let request = v1::SendKeysendRequest { retry_for: None, ..world.request("in a hurry") };
    assert!(matches!(world.keysend(request), (Ok(_), Some(Pending))));
    world.disconnect(0);
    world.quiesce();
    assert_eq!((world.drive(), world.htlcs()), (Some(Pending), 1));
}

#[test]
fn p2_the_record_shares_the_commit_of_the_first_attempt() {
    let mut world = World::with_payee();
    world.order_payment();
    let (payments, request, commits) = (world.ours.node.payments.clone(), world.request("first"), world.store.commits);
    let call = world.around.bitcoind.runtime.spawn(async move { payments.sending.keysend(request, None).await });
    let began = Instant::now();
    while world.htlcs() == 0 {
        assert!(began.elapsed() < Duration::from_secs(30), "the attempt waits for a commit of the record");
        std::thread::yield_now();
    }
    while world.store.commits == commits {
        world.commit_step();
    }
    assert!(world.status() == Some(Pending) && world.store.kv.keys().any(|key| key.primary == "accepted-payments"));
    world.call(call).unwrap().unwrap();
}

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
    assert!(!withdrawal.is_open() && matches!(withdrawal.error(), Error::Internal(_)), "it may have been sent");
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
        assert!(matches!(answer, Err(Error::Refused { rule, .. }) if rule == "database-behind"));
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

#[test]
fn p6_a_lost_payment_that_the_signers_do_not_know_waits_for_an_operator() {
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
    for leader in ["the same", "the next"] {
        assert_eq!((world.drive(), world.htlcs()), (Some(Pending), 0), "{leader} leader");
        world.crash();
    }
    assert_eq!((world.decide(None), world.status()), (Ok(()), Some(Failed)));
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
    let confirm_in_older_form = |world: &World| fence(world, Subject::Payments(false));
    world.witness(confirm(&world)).unwrap();
    let unroutable = v1::SendKeysendRequest { amount_msat: 5_000_000_000, ..world.request("fails") };
    assert_eq!(world.keysend(unroutable.clone()).1, Some(Failed));
    for leader in ["the same", "the next"] {
        let (asked, read) = (ask(&world, unroutable.clone()), confirm(&world));
        let read_in_older_form = confirm_in_older_form(&world);
        let first = async {
            tokio::select! { it = asked => it, it = read => it, it = read_in_older_form => it }
        };
        let early = world.call(async { tokio::time::timeout(Duration::from_millis(300), first).await });
        assert!(early.is_err(), "{leader} leader has answered: {early:?}");
        world.witness(ask(&world, unroutable.clone())).unwrap();
        world.call(confirm(&world)).unwrap();
        world.call(confirm_in_older_form(&world)).unwrap();
        world.crash();
        world.quiesce();
    }
    // Any other answer needs no report.
    world.call(ask(&world, world.request("pays"))).unwrap();
    assert_eq!(world.htlcs(), 1);
}

#[test]
fn a_withdrawal_is_reported_as_failed_only_if_no_other_leader_has_sent_it_or_would() {
    let mut world = World::with_payee();
    let (node, onchain) = (world.ours.node.clone(), world.ours.node.onchain.clone());
    let address = Address::p2wsh(Script::new(), Network::Regtest);
    let request = fingerprint(&[b"onchain".as_slice(), address.script_pubkey().as_bytes(), &5000u64.to_be_bytes()]);
    let mut failed = Withdrawal { key: "failed".into(), request: hex::encode(request), ..Default::default() };
    failed.fail("wallet", "");
    world.ours.queue.with_state(|locked| failed.put(locked, &node.payments.sending.accepted.kv));
    node.restore().advance([0; 2]);
    let (address, idempotency_key) = (address.to_string(), "failed".to_owned());
    let again = v1::SendCoinsRequest { address, amount_sat: Some(5000), idempotency_key, ..Default::default() };
    let late = again.clone();
    let (leader, repeated) =
        (node.clone(), world.around.bitcoind.runtime.spawn(async move { onchain.send(again).await }));
    let (listed, stored, answer) = world.call(async move {
        let progress = leader.next_progress().await;
        let listed = leader.onchain.withdrawals(false).await.unwrap().remove(0);
        // Events follow the stored state.
        let stored = Withdrawal::get(&leader.payments.sending.accepted.kv, "failed").unwrap().unwrap();
        leader.restore().reported(progress);
        while !repeated.is_finished() {
            leader.restore().changed();
            leader.restore().reported(leader.next_progress().await);
        }
        (listed, stored, repeated.await.unwrap())
    });
    assert_eq!((listed.state(), listed.rule.as_str()), (v1::WithdrawalState::Waiting, ""));
    assert!(stored.is_open() && !stored.may_be_sent(), "the signers must first learn that older databases are behind");
    assert_eq!(answer, Err(Error::refused("wallet", "")));

    // A leader of release d57b3a5 has sent this one.
    world.keep_withdrawal("sent");
    world.store.invoices.keys.lock().unwrap().insert("sent".into(), KeyRow { request, payment_id: [1; 32] });
    let cancel = v1::CancelWithdrawalRequest { idempotency_key: "sent".into() };
    let (onchain, first) = (node.onchain.clone(), cancel.clone());
    world.call(async move { onchain.cancel_withdrawal(first).await }).unwrap_err();
    // The same, after its cancellation had begun.
    let (onchain, kv) = (node.onchain.clone(), node.payments.sending.accepted.kv.clone());
    world.ours.queue.with_state(|locked| Withdrawal { key: "sent".into(), ..failed }.put(locked, &kv));
    let doubt = world.witness(async move { onchain.cancel_withdrawal(cancel).await });
    assert!(matches!(doubt, Err(Error::Internal(_))), "{doubt:?}");

    // That release refuses a key of another request. The key also outlasts the record.
    assert_ne!(world.store.invoices.keys.lock().unwrap()["failed"].request, request);
    world.keep_withdrawal("waits");
    let (before, after) = world.call(async move {
        let before = node.onchain.send(late.clone()).await;
        node.onchain.prune_withdrawals().await.unwrap();
        (before, node.onchain.send(late).await)
    });
    assert_eq!(before, answer);
    assert!(matches!(&after, Err(Error::Refused { rule, .. }) if rule == "denied"), "{after:?}");
    assert_eq!((Withdrawal::all(&kv).unwrap().len(), Withdrawal::count(&kv)), (2, 3));
}

#[test]
fn a_revocation_fails_the_waiting_payment_of_a_token_without_a_budget() {
    let mut world = World::with_payee();
    world.order_payment();
    world.crash();
    let waiting = world.submit(world.request("waits"), world.ours.node.gateways.now());
    assert_eq!(waiting.payment.unwrap().status(), v1::PaymentStatus::Pending);
    let node = world.ours.node.clone();
    world.call(async move { node.gateways.revoke(v1::RevokeTokenRequest { token_id: "shop".into() }).await }).unwrap();
    world.crash();
    world.quiesce();
    assert_eq!((world.drive(), world.htlcs()), (Some(Failed), 0));
    let late = world.submit(world.request("later"), world.ours.node.gateways.now());
    assert_eq!(late.refusal.unwrap().rule, "token-revoked");
}

#[test]
fn a_revocation_drops_the_order_of_a_failed_payment_unless_another_needs_it() {
    for is_needed in [false, true] {
        let mut world = World::with_payee();
        world.order_payment();
        let drop_orders = |world: &mut World| {
            let payments = world.ours.node.payments.clone();
            world.call(async move { payments.sending.drop_revoked_orders().await })
        };
        let unroutable =
            |world: &World, key| v1::SendKeysendRequest { amount_msat: 5_000_000_000, ..world.request(key) };
        for key in ["first", "retry"] {
            let failed = world.submit(unroutable(&world, key), world.ours.node.gateways.now());
            assert_eq!(failed.payment.unwrap().status(), v1::PaymentStatus::Failed);
            assert!(drop_orders(&mut world));
        }
        let (node, token_id) = (world.ours.node.clone(), "shop".to_owned());
        world.call(async move { node.gateways.revoke(v1::RevokeTokenRequest { token_id }).await }).unwrap();
        world.crash();
        if is_needed {
            assert_eq!(world.keysend(world.request("another")).1, Some(Pending));
        }
        assert_eq!(drop_orders(&mut world), !is_needed);
        world.quiesce();
        match is_needed {
            true => assert_eq!((world.drive(), world.htlcs()), (Some(Pending), 1)),
            false => assert!(matches!(world.keysend(unroutable(&world, "late")).0, Err(Error::Refused { .. }))),
        }
    }
}

#[test]
fn p2_a_call_that_is_older_than_a_denial_does_not_pay() {
    let mut world = World::with_payee();
    world.order_payment();
    for subject in [Subject::IdempotencyKey("delayed".into()), Subject::PaymentId(hash().to_string())] {
        let (node, arrived) = (world.ours.node.clone(), world.ours.node.gateways.now());
        let fenced = world.witness(async move { node.fence(v1::FenceRequest { subject: Some(subject) }).await });
        assert_eq!(fenced.unwrap().payment, None);
        world.crash();
        world.quiesce();
        assert_eq!(world.submit(world.request("delayed"), arrived).refusal.unwrap().rule, LATE);
        assert_eq!(world.status(), None);
    }

    // The failure of another call is a denial too.
    let arrived = world.ours.node.gateways.now();
    let too_much = v1::SendKeysendRequest { amount_msat: 5_000_000_000, ..world.request("overtakes") };
    assert_eq!(world.submit(too_much, arrived).payment.unwrap().status(), v1::PaymentStatus::Failed);
    assert_eq!(world.submit(world.request("delayed"), arrived).refusal.unwrap().rule, LATE);
    assert_eq!(world.submit(world.request("later"), world.ours.node.gateways.now()).refusal, None);
    assert_eq!(world.htlcs(), 1);
}

#[test]
fn the_next_leader_repeats_a_budgets_refusal_whose_answer_was_lost() {
    let mut world = World::with_payee();
    world.order_payment();
    let rule_for = |world: &mut World, key, arrived, daily_limit_msat| {
        let (node, call) = (world.ours.node.clone(), Some(Call::SendKeysend(world.request(key))));
        let charge = Some(v1::TokenCharge { daily_limit_msat, amount_msat: AMOUNT_MSAT });
        let request =
            v1::SubmitRequest { call, charge, token_id: "shop".into(), arrived: Some(arrived), ..Default::default() };
        world.witness(async move { node.submit(request).await }).unwrap().refusal.map(|refusal| refusal.rule)
    };
    let arrived = world.ours.node.gateways.now();
    assert_eq!(rule_for(&mut world, "lost", arrived, 1).unwrap(), "token-budget");
    world.crash();
    world.quiesce();
    assert_eq!(rule_for(&mut world, "lost", arrived, 1).unwrap(), "token-budget");

    // With room, the denial stops it, and it reserves nothing.
    assert_eq!(rule_for(&mut world, "lost", arrived, AMOUNT_MSAT).unwrap(), LATE);
    let now = world.ours.node.gateways.now();
    assert_eq!(rule_for(&mut world, "later", now, AMOUNT_MSAT), None);
}

#[test]
fn the_key_of_a_refused_payment_takes_no_withdrawal_past_its_budget() {
    let mut world = World::with_payee();
    let (node, rows) = (world.ours.node.clone(), world.store.invoices.clone());
    let await_key_read = || {
        let began = Instant::now();
        while std::mem::take(&mut *rows.key_reads.lock().unwrap()) == 0 {
            assert!(began.elapsed() < Duration::from_secs(30), "the call has not looked up its key");
            std::thread::yield_now();
        }
    };
    let (payments, unordered) = (node.payments.clone(), world.request("shared"));
    let payment = world.around.bitcoind.runtime.spawn(async move { payments.sending.keysend(unordered, None).await });
    await_key_read();
    // Any commit stores the key while the signers decide.
    rows.keys.lock().unwrap().insert("shared".into(), KeyRow { request: [0; 32], payment_id: hash().0 });

    let request = v1::SubmitRequest {
        call: Some(Call::SendCoins(v1::SendCoinsRequest {
            address: Address::p2wsh(Script::new(), Network::Regtest).to_string(),
            amount_sat: Some(10_000),
            idempotency_key: "shared".into(),
            ..Default::default()
        })),
        token_id: "shop".into(),
        charge: Some(v1::TokenCharge { daily_limit_msat: 1000, amount_msat: 11_000_000 }),
        ..Default::default()
    };
    let withdraw = move || {
        let (node, request) = (node.clone(), request.clone());
        async move { node.submit(v1::SubmitRequest { arrived: Some(node.gateways.now()), ..request }).await }
    };
    let withdrawal = world.around.bitcoind.runtime.spawn(withdraw());
    await_key_read();
    assert!(matches!(world.call(payment).unwrap(), Err(Error::Refused { .. })));
    let error = world.call(withdrawal).unwrap().unwrap_err();
    assert!(matches!(error, Error::Unavailable { .. }) && error.to_string().contains("key was in use"), "{error}");
    assert_eq!(world.witness(withdraw()).unwrap().refusal.unwrap().rule, "token-budget");
}

#[test]
fn a_payment_cannot_take_the_key_of_a_waiting_withdrawal() {
    let mut world = World::with_payee();
    world.order_payment();
    world.keep_withdrawal("waits");
    let (answer, status) = world.keysend(world.request("waits"));
    assert_eq!((answer.err(), status), (Some(Error::misuse("idempotency_key", "was used for another request")), None));
    assert_eq!(world.keysend(world.request("another")).1, Some(Pending));
}

#[test]
fn a_payment_counts_as_two_updates_of_its_channel_under_any_leader() {
    let mut world = World::with_payee();
    let updates = |world: &World| -> u64 {
        world.ours.channels().iter().map(|it| world.ours.node.channels.update_count(&it.channel_id.to_string())).sum()
    };
    let before = updates(&world);
    world.order_payment();
    assert_eq!(world.keysend(world.request("counts")).1, Some(Pending));
    world.quiesce();
    assert_eq!(updates(&world), before + 2);
    world.crash();
    assert_eq!(updates(&world), before + 2);
}

pub(super) fn hash() -> PaymentHash {
    PREIMAGE.into()
}

impl World {
    pub(super) fn with_payee() -> Self {
        let mut world = Self::new(plan(2, Order::Right));
        world.payments.push(Payment {
            hash: hash(),
            preimage: PREIMAGE,
            sender: OURS,
            receiver: ENDS[0],
            amount_msat: AMOUNT_MSAT.unsigned_abs(),
            claim: true,
            accepted: true,
            lost: false,
            sent: None,
            failed: false,
            claimed: false,
            parts: 1,
        });
        world
    }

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

    fn keep_withdrawal(&self, key: &str) {
        let kv = &self.ours.node.payments.sending.accepted.kv;
        let request = v1::SendCoinsRequest { idempotency_key: key.into(), ..Default::default() };
        self.ours.queue.with_state(|locked| WaitingWithdrawal { request, awaited: 0, amount_sat: 1 }.put(locked, kv));
        self.ours.queue.with_state(|locked| Withdrawal { key: key.into(), ..Default::default() }.put(locked, kv));
    }

    pub(super) fn order_payment(&self) {
        self.ours.keys.order(What::Payment(Ordered { payment_hash: hash().0.to_vec(), amount_msat: 9_000_000_000 }));
    }

    pub(super) fn request(&self, key: &str) -> v1::SendKeysendRequest {
        v1::SendKeysendRequest {
            node_id: self.peers[0].id.to_string(),
            amount_msat: AMOUNT_MSAT,
            preimage: PREIMAGE.to_string(),
            idempotency_key: key.into(),
            wait: Some(duration(Duration::from_millis(1))),
            retry_for: Some(duration(Duration::from_secs(600))),
            final_cltv_delta: Some(80),
            ..Default::default()
        }
    }

    /// Returns the call's answer, and the committed status.
    fn keysend(&mut self, request: v1::SendKeysendRequest) -> (Result<v1::Payment, Error>, Option<PaymentStatus>) {
        let payments = self.ours.node.payments.clone();
        (self.call(async move { payments.sending.keysend(request, None).await }), self.status())
    }

    fn submit(&mut self, request: v1::SendKeysendRequest, arrived: v1::Moment) -> v1::SubmitResponse {
        let (node, call) = (self.ours.node.clone(), Some(Call::SendKeysend(request)));
        let request = v1::SubmitRequest { call, arrived: Some(arrived), token_id: "shop".into(), ..Default::default() };
        self.witness(async move { node.submit(request).await }).unwrap()
    }

    /// Like [`Self::call`], while the signers acknowledge the database's progress.
    pub(super) fn witness<T: Send + 'static>(&mut self, work: impl Future<Output = T> + Send + 'static) -> T {
        let node = self.ours.node.clone();
        let recorded = self.around.progress.clone();
        let reporting: tokio::task::JoinHandle<()> = self.around.bitcoind.runtime.spawn(async move {
            loop {
                let progress = node.next_progress().await;
                *recorded.lock().unwrap() = progress;
                node.restore().reported(progress);
            }
        });
        let result = self.call(work);
        reporting.abort();
        assert!(self.call(reporting).is_err());
        result
    }

    /// A leader's first pass only adopts what it has inherited.
    pub(super) fn drive(&mut self) -> Option<PaymentStatus> {
        for _ in 0..2 {
            let payments = self.ours.node.payments.clone();
            self.call(async move { payments.sending.advance(Instant::now() + Duration::from_secs(1)).await });
        }
        self.status()
    }

    /// The work blocks in a task, which the runtime of a life does not allow.
    pub(super) fn call<T: Send + 'static>(&mut self, work: impl Future<Output = T> + Send + 'static) -> T {
        let call = self.around.bitcoind.runtime.spawn(work);
        while !call.is_finished() {
            self.commit_all();
            std::thread::sleep(Duration::from_millis(20));
        }
        self.commit_all();
        self.ours.life().finish(call).unwrap()
    }

    pub(super) fn status(&self) -> Option<PaymentStatus> {
        self.store.invoices.sent(hash().0).map(|row| row.status)
    }

    pub(super) fn htlcs(&self) -> usize {
        self.ours.channels().iter().map(|channel| channel.pending_outbound_htlcs.len()).sum()
    }
}
