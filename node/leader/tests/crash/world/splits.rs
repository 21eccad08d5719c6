//! Any leader replaces the failed parts of a split payment while the payee holds the others.

use std::time::Duration;

use bitcoin::secp256k1::{PublicKey, Secp256k1};
use holdfast_gossip::scid;
use holdfast_model::{
    Direction, Effect, PaymentChange, PaymentKind,
    PaymentStatus::{Failed, Pending, Succeeded},
};
use holdfast_payments::sending::parts::bolt12_id;
use holdfast_proto::{
    node::{duration, signed, v1},
    signer::v1::{Payment as Ordered, order::What},
};
use holdfast_requests::spend::Permit;
use lightning::{
    blinded_path::payment::{
        BlindedPaymentPath, Bolt12RefundContext, PaymentConstraints, PaymentContext, UnauthenticatedReceiveTlvs,
    },
    ln::channelmanager::PaymentId,
    offers::nonce::Nonce,
    routing::router::{PaymentParameters, RouteParameters},
    sign::NodeSigner,
    types::{
        features::Bolt12InvoiceFeatures,
        payment::{PaymentHash, PaymentPreimage, PaymentSecret},
    },
};

use super::{World, retries::hash};

#[test]
fn p2_each_new_leader_replaces_a_part_and_the_payee_gets_the_amount_once() {
    let (mut world, amount_msat, secret) = World::with_split();
    world.pay_details(world.peers[0].id, amount_msat, secret, vec![], 0);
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
    world.pay_details(world.peers[0].id, amount_msat, secret, vec![], 0);
    world.lose_a_part_in_a_takeover();
    world.quiesce();
    world.crash();
    world.quiesce();
    assert_eq!((world.drive(), world.htlcs(), world.store.payments.len()), (Some(Failed), 0, 1));
    world.finish();
    assert!(!world.failed_ids.is_empty() && world.violations.is_empty(), "{:?}", world.violations);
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
    let (id, accepted) = (bolt12_id([5; 32]), world.ours.node.payments.sending.accepted.clone());
    world.ours.queue.with_state(|locked| {
        accepted.invoiced(locked, id, hash().0, &RouteParameters::from_payment_params_and_value(params, amount_msat));
        let mut entry = accepted.get(&id).unwrap();
        entry.record.budget.timeout = Duration::from_secs(600);
        accepted.put(locked, id, entry);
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
    world.pay_details(PublicKey::from_slice(&[2; 33]).unwrap(), amount_msat, secret, hints.into(), 0);
    world.drive();
    let htlcs: Vec<_> = world.ours.channels().into_iter().flat_map(|it| it.pending_outbound_htlcs).collect();
    assert!(htlcs.len() > 1 && htlcs.iter().all(|htlc| htlc.payment_hash != hash()), "{htlcs:?}");
    world.crash();
    world.quiesce();
    assert_eq!(world.store.parts.values().filter(|part| part.payment_id == hash().0).count(), htlcs.len());
    assert_eq!((world.status(), world.store.payments.len()), (Some(Pending), 1));
}

#[test]
fn a_replacement_gets_only_the_fee_that_the_other_parts_have_left() {
    let (mut world, amount_msat, secret) = World::with_split();
    // The signer must not be the one who keeps the limit.
    world.ours.keys.order(What::Payment(Ordered { payment_hash: hash().0.to_vec(), amount_msat: 2 * amount_msat }));
    let hints = [100_000, 400_000, 800_001].map(|fee_msat| world.held_hint(fee_msat));
    world.ours.node.payments.sending.accepted.router.pathfinder().skip_probes(PaymentId(hash().0));
    world.pay_details(PublicKey::from_slice(&[2; 33]).unwrap(), amount_msat, secret, hints.into(), 900_000);
    world.quiesce();
    let fee_msat = |world: &World| world.offered_msat().checked_sub(amount_msat);
    assert_eq!((world.htlcs(), fee_msat(&world)), (2, Some(200_000)));
    // Each failure bars a hint. Beside the larger part, the third is one millisatoshi too dear.
    for expected in [Some(500_000), None] {
        world.intercepted.sort_by_key(|(_, msat)| *msat);
        world.peers[0].manager.fail_intercepted_htlc(world.intercepted.remove(0).0).unwrap();
        world.settle_peer(0);
        world.quiesce();
        if expected.is_none() {
            // The next leader knows the fees only from the record.
            world.crash();
            world.quiesce();
        }
        world.drive();
        world.quiesce();
        assert_eq!((world.status(), fee_msat(&world)), (Some(Pending), expected));
    }
}

#[test]
fn p7_probes_do_not_use_up_the_attempt_after_an_outage() {
    let (mut world, amount_msat, secret) = World::with_split();
    let hints = [0, 0].map(|fee_msat| world.held_hint(fee_msat));
    world.disconnect(1);
    world.pay_details(world.peers[1].id, amount_msat, secret, hints.into(), 0);
    // A new leader waits a moment for the absent peer.
    while world.htlcs() == 0 {
        assert_eq!(world.drive(), Some(Pending));
    }
    assert!(world.htlcs() > 1 && world.offered_msat() == 0, "only probes have left");
    let accepted = world.ours.node.payments.sending.accepted.clone();
    world.ours.queue.with_state(move |locked| {
        let mut entry = accepted.get(&hash().0).unwrap();
        entry.record.since -= entry.record.budget.timeout;
        accepted.put(locked, hash().0, entry);
    });
    world.ours.queue.wake();
    world.commit_all();
    world.crash();
    world.quiesce();
    assert_eq!((world.drive(), world.offered_msat()), (Some(Pending), amount_msat));
}

#[test]
fn p9_a_held_payment_holds_no_more_of_the_cap_than_its_route_needs() {
    for (fee_msat, used_sat) in [(1_000, 1_060), (100_000, 1_100)] {
        let mut world = World::with_cap();
        world.hold_with_large_fee_limit(fee_msat);
        assert_eq!(world.signer.used_cap_sat(), used_sat);
    }
}

#[test]
fn p9_a_failed_payment_frees_the_cap_for_the_very_next_one() {
    let mut world = World::with_cap();
    let preimage = PaymentPreimage([77; 32]);
    let failing = PaymentHash::from(preimage).0;
    world.ours.keys.order(What::Payment(Ordered { payment_hash: failing.to_vec(), amount_msat: 600_000_000 }));
    let request = v1::SendKeysendRequest {
        node_id: PublicKey::from_slice(&[2; 33]).unwrap().to_string(),
        amount_msat: 500_000_000,
        preimage: preimage.to_string(),
        retry_for: Some(duration(Duration::from_millis(1))),
        ..world.request("")
    };
    let payments = world.ours.node.payments.clone();
    world.call(async move { payments.sending.keysend(Permit::for_test(), request, None).await }).unwrap();
    world.drive();
    assert_eq!(world.store.invoices.sent(failing).map(|row| row.status), Some(Failed));
    world.hold_with_large_fee_limit(0);
    assert_eq!(world.signer.used_cap_sat(), 1_060);
}

impl World {
    fn with_cap() -> Self {
        let mut world = Self::with_payee();
        world.signer.cap_sat = Some(1_000_000);
        for _ in 0..2 {
            world.crash();
            world.quiesce();
        }
        world.ours.keys.order(What::Payment(Ordered { payment_hash: hash().0.to_vec(), amount_msat: 901_000_000 }));
        world
    }

    /// Pays 1,000 sat with a fee limit of 900,000 sat, over a route with this fee.
    fn hold_with_large_fee_limit(&mut self, fee_msat: u64) {
        let hints = vec![self.held_hint(signed(fee_msat))];
        let payee = PublicKey::from_slice(&[2; 33]).unwrap();
        self.pay_details(payee, 1_000_000, PaymentSecret([1; 32]), hints, 900_000_000);
        self.drive();
        self.quiesce();
        assert_eq!(self.offered_msat(), 1_000_000 + fee_msat);
    }

    /// The first peer holds the HTLCs that follow this hint.
    fn held_hint(&self, base_fee_msat: i64) -> v1::RouteHint {
        let peer = &self.peers[0];
        let mut config = peer.manager.get_current_config();
        config.accept_intercept_htlcs = true;
        peer.manager.set_current_config(config);
        let (node_id, short_channel_id) = (peer.id.to_string(), scid::format(peer.manager.get_intercept_scid()));
        v1::RouteHint {
            hops: vec![v1::HintHop { node_id, short_channel_id, base_fee_msat, fee_ppm: 0, cltv_delta: 80 }],
        }
    }

    fn offered_msat(&self) -> u64 {
        let htlcs = self.ours.channels().into_iter().flat_map(|channel| channel.pending_outbound_htlcs);
        htlcs.filter(|htlc| htlc.payment_hash == hash()).map(|htlc| htlc.amount_msat).sum()
    }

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

    fn pay_details(
        &mut self,
        payee: PublicKey,
        msat: u64,
        secret: PaymentSecret,
        route_hints: Vec<v1::RouteHint>,
        max_fee_msat: u64,
    ) {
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
            max_fee_msat: Some(signed(max_fee_msat)),
            wait: Some(duration(Duration::from_millis(1))),
            retry_for: Some(duration(Duration::from_secs(600))),
            ..Default::default()
        };
        let payments = self.ours.node.payments.clone();
        self.call(async move { payments.sending.pay(Permit::for_test(), request, None).await }).unwrap();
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
