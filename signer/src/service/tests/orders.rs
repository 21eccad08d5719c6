//! Tests which orders count, and what the daily allowance pays for.

use std::time::Duration;

use bitcoin::secp256k1::PublicKey;
use holdfast_proto::{
    orders, pki,
    signer::v1::{approve_request::What, give_up::Payee, order::What as Ordered},
    tls::Credentials,
};
use lightning::{offers::offer::OfferBuilder, util::ser::Writeable};
use tempfile::TempDir;

use super::{network::credentials, *};
use crate::{
    clock::now_ms,
    guard::Draft,
    rules::{
        channel::Bytes,
        orders::{Kind, Order, Purpose},
        spending::{Books, approval::DAY_MS},
    },
};

/// An operator, and the folder with the certificates of their authority.
pub(super) struct Operator {
    credentials: Credentials,
    _folder: TempDir,
}

impl Operator {
    /// Creates an authority, and lets `signer` trust it.
    pub(super) fn of(signer: &mut Side) -> Self {
        let folder = tempfile::tempdir().unwrap();
        pki::init(&folder.path().join("ca"), "test").unwrap();
        signer.core.credentials = Some(credentials(folder.path(), Role::Signer));
        Self { credentials: credentials(folder.path(), Role::Operator), _folder: folder }
    }

    pub(super) fn order(&self, node_id: &[u8], secs: u64, what: Ordered) -> v1::SignedOrder {
        orders::sign(&self.credentials, node_id, Duration::from_secs(secs), what).unwrap()
    }

    /// Returns the request to sign a message, with its order.
    pub(super) fn message(&self, signer: &Side, message: &[u8]) -> v1::SignMessageRequest {
        let message_hash = sha256::Hash::hash(message).to_byte_array().to_vec();
        let terms = v1::Order { message_hash, ..Default::default() };
        let order =
            orders::sign_terms(&self.credentials, &signer.core.status().node_id, Duration::from_secs(3600), terms);
        v1::SignMessageRequest { term: signer.term, message: message.to_vec(), order: Some(order.unwrap()) }
    }
}

impl Side {
    fn approve(&self, order: Option<&v1::SignedOrder>, what: Option<What>) -> Result<(), Error> {
        let request = v1::ApproveRequest { term: self.term, order: order.cloned(), what, ..Default::default() };
        self.core.approve(&self.caller, request).map(drop)
    }

    /// Records what was ordered or reserved some time ago, and still counts for `left_ms`.
    fn earlier(&self, purpose: Purpose, kind: Kind, sat: u64, left_ms: u64) {
        let record = |draft: &mut Draft<'_>| {
            draft.set_order(purpose, Some(Order { left_msat: sat * 1000, until_ms: draft.now_ms() + left_ms, kind }));
            Ok(())
        };
        self.core.guard.decide(record).unwrap();
    }

    fn spent_sat(&self) -> u64 {
        self.core.status().spent_today_sat
    }
}

pub(super) fn payment(hash: Vec<u8>, sat: u64) -> v1::Payment {
    v1::Payment { payment_hash: hash, amount_msat: sat * 1000 }
}

fn push(sat: u64) -> v1::Push {
    v1::Push { amount_msat: sat * 1000 }
}

#[test]
fn only_a_fresh_order_of_our_operator_for_our_node_counts() {
    let mut side = Side::new(1);
    let node_id = side.core.status().node_id;
    let order = |by: &Operator, node_id: &[u8], secs| by.order(node_id, secs, Ordered::Push(push(1)));
    let stranger = Operator::of(&mut side);
    let operator = Operator::of(&mut side);
    let good = order(&operator, &node_id, 600);
    assert_eq!(refused(Side::new(1).approve(Some(&good), None)), "order", "it knows no authority");

    for bad in [
        order(&stranger, &node_id, 600),
        order(&operator, &[3; 33], 600),
        order(&operator, &node_id, 0),
        order(&operator, &node_id, 25 * 3600),
    ] {
        assert_eq!(refused(side.approve(Some(&bad), None)), "order");
    }
    side.approve(Some(&good), None).unwrap();

    let security = Identity::new("test", Role::Operator, "security").unwrap();
    let revoke = v1::SetRevokedRequest { identity: operator.credentials.identity().to_string(), revoked: true };
    side.core.set_revoked(&security, revoke).unwrap();
    assert_eq!(refused(side.approve(Some(&order(&operator, &node_id, 600)), None)), "order");
}

#[test]
fn p4_a_revoked_operators_recorded_orders_and_passes_pay_only_for_htlcs_in_flight() {
    let mut pair = Pair::open(TYPES[1]);
    let stolen = Operator::of(&mut pair.opener);
    let (side, node_id) = (&pair.opener, pair.opener.core.status().node_id);
    let (folder, identity) = (stolen._folder.path(), stolen.credentials.identity().clone());
    let issued = pki::issue(&folder.join("ca"), Role::Operator, "honest", folder, Duration::from_secs(600)).unwrap();
    let honest = Credentials::load(&issued.certificate, &issued.key, &issued.ca).unwrap();
    let paying = |preimage, sat| payment(htlc(true, sat, preimage).payment_hash, sat);
    let ordered = [Ordered::Payment(paying(1, 400_000)), Ordered::Payment(paying(2, 50)), Ordered::Push(push(70))];
    let ordered = ordered.map(|what| stolen.order(&node_id, 600, what));
    let of_honest = orders::sign(&honest, &node_id, Duration::from_secs(600), Ordered::Push(push(30))).unwrap();
    ordered.iter().chain([&of_honest]).for_each(|order| side.approve(Some(order), None).unwrap());
    let id = hex::decode(Purpose::payment(&Bytes([3; 32])).to_string()).unwrap();
    side.core.allow(&identity, v1::AllowRequest { id, amount_sat: 5 }).unwrap();
    pair.round(1, 600_000, &[htlc(true, 300_000, 1)]);
    side.allow(0);

    let passed = || {
        let payments = [paying(1, 300_000), paying(1, 300_001), paying(2, 1), payment(vec![3; 32], 1)];
        let pushes = [30, 31].map(|sat| side.approve(None, Some(What::Push(push(sat)))).is_ok());
        (payments.map(|it| side.approve(None, Some(What::Payment(it))).is_ok()), pushes)
    };
    assert_eq!(passed(), ([true; 4], [true; 2]));
    let more_hashes = vec![paying(1, 1).payment_hash, paying(2, 1).payment_hash];
    let release = v1::ReleaseRequest { term: side.term, payment_hash: vec![3; 32], more_hashes, ..Default::default() };
    side.core.release(&side.caller, release).unwrap();
    // Accepting the certificate again revives nothing.
    for revoked in [true, true, false] {
        let request = v1::SetRevokedRequest { identity: identity.to_string(), revoked };
        side.core.set_revoked(&honest.identity().clone(), request).unwrap();
        assert!(ordered.iter().all(|order| side.approve(Some(order), None).is_err() == revoked));
        assert_eq!(passed(), ([true, false, false, false], [true, false]));
    }
}

/// Another operator orders a little for the same payee each day. The revocation may reach a signer whose clock is ahead.
#[test]
fn p4_no_order_outlasts_a_revocation_because_others_have_ordered_more() {
    const HOUR_MS: u64 = DAY_MS / 24;
    for (days, ahead_ms) in [(3, 0), (0, 23 * HOUR_MS)] {
        let mut side = Side::new(1);
        let (stolen, node_id) = (Operator::of(&mut side), side.core.status().node_id);
        let (folder, identity) = (stolen._folder.path(), stolen.credentials.identity().clone());
        let issued =
            pki::issue(&folder.join("ca"), Role::Operator, "honest", folder, Duration::from_secs(600)).unwrap();
        let honest = Credentials::load(&issued.certificate, &issued.key, &issued.ca).unwrap();
        let set_clock = |later_ms: u64| side.core.guard.set_clock(move || now_ms() + later_ms);
        side.allow(0);
        side.approve(Some(&stolen.order(&node_id, 600, Ordered::Push(push(70)))), None).unwrap();
        for day in 1..=days {
            set_clock(day * DAY_MS);
            let lifetime = Duration::from_millis(day * DAY_MS + HOUR_MS);
            side.approve(Some(&orders::sign(&honest, &node_id, lifetime, Ordered::Push(push(1))).unwrap()), None)
                .unwrap();
        }
        let (later_ms, may_push) = (days * DAY_MS + 2 * HOUR_MS, |sat| side.approve(None, Some(What::Push(push(sat)))));
        set_clock(later_ms);
        // Only the newest order has not expired.
        let honest_sat = days.min(1);
        may_push(if days == 0 { 70 } else { honest_sat }).unwrap();
        set_clock(later_ms + ahead_ms);
        let request = v1::SetRevokedRequest { identity: identity.to_string(), revoked: true };
        side.core.set_revoked(&honest.identity().clone(), request).unwrap();
        set_clock(later_ms);
        may_push(honest_sat).unwrap();
        assert_eq!(refused(may_push(honest_sat + 1)), "balance", "after {days} days");
    }
}

/// The input is a signed order as a replica presents it, or the content of one that the operator then really signs.
#[test]
fn fuzz_orders() {
    use prost::Message;
    holdfast_fuzz::fuzz(|| {
        let mut side = Side::new(1);
        let (operator, node_id) = (Operator::of(&mut side), side.core.status().node_id);
        let script_pubkey = side.core.keys.destination_script().into_bytes();
        let payout = Ordered::Payout(v1::Payout { script_pubkey, amount_sat: 7_000 });
        let signed = [Ordered::Push(push(1)), Ordered::Payment(payment(vec![3; 32], 5)), payout]
            .map(|what| operator.order(&node_id, 3600, what));
        let samples = signed.iter().flat_map(|order| [order.encode_to_vec(), order.order.clone()]).collect();
        let target = move |input: &[u8]| {
            if let Ok(order) = v1::SignedOrder::decode(input) {
                let is_signed = signed.iter().any(|signed| signed.order == order.order);
                assert!(side.approve(Some(&order), None).is_err() || is_signed, "a forged order counts");
            }
            if let Ok(v1::Order { what: Some(what), .. }) = v1::Order::decode(input) {
                let _ = side.approve(Some(&operator.order(&node_id, 1, what)), None);
            }
        };
        (samples, target)
    });
}

#[test]
fn with_a_list_of_approvers_only_their_orders_count() {
    let mut side = Side::new(1);
    side.allow(0);
    let operator = Operator::of(&mut side);
    let order = operator.order(&side.core.status().node_id, 600, Ordered::Push(push(1)));
    side.core = side.core.with_approvers(Some(vec!["treasurer".into()]));
    assert_eq!(refused(side.approve(Some(&order), None)), "order");
    assert_eq!(refused(side.approve(None, Some(What::Push(push(1))))), "balance");
    side.core = side.core.with_approvers(Some(vec![operator.credentials.identity().name.clone()]));
    side.approve(Some(&order), Some(What::Push(push(1)))).unwrap();
}

#[test]
fn p4_a_stolen_approver_orders_no_more_than_its_daily_limit() {
    let mut side = Side::new(1);
    side.allow(0);
    let (operator, node_id) = (Operator::of(&mut side), side.core.status().node_id);
    side.core = side.core.with_daily_orders([(operator.credentials.identity().name.clone(), 10)].into());
    let order = |hash, sat| operator.order(&node_id, 600, Ordered::Payment(payment(vec![hash; 32], sat)));
    let first = order(1, 6);
    for _ in 0..2 {
        side.approve(Some(&first), Some(What::Payment(payment(vec![1; 32], 6)))).unwrap();
    }
    assert_eq!(refused(side.approve(Some(&order(2, 5)), None)), "order");
    assert_eq!(refused(side.approve(None, Some(What::Payment(payment(vec![2; 32], 5))))), "payment-covered");
    side.approve(Some(&order(3, 4)), Some(What::Payment(payment(vec![3; 32], 4)))).unwrap();
    assert_eq!(refused(side.approve(Some(&operator.order(&node_id, 600, Ordered::Push(push(1)))), None)), "order");
}

#[test]
fn the_journal_names_the_operator_and_the_amount() {
    let mut side = Side::new(1);
    let operator = Operator::of(&mut side);
    let script = side.core.keys.destination_script();
    let payout = Ordered::Payout(v1::Payout { script_pubkey: script.to_bytes(), amount_sat: 7_000 });
    side.approve(Some(&operator.order(&side.core.status().node_id, 600, payout)), None).unwrap();
    side.approve(None, Some(What::Payment(payment(vec![0xab; 32], 50)))).unwrap();

    let mut subjects = vec![];
    side.core.guard.journal(0, |found| subjects.push(found.entry.subject.to_string())).unwrap();
    let address = bitcoin::Address::from_script(&script, Network::Regtest).unwrap();
    let expected = [
        format!("payout {address} of up to 7000sat, ordered by {}", operator.credentials.identity()),
        format!("hash {}", "ab".repeat(32)),
        format!("payment {} of up to 50sat", "ab".repeat(32)),
    ];
    assert!(subjects.ends_with(&expected), "{subjects:?}");
}

#[test]
fn the_allowance_pays_for_what_is_not_ordered() {
    let mut side = Side::new(1);
    side.allow(100_000);
    let operator = Operator::of(&mut side);
    let node_id = side.core.status().node_id;
    let pay = |hash: u8, sat| side.approve(None, Some(What::Payment(payment(vec![hash; 32], sat))));
    pay(1, 60_000).unwrap();
    pay(1, 60_000).unwrap();
    assert_eq!(side.spent_sat(), 60_000, "a repeated request reserves nothing again");
    pay(1, 70_000).unwrap();
    assert_eq!(side.spent_sat(), 70_000);
    assert_eq!(refused(pay(2, 40_000)), "payment-covered");

    pay(3, 10_000).unwrap();
    let release = v1::ReleaseRequest {
        term: 1,
        payment_hash: vec![1; 32],
        more_hashes: vec![vec![3; 32]; 63],
        ..Default::default()
    };
    for more_hashes in [vec![vec![3; 31]], vec![vec![3; 32]; 64]] {
        side.core.release(&side.caller, v1::ReleaseRequest { more_hashes, ..release.clone() }).unwrap_err();
        assert_eq!(side.spent_sat(), 80_000);
    }
    side.core.release(&side.caller, release.clone()).unwrap();
    side.core.release(&side.caller, release).unwrap();
    assert_eq!(side.spent_sat(), 0);
    pay(2, 40_000).unwrap();

    // An order replaces what the allowance has reserved. Shown twice, it still covers one payment.
    let order = operator.order(&node_id, 600, Ordered::Payment(payment(vec![2; 32], 500_000)));
    for _ in 0..2 {
        side.approve(Some(&order), Some(What::Payment(payment(vec![2; 32], 500_000)))).unwrap();
    }
    assert_eq!(side.spent_sat(), 0);
    assert_eq!(refused(pay(2, 700_000)), "payment-covered");
    let why = side.approve(Some(&order), Some(What::Payment(payment(vec![2; 32], 700_000)))).unwrap_err().to_string();
    assert!(why.contains("of up to 500000sat") && why.contains("does not match"), "{why}");

    side.approve(None, Some(What::Probe(vec![7; 64]))).unwrap();
    assert_eq!(misused(side.approve(None, Some(What::Probe(vec![7; 32])))), "probe", "that could be claimed");
    assert_eq!(refused(side.approve(None, Some(What::Push(push(200_000))))), "balance");
    let order = operator.order(&node_id, 600, Ordered::Push(push(200_000)));
    side.approve(Some(&order), Some(What::Push(push(200_000)))).unwrap();
    assert_eq!(side.spent_sat(), 0);
}

#[test]
fn an_order_pays_once_and_only_its_own_payment() {
    let mut pair = Pair::open(TYPES[1]);
    pair.opener.allow(150_000);
    let operator = Operator::of(&mut pair.opener);
    let (opener, acceptor) = (&pair.opener, &pair.acceptor);
    let ordered = htlc(true, 300_000, 1);
    let order = payment(ordered.payment_hash.clone(), 300_000);
    let order = operator.order(&opener.core.status().node_id, 600, Ordered::Payment(order));
    // The opener's signer signs a commitment that offers `preimage` to the acceptor.
    let offer = |number, acceptor_sat, preimage| {
        opener.sign(acceptor.commitment(number, acceptor_sat, &[htlc(false, 300_000, preimage)]))
    };
    assert_eq!(refused(offer(1, 90_000, 1)), "payment-covered");
    opener.approve(Some(&order), None).unwrap();
    assert_eq!(refused(offer(1, 90_000, 2)), "payment-covered", "another payment");
    pair.round(1, 600_000, &[ordered]);

    // The acceptor claims the payment.
    let theirs = acceptor.commitment(2, 390_000, &[]);
    let request = v1::SignCounterpartyCommitmentRequest {
        term: opener.term,
        channel: opener.channel(),
        commitment: Some(theirs.clone()),
        outbound_htlc_preimages: vec![vec![1; 32]],
        ..Default::default()
    };
    acceptor.validate(theirs, opener.core.sign_counterparty_commitment(&opener.caller, request).unwrap()).unwrap();
    opener.hear(1, acceptor.release(1).unwrap()).unwrap();
    step(acceptor, opener, opener.commitment(2, 600_000, &[]));

    opener.approve(Some(&order), None).unwrap();
    assert_eq!(refused(offer(3, 390_000, 1)), "payment-covered", "the same payment again");
}

#[test]
fn an_order_that_has_run_out_pays_for_nothing() {
    let side = Side::new(1);
    side.allow(0);
    side.earlier(Purpose::push(), Kind::Ordered, 1, 0);
    assert_eq!(refused(side.approve(None, Some(What::Push(push(1))))), "balance");
}

#[test]
fn a_pass_raises_an_order_that_is_too_small() {
    let side = Side::new(1);
    side.allow(0);
    side.earlier(Purpose::push(), Kind::Ordered, 1, 60_000);
    let pass = v1::AllowRequest { id: hex::decode(Purpose::push().to_string()).unwrap(), amount_sat: 2 };
    side.core.allow(&caller(Role::Operator), pass).unwrap();
    side.approve(None, Some(What::Push(push(2)))).unwrap();
    assert_eq!(refused(side.approve(None, Some(What::Push(push(3))))), "balance");
}

#[test]
fn what_was_reserved_yesterday_does_not_refill_todays_allowance() {
    let side = Side::new(1);
    side.approve(None, Some(What::Payment(payment(vec![1; 32], 50)))).unwrap();
    // A reservation lasts for a day, so one that ends before midnight is from yesterday.
    side.earlier(Purpose::payment(&Bytes([2; 32])), Kind::Allowed, 50, (DAY_MS - now_ms() % DAY_MS) / 2);
    let release = v1::ReleaseRequest { term: 1, payment_hash: vec![2; 32], no_parts_left: true, ..Default::default() };
    side.core.release(&side.caller, release).unwrap();
    assert_eq!(side.spent_sat(), 50);
}

#[test]
fn the_leader_gives_up_the_order_for_a_payment_or_an_offer() {
    let mut side = Side::new(1);
    side.allow(0);
    let (operator, node_id) = (Operator::of(&mut side), side.core.status().node_id);
    let offer = OfferBuilder::new(PublicKey::from_slice(&node_id).unwrap()).build().unwrap().encode();
    let to_offer = |amount_msat| v1::OfferPayment { offer: offer.clone(), amount_msat, max_fee_msat: None };
    let give_up = |payee| What::GiveUp(v1::GiveUp { payee });
    let by_hash = |byte| (Ordered::Payment(payment(vec![byte; 32], 5)), What::Payment(payment(vec![byte; 32], 5)));
    let by_offer = || (Ordered::Offer(to_offer(5000)), What::Offer(to_offer(5000)));
    for ((ordered, spending), form) in [
        (by_hash(1), give_up(Some(Payee::PaymentHash(vec![1; 32])))),
        (by_offer(), give_up(Some(Payee::Offer(offer.clone())))),
    ] {
        side.approve(Some(&operator.order(&node_id, 600, ordered)), Some(spending.clone())).unwrap();
        side.approve(None, Some(form.clone())).unwrap();
        assert_eq!(refused(side.approve(None, Some(spending))), "payment-covered", "{form:?}");
    }
    assert_eq!(misused(side.approve(None, Some(give_up(None)))), "give_up.payee");
}
