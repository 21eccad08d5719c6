//! What strangers and peers can send that the signer would refuse. It costs one HTLC, and never a channel.

use std::{sync::Arc, thread, time::Duration};

use bitcoin::{TxOut, consensus::serialize};
use futures::FutureExt;
use holdfast_lightning::channels::fee_bumper::refused;
use holdfast_proto::node::v1::GetInfoResponse;
use holdfast_signer::rules::RulesConfig;
use lightning::{
    chain::channelmonitor::Balance,
    ln::channelmanager::{PaymentId, RecipientOnionFields},
};

use super::{CloseOrder, ENDS, OURS, World, log, signer};
use crate::{commits::Order, figures::Plan, plan, signer::Heard};

const AMOUNT_MSAT: u64 = 20_000_000;
const DUST_MSAT: u64 = 200_000;
/// With this bit, LDK announces that it parks HTLCs.
const HTLC_HOLD_BIT: i32 = 153;

fn with_world(seed: u64, rules: RulesConfig, test: impl FnOnce(&mut World, &Arc<Heard>) + Send) {
    let run = || {
        holdfast_seeded::seed_thread(seed);
        let plan = Plan { force_closes: false, ..plan(seed, Order::Right) };
        let signer = signer(plan, rules);
        let heard = signer.heard();
        test(&mut World::with(plan, signer, log()), &heard);
    };
    thread::scope(|scope| scope.spawn(run).join().unwrap());
}

impl World {
    /// Forwards a payment, and returns whether it has arrived.
    fn forwards(&mut self, amount_msat: u64) -> bool {
        let before = self.payments.len();
        self.pay_to(ENDS[0], ENDS[1], amount_msat, 1, true);
        self.quiesce();
        self.has_arrived(before)
    }

    fn has_arrived(&self, payment: usize) -> bool {
        let payment = &self.payments[payment];
        assert!(payment.failed || payment.sent.is_some(), "it hangs: {payment:?}");
        payment.sent.is_some()
    }

    fn must_end_well(&mut self, heard: &Heard) {
        self.finish();
        self.violations.append(&mut heard.refusals.lock().unwrap());
        assert!(self.violations.is_empty(), "{:#?}", self.violations);
    }

    /// One step of everything that a payment needs.
    fn tick(&mut self, step: usize) {
        match step % 5 {
            0 => self.deliver_one(),
            1 => self.our_events(),
            2 => drop(self.commit_step()),
            3 => drop(self.ours.commits.acknowledge_step()),
            _ => self.fetch_our_messages(),
        }
    }
}

#[test]
fn a_forward_with_the_hash_of_our_invoice_fails_alone() {
    with_world(2, RulesConfig::default(), |world, heard| {
        // The leader may crash while LDK has the HTLC parked.
        for steps in (0..60).step_by(3) {
            let payment = world.payments.len();
            world.pay_to(ENDS[0], ENDS[1], AMOUNT_MSAT, 1, true);
            world.ours.keys.invoice(world.payments[payment].hash);
            (0..steps).for_each(|step| world.tick(step));
            world.crash();
            world.quiesce();
            assert!(!world.has_arrived(payment));
        }
        assert!(world.forwards(AMOUNT_MSAT));
        world.must_end_well(heard);
    });
}

#[test]
fn p9_a_forward_gets_no_grant_for_the_hash_of_a_deposit_without_an_invoice() {
    with_world(2, RulesConfig::default(), |world, _| {
        // The harness shows the signer an invoice for every even hash.
        let hash = loop {
            world.pay_to(ENDS[0], OURS, AMOUNT_MSAT, 1, true);
            let hash = world.payments.last().unwrap().hash;
            if !hash.0[0].is_multiple_of(2) {
                break hash;
            }
            world.quiesce();
        };
        let route = world.route(ENDS[1], ENDS[0], AMOUNT_MSAT, 1).unwrap();
        let onion = RecipientOnionFields::spontaneous_empty();
        world.peers[1].manager.send_payment_with_route(route, hash, onion, PaymentId(hash.0)).unwrap();
        world.settle_peer(1);
        world.commit_without_deciding();
        assert_eq!(world.inbound_htlcs(), 2);
        world.quiesce();
        assert!(world.payments.last().unwrap().claimed, "the forward has taken the deposit's hash");
    });
}

#[test]
fn after_a_takeover_only_forwards_wait_for_an_absent_peer() {
    with_world(2, RulesConfig::default(), |world, heard| {
        // No time passes in these steps.
        let work = |world: &mut World| (0..500).for_each(|step| world.tick(step));
        let take_over = |world: &mut World| {
            world.crash();
            world.connect(0);
            work(world);
        };
        take_over(world);
        let received = world.payments.len();
        world.pay_to(ENDS[0], OURS, AMOUNT_MSAT, 1, true);
        work(world);
        assert!(world.has_arrived(received));

        world.quiesce();
        take_over(world);
        world.connect(1);
        work(world);
        world.pay_to(ENDS[0], ENDS[1], AMOUNT_MSAT, 1, true);
        world.disconnect(1);
        work(world);
        take_over(world);
        world.connect(1);
        work(world);
        assert!(world.has_arrived(received + 1));
        world.must_end_well(heard);
    });
}

#[test]
fn p7_a_slow_takeover_fails_no_forward() {
    with_world(2, RulesConfig::default(), |world, heard| {
        let mut failed = Vec::new();
        for steps in (0..100).step_by(10) {
            let payment = world.payments.len();
            world.pay_to(ENDS[payment % 2], ENDS[1 - payment % 2], AMOUNT_MSAT, 1, true);
            (0..steps).for_each(|step| world.tick(step));
            world.crash();
            // The new leader waits for bitcoind, Postgres or the signer before it accepts peers.
            world.ours.life().pass(Duration::from_secs(30));
            for link in [payment % 2, 1 - payment % 2] {
                world.connect(link);
                (0..300).for_each(|step| world.tick(step));
            }
            world.quiesce();
            failed.extend((!world.has_arrived(payment)).then_some(steps));
        }
        assert!(failed.is_empty(), "forwards failed at a crash after {failed:?} steps");
        world.must_end_well(heard);
    });
}

#[test]
fn dust_is_forwarded_across_a_takeover_at_any_step() {
    with_world(2, RulesConfig::default(), |world, heard| {
        for steps in 0..100 {
            (0..2).for_each(|_| world.pay_to(ENDS[steps % 2], ENDS[1 - steps % 2], DUST_MSAT, 1, true));
            (0..steps).for_each(|step| world.tick(step));
            world.crash();
            world.quiesce();
        }
        let arrived = (0..world.payments.len()).filter(|payment| world.has_arrived(*payment)).count();
        assert!(arrived > 100, "only {arrived} of 200 have arrived");
        world.must_end_well(heard);
    });
}

#[test]
fn a_forward_from_a_channel_fails_until_the_signer_has_seen_it_confirm() {
    with_world(2, RulesConfig::default(), |world, heard| {
        let old: Vec<_> = world.channels.keys().copied().collect();
        world.around.zero_conf_peers.insert(world.peers[0].id);
        world.crash();
        world.quiesce();
        world.open(0, false);
        world.quiesce();
        world.avoided = old.into_iter().filter(|id| world.channels[id].end == ENDS[0]).collect();
        assert!(!world.forwards(AMOUNT_MSAT));
        world.pay_to(ENDS[0], OURS, AMOUNT_MSAT, 1, true);
        world.quiesce();
        assert!(world.has_arrived(1), "it can pay us");
        for _ in 0..3 {
            world.mine();
            world.quiesce();
        }
        assert!(world.forwards(AMOUNT_MSAT));
        world.must_end_well(heard);
    });
}

#[test]
fn a_forward_towards_an_unconfirmed_channel_needs_no_allowance() {
    with_world(2, RulesConfig::default(), |world, heard| {
        let old: Vec<_> = world.channels.keys().copied().collect();
        world.around.zero_conf_peers.insert(world.peers[1].id);
        world.crash();
        world.quiesce();
        assert!(world.forwards(AMOUNT_MSAT));
        world.open(1, false);
        world.quiesce();
        world.avoided = world.channels.keys().copied().filter(|id| !old.contains(id)).collect();
        assert!(world.forwards(AMOUNT_MSAT));
        world.pay_to(ENDS[1], ENDS[0], AMOUNT_MSAT, 1, true);
        world.quiesce();
        assert!(world.has_arrived(2));
        for _ in 0..3 {
            world.mine();
            world.quiesce();
        }
        assert!(world.forwards(AMOUNT_MSAT));
        world.must_end_well(heard);
    });
}

#[test]
fn p9_the_channels_of_peers_take_no_room_in_the_bound() {
    let rules = RulesConfig { defended_fee_rate_sat_per_vb: 1000, ..RulesConfig::default() };
    with_world(2, rules, |world, heard| {
        let (before_sat, channels) = (world.ours.keys.remote.loss().at_risk_sat, world.channels_of(OURS).len());
        for link in 0..6 {
            world.open(link % 2, false);
            world.quiesce();
        }
        for _ in 0..6 {
            world.mine();
            world.quiesce();
        }
        assert_eq!(world.channels_of(OURS).len(), channels + 6);
        assert_eq!(world.ours.keys.remote.loss().at_risk_sat, before_sat);
        assert!(world.forwards(AMOUNT_MSAT));
        assert_eq!(*heard.refusals.lock().unwrap(), []);
    });
}

#[test]
fn p9_a_strangers_unconfirmed_channels_leave_places_for_a_named_peer() {
    with_world(2, RulesConfig { channel_places: Some(8), ..super::rules() }, |world, heard| {
        world.ours.chain.events.channels.dialer.add(world.peers[1].id, "127.0.0.1:1");
        for (link, channels) in [(0, 6), (1, 8)] {
            for _ in 0..5 {
                world.open(link, false);
                world.quiesce();
            }
            assert_eq!(world.channels_of(OURS).len(), channels);
        }
        world.mine();
        world.quiesce();
        world.open(1, false);
        world.quiesce();
        assert_eq!((world.channels_of(OURS).len(), world.ours.keys.remote.loss().free_places), (8, 0));
        assert!(world.forwards(AMOUNT_MSAT));
        assert_eq!(*heard.refusals.lock().unwrap(), []);
    });
}

#[test]
fn p9_small_channels_leave_places_for_a_peer_with_a_large_confirmed_one() {
    with_world(2, RulesConfig { channel_places: Some(8), ..super::rules() }, |world, heard| {
        let opens = |world: &mut World, link, more_sat| {
            let before = world.channels_of(OURS).len();
            world.open_larger(link, false, more_sat);
            world.quiesce();
            world.channels_of(OURS).len() > before
        };
        assert!(opens(world, 1, 100_000_000));
        while opens(world, 0, 0) {}
        assert!(!opens(world, 1, 200_000_000), "its large channel may never confirm");
        for _ in 0..8 {
            world.mine();
            world.quiesce();
        }
        assert!(!opens(world, 0, 200_000_000), "asking for a large channel costs nothing");
        assert!(opens(world, 1, 200_000_000));
        assert_eq!(*heard.refusals.lock().unwrap(), []);
    });
}

#[test]
fn a_channel_takes_one_place_however_many_htlcs_its_peer_accepts() {
    with_world(2, RulesConfig { channel_places: Some(32), ..super::rules() }, |world, heard| {
        let mut config = world.peers[0].manager.get_current_config();
        config.channel_handshake_config.our_max_accepted_htlcs = 483;
        world.peers[0].manager.set_current_config(config);
        for by_ours in [false, true] {
            world.avoided = world.channels.keys().copied().collect();
            let free = world.ours.keys.remote.loss().free_places;
            world.open(0, by_ours);
            for _ in 0..8 {
                world.quiesce();
                world.mine();
            }
            world.quiesce();
            for _ in 0..70 {
                world.pay_to(OURS, ENDS[0], 1_000_000, 1, true);
                world.pay_to(ENDS[0], OURS, 1_000_000, 1, true);
            }
            let offered = world.channels_of(OURS).iter().map(|channel| channel.pending_outbound_htlcs.len()).max();
            assert_eq!(offered, Some(64));
            world.quiesce();
            assert_eq!(world.ours.keys.remote.loss().free_places, free - 1);
        }
        assert_eq!(*heard.refusals.lock().unwrap(), []);
    });
}

/// The peer holds a revoked commitment with many outputs that are not worth a penalty, and then pays us all that it has.
#[test]
fn p9_a_full_bound_stops_no_deposit_that_a_penalty_could_lack() {
    let rules = RulesConfig { defended_fee_rate_sat_per_vb: 10, ..super::rules() };
    with_world(2, rules, |world, heard| {
        let channel = world.channels_of(ENDS[0]).into_iter().find(|channel| !channel.is_outbound).unwrap();
        assert!(channel.channel_type.as_ref().unwrap().supports_anchors_zero_fee_htlc_tx());
        world.avoided = world.channels.keys().copied().filter(|id| *id != channel.channel_id.0).collect();
        (0..40).for_each(|_| world.pay_to(ENDS[0], OURS, 2_300_000, 1, false));
        world.quiesce();
        let all_msat = channel.next_outbound_htlc_limit_msat - 2 * AMOUNT_MSAT / 10;
        // The funding of our channel has used 2,000,000 sat of today's bound.
        world.signer.rules.max_daily_loss_sat = Some(200_000);
        for _ in 0..2 {
            world.crash();
            world.quiesce();
        }
        for msat in [AMOUNT_MSAT / 20, all_msat] {
            let payment = world.payments.len();
            world.pay_to(ENDS[0], OURS, msat, 1, true);
            world.quiesce();
            assert!(world.has_arrived(payment), "{msat} msat, {:?}", world.ours.keys.remote.loss());
        }
        assert_eq!(*heard.refusals.lock().unwrap(), []);
    });
}

#[test]
fn a_forward_fails_if_it_may_have_expired_by_the_signers_chain() {
    with_world(2, RulesConfig::default(), |world, heard| {
        // The signer's own bitcoind is far ahead of the leader's, and of the peers'.
        (0..100).for_each(|_| world.chain.lock().unwrap().mine());
        world.ours.keys.see(&world.chain);
        world.pay_to(ENDS[0], ENDS[1], AMOUNT_MSAT, 1, true);
        (0..500).for_each(|step| world.tick(step));
        assert!(!world.has_arrived(0));
        world.mine();
        world.quiesce();
        assert!(world.forwards(AMOUNT_MSAT));
        world.must_end_well(heard);
    });
}

#[test]
fn peers_neither_see_nor_release_parked_htlcs() {
    with_world(2, RulesConfig::default(), |world, _| {
        assert!(!world.ours.handlers().features().supports_htlc_hold());
        let mut info = GetInfoResponse::default();
        world.ours.node.describe(&mut info);
        assert!(!info.feature_bits.is_empty() && !info.feature_bits.contains(&HTLC_HOLD_BIT));
        // `fetch_our_messages` checks every revocation.
        assert!(world.forwards(AMOUNT_MSAT));
    });
}

#[test]
fn a_channel_whose_commitment_is_refused_says_so_and_can_be_force_closed() {
    let mut types = vec![];
    for seed in 1..=4 {
        with_world(seed, RulesConfig { dust_exposure_sat: 100, ..RulesConfig::default() }, |world, _| {
            world.pay_to(ENDS[0], OURS, DUST_MSAT, 1, true);
            world.quiesce();
            // The next leader must know it too.
            world.crash();
            world.quiesce();
            let refusal = |funding| world.ours.keys.remote.refusal(&funding);
            let mut held = world.channels_of(OURS);
            held.retain(|channel| refusal(channel.funding_txo.unwrap()).is_some());
            let [channel] = &held[..] else { panic!("{held:?}") };
            let why = refusal(channel.funding_txo.unwrap()).unwrap().to_string();
            assert!(why.contains("dust-exposure") && why.contains("holdfast signer allow 200sat"), "{why}");
            assert!(channel.is_usable, "the channel was not resumed");

            let (id, peer) = (channel.channel_id, channel.counterparty.node_id);
            let close =
                |world: &World| refused::close(&world.ours.keys.remote, &*world.ours.monitors.get_monitor(id).unwrap());
            assert!(close(world).is_none(), "nobody has ordered a close");
            world.order(id, CloseOrder::Forced);
            // The peer must not close the channel for us.
            world.disconnect(0);
            let claims = world.ours.chain.events.channels.fee_bumper.claims.clone();
            claims.woken().now_or_never();
            world.ours.manager.force_close_broadcasting_latest_txn(&id, &peer, String::new()).unwrap();
            world.our_events();
            assert!(claims.woken().now_or_never().is_some(), "the close waits for the timer");
            world.commit_all();
            let (commitment, bump) = close(world).unwrap();
            types.push(bump.is_some());
            let funding = world.channels[&id.0].funding;
            let TxOut { value, script_pubkey } = world.chain.lock().unwrap().output(&funding).unwrap();
            bitcoinconsensus::verify(script_pubkey.as_bytes(), value.to_sat(), &serialize(&commitment), None, 0)
                .unwrap();
            world.repeat_claims();
            world.commit_all();
            world.broadcast();
            assert!(world.chain.lock().unwrap().knows(&commitment.compute_txid()), "the node has not broadcast it");
            world.mine();
            world.sync_ours();
            assert!(close(world).is_none(), "it has confirmed");
            let balances = world.ours.monitors.get_monitor(id).unwrap().get_claimable_balances();
            let is_ours = |balance: &Balance| matches!(balance, Balance::ClaimableAwaitingConfirmations { .. });
            assert!(balances.iter().any(is_ours), "LDK does not recognise it: {balances:?}");
        });
    }
    assert!(types.contains(&true) && types.contains(&false), "the seeds must cover both channel types: {types:?}");
}
