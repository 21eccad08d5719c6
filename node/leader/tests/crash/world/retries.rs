//! An accepted payment comes to one end, whoever leads, and a denied one never begins.

use std::time::{Duration, Instant};

use bitcoin::{Address, Network, Script};
use holdfast_model::{
    KeyKind, KeyRow,
    PaymentStatus::{self, Failed, Pending, Succeeded},
};
use holdfast_onchain::withdrawals::record::{WaitingWithdrawal, Withdrawal};
use holdfast_proto::{
    error::Error,
    node::{
        duration,
        v1::{self, fence_request::Subject, submit_request::Call},
    },
    rule::Rule,
    scope::Scope,
    signer::v1::{Payment as Ordered, order::What},
};
use holdfast_requests::{calls::idempotency::fingerprint, spend::Permit};
use lightning::{
    ln::msgs::BaseMessageHandler,
    types::payment::{PaymentHash, PaymentPreimage},
};

use super::{ENDS, OURS, Payment, World};
use crate::{commits::Order, plan};

pub(super) const PREIMAGE: PaymentPreimage = PaymentPreimage([7; 32]);
pub(super) const AMOUNT_MSAT: i64 = 5_000_000;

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
    let keysend = async move { payments.sending.keysend(Permit::for_test(), request, None).await };
    let call = world.around.bitcoind.runtime.spawn(keysend);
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
fn a_withdrawal_is_reported_as_failed_only_if_no_other_leader_has_sent_it_or_would() {
    let mut world = World::with_payee();
    let (node, onchain) = (world.ours.node.clone(), world.ours.node.onchain.clone());
    let address = Address::p2wsh(Script::new(), Network::Regtest);
    let request = fingerprint(&[b"onchain".as_slice(), address.script_pubkey().as_bytes(), &5000u64.to_be_bytes()]);
    let mut failed = Withdrawal { key: "failed".into(), request: hex::encode(request), ..Default::default() };
    failed.fail(Rule::Wallet, "");
    world.ours.queue.with_state(|locked| failed.put(locked, &node.payments.sending.accepted.kv));
    node.restore().advance([0; 2]);
    let (address, idempotency_key) = (address.to_string(), "failed".to_owned());
    let again = v1::SendCoinsRequest { address, amount_sat: Some(5000), idempotency_key, ..Default::default() };
    let late = again.clone();
    let (leader, repeated) = (
        node.clone(),
        world.around.bitcoind.runtime.spawn(async move { onchain.send(Permit::for_test(), again).await }),
    );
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

    // A leader of version 0.3 has sent this one.
    world.keep_withdrawal("sent");
    let row = KeyRow { request, payment_id: [1; 32], kind: KeyKind::Transaction };
    world.store.invoices.keys.lock().unwrap().insert("sent".into(), row);
    let cancel = v1::CancelWithdrawalRequest { idempotency_key: "sent".into() };
    let (onchain, first) = (node.onchain.clone(), cancel.clone());
    world.call(async move { onchain.cancel_withdrawal(first).await }).unwrap_err();
    // The same, after its cancellation had begun.
    let (onchain, kv) = (node.onchain.clone(), node.payments.sending.accepted.kv.clone());
    world.ours.queue.with_state(|locked| Withdrawal { key: "sent".into(), ..failed }.put(locked, &kv));
    let doubt = world.witness(async move { onchain.cancel_withdrawal(cancel).await });
    assert!(matches!(doubt, Err(Error::MayBeDone { .. })), "{doubt:?}");

    // That release refuses a key of another request. The key also outlasts the record.
    assert_ne!(world.store.invoices.keys.lock().unwrap()["failed"].request, request);
    world.keep_withdrawal("waits");
    let (before, after) = world.call(async move {
        let before = node.onchain.send(Permit::for_test(), late.clone()).await;
        node.onchain.prune_withdrawals().await.unwrap();
        (before, node.onchain.send(Permit::for_test(), late).await)
    });
    assert_eq!(before, answer);
    assert!(matches!(&after, Err(Error::Refused { rule, .. }) if rule.name() == "denied"), "{after:?}");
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
        assert_eq!(world.submit(world.request("delayed"), arrived).refusal.unwrap().rule, "late");
        assert_eq!(world.status(), None);
    }

    // The failure of another call is a denial too.
    let arrived = world.ours.node.gateways.now();
    let too_much = v1::SendKeysendRequest { amount_msat: 5_000_000_000, ..world.request("overtakes") };
    assert_eq!(world.submit(too_much, arrived).payment.unwrap().status(), v1::PaymentStatus::Failed);
    assert_eq!(world.submit(world.request("delayed"), arrived).refusal.unwrap().rule, "late");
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
    assert_eq!(rule_for(&mut world, "lost", arrived, AMOUNT_MSAT).unwrap(), "late");
    let now = world.ours.node.gateways.now();
    assert_eq!(rule_for(&mut world, "later", now, AMOUNT_MSAT), None);
}

#[test]
fn the_key_of_a_refused_payment_takes_no_withdrawal_past_its_budget() {
    let mut world = World::with_payee();
    let (node, rows) = (world.ours.node.clone(), world.store.invoices.clone());
    let (payments, unordered) = (node.payments.clone(), world.request("shared"));
    let keysend = async move { payments.sending.keysend(Permit::for_test(), unordered, None).await };
    let payment = world.around.bitcoind.runtime.spawn(keysend);
    let began = Instant::now();
    while *rows.key_reads.lock().unwrap() == 0 {
        assert!(began.elapsed() < Duration::from_secs(30), "the payment has not looked up its key");
        std::thread::yield_now();
    }
    // Any commit stores the key while the signers decide.
    let row = KeyRow { request: [0; 32], payment_id: hash().0, kind: KeyKind::Attempt };
    rows.keys.lock().unwrap().insert("shared".into(), row);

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
    let request = v1::SubmitRequest { arrived: Some(node.gateways.now()), ..request };
    let mut withdrawal = Box::pin(async move { node.submit(request).await });
    // One poll begins it, while the payment still holds the key.
    let begin = async { tokio::time::timeout(Duration::ZERO, &mut withdrawal).await };
    world.around.bitcoind.runtime.block_on(begin).expect_err("the withdrawal must wait for the key");
    assert!(matches!(world.call(payment).unwrap(), Err(Error::Refused { .. })));
    assert_eq!(world.witness(withdrawal).unwrap().refusal.unwrap().rule, "token-budget");
}

#[test]
fn a_payment_cannot_take_the_key_of_a_waiting_withdrawal() {
    let mut world = World::with_payee();
    world.order_payment();
    world.keep_withdrawal("waits");
    let (answer, status) = world.keysend(world.request("waits"));
    assert_eq!((answer.err().and_then(rule_of_doubt), status), (Some(Rule::KeyInUse), None));
    assert_eq!(world.keysend(world.request("another")).1, Some(Pending));
}

#[test]
fn p5_the_key_of_a_scope_pays_on_only_one_rail() {
    let mut world = World::with_payee();
    world.order_payment();
    world.keep_withdrawal("scope:shop:transaction:first");
    let (answer, status) = world.keysend(world.request("scope:shop:spend:first"));
    assert_eq!((rule_of_doubt(answer.unwrap_err()), status), (Some(Rule::KeyInUse), None));

    assert_eq!(world.keysend(world.request("scope:shop:spend:second")).1, Some(Pending));
    let mut withdraw = |key: &str| {
        let request = v1::SendCoinsRequest { idempotency_key: key.into(), ..super::withdrawals::request() };
        let onchain = world.ours.node.onchain.clone();
        rule_of_doubt(world.witness(async move { onchain.send(Permit::for_test(), request).await }).unwrap_err())
    };
    assert_eq!(withdraw("scope:shop:transaction:second"), Some(Rule::KeyInUse));
    // Another scope gets as far as the signers, which want an order.
    assert_eq!(withdraw("scope:desk:transaction:second"), None);
}

#[test]
fn p5_a_key_allows_no_refund_and_begins_nothing_while_another_spelling_of_it_may_pay() {
    let mut world = World::with_payee();
    world.order_payment();
    let too_much = v1::SendKeysendRequest { amount_msat: 5_000_000_000, ..world.request("scope:shop:spend:both") };
    assert!(matches!(world.keysend(too_much.clone()), (Ok(_), Some(Failed))));

    // Version 0.9 has paid under each of these.
    let scope: Scope = "shop".parse().unwrap();
    let [long_payment, long_withdrawal] =
        [v1::OwnedKind::Spend, v1::OwnedKind::Transaction].map(|kind| scope.key(kind, &"k".repeat(236)));
    for key in ["scope:shop:transaction:both", "trimmed", "ren\u{fffd}", long_payment.as_str()] {
        let row = KeyRow { request: [1; 32], payment_id: [2; 32], kind: KeyKind::Transaction };
        world.store.invoices.keys.lock().unwrap().insert(key.into(), row);
    }
    for request in [too_much, world.request("trimmed "), world.request("ren\u{e9}")] {
        assert_eq!(world.keysend(request).0.err().and_then(rule_of_doubt), Some(Rule::KeyInUse));
    }
    let request = v1::SendCoinsRequest { idempotency_key: long_withdrawal, ..super::withdrawals::request() };
    let onchain = world.ours.node.onchain.clone();
    let answer = world.witness(async move { onchain.send(Permit::for_test(), request).await });
    assert_eq!(answer.err().and_then(rule_of_doubt), Some(Rule::KeyInUse));

    for (key, doubt) in
        [("trimmed ", Some(Rule::KeyInUse)), ("scope:shop:spend:both", Some(Rule::KeyInUse)), ("unused ", None)]
    {
        let (node, subject) = (world.ours.node.clone(), Some(Subject::IdempotencyKey(key.into())));
        let answer = world.witness(async move { node.fence(v1::FenceRequest { subject }).await });
        assert_eq!(
            answer.map(|it| it.payment).map_err(rule_of_doubt),
            doubt.map_or(Ok(None), |rule| Err(Some(rule))),
            "{key}"
        );
    }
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

fn rule_of_doubt(error: Error) -> Option<Rule> {
    let Error::MayBeDone { rule, .. } = error else { return None };
    Some(rule)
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

    pub(super) fn keep_withdrawal(&self, key: &str) {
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
    pub(super) fn keysend(
        &mut self,
        request: v1::SendKeysendRequest,
    ) -> (Result<v1::Payment, Error>, Option<PaymentStatus>) {
        let payments = self.ours.node.payments.clone();
        (self.call(async move { payments.sending.keysend(Permit::for_test(), request, None).await }), self.status())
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
