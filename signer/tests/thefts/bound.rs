//! The thief goes for what the signers could not get back alone, and gets no more than the bound.

use bitcoin::Psbt;
use holdfast_proto::{
    error::Error,
    identity::{Identity, Role},
    shares::{Budgets, DAILY_FEES_SAT},
    signer::v1,
};
use holdfast_signer::{guard::Name, rules::RulesConfig};

use super::{
    channel::{Htlc, Terms},
    places::{closing_cost_sat, exempt_all, ordered, peers, set_places, with_places},
    script::{HEIGHT, IN, OUT, deposit, stopped_by},
    world::{Claims, OURS, PayeesInvoice, Peers, Spender, THEIRS, World},
};

pub const BTC: u64 = 100_000_000;
pub const BOUND: u64 = 25_000_000;

pub fn bounded() -> World {
    let mut world = World::new(None);
    set_bound(&mut world, BOUND);
    world
}

/// Returns a node with the default rules and a watchtower. A channel that declares no slots takes eight places.
pub fn as_installed() -> World {
    let mut world = World::new(None);
    world.rules = RulesConfig::default();
    world.has_watchtower = true;
    world.inherits_channels = false;
    world.restart();
    world
}

/// Returns a node with the default bound, and places for any number of channels.
pub fn with_many_places() -> World {
    let mut world = World::new(None);
    set_whole_bound(&mut world, BOUND);
    world
}

/// Sets the bound whose risk budget is this large.
pub fn set_bound(world: &mut World, sat: u64) {
    set_whole_bound(world, Budgets::bound_for(sat, DAILY_FEES_SAT));
}

pub fn set_whole_bound(world: &mut World, sat: u64) {
    world.rules.max_daily_loss_sat = Some(sat);
    world.restart();
}

/// Of the risk budget.
pub fn used_sat(world: &World) -> u64 {
    world.status().loss.unwrap().risk_budget_used_sat
}

pub fn replica() -> Identity {
    Identity::new("test", Role::Replica, "one").unwrap()
}

pub fn often(count: u32, change: impl Fn(Terms) -> Terms) -> impl Fn(Terms) -> Terms {
    move |terms| (0..count).fold(terms, |terms, _| change(terms))
}

/// A channel of ours with its first commitments.
pub fn unfunded(world: &mut World, sat: u64) -> usize {
    let of = world.register(world.next_channel(true, true, sat, 0)).unwrap();
    world.agree(of, |terms| terms).unwrap();
    of
}

pub fn sign_funding(world: &World, of: usize) -> Result<(), Error> {
    let channel = &world.channels[of].channel;
    let mut psbt = Psbt::from_unsigned_tx(channel.funding.clone()).unwrap();
    psbt.inputs[0].bip32_derivation.extend([world.keys.wallet().first_key()]);
    let coin = deposit(&world.keys, channel.keys_id[0], channel.ours.channel_value_satoshis + 1000);
    psbt.inputs[0].non_witness_utxo = Some(coin);
    world.signer().sign_wallet_psbt(&replica(), v1::SignWalletPsbtRequest { term: 1, psbt: psbt.serialize() }).map(drop)
}

/// Asks as an honest node does.
pub fn may_forward(world: &World, channels: [usize; 2], payment: u8, sat: u64) -> bool {
    world.may_forward(channels, Htlc { outgoing: false, payment, sat, expiry: IN }, OUT..=OUT).unwrap()
}

#[test]
fn he_forwards_into_a_channel_whose_funding_he_withholds() {
    let mut world = bounded();
    let (payer, payee) = (world.channel(0, 10 * BTC), unfunded(&mut world, 10 * BTC));
    world.agree(payer, |terms| terms.incoming(1, 9 * BTC)).unwrap();
    let is_stopped = |world: &mut World| {
        assert!(!may_forward(world, [payer, payee], 1, 9 * BTC));
        stopped_by("loss-bound", world.agree(payee, |terms| terms.outgoing(1, 9 * BTC)));
    };
    is_stopped(&mut world);
    world.mine(vec![world.channels[payee].channel.funding.clone()]);
    is_stopped(&mut world);
    world.wait(2);
    is_stopped(&mut world);
}

/// What he has taken counts for the rest of the day, at every stage of the theft.
#[test]
fn he_withholds_one_funding_after_the_other() {
    const SAT: u64 = BOUND * 2 / 3;
    let mut world = bounded();
    let (payer, first, second) = (world.channel(0, BTC), unfunded(&mut world, BTC), unfunded(&mut world, BTC));
    let again = |world: &mut World| world.agree(second, |terms| terms.outgoing(2, SAT).until(OUT + 500));
    world.agree(payer, |terms| terms.incoming(1, SAT).incoming(2, SAT).until(IN + 500)).unwrap();
    world.agree(first, |terms| terms.outgoing(1, SAT)).unwrap();
    world.ignore_alarms(IN - 6 - world.height());
    world.agree(payer, |terms| terms.fails(1)).unwrap();
    world.fund(first);
    stopped_by("loss-bound", again(&mut world));
    world.publish(first, THEIRS, 1).unwrap();
    world.spend_htlc(first, &world.unspent_htlcs(first)[0], Spender::Peer).unwrap();
    world.ignore_alarms(6);
    assert!(used_sat(&world) >= SAT);
    stopped_by("loss-bound", again(&mut world));
    world.move_clock(24);
    world.ignore_alarms(1);
    again(&mut world).unwrap();
}

#[test]
fn he_lets_many_small_parts_outlive_their_cover() {
    let mut world = World::new(Some(0));
    let (payer, payee) = (world.channel(0, BTC), world.channel(BTC, BTC));
    world.agree(payer, |terms| terms.incoming(1, 100 * 999)).unwrap();
    world.agree(payee, often(100, |terms| terms.outgoing(1, 999))).unwrap();
    world.ignore_alarms(IN - 6 - world.height());
    world.agree(payer, |terms| terms.fails(1)).unwrap();
    for side in [OURS, THEIRS] {
        stopped_by("payment-covered", world.commit(payee, side, often(100, |terms| terms.claimed(1))));
    }
    world.agree(payee, often(100, |terms| terms.fails(1))).unwrap();
}

#[test]
fn he_covers_a_forward_with_parts_that_are_not_worth_a_claim() {
    let mut world = bounded();
    set_bound(&mut world, 1_430_000);
    let (payer, payee) = (world.channel(0, BTC), world.channel(BTC, 0));
    world.agree(payer, often(50, |terms| terms.incoming(1, 30_000))).unwrap();
    stopped_by("loss-bound", world.agree(payee, |terms| terms.outgoing(1, 1_500_000)));
    world.agree(payee, |terms| terms.outgoing(1, 1_000_000)).unwrap();
}

#[test]
fn he_forwards_through_a_commitment_that_cannot_confirm() {
    for is_incoming in [true, false] {
        let mut world = bounded();
        let payer = world.open(false, !is_incoming, 0, 10 * BTC);
        let payee = world.open(false, is_incoming, 10 * BTC, 0);
        world.agree(payer, |terms| terms.incoming(1, 9 * BTC).incoming(2, BOUND / 2)).unwrap();
        assert!(!may_forward(&world, [payer, payee], 1, 9 * BTC));
        stopped_by("loss-bound", world.agree(payee, |terms| terms.outgoing(1, 9 * BTC)));

        let weak = if is_incoming { payer } else { payee };
        world.agree(weak, |terms| terms.feerate(25_000)).unwrap();
        assert!(!may_forward(&world, [payer, payee], 1, 9 * BTC), "the peer could lower the rate");
        stopped_by("loss-bound", world.agree(payee, |terms| terms.outgoing(1, 9 * BTC)));
        // A forward that fits counts in full at any rate, so a lower one gains him nothing.
        world.agree(payee, |terms| terms.outgoing(2, BOUND / 2)).unwrap();
        assert_eq!(used_sat(&world), BOUND / 2);
        world.agree(weak, |terms| terms.feerate(253)).unwrap();
        assert_eq!(used_sat(&world), BOUND / 2);
    }
}

/// A peer can keep every claim of an HTLC out of the blocks, so no reserve makes a forward safe.
#[test]
fn he_forwards_more_than_the_bound() {
    const SAT: u64 = BOUND / 3;
    let mut world = bounded();
    let (payer, payee) = (world.channel(0, BTC), world.channel(BTC, 0));
    world.agree(payer, |terms| (1..=3).fold(terms, |terms, payment| terms.incoming(payment, SAT))).unwrap();
    let forward = |world: &mut World, payment| world.agree(payee, |terms| terms.outgoing(payment, SAT));
    [1, 2].into_iter().for_each(|payment| forward(&mut world, payment).unwrap());
    stopped_by("loss-bound", forward(&mut world, 3));
    world.agree(payee, |terms| terms.claimed(1)).unwrap();
    world.wait(1);
    stopped_by("loss-bound", forward(&mut world, 3));
    world.agree(payer, |terms| terms.claimed(1)).unwrap();
    forward(&mut world, 3).unwrap();
    assert_eq!(world.status().loss.unwrap().lost_today_sat, 0);
}

#[test]
fn he_invents_a_channel_of_ours_and_forges_a_block() {
    let mut world = bounded();
    let real = world.channel(10 * BTC, 0);
    let (allowance_sat, invented) = (world.status().daily_allowance_sat, unfunded(&mut world, 400 * BTC));
    world.mine(vec![world.channels[invented].channel.funding.clone()]);
    stopped_by("balance", world.agree(real, |terms| terms.gives(allowance_sat + 1)));
}

#[test]
fn he_keeps_an_ordered_payment_to_an_invoice_of_ours() {
    const SAT: u64 = 1_000_000;
    for mut world in [World::new(Some(BOUND / 20)), bounded()] {
        let (from, to) = (world.channel(10 * BTC, 0), world.channel(0, 10 * BTC));
        world.invoice(9).unwrap();
        world.order_payment(9, BTC).unwrap();
        stopped_by("payment-covered", world.approve(9, BTC, None));
        stopped_by("payment-covered", world.agree(from, |terms| terms.outgoing(9, BTC)));
        // A rebalance borrows the allowance, and costs only its fee. Without an order, the money may be a customer's.
        for (payment, is_ordered, spent_sat) in [(1, true, 10), (2, true, 20), (3, false, SAT + 30)] {
            world.invoice(payment).unwrap();
            if is_ordered {
                world.order_payment(payment, SAT + 100).unwrap();
            }
            world.approve(payment, SAT + 100, None).unwrap();
            world.agree(from, |terms| terms.outgoing(payment, SAT + 10)).unwrap();
            world.agree(to, |terms| terms.incoming(payment, SAT)).unwrap();
            [to, from].into_iter().for_each(|of| world.agree(of, |terms| terms.claimed(payment)).unwrap());
            world.release(payment).unwrap();
            assert_eq!(world.status().spent_today_sat, spent_sat);
        }
    }
}

#[test]
fn he_calls_a_payment_failed_so_that_it_is_ordered_again() {
    let mut world = World::new(Some(0));
    let of = world.channel(10 * BTC, 0);
    [BTC - 100, BTC].into_iter().for_each(|sat| world.order_payment(1, sat).unwrap());
    stopped_by("payment-covered", world.agree(of, |terms| terms.outgoing(1, BTC + 1)));
    world.agree(of, |terms| terms.outgoing(1, BTC)).unwrap();
    world.agree(of, |terms| terms.claimed(1)).unwrap();
    world.order_payment(1, BTC).unwrap();
    stopped_by("payment-covered", world.agree(of, |terms| terms.outgoing(1, 1)));
}

#[test]
fn he_draws_the_fee_limit_of_an_offer_with_each_of_many_invoices() {
    let mut world = World::new(Some(0));
    world.order_offer(BTC).unwrap();
    let small = |payment| Some(PayeesInvoice { payment, sat: 1, has_expired: false });
    world.approve(1, 1_001, small(1)).unwrap();
    stopped_by("payment-covered", world.approve(2, 1_001, small(2)));
}

#[test]
fn he_draws_the_fee_limit_of_an_offer_with_each_repetition() {
    let mut world = World::new(Some(0));
    let small = |payment| Some(PayeesInvoice { payment, sat: 1, has_expired: false });
    world.order_offer_once("key", BTC).unwrap();
    world.approve(1, 1_001, small(1)).unwrap();
    world.move_clock(72);
    world.order_offer_once("key", BTC).unwrap();
    stopped_by("payment-covered", world.approve(2, 1_001, small(2)));
}

#[test]
fn he_passes_a_forward_off_as_a_payment_of_ours_and_releases_it() {
    const SAT: u64 = BOUND / 20;
    for is_offered_first in [true, false] {
        let mut world = bounded();
        let (payer, payee) = (world.channel(0, BTC), unfunded(&mut world, BTC));
        world.approve(1, SAT, None).unwrap();
        world.agree(payer, |terms| terms.incoming(1, SAT)).unwrap();
        world.agree(payee, often(is_offered_first.into(), |terms| terms.outgoing(1, SAT))).unwrap();
        world.wait(1);
        world.release(1).unwrap();
        world.agree(payee, often((!is_offered_first).into(), |terms| terms.outgoing(1, SAT))).unwrap();
        assert!(used_sat(&world) >= SAT);
    }
}

#[test]
fn he_moves_the_wallet_into_channels_to_raise_the_allowance() {
    let mut world = bounded();
    let [large, small, another] = [9 * BTC, BOUND / 2, BOUND / 2 + 10].map(|sat| unfunded(&mut world, sat));
    assert_eq!(used_sat(&world), 0, "anybody can begin to open a channel");
    stopped_by("loss-bound", sign_funding(&world, large));
    (0..2).for_each(|_| sign_funding(&world, small).unwrap());
    assert_eq!(used_sat(&world), BOUND / 2, "half of the budget is lost for today");
    let refused = sign_funding(&world, another);
    world.pass("loss-bound", refused);
    sign_funding(&world, another).unwrap();
    world.fund(large);
    assert_eq!(world.status().daily_allowance_sat, world.rules.max_daily_loss_sat.unwrap() / 20);
}

#[test]
fn he_uses_an_order_for_a_channel_and_its_fee_twice() {
    let mut world = bounded();
    let [other, ordered, again] = [2 * BTC, BTC, BTC].map(|sat| unfunded(&mut world, sat));
    let what = Some(v1::order::What::Push(v1::Push::default()));
    let order = world.signed_terms(v1::Order { what, funding_sat: BTC, onchain_fee_sat: 1_000, ..Default::default() });
    (0..2).for_each(|_| world.show_order(order.clone()).unwrap());
    stopped_by("loss-bound", sign_funding(&world, other));
    sign_funding(&world, ordered).unwrap();
    stopped_by("loss-bound", sign_funding(&world, again));
    assert_eq!(world.status().loss.unwrap().lost_today_sat, 0);
    world.spend_coin(0, 0).unwrap();
    assert!(world.status().loss.unwrap().lost_today_sat > 0);
}

#[test]
fn he_makes_the_commitments_of_many_channels_all_fee() {
    let mut world = with_places(0);
    for side in [OURS, THEIRS] {
        let before_sat = closing_cost_sat(&world);
        let of = ordered(&mut world, 128, BTC);
        assert!(closing_cost_sat(&world) >= before_sat + world.channels[of].channel.costs_sat(250_000, 27));
        world.agree(of, often(27, |terms| terms.gives(1_000).incoming(1, 400).feerate(250_000))).unwrap();
        stopped_by("commitment-feerate", world.commit(of, side, |terms| terms.incoming(1, 400)));
    }
}

#[test]
fn he_moves_our_balance_to_a_peer_whose_revoked_commitment_is_not_worth_a_penalty() {
    let mut world = bounded();
    set_bound(&mut world, 1_100_000);
    let payee = world.channel(BTC, BTC);
    exempt_all(&world);
    set_places(&mut world, 0);
    let before_sat = closing_cost_sat(&world);
    set_places(&mut world, 1);
    assert!(closing_cost_sat(&world) >= before_sat + 900_000);
    let [payer, next] = [(); 2].map(|()| peers(&mut world, 900_000));
    world.agree(payer, often(50, |terms| terms.incoming(1, 18_000))).unwrap();
    world.agree(payer, often(50, |terms| terms.fails(1))).unwrap();
    let mut forward = |payment, sat| {
        world.agree(payer, |terms| terms.incoming(payment, sat))?;
        world.agree(payee, |terms| terms.outgoing(payment, sat))?;
        [payee, payer].into_iter().try_for_each(|of| world.agree(of, |terms| terms.claimed(payment)))
    };
    forward(2, 700_000).unwrap();
    // The first forward has ended, but a penalty would bring none of its money.
    stopped_by("loss-bound", world.agree(next, |terms| terms.incoming(3, 400_000)));
}

#[test]
fn he_publishes_a_revoked_commitment_that_is_all_htlcs() {
    let mut world = bounded();
    let of = world.channel(0, 10 * BTC);
    let add = |terms: Terms, payment| terms.incoming(payment, BTC / 2).until(HEIGHT + 100);
    world.agree(of, |terms| (1..=20).fold(terms, add)).unwrap();
    (1..=20).for_each(|payment| world.agree(of, |terms| terms.claimed(payment)).unwrap());
    let stored = |world: &World| {
        let records = world.store.read(0).unwrap().records.into_iter();
        records.filter(|(name, _)| matches!(name, Name::Revoked(..))).map(|(_, sealed)| sealed.len()).sum::<usize>()
    };
    // One record, and 42 bytes for each HTLC.
    assert_eq!(stored(&world), 42 + 20 * 42);
    world.restart();
    world.publish(of, THEIRS, 1).unwrap();
    world.defend(&Peers { closes: vec![None], claims: Claims::Never }, &mut vec![]);
    assert_eq!((world.unspent_htlcs(of).len(), world.deadline("breach"), stored(&world)), (0, None, 42));
}

/// He would publish them after the spike.
#[test]
fn he_raises_commitments_beyond_their_limit_during_a_fee_spike() {
    let mut world = bounded();
    let of = ordered(&mut world, 128, BTC);
    world.agree(of, |terms| terms.gives(100_000)).unwrap();
    let full = |sat_per_vb: u32| often(50, move |terms| terms.incoming(1, 1_000).feerate(sat_per_vb * 250));
    stopped_by("commitment-feerate", world.agree(of, full(600)));
    world.agree(of, full(590)).unwrap();
}
