//! An exchange's usual work under an approval policy: batches, channels, cold storage, several signers, and a rescue.

use std::sync::Arc;

use bitcoin::{
    Amount, Network, ScriptBuf, TxOut, WScriptHash,
    bip32::{ChildNumber, Xpriv, Xpub},
    hashes::Hash,
};
use holdfast_orders::terms;
use holdfast_proto::{
    quorum::Ballot,
    signer::v1::{self, order::What},
};
use holdfast_signer::rules::{RulesConfig, cold::ColdWallet};

use super::{
    bound::{BTC, bounded, replica, sign_funding, unfunded},
    channel::secp,
    cold,
    quorum::{Treasury, operator, payout},
    script::{PENDING, core_with, stopped_by},
    world::Live,
};
use crate::guard_postgres::fresh::postgres;

#[test]
fn one_vote_approves_a_thousand_payees() {
    let it = Treasury::new(0);
    let script = |index: u32| ScriptBuf::new_p2wsh(&WScriptHash::hash(&index.to_be_bytes()));
    let order = |index| {
        let payout = v1::Payout { script_pubkey: script(index).into_bytes(), amount_sat: 5_000 };
        it.order("alice", terms::once("batch", terms::plain(What::Payout(payout))))
    };
    let orders: Vec<_> = (0..1000).map(order).collect();
    let output = |index| TxOut { value: Amount::from_sat(5_000), script_pubkey: script(index) };
    let send = || it.spend((0..1000).map(output).collect(), 50_000);
    orders.iter().for_each(|order| stopped_by(PENDING, it.show(order)));
    stopped_by("onchain-outputs", send());
    it.approve(&["bob"]);
    orders.iter().for_each(|order| it.show(order).unwrap());
    send().unwrap();
    stopped_by("onchain-outputs", send());
}

#[test]
fn an_approval_belongs_to_its_idempotency_key() {
    for (own, other) in [("a", "b"), ("a", ""), ("", "b")] {
        let it = Treasury::new(0);
        let show = |key| it.show(&it.order("alice", terms::once(key, payout(BTC))));
        stopped_by(PENDING, show(own));
        it.approve(&["bob"]);
        stopped_by(PENDING, show(other));
        show(own).unwrap();
        // Nor does it pass to another key while its withdrawal waits for coins.
        stopped_by(PENDING, show(&other.repeat(2)));
        it.withdraw(BTC).unwrap();
        stopped_by("onchain-outputs", it.withdraw(1_000));
    }
}

/// A tier admits a batch's small payees long before the batch is sent.
#[test]
fn equal_withdrawals_with_different_keys_each_keep_their_order() {
    let it = Treasury::new(0);
    for (key, onchain_fee_sat) in [("batch", 0), ("single", 0), ("", 0), ("batch", 100), ("", 0)] {
        it.show(&it.order("gateway", terms::once(key, v1::Order { onchain_fee_sat, ..payout(5_000) }))).unwrap();
    }
    (0..3).for_each(|_| it.withdraw(5_000).unwrap());
    stopped_by("onchain-outputs", it.withdraw(1_000));
}

#[test]
fn a_tiers_part_of_a_batch_lasts_as_long_as_the_rest_may_wait() {
    let mut it = Treasury::new(0);
    stopped_by(PENDING, it.edit(|policy| policy.lifetime_s = 7 * 24 * 3600));
    it.approve(&["alice", "bob"]);
    let other =
        v1::Payout { script_pubkey: ScriptBuf::new_p2wsh(&WScriptHash::hash(&[])).into_bytes(), amount_sat: BTC };
    let [small, large] =
        [payout(5_000), terms::plain(What::Payout(other))].map(|part| it.order("gateway", terms::once("batch", part)));
    it.show(&small).unwrap();
    stopped_by(PENDING, it.show(&large));
    it.world.move_clock(7 * 24 - 1);
    it.approve(&["alice", "bob"]);
    it.show(&large).unwrap();
    it.show(&small).unwrap();
    it.withdraw(4_000).unwrap();
    it.world.move_clock(26);
    stopped_by("order", it.show(&small));
    stopped_by("onchain-outputs", it.withdraw(1_000));
}

#[test]
fn a_dropped_order_pays_nothing_and_frees_its_daily_total_once() {
    let mut it = Treasury::new(0);
    let [waiting, approved, admitted, kept] = [("a", BTC), ("b", BTC), ("c", 20_000), ("d", 20_000)]
        .map(|(key, sat)| it.order("gateway", terms::once(key, payout(sat))));
    stopped_by(PENDING, it.show(&approved));
    it.approve(&["alice", "bob"]);
    stopped_by(PENDING, it.show(&waiting));
    for order in [&approved, &admitted, &kept] {
        it.show(order).unwrap();
    }
    for order in [&waiting, &approved, &admitted].repeat(2) {
        let what = Some(v1::approve_request::What::Probe(vec![]));
        let request = v1::ApproveRequest { term: 1, order: Some(order.clone()), what, ..Default::default() };
        it.world.signer().approve(&replica(), request).unwrap();
    }
    it.world.restart();
    assert!(it.waiting().is_empty());
    stopped_by("quorum", it.show(&waiting));
    stopped_by("order", it.show(&approved));
    stopped_by("order", it.show(&admitted));
    it.show(&it.order("gateway", terms::once("e", payout(20_000)))).unwrap();
    stopped_by(PENDING, it.show(&it.order("gateway", terms::once("f", payout(20_000)))));
    it.withdraw(40_000).unwrap();
    // Without another order for the address, a replay is accepted and adds nothing.
    it.show(&approved).unwrap();
    it.show(&admitted).unwrap();
    stopped_by("onchain-outputs", it.withdraw(1_000));
}

#[test]
fn a_late_or_larger_repetition_leaves_the_order_of_another_key_alone() {
    let mut it = Treasury::new(0);
    let show = |it: &Treasury, key, sat| it.show(&it.order("gateway", terms::once(key, payout(sat))));
    show(&it, "late", 5_000).unwrap();
    it.world.move_clock(72);
    show(&it, "other", 4_000).unwrap();
    show(&it, "other", 5_000).unwrap();
    show(&it, "late", 5_000).unwrap();
    show(&it, "new", 5_000).unwrap();
    show(&it, "new", 6_000).unwrap();
    [5_000, 6_000, 5_000].into_iter().for_each(|sat| it.withdraw(sat).unwrap());
    stopped_by("onchain-outputs", it.withdraw(1_000));
}

#[test]
fn a_channel_beyond_the_bound_needs_the_quorum_whichever_wallet_pays() {
    for is_cold in [false, true] {
        let mut it = Treasury::new(0);
        let [first, second] = [BTC; 2].map(|sat| unfunded(&mut it.world, sat));
        let fund = |of| if is_cold { cold::ask(&it.world, of, |_| ()).map(drop) } else { sign_funding(&it.world, of) };
        let order = it.order("mallory", terms::open(BTC, 0, Some(5.0)));
        stopped_by(PENDING, it.show(&order));
        stopped_by("loss-bound", fund(first));
        it.approve(&["alice"]);
        it.show(&order).unwrap();
        fund(first).unwrap();
        it.show(&order).unwrap();
        stopped_by("loss-bound", fund(second));
    }
}

#[test]
fn only_the_quorum_names_a_cold_wallet_which_then_needs_no_approval() {
    let mut it = Treasury::new(0);
    let key = Xpub::from_priv(secp(), &Xpriv::new_master(Network::Regtest, &[7; 32]).unwrap());
    let descriptor = format!("wpkh({key}/<0;1>/*)");
    let cold = ColdWallet::try_from(descriptor.clone()).unwrap();
    let configure = |rules: &mut RulesConfig| rules.cold_descriptor = Some(cold.clone());
    let key = key.derive_pub(secp(), &[0, 5].map(ChildNumber::from)).unwrap().to_pub();
    let output = TxOut { value: Amount::ONE_BTC, script_pubkey: ScriptBuf::new_p2wpkh(&key.wpubkey_hash()) };

    stopped_by(PENDING, it.edit(|policy| drop(policy.rules.insert("cold_descriptor".into(), descriptor))));
    it.approve(&["mallory"]);
    assert!(!it.configure(configure));
    stopped_by("onchain-outputs", it.spend(vec![output.clone()], 200));
    it.approve(&["bob"]);
    assert!(it.configure(configure));
    it.edit(|policy| policy.tiers.clear()).unwrap();
    it.spend(vec![output], 200).unwrap();
}

#[test]
fn signers_on_postgres_share_the_policy_and_its_votes() {
    let (postgres, mut world) = (postgres(), bounded());
    world.while_stopped(|world| world.store = Arc::new(postgres.store()));
    let now_ms = world.now_ms();
    let other = core_with(Arc::new(postgres.store()), world.rules.clone()).with_clock(move || now_ms);
    let (mut it, bob) = (Treasury::of(world, 0), operator("bob"));
    stopped_by(PENDING, other.set_limits(&bob, v1::SetLimitsRequest { daily_allowance_sat: Some(1) }));

    let [paid, rejected] = [1, 2].map(|btc| it.order("mallory", payout(btc * BTC)));
    for order in [&paid, &rejected] {
        stopped_by(PENDING, it.show(order));
    }
    assert_eq!(other.get_policy(&bob, v1::GetPolicyRequest {}).unwrap().waiting.len(), 3);
    other.cast_vote(&bob, it.ballot("bob", Ballot::Approve, &it.waiting())).unwrap();
    it.world.restart();
    other.cast_vote(&bob, it.ballot("alice", Ballot::Reject, std::slice::from_ref(&rejected.order))).unwrap();
    stopped_by("quorum", it.show(&rejected));
    it.show(&paid).unwrap();
    it.withdraw(BTC).unwrap();
    stopped_by("onchain-outputs", it.withdraw(1_000));
}

#[test]
fn a_vote_at_a_signer_with_a_slow_clock_shortens_no_delay() {
    let (postgres, mut world) = (postgres(), bounded());
    world.while_stopped(|world| world.store = Arc::new(postgres.store()));
    let slow_ms = world.now_ms() - 3 * 3600 * 1000;
    let slow = core_with(Arc::new(postgres.store()), world.rules.clone()).with_clock(move || slow_ms);
    let mut it = Treasury::of(world, 2 * 3600);
    let order = it.order("gateway", payout(BTC));
    stopped_by(PENDING, it.show(&order));
    // The third vote is needless, and does not begin the delay again.
    for names in [&["alice", "bob"][..], &["mallory"]] {
        for name in names {
            slow.cast_vote(&operator(name), it.ballot(name, Ballot::Approve, &it.waiting())).unwrap();
        }
        stopped_by(PENDING, it.show(&order));
        it.world.move_clock(1);
    }
    it.show(&order).unwrap();
}

#[test]
fn a_rescue_needs_no_approver_even_in_a_pause() {
    let mut it = Treasury::new(3600);
    it.world.channel(1_000_000, 0);
    it.pause(true).unwrap();
    let mut live = Live::new(it.world);
    live.rescue();
    let home = live.world.keys.wallet().first_change_script();
    let mut outputs = live.world.mined.iter().flat_map(|(_, transaction)| &transaction.output);
    assert!(outputs.any(|output| output.script_pubkey == home && output.value.to_sat() > 990_000), "{:#?}", live.log);
}

#[test]
fn dropping_the_policy_approves_no_order_that_has_waited() {
    let it = Treasury::new(0);
    let [approved, waiting] = [1, 2].map(|btc| it.order("mallory", payout(btc * BTC)));
    stopped_by(PENDING, it.show(&approved));
    it.approve(&["bob"]);
    it.show(&approved).unwrap();
    stopped_by(PENDING, it.show(&waiting));
    it.world.signer().drop_policy().unwrap();
    it.pause(false).unwrap();
    stopped_by("quorum", it.show(&waiting));
    it.show(&approved).unwrap();
}

/// The tier admits orders of up to 20,000 sat, and 50,000 sat a day.
#[test]
fn a_default_fee_limit_needs_no_further_approver_and_stays_within_its_tier() {
    let mut it = Treasury::new(0);
    assert!(it.configure(|rules| rules.onchain_daily_fee_sat = 0));
    let show = |it: &Treasury, key, sat| {
        let order = v1::Order { onchain_fee_sat: terms::USUAL_FEE_LIMIT_SAT, ..payout(sat) };
        it.show(&it.order("gateway", terms::once(key, order))).unwrap();
    };
    let send = |it: &Treasury, sat, fee_sat| {
        it.spend(vec![TxOut { value: Amount::from_sat(sat), script_pubkey: super::wallet::stranger(9) }], fee_sat)
    };
    show(&it, "late", 1_000);
    for (key, sat, fee_sat) in [("a", 15_000, 5_000), ("b", 20_000, 0), ("c", 5_000, 4_000)] {
        show(&it, key, sat);
        stopped_by("onchain-fee", send(&it, sat, fee_sat + 1));
        send(&it, sat, fee_sat).unwrap();
    }
    it.world.move_clock(24);
    stopped_by("onchain-fee", send(&it, 1_000, 1));
    send(&it, 1_000, 0).unwrap();
}
