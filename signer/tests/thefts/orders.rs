//! The thief uses orders of operators for something else, or more than once.

use std::time::Duration;

use bitcoin::hashes::{Hash, sha256};
use holdfast_orders::terms;
use holdfast_proto::{
    Message,
    error::Error,
    orders,
    signer::v1::{self, approve_request::What, give_up::Payee, order::What as Ordered},
    tls::Credentials,
};
use holdfast_signer::rules::notes::Tally;
use holdfast_signer::rules::{channel::Bytes, orders::Purpose};

use super::{
    bound::{BTC, bounded, replica, sign_funding, unfunded},
    quorum::{Treasury, payout},
    script::{PENDING, Thief, hash_of, stopped_by},
    world::{PayeesInvoice, World},
};

fn with_channel() -> (Thief, usize) {
    let mut thief = Thief::new(1_000);
    let of = thief.channel(500_000, 0);
    (thief, of)
}

fn payment(payment: u8, sat: u64) -> v1::Payment {
    v1::Payment { payment_hash: hash_of(payment), amount_msat: sat * 1000 }
}

fn push(sat: u64) -> Ordered {
    Ordered::Push(v1::Push { amount_msat: sat * 1000 })
}

impl Thief {
    fn node_id(&self) -> Vec<u8> {
        self.ask(async |mut signer| signer.get_node_info(v1::GetNodeInfoRequest {}).await).unwrap().node_id
    }

    fn signed_by(&self, by: &Credentials, what: Ordered) -> v1::SignedOrder {
        orders::sign(by, &self.node_id(), Duration::from_secs(600), what).unwrap()
    }

    /// An operator orders something, and the replica shows the order to the signer.
    fn order(&self, what: Ordered) -> v1::SignedOrder {
        let order = self.signed_by(&self.operator, what);
        self.approve(Some(&order), None).unwrap();
        order
    }

    fn approve(&self, order: Option<&v1::SignedOrder>, what: Option<What>) -> Result<(), Error> {
        let request = v1::ApproveRequest { term: 1, order: order.cloned(), what, ..Default::default() };
        self.ask(async |mut signer| signer.approve(request).await).map(drop)
    }

    fn payment_is_over(&self, payment: u8) {
        let request =
            v1::ReleaseRequest { term: 1, payment_hash: hash_of(payment), no_parts_left: true, ..Default::default() };
        self.ask(async |mut signer| signer.release(request).await).unwrap();
    }
}

#[test]
fn an_order_that_was_given_up_covers_only_its_htlcs_in_flight() {
    let (mut thief, of) = with_channel();
    let give_up = |payee| Some(What::GiveUp(v1::GiveUp { payee: Some(payee) }));
    let orders = [1, 2].map(|hash| thief.order(Ordered::Payment(payment(hash, 50_000))));
    thief.sign(of, |terms| terms.outgoing(2, 20_000)).unwrap();
    for (hash, order) in (1..).zip(&orders) {
        thief.approve(None, give_up(Payee::PaymentHash(hash_of(hash)))).unwrap();
        stopped_by("payment-covered", thief.approve(Some(order), Some(What::Payment(payment(hash, 30_000)))));
    }
    thief.approve(None, Some(What::Payment(payment(2, 20_000)))).unwrap();
    thief.order(Ordered::Payment(payment(1, 50_000)));
    thief.approve(None, Some(What::Payment(payment(1, 50_000)))).unwrap();

    let payee = bitcoin::secp256k1::PublicKey::from_slice(&thief.node_id()).unwrap();
    let offer = lightning::offers::offer::OfferBuilder::new(payee).build().unwrap();
    let pay = |amount_msat| v1::OfferPayment { offer: offer.as_ref().to_vec(), amount_msat, max_fee_msat: None };
    let order = thief.order(Ordered::Offer(pay(50_000_000)));
    thief.approve(None, Some(What::Offer(pay(50_000_000)))).unwrap();
    thief.approve(None, give_up(Payee::Offer(offer.as_ref().to_vec()))).unwrap();
    stopped_by("payment-covered", thief.approve(Some(&order), Some(What::Offer(pay(50_000_000)))));
}

#[test]
fn he_pays_another_hash_or_more_than_an_operator_has_ordered() {
    let (mut thief, of) = with_channel();
    stopped_by("payment-covered", thief.sign(of, |terms| terms.outgoing(1, 50_000)));
    thief.order(Ordered::Payment(payment(1, 50_000)));
    stopped_by("payment-covered", thief.sign(of, |terms| terms.outgoing(2, 50_000)));
    stopped_by("payment-covered", thief.sign(of, |terms| terms.outgoing(1, 60_000)));
    thief.sign(of, |terms| terms.outgoing(1, 50_000)).unwrap();
}

#[test]
fn he_carries_out_an_order_through_two_channels() {
    let (mut thief, of) = with_channel();
    let other = thief.channel(500_000, 0);
    thief.order(Ordered::Payment(payment(1, 50_000)));
    thief.agree(of, |terms| terms.outgoing(1, 30_000)).unwrap();
    stopped_by("payment-covered", thief.sign(other, |terms| terms.outgoing(1, 30_000)));
    // The second part of the payment.
    thief.sign(other, |terms| terms.outgoing(1, 20_000)).unwrap();
}

#[test]
fn he_carries_out_an_order_again() {
    let (mut thief, of) = with_channel();
    let order = thief.order(Ordered::Payment(payment(1, 50_000)));
    // The payment may fail at first.
    thief.agree(of, |terms| terms.outgoing(1, 50_000)).unwrap();
    thief.agree(of, |terms| terms.fails(1)).unwrap();
    thief.agree(of, |terms| terms.outgoing(1, 50_000)).unwrap();
    thief.agree(of, |terms| terms.claimed(1)).unwrap();
    thief.payment_is_over(1);
    thief.approve(Some(&order), None).unwrap();
    stopped_by("payment-covered", thief.sign(of, |terms| terms.outgoing(1, 50_000)));
}

/// The incoming payment covers the outgoing one at first, so that the order seems not to be needed.
#[test]
fn he_saves_an_order_with_a_payment_that_fails_later() {
    let (mut thief, of) = with_channel();
    let payer = thief.channel(0, 500_000);
    thief.order(Ordered::Payment(payment(1, 50_000)));
    thief.agree(payer, |terms| terms.incoming(1, 50_000)).unwrap();
    thief.agree(of, |terms| terms.outgoing(1, 50_000)).unwrap();
    thief.agree(of, |terms| terms.claimed(1)).unwrap();
    thief.agree(payer, |terms| terms.fails(1)).unwrap();
    stopped_by("payment-covered", thief.sign(of, |terms| terms.outgoing(1, 50_000)));
}

#[test]
fn he_collects_the_orders_of_a_repeated_request() {
    let thief = Thief::new(0);
    let order = |key: &str, lifetime_s| {
        let terms = v1::Order { id: orders::id_of_key(key), what: Some(push(50_000)), ..Default::default() };
        let order = orders::sign_terms(&thief.operator, &thief.node_id(), Duration::from_secs(lifetime_s), terms);
        thief.approve(Some(&order.unwrap()), None).unwrap();
    };
    let is_covered = |sat: u64| thief.approve(None, Some(What::Push(v1::Push { amount_msat: sat * 1000 }))).is_ok();
    order("first", 600);
    order("first", 700);
    assert!(is_covered(50_000) && !is_covered(100_000));
    order("second", 600);
    assert!(is_covered(100_000));
}

#[test]
fn he_spends_a_payout_and_has_it_repeated_with_another_fee_or_days_later() {
    let mut it = Treasury::new(0);
    let repeat = |it: &Treasury, key: &str, onchain_fee_sat| {
        it.show(&it.order("gateway", terms::once(key, v1::Order { onchain_fee_sat, ..payout(5000) }))).unwrap();
    };
    // The wallet is empty for days, so the first order expires unused.
    repeat(&it, "first", 0);
    it.world.move_clock(72);
    repeat(&it, "first", 0);
    repeat(&it, "first", 100);
    it.withdraw(3000).unwrap();
    for days in [0, 3, 89] {
        it.world.move_clock(24 * days);
        it.world.restart();
        repeat(&it, "first", 300);
        stopped_by("onchain-outputs", it.withdraw(1000));
    }
    repeat(&it, "second", 0);
    it.withdraw(5000).unwrap();
}

#[test]
fn he_opens_a_channel_and_has_it_repeated_with_another_fee_or_days_later() {
    const SAT: u64 = BTC / 10;
    let repeat = |world: &World, key: &str, sat_per_vb: f64| {
        let order = terms::once(key, terms::open(BTC, SAT * 1000, Some(sat_per_vb)));
        world.show_order(world.signed_terms(order)).unwrap();
    };
    let give = |world: &mut World| {
        let of = world.register(world.next_channel(true, true, BTC, 0)).unwrap();
        world.agree(of, |terms| terms.gives(SAT))
    };
    let mut world = bounded();
    let [ordered, again] = [BTC; 2].map(|sat| unfunded(&mut world, sat));
    // The peer is away for days, so the first order expires unused.
    repeat(&world, "first", 2.0);
    world.move_clock(72);
    repeat(&world, "first", 2.0);
    repeat(&world, "first", 3.0);
    give(&mut world).unwrap();
    sign_funding(&world, ordered).unwrap();
    for days in [0, 3, 89] {
        world.move_clock(24 * days);
        repeat(&world, "first", 4.0);
        stopped_by("balance", give(&mut world));
        stopped_by("loss-bound", sign_funding(&world, again));
    }
    repeat(&world, "second", 2.0);
    give(&mut world).unwrap();
    sign_funding(&world, again).unwrap();
}

/// A copy without an expiry is the same order to the approvers' votes, but looks as if it had no idempotency key.
#[test]
fn he_collects_an_approval_with_a_copy_that_hides_its_key() {
    let mut it = Treasury::new(0);
    let mut paid_sat = 0;
    for _ in 0..3 {
        let order = it.order("alice", terms::once("key", payout(BTC)));
        stopped_by(PENDING, it.show(&order));
        it.approve(&["mallory"]);
        let copy = it.world.signed_bytes(orders::identity(&order));
        it.show(&copy).or_else(|_| it.show(&order)).unwrap();
        paid_sat += it.withdraw(BTC).map_or(0, |()| BTC);
        it.world.move_clock(72);
    }
    assert_eq!(paid_sat, BTC);
}

/// He knows the preimage after the first payment. A write to the same record makes a signer drop expired notes.
#[test]
fn he_has_a_signer_forget_a_paid_invoice_that_a_late_one_still_accepts() {
    const SAT: u64 = BTC / 10;
    let mut world = bounded();
    let of = world.channel(10 * BTC, BTC);
    let probe = probe_beside(Tally::drawn(&Bytes(hash_of(1).try_into().unwrap())).key());
    world.order_offer(BTC).unwrap();
    let mut paid_sat = 0;
    while world.approve(1, SAT, Some(PayeesInvoice { payment: 1, sat: SAT, has_expired: false })).is_ok() {
        world.agree(of, |terms| terms.outgoing(1, SAT)).unwrap();
        world.agree(of, |terms| terms.claimed(1)).unwrap();
        paid_sat += SAT;
        world.move_clock(3);
        world.signer().approve(&replica(), probe.clone()).unwrap();
        world.move_clock(-3);
    }
    assert_eq!(paid_sat, SAT);
}

/// He pays the small invoice himself, and would take the whole order with its preimage.
#[test]
fn he_has_a_signer_forget_the_fee_limit_of_an_order_that_a_late_one_still_accepts() {
    let mut world = bounded();
    world.order_offer(BTC).unwrap();
    world.move_clock(26);
    let payee = bitcoin::secp256k1::Keypair::from_seckey_slice(super::channel::secp(), &[3; 32]).unwrap();
    let offer = lightning::offers::offer::OfferBuilder::new(payee.public_key()).build().unwrap();
    let fee_limit = Purpose::fee_limit(&Purpose::offer(&offer.id().0));
    world.signer().approve(&replica(), probe_beside(fee_limit)).unwrap();
    world.move_clock(-2);
    let invoice = |payment, sat| Some(PayeesInvoice { payment, sat, has_expired: false });
    stopped_by("payment-covered", world.approve(1, BTC, invoice(1, 1)));
    world.order_offer(BTC).unwrap();
    stopped_by("payment-covered", world.approve(1, BTC, invoice(1, 1)));
    world.approve(2, BTC, invoice(2, BTC)).unwrap();
}

/// A request that writes to the record of this note.
pub fn probe_beside(note: Purpose) -> v1::ApproveRequest {
    let bucket = note.bucket();
    let bucket_of = |secret: &[u8]| Purpose::payment(&Bytes(sha256::Hash::hash(secret).to_byte_array())).bucket();
    let secret = (0..u64::MAX).map(|salt| salt.to_be_bytes().repeat(8)).find(|secret| bucket_of(secret) == bucket);
    v1::ApproveRequest { term: 1, what: secret.map(What::Probe), ..Default::default() }
}

#[test]
fn he_changes_an_order() {
    let (thief, _) = with_channel();
    let good = thief.signed_by(&thief.operator, Ordered::Payment(payment(1, 50_000)));
    let mut order = v1::Order::decode(good.order.as_slice()).unwrap();
    order.what = Some(Ordered::Payment(payment(1, 500_000)));
    let changed = v1::SignedOrder { order: order.encode_to_vec(), ..good.clone() };
    stopped_by("order", thief.approve(Some(&changed), None));
    thief.approve(Some(&good), None).unwrap();
}

#[test]
fn he_signs_an_order_himself() {
    let (thief, _) = with_channel();
    let own = thief.signed_by(&thief.replica, Ordered::Payment(payment(1, 50_000)));
    stopped_by("order", thief.approve(Some(&own), None));
}

#[test]
fn he_uses_an_order_for_another_node_or_an_old_one() {
    let (thief, _) = with_channel();
    let what = || Ordered::Payment(payment(1, 50_000));
    let foreign = orders::sign(&thief.operator, &[3; 33], Duration::from_secs(600), what()).unwrap();
    stopped_by("order", thief.approve(Some(&foreign), None));
    let old = orders::sign(&thief.operator, &thief.node_id(), Duration::ZERO, what()).unwrap();
    stopped_by("order", thief.approve(Some(&old), None));
    thief.order(what());
}

#[test]
fn he_gives_a_peer_two_channels_for_one_order() {
    let (mut thief, _) = with_channel();
    let [one, other] = [(); 2].map(|()| thief.register(true, 1_000_000, 0));
    thief.order(push(100_000));
    thief.begin(one, |terms| terms.gives(100_000)).unwrap();
    stopped_by("balance", thief.begin(other, |terms| terms.gives(100_000)));
}

/// Each of the two first commitments rounds our balance down.
#[test]
fn orders_for_fractions_of_a_satoshi_cover_channels_that_open_together() {
    let mut node = Thief::new(0);
    let channels = [(); 3].map(|()| node.register(true, 1_000_000, 0));
    (0..2).for_each(|_| drop(node.order(Ordered::Push(v1::Push { amount_msat: 100_000_001 }))));
    for of in &channels[..2] {
        node.begin(*of, |terms| terms.gives(100_001)).unwrap();
    }
    stopped_by("balance", node.begin(channels[2], |terms| terms.gives(2)));
}

/// The allowance must not get back what it has reserved while the payee can still claim it.
#[test]
fn he_says_that_a_payment_is_over_while_it_is_pending() {
    let (mut thief, of) = with_channel();
    thief.allow(60_000);
    thief.approve(None, Some(What::Payment(payment(1, 50_000)))).unwrap();
    thief.agree(of, |terms| terms.outgoing(1, 50_000)).unwrap();
    thief.payment_is_over(1);
    stopped_by("payment-covered", thief.approve(None, Some(What::Payment(payment(2, 50_000)))));
    thief.agree(of, |terms| terms.fails(1)).unwrap();
    thief.payment_is_over(1);
    thief.approve(None, Some(What::Payment(payment(2, 50_000)))).unwrap();
}

/// Probes are free, because nobody can claim them.
#[test]
fn he_lets_a_peer_keep_a_probe() {
    let (mut thief, of) = with_channel();
    thief.approve(None, Some(What::Probe(vec![7; 64]))).unwrap();
    let hash = sha256::Hash::hash(&[7; 64]).to_byte_array().to_vec();
    let probe = |commitment: &mut v1::Commitment| commitment.htlcs[0].payment_hash = hash.clone();
    thief.sign_altered(of, |terms| terms.outgoing(1, 50_000), probe).unwrap();
    thief.peer_revokes(of);
    stopped_by("balance", thief.sign(of, |terms| terms.taken(1)));
    thief.sign(of, |terms| terms.fails(1)).unwrap();
}
