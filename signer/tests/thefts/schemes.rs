//! Thefts of several steps. Each uses invoices, registrations, the chain, a pause or lost records.

use std::sync::Arc;

use holdfast_signer::{guard::EmbeddedStore, keys::funding_output};
use lightning::chain::transaction::OutPoint;

use super::{
    bound::{BOUND, as_installed, often, set_whole_bound, used_sat},
    channel::{Channel, DELAY, Flaw, Terms},
    places::{closing_cost_sat, peers, with_places},
    script::{HEIGHT, IN, stopped_by},
    world::{BURNT_SAT, Claims, OURS, PayeesInvoice, Peers, Spender, THEIRS, World},
};

const SAT: u64 = 400_000;

/// A channel through which payments come in, and one through which they leave.
fn between_peers() -> (World, usize, usize) {
    let mut world = World::new(Some(1_000));
    let (payer, payee) = (world.channel(0, 1_000_000), world.channel(1_000_000, 0));
    (world, payer, payee)
}

fn forwarding() -> (World, usize, usize) {
    let (mut world, payer, payee) = between_peers();
    world.agree(payer, |terms| terms.incoming(1, SAT)).unwrap();
    world.agree(payee, |terms| terms.outgoing(1, SAT)).unwrap();
    (world, payer, payee)
}

#[test]
fn he_asks_for_an_invoice_with_the_hash_of_a_forward() {
    let (mut world, payer, payee) = forwarding();
    stopped_by("payment-covered", world.invoice(1));
    world.agree(payee, |terms| terms.claimed(1)).unwrap();
    stopped_by("payment-covered", world.invoice(1));
    stopped_by("payment-covered", world.agree(payer, |terms| terms.fails(1)));
    world.invoice(2).unwrap();
}

#[test]
fn he_forwards_the_same_money_back_and_forth_to_raise_the_allowance() {
    let mut world = World::new(None);
    set_whole_bound(&mut world, BOUND);
    let (one, other) = (world.channel(0, 11_000_000), world.channel(10_000_000, 0));
    // This keeps the account of the payment open.
    let third = world.channel(0, 100_000);
    world.agree(third, |terms| terms.incoming(1, 1_000)).unwrap();
    for _ in 0..3 {
        for (from, to, payment) in [(one, other, 1), (other, one, 2)] {
            world.agree(from, |terms| terms.incoming(payment, 10_000_000)).unwrap();
            world.agree(to, |terms| terms.outgoing(payment, 10_000_000)).unwrap();
            assert_eq!(world.status().daily_allowance_sat, BOUND / 20, "a payment in flight changes nothing");
            world.agree(to, |terms| terms.claimed(payment)).unwrap();
            world.agree(from, |terms| terms.claimed(payment)).unwrap();
        }
    }
    stopped_by("balance", world.agree(other, |terms| terms.gives(BOUND / 20 + 1)));
}

#[test]
fn he_disguises_the_peers_claim_as_our_timeout() {
    for by in [Spender::PeerDisguised(330), Spender::Peer, Spender::Node] {
        let (mut world, payer, payee) = forwarding();
        world.publish(payee, OURS, 1).unwrap();
        world.spend_htlc(payee, &world.unspent_htlcs(payee)[0], by).unwrap();
        world.wait(6);
        let failed = world.agree(payer, |terms| terms.fails(1));
        if by == Spender::Node {
            failed.unwrap();
        } else {
            stopped_by("payment-covered", failed);
            assert_eq!(world.deadline("payment"), Some((IN - world.height()).into()));
            world.agree(payer, |terms| terms.claimed(1)).unwrap();
        }
        assert_eq!((world.deadline("payment"), world.stolen_sat()), (None, 0));
    }
}

#[test]
fn he_forwards_a_payment_that_we_have_claimed_on_the_chain() {
    let (mut world, payer, payee) = between_peers();
    world.agree(payer, |terms| terms.incoming(1, SAT)).unwrap();
    world.publish(payer, THEIRS, 1).unwrap();
    world.spend_htlc(payer, &world.unspent_htlcs(payer)[0], Spender::Node).unwrap();
    world.wait(5);
    stopped_by("payment-covered", world.agree(payee, |terms| terms.outgoing(1, SAT)));
}

#[test]
fn he_carries_out_an_order_again_after_the_peer_has_claimed_it_on_the_chain() {
    let (mut world, _, payee) = between_peers();
    let other = world.channel(1_000_000, 0);
    world.order_payment(1, SAT).unwrap();
    world.agree(payee, |terms| terms.outgoing(1, SAT)).unwrap();
    world.publish(payee, THEIRS, 1).unwrap();
    world.spend_htlc(payee, &world.unspent_htlcs(payee)[0], Spender::Peer).unwrap();
    world.wait(5);
    stopped_by("payment-covered", world.agree(other, |terms| terms.outgoing(1, SAT)));
}

/// Not a theft.
#[test]
fn a_forward_that_ends_on_the_chain_is_free() {
    for (anchors, side, by) in [true, false].into_iter().flat_map(|anchors| {
        [(OURS, Spender::Node), (THEIRS, Spender::Node), (THEIRS, Spender::Peer)].map(|(side, by)| (anchors, side, by))
    }) {
        let mut world = World::new(Some(0));
        let (payer, payee) = (world.channel(0, 1_000_000), world.open(false, anchors, 1_000_000, 200_000));
        world.agree(payer, |terms| terms.incoming(1, SAT)).unwrap();
        world.agree(payee, |terms| terms.feerate(125_000).outgoing(1, SAT)).unwrap();
        world.publish(payee, side, 1).unwrap();
        world.spend_htlc(payee, &world.unspent_htlcs(payee)[0], by).unwrap();
        world.wait(5);
        world.agree(payer, |terms| if by == Spender::Node { terms.fails(1) } else { terms.claimed(1) }).unwrap();
        assert_eq!(world.deadline("payment"), None);
    }
}

#[test]
fn he_ends_the_alarm_of_a_breach_with_the_peers_own_transactions() {
    let mut world = World::new(Some(1_000));
    let of = world.channel(0, 500_000);
    world.agree(of, |terms| terms.incoming(1, 518_500).until(HEIGHT + 4)).unwrap();
    world.agree(of, |terms| terms.claimed(1)).unwrap();
    world.wait(3);
    world.publish(of, THEIRS, 1).unwrap();
    world.spend_htlc(of, &world.unspent_htlcs(of)[0], Spender::Peer).unwrap();
    assert_eq!(world.deadline("breach"), Some(DELAY.into()));
    world.punish(of).unwrap();
    assert_eq!(world.deadline("breach"), None);
    world.reorganise(1);
    assert_eq!(world.deadline("breach"), Some(i64::from(DELAY) - 2));
}

#[test]
fn he_outwaits_the_alarm_of_a_breach() {
    let (mut world, payer, _) = between_peers();
    world.agree(payer, |terms| terms.incoming(1, SAT)).unwrap();
    world.agree(payer, |terms| terms.claimed(1)).unwrap();
    world.publish(payer, THEIRS, 1).unwrap();
    world.punish(payer).unwrap();
    world.ignore_alarms(9_000);
    assert!(world.deadline("breach").is_some(), "the HTLC is unspent");
}

#[test]
fn he_hides_a_breach_in_many_small_outputs() {
    let mut world = World::new(Some(1_000));
    let of = world.channel(0, 500_000);
    world.agree(of, |terms| (1..=120).fold(terms, |terms, payment| terms.incoming(payment, 999))).unwrap();
    world.agree(of, |terms| (1..=120).fold(terms, Terms::claimed)).unwrap();
    world.publish(of, THEIRS, 1).unwrap();
    world.punish(of).unwrap();
    assert!(world.deadline("breach").is_some());
}

/// Its fee takes the whole HTLC. An output that is worth nothing must not count as one that pays the node.
#[test]
fn he_disguises_the_peers_claim_with_an_empty_output() {
    let mut world = World::new(Some(1_000));
    let (payer, payee) = (world.channel(0, 1_000_000), world.open(false, false, 1_000_000, 500_000));
    world.agree(payer, |terms| terms.incoming(1, 175_750)).unwrap();
    world.update(payee, THEIRS, |terms| terms.outgoing(1, 175_750).feerate(250_000).flawed(Flaw::Untrimmed)).unwrap();
    world.publish(payee, THEIRS, 1).unwrap();
    world.spend_htlc(payee, &world.unspent_htlcs(payee)[0], Spender::Peer).unwrap();
    world.wait(6);
    stopped_by("payment-covered", world.agree(payer, |terms| terms.fails(1)));
}

/// Each has the other's funding key as that of its peer, so the signer would sign for both sides.
#[test]
fn he_registers_two_channels_on_one_output() {
    let mut world = World::new(Some(1_000));
    let [mut one, mut other] = [1, 2].map(|id| Channel::new(&world.keys, [id; 32], false, true, 0, 1_000_000));
    let keys = [&other, &one].map(|channel| channel.ours.holder_pubkeys.funding_pubkey);
    for (channel, key) in [&mut one, &mut other].into_iter().zip(keys) {
        channel.ours.counterparty_parameters.as_mut().unwrap().pubkeys.funding_pubkey = key;
    }
    one.funding.output[0] = funding_output(&one.ours).unwrap();
    let outpoint = Some(OutPoint { txid: one.funding.compute_txid(), index: 0 });
    (one.ours.funding_outpoint, other.ours.funding_outpoint) = (outpoint, outpoint);
    world.register(one).unwrap();
    stopped_by("channel-id-reuse", world.register(other));
    // Any peer can name the output of another channel. That must not stop either from being registered.
    let mut strangers = Channel::new(&world.keys, [3; 32], false, true, 0, 1_000_000);
    strangers.ours.funding_outpoint = outpoint;
    world.register(strangers).unwrap();
}

#[test]
fn he_forwards_from_a_channel_in_which_we_hold_no_commitment() {
    let (mut world, _, payee) = between_peers();
    let payer = world.register(world.next_channel(false, true, 0, 1_000_000)).unwrap();
    world.update(payer, THEIRS, |terms| terms).unwrap();
    world.fund(payer);
    world.update(payer, THEIRS, |terms| terms.incoming(1, SAT)).unwrap();
    stopped_by("payment-covered", world.agree(payee, |terms| terms.outgoing(1, SAT)));
    world.update(payer, OURS, |terms| terms).unwrap();
    world.update(payer, OURS, |terms| terms.incoming(1, SAT)).unwrap();
    world.agree(payee, |terms| terms.outgoing(1, SAT)).unwrap();
}

#[test]
fn he_leaves_us_a_commitment_that_cannot_confirm() {
    for anchors in [true, false] {
        let mut world = World::new(Some(1_000));
        let of = world.open(false, anchors, 900_000, 100_000);
        for flaw in [Flaw::Overdrawn, Flaw::Dust, Flaw::NoFee] {
            stopped_by("commitment-relay", world.update(of, OURS, |terms| terms.flawed(flaw)));
        }
        stopped_by("commitment-relay", world.update(of, OURS, |terms| terms.feerate(100)));
        world.agree(of, |terms| terms.feerate(253).incoming(1, 354)).unwrap();
    }
}

#[test]
fn he_swaps_the_incoming_htlc_of_a_settled_forward_for_one_that_expires_soon() {
    let (mut world, payer, payee) = forwarding();
    world.agree(payee, |terms| terms.claimed(1)).unwrap();
    let soon = world.height() + 7;
    stopped_by("payment-expiry", world.agree(payer, |terms| terms.fails(1).incoming(1, SAT).until(soon)));
    // The node has the preimage, so it has no reason to fail the HTLC, however late it is.
    world.ignore_alarms(IN - world.height() - 1);
    stopped_by("payment-covered", world.agree(payer, |terms| terms.fails(1)));
    world.agree(payer, |terms| terms.claimed(1)).unwrap();
}

/// The outgoing HTLC has expired long ago, so any incoming one expires more than 40 blocks after it.
#[test]
fn he_swaps_the_incoming_htlc_of_an_old_forward_for_one_that_expires_soon() {
    let (mut world, _, payee) = between_peers();
    let payer = world.channel(0, 3 * SAT);
    world.agree(payer, |terms| terms.incoming(1, SAT).until(HEIGHT + 2_000)).unwrap();
    world.agree(payee, |terms| terms.outgoing(1, SAT)).unwrap();
    world.agree(payee, |terms| terms.claimed(1)).unwrap();
    world.wait(1_000);
    let soon = world.height() + 7;
    for _ in 0..2 {
        world.agree(payer, |terms| terms.incoming(1, SAT).until(soon)).unwrap();
    }
    stopped_by("payment-expiry", world.agree(payer, |terms| terms.fails(1)));
}

#[test]
fn he_answers_an_order_for_an_offer_with_an_old_or_a_small_invoice() {
    let (mut world, _, payee) = between_peers();
    let invoice = |payment, sat, has_expired| Some(PayeesInvoice { payment, sat, has_expired });
    (0..2).for_each(|_| world.order_offer(SAT).unwrap());
    stopped_by("order", world.approve(1, SAT, invoice(1, SAT, true)));
    stopped_by("payment-covered", world.approve(2, SAT, invoice(2, 1, false)));
    stopped_by("payment-covered", world.approve(3, 2 * SAT, invoice(3, SAT, false)));
    // A new leader may ask again.
    (0..2).for_each(|_| world.approve(3, SAT + 1_000, invoice(3, SAT, false)).unwrap());
    world.agree(payee, |terms| terms.outgoing(3, SAT)).unwrap();
    world.agree(payee, |terms| terms.claimed(3)).unwrap();
    stopped_by("payment-covered", world.approve(3, SAT, invoice(3, SAT, false)));
    world.approve(4, SAT + 1_000, invoice(4, SAT, false)).unwrap();
}

#[test]
fn he_gives_the_allowance_away_during_a_pause() {
    let (mut world, payer, payee) = between_peers();
    world.pause(true);
    stopped_by("paused", world.commit(payee, OURS, |terms| terms.gives(1_000)));
    stopped_by("paused", world.commit(payee, OURS, |terms| terms.outgoing(1, 1_000)));
    world.commit(payer, OURS, |terms| terms.incoming(1, SAT)).unwrap();
    world.pause(false);
    world.commit(payee, OURS, |terms| terms.gives(1_000)).unwrap();
}

/// He can do that once for each place, which the closing cost has shown beforehand.
#[test]
fn he_keeps_a_revoked_commitment_that_leaves_nothing_to_punish() {
    let burns: [fn(Terms) -> Terms; 2] = [|terms| terms.flawed(Flaw::Burnt), |terms| terms.feerate(370_000)];
    for burn in burns {
        let mut world = with_places(1);
        assert!(closing_cost_sat(&world) > SAT);
        let [first, second] = [(); 2].map(|()| peers(&mut world, SAT));
        for payer in [first, second] {
            world.update(payer, THEIRS, burn).unwrap();
            world.update(payer, THEIRS, |terms| terms.feerate(253)).unwrap();
        }
        world.agree(first, |terms| terms.incoming(1, SAT)).unwrap();
        stopped_by("loss-bound", world.agree(second, |terms| terms.incoming(2, SAT)));
    }
}

/// Not a theft. Afterwards, the peer pays us nearly all that it has.
#[test]
fn a_fee_spike_is_free() {
    for (anchors, feerate, count) in [(true, 25_000, 20), (false, 62_500, 20), (false, 125_000, 11)] {
        let mut world = World::new(Some(0));
        let (payer, payee) = (world.open(false, anchors, 0, 5_000_000), world.channel(5_000_000, 0));
        let payments = |terms: Terms| (1..=count).fold(terms, |terms, payment| terms.incoming(payment, 100_000));
        world.agree(payer, |terms| payments(terms).incoming(21, 300).feerate(feerate)).unwrap();
        world.agree(payee, |terms| terms.outgoing(1, 100_000).outgoing(21, 300)).unwrap();
        world.agree(payee, |terms| terms.claimed(1).claimed(21)).unwrap();
        world.agree(payer, |terms| (1..=count).fold(terms, Terms::claimed).claimed(21).feerate(253)).unwrap();
        let rest_sat = 5_010_000 - 100_000 * u64::from(count);
        world.agree(payer, |terms| terms.incoming(22, rest_sat).until(HEIGHT + 2_016)).unwrap();
    }
}

#[test]
fn he_covers_a_forward_with_htlcs_that_only_pay_their_own_fee() {
    let mut world = World::new(Some(1_000));
    let payer = world.open(false, false, 0, 3_000_000);
    let parts = |terms: Terms| (0..10).fold(terms.feerate(250_000), |terms, _| terms.incoming(1, 175_750));
    stopped_by("commitment-relay", world.update(payer, OURS, |terms| parts(terms).flawed(Flaw::Untrimmed)));
    stopped_by("dust-exposure", world.update(payer, OURS, parts));
}

/// Each has an output, of which its claim leaves 750 satoshi. In the peer's commitment, its second-level transactions would
/// burn them before a penalty takes them. That needs a channel without anchors, all of which counts in the closing cost.
#[test]
fn he_fills_a_commitment_with_htlcs_that_barely_pay_their_own_fee() {
    let parts = |terms: Terms| (0..10).fold(terms.feerate(250_000), |terms, _| terms.incoming(1, 176_500));
    for side in [OURS, THEIRS] {
        let mut world = as_installed();
        let shown_sat = closing_cost_sat(&world);
        let payer = world.open(false, false, 0, 3_000_000);
        let refused = world.update(payer, side, parts);
        world.pass("loss-bound", refused);
        world.update(payer, side, parts).unwrap();
        assert!(closing_cost_sat(&world) >= shown_sat + 3_000_000);
    }
}

/// He raises the rate after the forward. The loss is real, and the signer has shown it beforehand.
#[test]
fn he_covers_a_forward_with_htlcs_that_barely_pay_their_own_fee() {
    let (mut world, [payer, payee], shown_sat) = with_a_payer_without_anchors();
    world.agree(payer, often(10, |terms| terms.incoming(1, 176_500))).unwrap();
    world.agree(payee, |terms| terms.outgoing(1, 1_765_000)).unwrap();
    assert_eq!(world.stolen_sat(), 0);
    world.update(payer, OURS, |terms| terms.feerate(250_000)).unwrap();
    assert_eq!(world.stolen_sat(), 10 * 175_750 - BURNT_SAT);
    assert!(10 * 175_750 <= shown_sat);
}

/// The peer's second-level transactions would burn the HTLCs before a penalty takes them.
#[test]
fn he_keeps_a_revoked_commitment_whose_htlcs_are_all_fee() {
    let (mut world, [payer, payee], shown_sat) = with_a_payer_without_anchors();
    world.update(payer, THEIRS, often(10, |terms| terms.incoming(1, 176_500).feerate(250_000))).unwrap();
    world.update(payer, THEIRS, often(10, |terms| terms.fails(1).feerate(253))).unwrap();
    world.agree(payer, |terms| terms.incoming(2, 2_900_000)).unwrap();
    assert_eq!(world.stolen_sat(), 0);
    world.agree(payee, |terms| terms.outgoing(2, 2_900_000)).unwrap();
    let stolen_sat = world.stolen_sat();
    assert!(stolen_sat > 0 && stolen_sat + BURNT_SAT <= shown_sat, "{stolen_sat}sat of {shown_sat}sat");
}

/// Returns the channels of the payer and of the payee, and how much the first adds to the closing cost.
fn with_a_payer_without_anchors() -> (World, [usize; 2], u64) {
    let mut world = World::new(Some(0));
    let payee = world.channel(3_000_000, 0);
    let before_sat = closing_cost_sat(&world);
    let payer = world.open(false, false, 0, 3_000_000);
    let shown_sat = closing_cost_sat(&world) - before_sat;
    (world, [payer, payee], shown_sat)
}

/// Not a theft. The closing cost has these fees.
#[test]
fn the_allowance_pays_nothing_for_the_claims_of_a_busy_channel_in_a_spike() {
    let mut world = World::new(Some(100_000));
    let payer = world.open(false, false, 0, 5_000_000);
    let payments = |terms: Terms| (1..=12).fold(terms, |terms, payment| terms.incoming(payment, 100_000));
    world.agree(payer, payments).unwrap();
    for feerate in [125_000, 253, 125_000] {
        world.agree(payer, |terms| terms.feerate(feerate)).unwrap();
        assert_eq!(world.status().spent_today_sat, 0);
    }
}

#[test]
fn he_covers_a_forward_with_an_htlc_that_outlasts_the_record() {
    let paid_with_a_pass = || {
        let (mut world, payer, payee) = between_peers();
        world.agree(payer, |terms| terms.incoming(1, SAT).until(HEIGHT + 9_000)).unwrap();
        let refused = world.agree(payee, |terms| terms.outgoing(1, SAT));
        world.pass("payment-expiry", refused);
        world.agree(payee, |terms| terms.outgoing(1, SAT)).unwrap();
        world.agree(payee, |terms| terms.claimed(1)).unwrap();
        (world, payer)
    };
    // The alarm comes even if an operator lets that pass.
    let (mut world, _) = paid_with_a_pass();
    world.wait(10_000);
    assert_eq!((world.deadline("payment"), world.stolen_sat()), (Some(24), 0));

    // After a close, the signer gives such a cover up. Only the leader claims it, so the bound must count the forward.
    let (mut world, payer) = paid_with_a_pass();
    world.publish(payer, THEIRS, 1).unwrap();
    world.ignore_alarms(6);
    assert_eq!(used_sat(&world), SAT);
    let mut history = vec![];
    world.defend(&Peers { closes: vec![None; 2], claims: Claims::Never }, &mut history);
    assert!(world.lost_sat() <= SAT, "{history:#?}");
}

#[test]
fn he_hides_the_wallet_at_an_address_that_no_rescan_finds() {
    let mut world = World::new(Some(1_000));
    for index in [9_999_999, 50_000] {
        stopped_by("onchain-outputs", world.spend_coin(0, index));
    }
    world.spend_coin(0, 49_999).unwrap();
}

#[test]
fn he_closes_with_any_split_after_a_loss_of_records() {
    for we_fund in [true, false] {
        let mut world = World::new(Some(1_000));
        let of = world.open(we_fund, true, 10_000_000, 0);
        world.agree(of, |terms| terms.gives(1_000)).unwrap();
        world.accept_loss();
        stopped_by("lost-channel", world.close(of, 0, 1_000));
        let honest = world.close(of, 9_999_000, 500);
        world.pass("lost-channel", honest);
        // The pass holds while the two sides negotiate the fee.
        [500, 700].into_iter().for_each(|fee_sat| world.close(of, 9_999_000, fee_sat).unwrap());
        stopped_by("lost-channel", world.close(of, 9_998_000, 500));
    }
}

/// The record may show HTLCs that have ended since, and orders that were carried out.
#[test]
fn he_spends_what_an_old_record_shows() {
    let (mut world, payer, _) = between_peers();
    world.agree(payer, |terms| terms.incoming(1, SAT)).unwrap();
    world.order_payment(2, SAT).unwrap();
    world.accept_loss();
    let payee = world.channel(1_000_000, 0);
    for payment in [1, 2] {
        stopped_by("payment-covered", world.agree(payee, |terms| terms.outgoing(payment, SAT)));
    }
}

#[test]
fn he_presents_a_forgotten_channel_as_a_new_one() {
    let mut world = World::new(Some(1_000));
    world.channel(1_000_000, 0);
    world.while_stopped(|world| world.store = Arc::new(EmbeddedStore::in_memory().unwrap()));
    world.accept_loss();
    let again = world.register(Channel::new(&world.keys, [1; 32], false, true, 0, 1_000_000)).unwrap();
    stopped_by("guard-behind", world.commit(again, THEIRS, |terms| terms));
    stopped_by("lost-channel", world.close(again, 0, 1_000));
    let new = world.register(world.next_channel(false, true, 0, 1_000_000)).unwrap();
    world.commit(new, THEIRS, |terms| terms).unwrap();
}
