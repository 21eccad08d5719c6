//! The thief pays a peer with money that did not come in, or that they take back afterwards.

use std::time::Duration;

use bitcoin::{
    hashes::{Hash, sha256},
    secp256k1::ecdsa::{RecoverableSignature, RecoveryId},
};
use holdfast_proto::signer::v1;
use lightning::types::payment::PaymentSecret;
use lightning_invoice::{Currency, InvoiceBuilder};

use super::script::{HEIGHT, IN, OUT, Terms, Thief, stopped_by};

/// A thief with a channel through which payments come in, and one through which they leave.
fn between_peers() -> (Thief, usize, usize) {
    let mut thief = Thief::new(1_000);
    let (payer, payee) = (thief.channel(0, 500_000), thief.channel(500_000, 0));
    (thief, payer, payee)
}

/// A payment on its way, in both channels.
fn forwarding() -> (Thief, usize, usize) {
    let (mut thief, payer, payee) = between_peers();
    thief.agree(payer, |terms| terms.incoming(1, 50_000)).unwrap();
    thief.agree(payee, |terms| terms.outgoing(1, 50_000)).unwrap();
    (thief, payer, payee)
}

#[test]
fn he_pays_what_did_not_come_in() {
    let (mut thief, payer, payee) = between_peers();
    stopped_by("payment-covered", thief.sign(payee, |terms| terms.outgoing(1, 50_000)));
    thief.agree(payer, |terms| terms.incoming(1, 50_000)).unwrap();
    thief.agree(payee, |terms| terms.outgoing(1, 50_000)).unwrap();
}

#[test]
fn he_pays_more_than_came_in() {
    let (mut thief, payer, payee) = between_peers();
    thief.agree(payer, |terms| terms.incoming(1, 2_000)).unwrap();
    stopped_by("payment-covered", thief.sign(payee, |terms| terms.outgoing(1, 50_000)));
    thief.agree(payee, |terms| terms.outgoing(1, 2_000)).unwrap();
}

#[test]
fn he_pays_another_hash_than_that_which_came_in() {
    let (mut thief, payer, payee) = between_peers();
    thief.agree(payer, |terms| terms.incoming(1, 50_000)).unwrap();
    stopped_by("payment-covered", thief.sign(payee, |terms| terms.outgoing(2, 50_000)));
    thief.agree(payee, |terms| terms.outgoing(1, 50_000)).unwrap();
}

#[test]
fn he_pays_two_peers_with_one_payment() {
    let (mut thief, _, _) = forwarding();
    let other = thief.channel(500_000, 0);
    stopped_by("payment-covered", thief.sign(other, |terms| terms.outgoing(1, 50_000)));
}

#[test]
fn he_pays_one_peer_twice_at_once() {
    let (mut thief, payer, payee) = between_peers();
    thief.agree(payer, |terms| terms.incoming(1, 50_000)).unwrap();
    let twice = thief.sign(payee, |terms| terms.outgoing(1, 50_000).outgoing(1, 50_000));
    stopped_by("payment-covered", twice);
    // Two parts of one payment are honest.
    thief.agree(payee, |terms| terms.outgoing(1, 25_000).outgoing(1, 25_000)).unwrap();
}

/// The incoming payment is over when the thief pays again. Its channel does nothing meanwhile.
#[test]
fn he_pays_twice_with_one_payment_after_it_is_over() {
    for payee_first in [true, false] {
        let (mut thief, payer, payee) = forwarding();
        let (first, second) = if payee_first { (payee, payer) } else { (payer, payee) };
        thief.agree(first, |terms| terms.claimed(1)).unwrap();
        thief.agree(second, |terms| terms.claimed(1)).unwrap();
        stopped_by("payment-covered", thief.sign(payee, |terms| terms.outgoing(1, 50_000)));
        // Somebody may send the same payment again.
        thief.agree(payer, |terms| terms.incoming(1, 50_000)).unwrap();
        thief.agree(payee, |terms| terms.outgoing(1, 50_000)).unwrap();
    }
}

#[test]
fn he_relies_on_a_payment_that_only_the_peers_commitment_has() {
    let (mut thief, payer, payee) = between_peers();
    thief.sign(payer, |terms| terms.incoming(1, 50_000)).unwrap();
    thief.peer_revokes(payer);
    stopped_by("payment-covered", thief.sign(payee, |terms| terms.outgoing(1, 50_000)));
    thief.validate(payer, |terms| terms.incoming(1, 50_000)).unwrap();
    thief.release(payer).unwrap();
    thief.sign(payee, |terms| terms.outgoing(1, 50_000)).unwrap();
}

#[test]
fn he_relies_on_a_payment_that_only_our_commitment_has() {
    let (mut thief, payer, payee) = between_peers();
    thief.validate(payer, |terms| terms.incoming(1, 50_000)).unwrap();
    thief.release(payer).unwrap();
    stopped_by("payment-covered", thief.sign(payee, |terms| terms.outgoing(1, 50_000)));
    thief.sign(payer, |terms| terms.incoming(1, 50_000)).unwrap();
    thief.peer_revokes(payer);
    thief.sign(payee, |terms| terms.outgoing(1, 50_000)).unwrap();
}

#[test]
fn he_relies_on_a_payment_while_the_peer_can_broadcast_the_commitment_before() {
    let (mut thief, payer, payee) = between_peers();
    thief.sign(payer, |terms| terms.incoming(1, 50_000)).unwrap();
    thief.validate(payer, |terms| terms.incoming(1, 50_000)).unwrap();
    thief.release(payer).unwrap();
    stopped_by("payment-covered", thief.sign(payee, |terms| terms.outgoing(1, 50_000)));
    thief.peer_revokes(payer);
    thief.sign(payee, |terms| terms.outgoing(1, 50_000)).unwrap();
}

#[test]
fn he_cancels_the_incoming_payment_while_the_other_is_pending() {
    let (mut thief, payer, payee) = forwarding();
    stopped_by("payment-covered", thief.sign(payer, |terms| terms.fails(1)));
    thief.agree(payee, |terms| terms.fails(1)).unwrap();
    thief.agree(payer, |terms| terms.fails(1)).unwrap();
}

#[test]
fn he_cancels_the_incoming_payment_after_the_other_was_claimed() {
    let (mut thief, payer, payee) = forwarding();
    thief.agree(payee, |terms| terms.claimed(1)).unwrap();
    stopped_by("payment-covered", thief.sign(payer, |terms| terms.fails(1)));
    thief.agree(payer, |terms| terms.claimed(1)).unwrap();
}

#[test]
fn he_cancels_the_incoming_payment_in_our_own_commitment() {
    let (mut thief, payer, _) = forwarding();
    stopped_by("payment-covered", thief.validate(payer, |terms| terms.fails(1)));
    thief.validate(payer, |terms| terms).unwrap();
}

#[test]
fn he_replaces_the_incoming_payment_by_a_smaller_one() {
    let (mut thief, payer, _) = forwarding();
    stopped_by("payment-covered", thief.sign(payer, |terms| terms.fails(1).incoming(1, 2_000)));
    thief.sign(payer, |terms| terms.incoming(1, 2_000)).unwrap();
}

/// Without it, we cannot claim the incoming payment.
#[test]
fn he_keeps_the_preimage_from_the_signer() {
    let (mut thief, _, payee) = forwarding();
    stopped_by("payment-preimage", thief.sign(payee, |terms| terms.taken(1)));
    stopped_by("payment-preimage", thief.sign(payee, |terms| terms.taken(1).proving(2)));
    thief.sign(payee, |terms| terms.claimed(1)).unwrap();
}

/// The money that comes in for an invoice is a customer's, and ours as soon as we reveal the preimage.
#[test]
fn he_forwards_a_customers_payment_to_a_peer() {
    let (mut thief, payer, payee) = between_peers();
    let invoice = InvoiceBuilder::new(Currency::Regtest)
        .description("coffee".into())
        .payment_hash(sha256::Hash::hash(&[1; 32]))
        .payment_secret(PaymentSecret([2; 32]))
        .duration_since_epoch(Duration::from_secs(1_700_000_000))
        .min_final_cltv_expiry_delta(144)
        .expiry_time(Duration::from_secs(3600))
        .amount_milli_satoshis(50_000_000)
        .build_raw()
        .unwrap();
    let unsigned = RecoverableSignature::from_compact(&[0; 64], RecoveryId::from_i32(0).unwrap()).unwrap();
    let invoice = invoice.sign::<_, ()>(|_| Ok(unsigned)).unwrap().to_string();
    thief.ask(async |mut signer| signer.sign_invoice(v1::SignInvoiceRequest { term: 1, invoice }).await).unwrap();
    thief.agree(payer, |terms| terms.incoming(1, 50_000)).unwrap();
    stopped_by("payment-covered", thief.sign(payee, |terms| terms.outgoing(1, 50_000)));
    thief.agree(payer, |terms| terms.claimed(1)).unwrap();
}

#[test]
fn he_invents_a_peer_that_pays() {
    let (mut thief, _, payee) = between_peers();
    let invented = thief.unfunded(false, 0, 500_000);
    thief.agree(invented, |terms| terms.incoming(1, 50_000)).unwrap();
    stopped_by("payment-covered", thief.sign(payee, |terms| terms.outgoing(1, 50_000)));
    thief.fund(invented);
    thief.sign(payee, |terms| terms.outgoing(1, 50_000)).unwrap();
}

/// The peer could still spend the coins of its funding transaction in another way.
#[test]
fn he_relies_on_a_channel_that_a_peer_has_just_funded() {
    let (mut thief, _, payee) = between_peers();
    let fresh = thief.unfunded(false, 0, 500_000);
    thief.agree(fresh, |terms| terms.incoming(1, 50_000)).unwrap();
    let funding = thief.funding(fresh).clone();
    thief.mine(&[funding]);
    stopped_by("payment-covered", thief.sign(payee, |terms| terms.outgoing(1, 50_000)));
    thief.mine(&[]);
    thief.mine(&[]);
    thief.sign(payee, |terms| terms.outgoing(1, 50_000)).unwrap();
}

#[test]
fn he_goes_on_with_a_channel_that_the_peer_has_closed() {
    let (mut thief, payer, payee) = between_peers();
    let closed = thief.peers_commitment(payer);
    thief.mine(&[closed]);
    // LDK may ask for one more commitment before it sees the block. That helps nobody.
    thief.agree(payer, |terms| terms.incoming(1, 50_000)).unwrap();
    stopped_by("payment-covered", thief.sign(payee, |terms| terms.outgoing(1, 50_000)));
    stopped_by("funding-spent", thief.sign(payer, |terms| terms));
}

#[test]
fn he_lets_both_htlcs_expire_together() {
    let (mut thief, payer, payee) = between_peers();
    thief.agree(payer, |terms| terms.incoming(1, 50_000)).unwrap();
    let late = |expiry| move |terms: Terms| terms.outgoing(1, 50_000).until(expiry);
    stopped_by("payment-expiry", thief.sign(payee, late(IN)));
    stopped_by("payment-expiry", thief.sign(payee, late(IN - 39)));
    thief.sign(payee, late(IN - 40)).unwrap();
}

#[test]
fn he_replaces_the_incoming_payment_by_one_that_expires_earlier() {
    let (mut thief, payer, _) = forwarding();
    stopped_by("payment-expiry", thief.sign(payer, |terms| terms.fails(1).incoming(1, 50_000).until(OUT + 39)));
    thief.sign(payer, |terms| terms.fails(1).incoming(1, 50_000).until(OUT + 40)).unwrap();
}

#[test]
fn he_pays_with_an_htlc_that_has_expired_or_never_will() {
    let (mut thief, payer, payee) = between_peers();
    thief.agree(payer, |terms| terms.incoming(1, 50_000).until(HEIGHT + 4_000)).unwrap();
    for expiry in [HEIGHT, HEIGHT + 8_000] {
        stopped_by("htlc-expiry", thief.sign(payee, |terms| terms.outgoing(1, 50_000).until(expiry)));
    }
    thief.sign(payee, |terms| terms.outgoing(1, 50_000)).unwrap();
}

/// Without an output, nobody can claim it on the chain.
#[test]
fn he_hides_a_large_payment_among_those_without_an_output() {
    let (mut thief, payer, _) = between_peers();
    let hidden = thief.sign_altered(
        payer,
        |terms| terms.incoming(1, 50_000),
        |commitment| {
            let large = commitment.htlcs.remove(0);
            commitment.trimmed.push(large);
        },
    );
    stopped_by("dust-exposure", hidden);
    thief.sign(payer, |terms| terms.incoming(1, 300)).unwrap();
}

#[test]
fn he_lists_payments_that_the_channel_cannot_hold() {
    let (mut thief, payer, _) = between_peers();
    let invented = thief.sign_altered(
        payer,
        |terms| terms.incoming(1, 300),
        |commitment| commitment.trimmed = vec![commitment.trimmed[0].clone(); 100],
    );
    stopped_by("dust-exposure", invented);
}
