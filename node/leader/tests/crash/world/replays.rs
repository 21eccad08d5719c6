//! Stored claims that are hard to replay. The harness claims every payment that arrives, as older releases did, so it
//! writes the states that they wrote.

use holdfast_commit::revocations;
use holdfast_model::{Batch, MonitorKey, MonitorWrite};
use lightning::ln::{
    channelmanager::{PaymentId, RecipientOnionFields},
    types::ChannelId,
};

use super::{CloseOrder, ENDS, OURS, World};
use crate::{commits::Order, plan};

const AMOUNT_MSAT: u64 = 5_000_000;

#[test]
fn a_node_starts_after_it_has_claimed_one_hash_twice() {
    let mut world = paid_once(1);
    world.pay_again();
    world.quiesce();
    // On a closed channel, each replay waits for a monitor update.
    for channel in world.channels_of(OURS) {
        world.force_close(channel.channel_id);
    }
    for _ in 0..2 {
        world.crash();
        world.quiesce();
    }
    assert_eq!(world.violations, []);
}

#[test]
fn p2_a_second_claim_of_a_hash_survives_a_crash_at_any_step() {
    let mut world = paid_once(1);
    for steps in 0..24 {
        let before = world.outbound_msat();
        world.pay_again();
        for step in 0..steps {
            match step % 3 {
                0 => world.exchange(),
                1 => world.our_events(),
                _ => world.commit_all(),
            }
        }
        world.crash();
        world.quiesce();
        assert_eq!(world.violations, [], "after {steps} steps");
        assert_eq!(world.outbound_msat(), before + AMOUNT_MSAT, "after {steps} steps");
        world.pay_first(1);
    }
}

#[test]
fn p7_a_waiting_payment_with_a_paid_hash_can_be_refused_after_a_crash() {
    let mut world = paid_once(1);
    world.pay_again();
    world.commit_without_deciding();
    assert_eq!(world.inbound_htlcs(), 1);
    world.payments[0].claim = false;
    world.crash();
    world.quiesce();
    assert_eq!(world.inbound_htlcs(), 0, "an HTLC that LDK has forgotten closes its channel");
}

#[test]
fn a_node_starts_after_the_channel_of_a_claimed_part_is_archived() {
    let mut world = paid_once(2);
    let payer = world.id(ENDS[0]);
    let channel = world.channels_of(OURS).into_iter().find(|c| c.counterparty.node_id == payer).unwrap().channel_id;
    world.force_close(channel);
    let archive = MonitorWrite::Archive { key: MonitorKey(channel.0) };
    world.store.apply(&Batch { monitors: vec![archive], ..Batch::default() });
    world.crash();
    world.quiesce();
    assert_eq!(world.channels_of(OURS).iter().filter(|channel| channel.is_usable).count(), 3);
}

fn paid_once(parts: u64) -> World {
    holdfast_seeded::seed_thread(1);
    let mut world = World::new(plan(1, Order::Right));
    world.claims_itself = true;
    world.pay_first(parts);
    world
}

impl World {
    fn pay_first(&mut self, parts: u64) {
        let payment = self.payments.len();
        self.pay_to(ENDS[0], OURS, AMOUNT_MSAT, parts, true);
        self.quiesce();
        assert!(self.payments[payment].claimed);
    }

    /// The other peer pays the hash of the last payment.
    fn pay_again(&mut self) {
        let hash = self.payments.last().unwrap().hash;
        let secret = self.ours.manager.create_inbound_payment_for_hash(hash, None, 31_536_000, None).unwrap();
        let route = self.route(ENDS[1], OURS, AMOUNT_MSAT, 1).unwrap();
        let onion = RecipientOnionFields::secret_only(secret);
        self.peers[1].manager.send_payment_with_route(route, hash, onion, PaymentId(hash.0)).unwrap();
        self.settle_peer(1);
    }

    /// Commits the HTLCs that peers have offered, and neither claims nor forwards them.
    pub(super) fn commit_without_deciding(&mut self) {
        for _ in 0..10 {
            self.exchange();
            self.ours
                .queue
                .with_state(|locked| revocations::acknowledge(locked, &self.ours.queue, &*self.ours.monitors));
            self.ours.manager.process_pending_htlc_forwards();
            self.commit_all();
        }
    }

    pub(super) fn force_close(&mut self, id: ChannelId) {
        self.order(id, CloseOrder::Forced);
        let peer = self.id(self.channels[&id.0].end);
        self.ours.manager.force_close_broadcasting_latest_txn(&id, &peer, "ordered".into()).unwrap();
        self.quiesce();
    }

    fn outbound_msat(&self) -> u64 {
        self.channels_of(OURS).iter().map(|channel| channel.outbound_capacity_msat).sum()
    }

    pub(super) fn inbound_htlcs(&self) -> usize {
        self.channels_of(OURS).iter().map(|channel| channel.pending_inbound_htlcs.len()).sum()
    }
}
