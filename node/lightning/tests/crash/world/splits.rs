//! Any leader replaces the failed parts of a split payment while the payee holds the others.

use std::time::Duration;

use bitcoin::secp256k1::{PublicKey, Secp256k1};
use holdfast_lightning::payments::sending::parts::bolt12_id;
use holdfast_model::{
    Direction, Effect, PaymentChange, PaymentKind,
    PaymentStatus::{Failed, Pending, Succeeded},
};
use holdfast_proto::{
    node::{duration, signed, v1},
    signer::v1::{Payment as Ordered, order::What},
};
use lightning::{
    blinded_path::payment::{
        BlindedPaymentPath, Bolt12RefundContext, PaymentConstraints, PaymentContext, UnauthenticatedReceiveTlvs,
    },
    offers::nonce::Nonce,
    routing::router::{PaymentParameters, RouteParameters},
    sign::NodeSigner,
    types::{features::Bolt12InvoiceFeatures, payment::PaymentSecret},
};

use super::{World, retries::hash};

#[test]
fn p2_each_new_leader_replaces_a_part_and_the_payee_gets_the_amount_once() {
    let (mut world, amount_msat, secret) = World::with_split();
    world.pay_details(world.peers[0].id, amount_msat, secret, vec![]);
    for _ in 0..2 {
        world.lose_a_part_in_a_takeover();
    }
    world.crash();
    world.quiesce();
    assert_eq!((world.drive(), world.htlcs()), (Some(Succeeded), 0));
    assert_eq!(world.store.parts.values().filter(|part| part.failure.is_some()).count(), 2);
    assert_eq!(world.store.payments.len(), 1);
    world.finish();
    assert!(world.violations.is_empty(), "{:?}", world.violations);
}

#[test]
fn p2_a_rejection_ends_a_payment_whose_parts_two_leaders_have_sent() {
    let (mut world, amount_msat, secret) = World::with_split();
    world.payments[0].claim = false;
    world.pay_details(world.peers[0].id, amount_msat, secret, vec![]);
    world.lose_a_part_in_a_takeover();
    world.quiesce();
    world.crash();
    world.quiesce();
    assert_eq!((world.drive(), world.htlcs(), world.store.payments.len()), (Some(Failed), 0, 1));
}

#[test]
fn p2_the_invoice_of_a_refund_gets_a_second_attempt_from_the_next_leader() {
    let (mut world, amount_msat, payment_secret) = World::with_split();
    let (payee, keys) = (world.peers[0].id, world.peers[0].keys.clone());
    let tlvs = UnauthenticatedReceiveTlvs {
        payment_secret,
        payment_constraints: PaymentConstraints { max_cltv_expiry: 10_000, htlc_minimum_msat: 1 },
        payment_context: PaymentContext::Bolt12Refund(Bolt12RefundContext {}),
    };
    let tlvs = tlvs.authenticate(Nonce::from_entropy_source(&*keys), &keys.get_expanded_key());
    let path = BlindedPaymentPath::one_hop(payee, tlvs, 80, &*keys, &Secp256k1::new()).unwrap();
    let mut features = Bolt12InvoiceFeatures::empty();
    features.set_basic_mpp_optional();
    let params = PaymentParameters::blinded(vec![path]).with_bolt12_features(features).unwrap();
    let (id, accepted) = (bolt12_id([5; 32]), world.ours.node.payments.accepted.clone());
    world.ours.queue.with_state(|| {
        accepted.invoiced(id, hash().0, &RouteParameters::from_payment_params_and_value(params, amount_msat));
        let mut entry = accepted.get(&id).unwrap();
        entry.record.budget.timeout = Duration::from_secs(600);
        accepted.put(id, entry);
        let row = PaymentChange::new(id, Direction::Outbound, PaymentKind::Refund, Pending);
        world.ours.queue.effect(Effect::Payment(row));
    });
    drop(accepted);
    world.drive();
    world.lose_a_part_in_a_takeover();
    world.quiesce();
    assert_eq!(world.store.payments.iter().collect::<Vec<_>>(), [(&(id, true), &Succeeded)]);
    let paid = world.store.parts.values().filter(|part| part.payment_id == id && part.failure.is_none());
    assert_eq!(paid.map(|part| part.amount_msat).sum::<u64>(), amount_msat);
}

#[test]
fn probes_go_ahead_of_the_parts_and_explain_a_failure() {
    let (mut world, amount_msat, secret) = World::with_split();
    let hints = ["9x9x1", "9x9x2"].map(|channel| {
        let (node_id, short_channel_id) = (world.peers[0].id.to_string(), channel.to_owned());
        v1::RouteHint { hops: vec![v1::HintHop { node_id, short_channel_id, cltv_delta: 80, ..Default::default() }] }
    });
    world.pay_details(PublicKey::from_slice(&[2; 33]).unwrap(), amount_msat, secret, hints.into());
    world.drive();
    let htlcs: Vec<_> = world.ours.channels().into_iter().flat_map(|it| it.pending_outbound_htlcs).collect();
    assert!(htlcs.len() > 1 && htlcs.iter().all(|htlc| htlc.payment_hash != hash()), "{htlcs:?}");
    world.crash();
    world.quiesce();
    assert_eq!(world.store.parts.values().filter(|part| part.payment_id == hash().0).count(), htlcs.len());
    assert_eq!((world.status(), world.store.payments.len()), (Some(Pending), 1));
}

impl World {
    /// The amount needs both channels with the payee. The signer allows no more than that.
    fn with_split() -> (Self, u64, PaymentSecret) {
        let mut world = Self::with_payee();
        let channels = world.ours.manager.list_channels_with_counterparty(&world.peers[0].id);
        let amount_msat = channels.iter().map(|it| it.next_outbound_htlc_limit_msat).max().unwrap() + 50_000_000;
        world.payments[0].amount_msat = amount_msat;
        world.ours.keys.order(What::Payment(Ordered { payment_hash: hash().0.to_vec(), amount_msat }));
        let secret =
            world.peers[0].manager.create_inbound_payment_for_hash(hash(), Some(amount_msat), 31_536_000, None);
        (world, amount_msat, secret.unwrap())
    }

    fn pay_details(&mut self, payee: PublicKey, msat: u64, secret: PaymentSecret, route_hints: Vec<v1::RouteHint>) {
        let details = v1::InvoiceDetails {
            node_id: payee.to_string(),
            payment_hash: hash().to_string(),
            payment_secret: hex::encode(secret.0),
            multi_part: true,
            route_hints,
            ..Default::default()
        };
        let request = v1::PayInvoiceRequest {
            details: Some(details),
            amount_msat: Some(signed(msat)),
            max_fee_msat: Some(0),
            wait: Some(duration(Duration::from_millis(1))),
            retry_for: Some(duration(Duration::from_secs(600))),
            ..Default::default()
        };
        let payments = self.ours.node.payments.clone();
        self.call(async move { payments.pay(request, None).await }).unwrap();
    }

    /// Ends when the replacement is committed, but not delivered.
    fn lose_a_part_in_a_takeover(&mut self) {
        assert_eq!(self.htlcs(), 2);
        self.crash();
        self.garbles = true;
        self.quiesce();
        assert_eq!(self.htlcs(), 1, "the payee holds the other part");
        self.drive();
        assert_eq!(self.htlcs(), 2);
    }
}
