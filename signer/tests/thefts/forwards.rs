//! Strangers send HTLCs to an honest node without any allowance. The signer warns of each forward that it would refuse,
//! and lets the node fail the HTLC back.

use bitcoin::{OutPoint, Transaction, TxIn};
use holdfast_proto::{
    error::Error,
    signer::v1::{self, approve_request::What},
};

use super::script::{HEIGHT, IN, OUT, Thief, hash_of, stopped_by};

const SAT: u64 = 50_000;

/// A node with a channel through which payments come in, and one through which they leave.
fn between_peers() -> (Thief, usize, usize) {
    let mut node = Thief::new(0);
    let (payer, payee) = (node.channel(0, 500_000), node.channel(500_000, 0));
    (node, payer, payee)
}

/// The rule against forwarding an HTLC of the first payment, or nothing.
fn obstacle(node: &Thief, through: usize, sat: u64, expiry: u32, [earliest_expiry, latest_expiry]: [u32; 2]) -> String {
    let txid = bitcoin::consensus::serialize(&node.funding(through).compute_txid());
    let incoming = v1::Htlc { offered: false, amount_msat: sat * 1000, cltv_expiry: expiry, payment_hash: hash_of(1) };
    let funding_outpoint = Some(v1::OutPoint { txid, vout: 0 });
    let forwards = vec![v1::Forward {
        funding_outpoint,
        incoming: Some(incoming),
        earliest_expiry,
        latest_expiry,
        onward: vec![],
    }];
    let request = v1::AdvanceRequest { term: 1, forwards, ..Default::default() };
    let obstacles = node.ask(async |mut signer| signer.advance(request).await).unwrap().obstacles;
    obstacles[0].split(':').next().unwrap().to_owned()
}

fn reserve(node: &Thief, sat: u64) -> Result<(), Error> {
    let what = Some(What::Payment(v1::Payment { payment_hash: hash_of(1), amount_msat: sat * 1000 }));
    let request = v1::ApproveRequest { term: 1, what, ..Default::default() };
    node.ask(async |mut signer| signer.approve(request).await).map(drop)
}

/// The bound has room for one of the two parts, and the next peer is slow.
#[test]
fn a_signer_keeps_the_room_that_the_other_has_promised() {
    const SAT: u64 = 7_000_000;
    let mut node = Thief::with_two_signers_within(0, &Default::default());
    let (payer, payee) = (node.channel(0, 4 * SAT), node.channel(4 * SAT, 0));
    node.agree(payer, |terms| terms.incoming(1, SAT).incoming(1, SAT)).unwrap();
    assert_eq!(obstacle(&node, payer, SAT, IN, [OUT; 2]), "");
    node.at = 1;
    assert_eq!(obstacle(&node, payer, SAT, IN, [OUT; 2]), "loss-bound");
    node.agree(payee, |terms| terms.outgoing(1, SAT)).unwrap();
}

#[test]
fn the_signer_warns_of_exactly_the_expiries_that_it_would_refuse() {
    // The blocks that confirm both channels.
    let tip = HEIGHT + 6;
    let mut rules = vec![];
    for (expiry, outgoing) in [
        (IN, OUT),
        (IN, IN - 40),
        (IN, IN - 39),
        (IN, tip + 1),
        (IN, tip),
        (tip + 4032, OUT),
        (tip + 4033, OUT),
        (tip + 4032, tip + 4033),
    ] {
        let (mut node, payer, payee) = between_peers();
        node.agree(payer, |terms| terms.incoming(1, SAT).until(expiry)).unwrap();
        let rule = obstacle(&node, payer, SAT, expiry, [outgoing; 2]);
        let signed = node.sign(payee, |terms| terms.outgoing(1, SAT).until(outgoing));
        assert_eq!(rule.is_empty(), signed.is_ok(), "{expiry} to {outgoing}: {rule}, {signed:?}");
        if signed.is_err() {
            node.agree(payer, |terms| terms.fails(1)).unwrap();
        }
        rules.push(signed.is_ok());
    }
    assert_eq!(rules, [true, true, false, true, false, true, false, false]);
}

#[test]
fn the_signer_warns_of_a_repeated_htlc_and_refuses_it_only_if_it_is_late() {
    let (mut node, payer, payee) = between_peers();
    // The tip is six blocks after the first, so this leaves the least time that a forward needs.
    let (outgoing, expiry) = (HEIGHT + 7, HEIGHT + 47);
    node.agree(payer, |terms| terms.incoming(1, SAT).until(expiry).incoming(1, SAT).until(expiry)).unwrap();
    node.agree(payer, |terms| terms.incoming(1, 1)).unwrap();
    for warning in ["", "loss-bound"] {
        assert_eq!(obstacle(&node, payer, SAT, expiry, [outgoing; 2]), warning);
        node.agree(payee, |terms| terms.outgoing(1, SAT).until(outgoing)).unwrap();
        [payee, payer].into_iter().for_each(|of| node.agree(of, |terms| terms.claimed(1)).unwrap());
    }
    (0..2).for_each(|_| node.mine(&[]));
    node.agree(payer, |terms| terms.incoming(1, SAT).until(expiry)).unwrap();
    for outgoing in [outgoing, outgoing + 2] {
        assert_ne!(obstacle(&node, payer, SAT, expiry, [outgoing; 2]), "");
        node.sign(payee, |terms| terms.outgoing(1, SAT).until(outgoing)).unwrap_err();
    }
    node.agree(payer, |terms| terms.fails(1).fails(1)).unwrap();
}

#[test]
fn a_good_part_does_not_hide_one_from_an_unconfirmed_channel() {
    let (mut node, payer, _) = between_peers();
    let fresh = node.unfunded(false, 0, 500_000);
    for through in [payer, fresh] {
        node.agree(through, |terms| terms.incoming(1, SAT)).unwrap();
    }
    assert_eq!(obstacle(&node, payer, SAT, IN, [OUT; 2]), "");
    assert_eq!(obstacle(&node, fresh, SAT, IN, [OUT; 2]), "payment-covered");
    node.fund(fresh);
    assert_eq!(obstacle(&node, fresh, SAT, IN, [OUT; 2]), "");
    let status = node.ask(async |mut signer| signer.get_status(v1::GetStatusRequest {}).await).unwrap();
    assert_eq!(status.refusals.values().sum::<u64>(), 0, "a stranger must not raise an alert");
}

#[test]
fn an_htlc_counts_only_while_every_commitment_has_it_and_none_is_on_the_chain() {
    let (mut node, payer, _) = between_peers();
    let before = node.peers_commitment(payer);
    assert_eq!(obstacle(&node, payer, SAT, IN, [OUT; 2]), "payment-covered");
    node.validate(payer, |terms| terms.incoming(1, SAT)).unwrap();
    node.release(payer).unwrap();
    node.sign(payer, |terms| terms.incoming(1, SAT)).unwrap();
    assert_eq!(obstacle(&node, payer, SAT, IN, [OUT; 2]), "payment-covered");
    // The peer revokes the commitment only when it is in a block.
    node.mine(&[before]);
    node.peer_revokes(payer);
    assert_eq!(obstacle(&node, payer, SAT, IN, [OUT; 2]), "funding-spent");
}

#[test]
fn a_forward_and_a_payment_of_ours_never_share_a_hash() {
    let (mut node, payer, payee) = between_peers();
    node.allow(SAT);
    node.agree(payer, |terms| terms.incoming(1, SAT)).unwrap();
    stopped_by("payment-covered", reserve(&node, SAT));
    node.agree(payer, |terms| terms.fails(1)).unwrap();

    reserve(&node, SAT).unwrap();
    node.agree(payee, |terms| terms.outgoing(1, SAT)).unwrap();
    node.agree(payer, |terms| terms.incoming(1, SAT)).unwrap();
    assert_eq!(obstacle(&node, payer, SAT, IN, [OUT; 2]), "payment-covered");
    node.agree(payer, |terms| terms.fails(1)).unwrap();
}

/// The first peer closes its channel, so the miners get its HTLC. The next one cannot help receiving the stranger's.
#[test]
fn an_htlc_with_the_hash_of_an_uncovered_payment_can_be_failed() {
    for is_claimed in [false, true] {
        let (mut node, payer, payee) = between_peers();
        let honest = node.channel(0, 500_000);
        node.agree(payer, |terms| terms.incoming(1, 300)).unwrap();
        node.agree(payee, |terms| terms.outgoing(1, 300)).unwrap();
        let closed = node.peers_commitment(payer);
        node.mine(&[closed]);
        (HEIGHT..IN - 40).for_each(|_| node.mine(&[]));

        node.agree(honest, |terms| terms.incoming(1, SAT).until(IN + 100)).unwrap();
        assert_eq!(obstacle(&node, honest, SAT, IN + 100, [OUT + 100; 2]), "payment-covered");
        stopped_by("payment-covered", node.sign(payee, |terms| terms.outgoing(1, 1_000).until(IN + 200)));
        if is_claimed {
            node.agree(payee, |terms| terms.claimed(1)).unwrap();
        }
        node.agree(honest, |terms| terms.fails(1)).unwrap();
    }
}

/// The next peer is slow, so LDK offers the HTLC only after the first peer has closed its channel.
#[test]
fn a_forward_stays_covered_once_if_its_incoming_channel_closes() {
    for (sat, is_breach) in [(300, false), (SAT, false), (300, true), (SAT, true)] {
        let (mut node, payer, payee) = between_peers();
        let (other, revoked) = (node.channel(500_000, 0), node.peers_commitment(payer));
        node.agree(payer, |terms| terms.incoming(1, sat)).unwrap();
        assert_eq!(obstacle(&node, payer, sat, IN, [OUT; 2]), "");
        match is_breach {
            true => node.mine(&[revoked.clone(), penalty(&revoked)]),
            false => node.mine(&[node.peers_commitment(payer)]),
        }
        (0..12).for_each(|_| node.mine(&[]));

        node.agree(payee, |terms| terms.outgoing(1, sat)).unwrap();
        stopped_by("payment-covered", node.sign(other, |terms| terms.outgoing(1, sat)));
        node.agree(payee, |terms| terms.claimed(1)).unwrap();
        stopped_by("payment-covered", node.sign(other, |terms| terms.outgoing(1, sat)));
        (HEIGHT..IN).for_each(|_| node.mine(&[]));
        stopped_by("payment-covered", node.sign(other, |terms| terms.outgoing(1, sat).until(IN + 100)));
    }
}

/// Takes all outputs of a revoked commitment.
fn penalty(revoked: &Transaction) -> Transaction {
    let spend = |vout| TxIn { previous_output: OutPoint::new(revoked.compute_txid(), vout), ..Default::default() };
    Transaction { input: (0..revoked.output.len() as u32).map(spend).collect(), output: vec![], ..revoked.clone() }
}
