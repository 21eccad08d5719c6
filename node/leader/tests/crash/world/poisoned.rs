//! States that an outsider can cause, and that would outlast a takeover.

use holdfast_commit::revocations;
use holdfast_lightning::peers::restriction::Restriction;
use holdfast_model::{Batch, KvWrite, Versions};
use holdfast_requests::quarantine::{Crash, Suspect, trail::blame};

use super::{CloseOrder, ENDS, OURS, World};
use crate::{commits::Order, plan};

fn world() -> World {
    holdfast_seeded::seed_thread(1);
    World::new(plan(1, Order::Right))
}

#[test]
fn p9_a_commitment_that_crosses_the_monitors_own_close_is_stored_whole() {
    let mut world = world();
    world.pay_to(ENDS[0], OURS, 5_000_000, 1, false);
    let sending = world.channels_of(ENDS[0]).into_iter().find(|channel| !channel.pending_outbound_htlcs.is_empty());
    let id = sending.unwrap().channel_id;
    world.order(id, CloseOrder::Forced);
    // As at an HTLC's deadline. The manager hears of it only with its next events.
    let (chain, monitor) = (&world.ours.chain, world.ours.monitors.get_monitor(id).unwrap());
    monitor.broadcast_latest_holder_commitment_txn(
        &chain.broadcaster,
        &chain.fees,
        &chain.events.channels.fee_bumper.logger,
    );
    let before = monitor.get_latest_update_id();
    drop(monitor);
    while !world.links[0].to_ours.is_empty() {
        world.deliver_one();
    }
    assert_eq!(world.ours.monitors.get_monitor(id).unwrap().get_latest_update_id(), before + 1);
    world.commit_all();

    let stored = world.store.load(&Versions::default()).monitors.into_iter().find(|monitor| monitor.key.0 == id.0);
    assert!(stored.unwrap().updates.iter().all(|(update_id, _)| *update_id != before + 1));
    world.crash();
    assert!(world.ours.monitors.get_monitor(id).unwrap().get_latest_update_id() > before);
}

#[test]
fn p9_after_two_crashes_a_stored_htlc_is_failed_back_unopened() {
    for crashes in [1, 2] {
        let mut world = world();
        world.crash();
        world.quiesce();
        world.pay_to(ENDS[0], OURS, 5_000_000, 1, true);
        for _ in 0..10 {
            world.exchange();
            world
                .ours
                .queue
                .with_state(|locked| revocations::acknowledge(locked, &world.ours.queue, &*world.ours.monitors));
            world.commit_all();
        }
        assert!(world.ours.manager.needs_pending_htlc_processing());
        let record = |ago| {
            let crash = || Crash::now(world.ours.keys.term - ago, "a panic".into());
            let (key, value) = blame(Suspect::OnionMessages, crash).record();
            KvWrite::Put { key, value }
        };
        let kv = (0..crashes).map(record).collect();
        world.store.apply(&Batch { kv, ..Batch::default() });
        world.crash();
        world.quiesce();
        let payment = world.payments.last().unwrap();
        assert_eq!((payment.claimed, payment.failed), (crashes == 1, crashes == 2));

        world.pay_to(ENDS[0], OURS, 5_000_000, 1, true);
        world.quiesce();
        assert!(world.payments.last().unwrap().claimed);
        assert_eq!(world.violations, []);
    }
}

#[test]
fn p9_a_peer_cannot_open_a_channel_under_the_id_of_anothers() {
    let mut world = world();
    let before = world.channels_of(OURS).len();
    let victim = world.channels_of(ENDS[0])[0].channel_id;
    world.peers[1].manager.create_channel(world.ours.id, 600_000, 0, 1, Some(victim), None).unwrap();
    world.settle_peer(1);
    while !world.links[1].to_ours.is_empty() {
        world.deliver_one();
    }
    world.our_events();
    assert_eq!(world.channels_of(OURS).len(), before);
}

/// With a secret that the sender can know, it can build an onion that passes the check and is read.
#[test]
fn p9_a_sender_cannot_know_the_wrong_secret_for_a_distrusted_onion() {
    use holdfast_commit::policy_signatures::{PolicySigner, without_opening_onions};
    use lightning::sign::{NodeSigner, Recipient};

    let world = world();
    let signer = PolicySigner::new(world.ours.keys.remote.clone());
    without_opening_onions(|| {
        let secret = signer.ecdh(Recipient::Node, &world.ours.id, None).unwrap();
        assert_ne!(secret.secret_bytes(), [1; 32]);
    });
}

/// Starts a leader that blames the payment for the end of the last three. There must have been as many.
pub(super) fn set_aside(world: &mut World, hash: [u8; 32]) {
    let record = |ago| {
        let crash = || Crash::now(world.ours.keys.term - ago, "a panic".into());
        let (key, value) = blame(Suspect::Payment(hash), crash).record();
        KvWrite::Put { key, value }
    };
    let kv = (0..3).map(record).collect();
    world.store.apply(&Batch { kv, ..Batch::default() });
    world.crash();
}

/// The next leader parks `PaymentClaimed`.
#[test]
fn p9_an_invoice_whose_claim_is_set_aside_cannot_be_cancelled() {
    use futures::FutureExt;
    use holdfast_model::{Direction, PaymentStatus, Reader};
    use holdfast_proto::node::v1::CancelInvoiceRequest;
    use lightning::ln::channel_state::InboundHTLCStateDetails;

    let mut world = world();
    for _ in 0..3 {
        world.crash();
        world.quiesce();
    }
    world.pay_to(ENDS[0], OURS, 5_000_000, 1, true);
    let hash = world.payments.last().unwrap().hash.0;
    let row = |world: &World| {
        world.store.invoices.payment_in(hash, Direction::Inbound).now_or_never().unwrap().unwrap().unwrap()
    };
    let is_claimed = |world: &World| {
        let mut htlcs = world.channels_of(OURS).into_iter().flat_map(|channel| channel.pending_inbound_htlcs);
        htlcs.any(|htlc| htlc.state == Some(InboundHTLCStateDetails::AwaitingRemoteRevokeToRemoveFulfill))
    };
    // LDK reports the claim only after its commit.
    for _ in 0..20 {
        if !is_claimed(&world) {
            world.exchange();
            world.our_events();
            world.commit_all();
        }
    }
    assert_eq!((is_claimed(&world), row(&world).status), (true, PaymentStatus::Pending));

    set_aside(&mut world, hash);
    world.quiesce();
    assert!(world.payments.last().unwrap().sent.is_some(), "the payer has paid");

    let request = CancelInvoiceRequest { payment_hash: hex::encode(hash) };
    // It then waits for its commit.
    let _ = world.ours.node.payments.receiving.cancel(request).now_or_never();
    world.commit_all();
    assert_eq!(row(&world).status, PaymentStatus::Pending);
    assert!(world.ours.node.quarantine.has_parked_claim(), "the invoice would be reported as expired");
}

#[test]
fn p9_a_forward_whose_sender_revokes_only_after_a_takeover_still_keeps_to_the_limits() {
    let mut world = world();
    let (kv, next) = (world.ours.node.payments.sending.accepted.kv.clone(), world.id(ENDS[1]));
    for channel in world.channels_of(OURS).iter().filter(|channel| channel.counterparty.node_id == next) {
        for id in [channel.short_channel_id, channel.outbound_scid_alias].into_iter().flatten() {
            Restriction { max_msat: Some(1000), ..Restriction::default() }.store(&kv, id).unwrap();
        }
    }
    world.pay_to(ENDS[0], ENDS[1], 5_000_000, 1, true);
    while !world.links[0].to_ours.is_empty() {
        world.deliver_one();
    }
    world.commit_all();
    world.crash();
    world.quiesce();
    assert!(world.payments.last().unwrap().failed);
}
