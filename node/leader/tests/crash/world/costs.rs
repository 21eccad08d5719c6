//! Holds the number of commits, SQL calls and signer calls of a lone payment, from the operator's call to the last message.
//!
//! The node commits whenever it asks to, before the next message arrives, and its clock stands still. So the counts do not
//! depend on the machine. They leave out what a gateway adds: events, lookups and receipts.

use std::{pin::pin, time::Duration};

use bitcoin::hashes::Hash;
use holdfast_model::PaymentStatus;
use holdfast_proto::{
    node::{
        duration, signed,
        v1::{self, submit_request::Call},
    },
    scid,
};
use holdfast_requests::spend::Permit;
use lightning::{
    ln::channelmanager::{PaymentId, RecipientOnionFields},
    types::payment::PaymentHash,
};
use lightning_invoice::Bolt11Invoice;
use tokio::task::JoinHandle;

use super::{ENDS, OURS, Payment, World};
use crate::life::step;

const AMOUNT_MSAT: u64 = 2_000_000;
/// No row may wait longer than this for its commit.
const MOMENT: Duration = Duration::from_millis(100);

#[derive(Debug, PartialEq, Eq)]
struct Costs {
    commits: u64,
    with_manager: u64,
    /// A commit is one call, and so is each query.
    sql_calls: u64,
    signer_calls: u64,
}

#[test]
fn a_lone_sent_payment_makes_few_commits_and_calls() {
    let mut world = World::warmed_up();
    let call = world.begin_keysend();
    world.exchange_all();
    assert_eq!(world.ours.life().finish(call).unwrap().status(), v1::PaymentStatus::Succeeded);
    assert_eq!(world.take_costs(), Costs { commits: 3, with_manager: 3, sql_calls: 6, signer_calls: 4 });
    // The route is known only after the last message. Its row needs a commit, unless another payment makes one.
    let parts = world.store.parts.len();
    world.pass_a_moment();
    assert_eq!(world.store.parts.len(), parts + 1);
    assert_eq!(world.take_costs(), Costs { commits: 1, with_manager: 1, sql_calls: 1, signer_calls: 0 });
}

#[test]
fn a_gateway_gets_the_route_of_a_payment_before_that_has_its_row() {
    let mut world = World::warmed_up();
    let node = world.ours.node.clone();
    let keysend = v1::SendKeysendRequest { wait: Some(duration(Duration::from_secs(300))), ..world.request("lone") };
    let call = Some(Call::SendKeysend(keysend));
    let request = v1::SubmitRequest { call, arrived: Some(node.gateways.now()), ..Default::default() };
    let call = world.begin_call(async move { node.submit(request).await.unwrap() });
    world.exchange_all();
    let paid = world.ours.life().finish(call).unwrap().payment.unwrap();
    let [part] = &paid.parts[..] else { panic!("{paid:?}") };
    assert_eq!((part.succeeded, Some(part.amount_msat)), (true, paid.amount_msat));
    assert_eq!(part.hops.last().unwrap().node_id, world.id(ENDS[0]).to_string());
    let rows = world.store.parts.len();
    world.pass_a_moment();
    assert_eq!(world.store.parts.len(), rows + 1);
}

#[test]
fn paying_an_invoice_costs_no_more_than_a_keysend() {
    let mut world = World::warmed_up();
    let (hash, payee) = (world.payments[0].hash, &world.peers[0]);
    let secret = payee.manager.create_inbound_payment_for_hash(hash, None, 31_536_000, None).unwrap();
    let details = v1::InvoiceDetails {
        node_id: payee.id.to_string(),
        payment_hash: hex::encode(hash.0),
        payment_secret: hex::encode(secret.0),
        final_cltv_delta: Some(80),
        ..Default::default()
    };
    let request = v1::PayInvoiceRequest {
        details: Some(details),
        amount_msat: Some(signed(world.payments[0].amount_msat)),
        idempotency_key: "lone".into(),
        wait: Some(duration(Duration::from_secs(300))),
        ..Default::default()
    };
    let sending = world.ours.node.payments.sending.clone();
    let call = world.begin_call(async move { sending.pay(Permit::for_test(), request, None).await.unwrap() });
    world.exchange_all();
    assert_eq!(world.ours.life().finish(call).unwrap().status(), v1::PaymentStatus::Succeeded);
    assert_eq!(world.take_costs(), Costs { commits: 3, with_manager: 3, sql_calls: 6, signer_calls: 4 });
}

#[test]
fn a_further_part_on_a_chosen_route_reads_only_its_key() {
    let mut world = World::warmed_up();
    let payee = world.id(ENDS[0]).to_string();
    let channel = world.pick_channel(OURS, ENDS[0], AMOUNT_MSAT, &Default::default()).unwrap();
    let hop = v1::ExactHop {
        node_id: payee,
        short_channel_id: scid::format(channel.short_channel_id.unwrap()),
        amount_msat: signed(AMOUNT_MSAT / 2),
        expiry_height: (world.ours.manager.current_best_block().height + 81).cast_signed(),
        ..Default::default()
    };
    let reads = ["first", "second"].map(|key| {
        let part = v1::SendToRouteRequest {
            payment_hash: hex::encode(world.payments[0].hash.0),
            route: Some(v1::ExactRoute { hops: vec![hop.clone()] }),
            payment_secret: hex::encode([1; 32]),
            total_msat: signed(AMOUNT_MSAT),
            wait: Some(duration(Duration::from_millis(1))),
            idempotency_key: key.into(),
            ..Default::default()
        };
        let (node, call) = (world.ours.node.clone(), Some(Call::SendToRoute(part)));
        let request = v1::SubmitRequest { call, arrived: Some(node.gateways.now()), ..Default::default() };
        let answer = world.witness(async move { node.submit(request).await }).unwrap();
        assert_eq!(answer.payment.unwrap().status(), v1::PaymentStatus::Pending);
        std::mem::take(&mut *world.store.invoices.reads.lock().unwrap())
    });
    assert_eq!((reads, world.htlcs()), ([2, 1], 2));
}

#[test]
fn a_lone_received_payment_makes_few_commits_and_calls() {
    let mut world = World::warmed_up();
    let hash = world.begin_deposit();
    world.exchange_all();
    assert_eq!(world.store.payments[&(hash.0, false)], PaymentStatus::Succeeded);
    world.pass_a_moment();
    assert_eq!(world.take_costs(), Costs { commits: 4, with_manager: 3, sql_calls: 5, signer_calls: 5 });
}

#[test]
fn with_a_slow_peer_each_row_gets_a_commit_of_its_own() {
    let mut world = World::warmed_up();
    let exchange_slowly = |world: &mut World| {
        for _ in 0..20 {
            world.deliver_one();
            world.commit_on_request();
            world.pass_a_moment();
        }
    };
    let call = world.begin_keysend();
    exchange_slowly(&mut world);
    world.ours.life().finish(call).unwrap();
    assert_eq!(world.take_costs(), Costs { commits: 5, with_manager: 5, sql_calls: 8, signer_calls: 4 });
    world.begin_deposit();
    exchange_slowly(&mut world);
    assert_eq!(world.take_costs(), Costs { commits: 5, with_manager: 4, sql_calls: 6, signer_calls: 5 });
}

#[test]
fn p2_a_success_is_answered_after_its_commit_even_if_the_payee_falls_silent() {
    let mut world = World::warmed_up();
    let call = world.begin_keysend();
    world.exchange_until(|world| world.ours.node.payments.sending.accepted.get(&world.payments[0].hash.0).is_none());
    assert_eq!((world.status(), call.is_finished()), (Some(PaymentStatus::Pending), false));
    world.pass_a_moment();
    assert_eq!(world.ours.life().finish(call).unwrap().status(), v1::PaymentStatus::Succeeded);
}

#[test]
fn a_lookup_waits_for_the_row_of_a_deposit_whose_payer_has_the_preimage() {
    let mut world = World::warmed_up();
    let hash = world.begin_deposit();
    world.exchange_until(|world| world.payments.last().unwrap().sent.is_some());
    let receiving = world.ours.node.payments.receiving.clone();
    let mut lookup = pin!(receiving.row_is_current(&hash.0));
    assert!(!step(lookup.as_mut()));
    world.exchange_all();
    assert!(step(lookup));
    assert_eq!(world.store.payments[&(hash.0, false)], PaymentStatus::Succeeded);
}

#[test]
fn p9_a_silent_payer_delays_lookups_only_briefly() {
    let mut world = World::warmed_up();
    let hash = world.begin_deposit();
    world.exchange_until(|world| world.payments.last().unwrap().sent.is_some());
    let receiving = world.ours.node.payments.receiving.clone();
    let mut lookup = pin!(receiving.row_is_current(&hash.0));
    assert!(!step(lookup.as_mut()));
    world.ours.life().pass(Duration::from_secs(4));
    world.commit_on_request();
    world.ours.life().finish(lookup);
    assert_eq!(world.store.payments[&(hash.0, false)], PaymentStatus::Pending);
    assert_eq!(receiving.claims.overdue_count(), 1);
}

impl World {
    /// A channel's first payment needs more calls, so each channel has carried one.
    fn warmed_up() -> Self {
        let mut world = Self::with_payee();
        for _ in 0..12 {
            world.pay_to(OURS, ENDS[0], AMOUNT_MSAT, 1, true);
            world.quiesce();
        }
        world.order_payment();
        world.take_costs();
        world
    }

    /// Returns the costs since the last call.
    fn take_costs(&mut self) -> Costs {
        assert!(self.violations.is_empty(), "{:#?}", self.violations);
        let mut calls = std::mem::take(&mut *self.signer.heard().calls.lock().unwrap());
        // One such call serves many payments.
        calls.remove("get_per_commitment_points");
        println!("{calls:?}");
        let batches = std::mem::take(&mut self.store.had_manager);
        let commits = batches.len() as u64;
        Costs {
            commits,
            with_manager: batches.into_iter().map(u64::from).sum(),
            sql_calls: commits + std::mem::take(&mut *self.store.invoices.reads.lock().unwrap()),
            signer_calls: calls.values().sum(),
        }
    }

    fn begin_keysend(&mut self) -> JoinHandle<v1::Payment> {
        let sending = self.ours.node.payments.sending.clone();
        let request = v1::SendKeysendRequest { wait: Some(duration(Duration::from_secs(300))), ..self.request("lone") };
        self.begin_call(async move { sending.keysend(Permit::for_test(), request, None).await.unwrap() })
    }

    /// Creates an invoice, and lets the first peer begin to pay it.
    fn begin_deposit(&mut self) -> PaymentHash {
        let receiving = self.ours.node.payments.receiving.clone();
        let request = v1::CreateInvoiceRequest { amount_msat: Some(signed(AMOUNT_MSAT)), ..Default::default() };
        let call = self.begin_call(async move { receiving.create_invoice(request).await.unwrap() });
        let invoice = self.ours.life().finish(call).unwrap();
        self.peer_pays(&invoice)
    }

    /// Lets the first peer begin to pay an invoice of ours. The world must have a payee.
    pub(super) fn peer_pays(&mut self, invoice: &v1::Invoice) -> PaymentHash {
        let invoice: Bolt11Invoice = invoice.invoice.parse().unwrap();
        let hash = PaymentHash(invoice.payment_hash().to_byte_array());
        self.payments.push(Payment {
            hash,
            preimage: self.ours.manager.get_payment_preimage(hash, *invoice.payment_secret()).unwrap(),
            sender: ENDS[0],
            receiver: OURS,
            amount_msat: AMOUNT_MSAT,
            ..self.payments[0]
        });
        let route = self.route(ENDS[0], OURS, AMOUNT_MSAT, 1).unwrap();
        let onion = RecipientOnionFields::secret_only(*invoice.payment_secret());
        self.peers[0].manager.send_payment_with_route(route, hash, onion, PaymentId(hash.0)).unwrap();
        self.settle_peer(0);
        hash
    }

    /// Runs a call on another thread, and makes the first commit that it asks for.
    fn begin_call<T: Send + 'static>(&mut self, call: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
        let call = self.around.bitcoind.runtime.spawn(call);
        self.ours.life().finish(self.ours.queue.woken());
        self.commit_and_acknowledge();
        call
    }

    fn exchange_all(&mut self) {
        self.exchange_until(|world| world.links.iter().all(|link| link.to_end.is_empty() && link.to_ours.is_empty()));
    }

    fn exchange_until(&mut self, is_done: impl Fn(&Self) -> bool) {
        for _ in 0..100 {
            self.commit_on_request();
            if is_done(self) {
                return;
            }
            self.deliver_one();
        }
        panic!("the payment is stuck");
    }

    fn pass_a_moment(&mut self) {
        self.ours.life().pass(MOMENT);
        self.commit_on_request();
    }

    /// Does all that our node can do without another message.
    fn commit_on_request(&mut self) {
        // LDK needs several passes from an acknowledgement to the event that follows from it.
        let mut idle_passes = 0;
        while idle_passes < 3 {
            self.our_events();
            self.fetch_our_messages();
            idle_passes += 1;
            if step(pin!(self.ours.queue.woken())) {
                self.commit_and_acknowledge();
                idle_passes = 0;
            }
        }
    }
}
