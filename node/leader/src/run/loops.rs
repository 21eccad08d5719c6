//! The background loops of the node.
//!
//! LDK's own background processor encodes the manager before it writes monitors, which is the wrong order; see
//! [`committer`](holdfast_commit::committer).

use std::{sync::Arc, time::Duration};

use futures::{FutureExt, future::BoxFuture};
use holdfast_chain::Bitcoind;
use holdfast_gossip::{
    Router, announcement::Announcer, cache::Saver, closed, intake::Intake, logger::TracingLogger, rapid_sync,
};
use holdfast_hub::PeerInfo;
use holdfast_lightning::{
    channels::{backup::returned::ReturnedBackups, reserve::ReserveState},
    peers::{gate::policies::Policies, handlers::OnionMessenger},
};
use holdfast_net::{Outbound, fetch::Source};
use holdfast_ops::{progress, tick};
use holdfast_requests::clock::unix_now;
use lightning::{
    ln::{
        msgs::{ChannelMessageHandler, OnionMessageHandler},
        types::ChannelId,
    },
    util::ser::Writeable,
};
use tokio::{
    sync::{Notify, watch},
    task::{JoinSet, block_in_place},
    time::{Instant, sleep},
};

use super::{
    LightningNode,
    chain::{self, Chain, Synced},
    conflicts,
    events::Events,
    listen::listen,
    own_thread::on_own_thread,
};

/// The loops of a node.
pub struct Background {
    pub(crate) node: Arc<LightningNode>,
    pub(crate) events: Arc<Events>,
    pub(crate) onion_messenger: Arc<OnionMessenger>,
    pub(crate) saver: Saver,
    pub(crate) announcer: Announcer,
    /// Checks gossip, and adds it to the graph.
    pub(crate) take_gossip: BoxFuture<'static, ()>,
    /// Notified when a commit has released messages.
    pub(crate) process_messages: Arc<Notify>,
    pub(crate) policies: Arc<Policies>,
    pub(crate) returned_backups: ReturnedBackups,
    pub chain: Chain,
    pub(crate) synced: Synced,
    /// The rapid gossip sync server, if one is configured.
    pub(crate) rapid_sync: Option<(Source, Arc<Outbound>)>,
}

impl Background {
    /// Starts each loop as a task. Dropping the set ends them all. Needs a running commit loop, and no peer may connect
    /// before this returns.
    pub async fn start(self) -> JoinSet<()> {
        let Self { node, events, onion_messenger, saver, process_messages, .. } = self;
        let Self { returned_backups, chain, synced, rapid_sync, announcer, take_gossip, .. } = self;
        let (network, queue) = (synced.network, chain.queue.clone());
        let recovery_outbox = chain.outbox.clone();
        if node.quarantine.follows_crashes() {
            queue.committed().await;
        }
        node.payments.receiving.holds.saw_block(synced.tip.header.time);
        // Writes entries that the last leader did not get to.
        queue.with_state(|locked| events.channels.backups.refresh(locked));
        node.finish_updates(&*events).await;
        block_in_place(|| queue.with_state(|locked| node.channels.prices.level_all(locked)));
        learn_channels(&node);
        let mut tasks = JoinSet::new();
        let (new_blocks, blocks) = watch::channel(());
        tasks.spawn(on_own_thread("ldk-events", handle_events(node.clone(), events.clone(), onion_messenger.clone())));
        tasks.spawn(on_own_thread("ldk-messages", send_messages(node.clone(), process_messages)));
        tasks.spawn(follow_quarantine(node.clone(), events.clone()));
        tasks.spawn(node.dialer().clone().run());
        // These defend money, so they run whatever has crashed.
        tasks.spawn(node.onchain.clone().watch_mempool());
        let bitcoind = synced.bitcoind.clone();
        let claims = events.channels.fee_bumper.claims.clone();
        tasks.spawn(node.handled.clone().follow(claims, chain.queue.clone(), chain.outbox.clone()));
        tasks.spawn(chain::follow(chain, synced, node.handled.clone(), new_blocks));
        tasks.spawn(node.payments.receiving.clone().cancel_overdue());
        tasks.spawn(node.payments.sending.clone().follow_revocations());
        tasks.spawn(node.payments.sending.accepted.clone().release_ended(node.keys.clone()));
        tasks.spawn(tick_claims(node.clone(), events.clone()));
        tasks.spawn(node.onchain.clone().divide_on_request());
        tasks.spawn(node.channels.clone().follow_fundings(blocks.clone()));
        tasks.spawn(conflicts::watch(node.clone(), blocks.clone()));
        tasks.spawn(repeat_deferred(node.clone()));
        tasks.spawn(listen(node.clone()));
        tasks.spawn(node.recoveries.clone().keep(recovery_outbox, blocks.clone()));

        let mut spawn =
            |name, work: BoxFuture<'static, ()>| drop(tasks.spawn(node.quarantine.clone().task(name, work)));
        spawn("policies", self.policies.run().boxed());
        spawn("timers", tick_manager(node.clone()).boxed());
        spawn("onion-timers", tick_onion_messages(node.clone(), onion_messenger).boxed());
        spawn("receiving", node.payments.receiving.clone().receive().boxed());
        spawn("sending", finish_spending(node.clone()).boxed());
        spawn("withdrawals", resume_withdrawals(node.clone()).boxed());
        spawn("withdrawal-events", node.onchain.clone().report_withdrawals(blocks.clone()).boxed());
        spawn("old-withdrawals", node.onchain.clone().keep_pruning_withdrawals().boxed());
        let screened = events.clone();
        spawn("screeners", async move { screened.channels.follow_screeners().await }.boxed());
        spawn("ledger-check", node.ledger.clone().keep_checking(events).boxed());
        spawn("consolidation", node.onchain.clone().consolidate_when_cheap().boxed());
        spawn("rescan", node.onchain.clone().scan_overlooked().boxed());
        spawn("settled", node.onchain.settled.clone().keep_moving(blocks).boxed());
        spawn("ceiling", node.onchain.clone().keep_ceiling().boxed());
        spawn("peer-ages", keep_learning_channels(node.clone()).boxed());
        spawn("uptimes", node.channels.clone().measure_uptimes().boxed());
        spawn("slots", measure_slots(node.clone()).boxed());
        if let Some((source, outbound)) = rapid_sync {
            let intake = node.intake.clone();
            spawn("rapid-sync", rapid_sync::keep(source, outbound, network, intake, Arc::new(TracingLogger)).boxed());
        }
        spawn("gossip", take_gossip);
        spawn("graph", keep_gossip(node.routes.router.clone(), node.intake.clone(), bitcoind.clone(), saver).boxed());
        spawn("closed-gossip", closed::remove(bitcoind, node.intake.clone()).boxed());
        spawn("probes", node.payments.sending.clone().keep_probing().boxed());
        spawn("announcement", announcer.run().boxed());
        spawn("peer-backups", returned_backups.run().boxed());
        tasks
    }
}

/// Handles events and forwards HTLCs as soon as LDK has some.
///
/// LDK announces each change, but not all that follows from it later: a forward may wait for a peer, and the gate delays some
/// messages. So the loop polls while an HTLC waits, and for a while after each change. Otherwise, it makes a pass only when
/// it must wake for the watchdog. That pass finds a deadlock in an idle LDK, and serves the timeouts of many seconds.
async fn handle_events(node: Arc<LightningNode>, events: Arc<Events>, onion_messenger: Arc<OnionMessenger>) {
    let mut busy_until = Instant::now();
    let mut has_changed = true;
    loop {
        progress::beat();
        let pass = || node.handle_events(&*events, &onion_messenger, || node.hub().flush());
        block_in_place(|| node.handled.events.run(pass));
        // Counted from the end of the pass, which lasts as long as an outage of the signer.
        if has_changed {
            busy_until = Instant::now() + BUSY_FOR;
        }
        let is_busy = Instant::now() < busy_until || block_in_place(|| node.manager.needs_pending_htlc_processing());
        has_changed = tokio::select! {
            () = node.manager.get_event_or_persistence_needed_future() => true,
            () = node.monitors.get_update_future() => true,
            () = onion_messenger.get_update_future() => true,
            () = tick::next(if is_busy { POLL_INTERVAL } else { progress::BEAT_INTERVAL }) => false,
        };
    }
}

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long the loop polls after a change. The gate delays a repeated `shutdown` and a burst of policies by two seconds.
const BUSY_FOR: Duration = Duration::from_secs(3);

/// Applies each change of the quarantine to the parked events and the connections.
async fn follow_quarantine(node: Arc<LightningNode>, events: Arc<Events>) {
    let hub = node.hub();
    loop {
        block_in_place(|| {
            node.calls.queue().with_state(|locked| events.handle_released(locked));
            for PeerInfo { node_id, .. } in hub.peers() {
                if !node.quarantine.admits(node_id, hub.node().relation(&node_id)) {
                    hub.disconnect(&node_id);
                }
            }
        });
        node.quarantine.changed().await;
    }
}

/// Brings the payments of this leader and of earlier ones to their end.
async fn finish_spending(node: Arc<LightningNode>) {
    tokio::join!(
        node.payments.sending.drive(),
        node.payments.sending.follow_chain_claims(),
        node.gateways.release_lost_withdrawals(),
        node.payments.receiving.follow_lost_claims()
    );
}

/// Sends the withdrawals that wait for approval or for their signature.
async fn resume_withdrawals(node: Arc<LightningNode>) {
    tokio::join!(node.onchain.drive_withdrawals(), node.onchain.clone().finish_pending());
}

/// Sends messages that a commit has released.
async fn send_messages(node: Arc<LightningNode>, ready: Arc<Notify>) {
    loop {
        progress::patiently(ready.notified()).await;
        block_in_place(|| node.calls.queue().followed().in_scope(|| node.hub().flush()));
    }
}

/// A tick that comes later than this is left out.
const LATE: Duration = Duration::from_secs(10);

/// LDK wants a tick about once a minute, and one at the start.
///
/// It counts ticks while it waits for a peer, and force-closes a channel at the second tick of its close. While our own
/// messages wait for a commit or for the signer, the time must not count, and afterwards the peer needs time to answer (P7).
/// The same is true while an operator has paused signing.
async fn tick_manager(node: Arc<LightningNode>) {
    let mut pause = node.calls.watch_pause();
    loop {
        // Each tick may change the fee rates of our channels.
        block_in_place(|| node.channels.follow_bound(&node.payments.forwards.screening.slots.close_limits));
        let due = Instant::now();
        if !node.calls.queue().acknowledged().await {
            return;
        }
        block_in_place(|| {
            drop(node.calls.queue().lock_leaving());
            // Waits for calls to the signer that LDK makes itself: it holds a channel's lock meanwhile.
            node.channel_count();
            let was_paused = pause.has_changed().unwrap_or(false) || pause.borrow().is_some();
            pause.mark_unchanged();
            if due.elapsed() < LATE && !was_paused {
                node.channels.tick(&node.payments.forwards.screening.slots.close_limits);
            }
        });
        // Not an interval, which would make up for a missed tick at once.
        sleep(Duration::from_secs(60)).await;
    }
}

/// Drops onion messages whose recipient has not connected, and repeats requests for invoices that got no answer.
async fn tick_onion_messages(node: Arc<LightningNode>, onion_messenger: Arc<OnionMessenger>) {
    loop {
        sleep(Duration::from_secs(10)).await;
        block_in_place(|| {
            onion_messenger.timer_tick_occurred();
            // LDK expects this for pings too, which only the fronts see.
            node.manager.message_received();
            node.payments.offers.message_router.requests.tick(node.manager.list_recent_payments());
        });
    }
}

/// Repeats the claims at each new block or claim, and twice a minute.
async fn tick_claims(node: Arc<LightningNode>, events: Arc<Events>) {
    let (bumper, mut was_low) = (&events.channels.fee_bumper, false);
    loop {
        block_in_place(|| {
            node.handled.claims.run(|| node.repeat_claims(&events));
            let ReserveState { missing_sat, covered_sat_per_vb, .. } = node.channels.reserve_state();
            if !std::mem::replace(&mut was_low, missing_sat > 0) && was_low {
                tracing::warn!(missing_sat, covered_sat_per_vb, "the wallet's confirmed UTXOs are below the reserve");
            }
        });
        let _ = tokio::time::timeout(Duration::from_secs(30), bumper.claims.woken()).await;
    }
}

/// Makes LDK repeat the calls that the signer has refused for now: during a pause, or until an operator has repaired its
/// guard or allowed the payment.
async fn repeat_deferred(node: Arc<LightningNode>) {
    const SOON: Duration = Duration::from_secs(1);
    const SELDOM: Duration = Duration::from_secs(30);
    let (mut paused, mut wait) = (node.calls.watch_pause(), SOON);
    loop {
        let due = async {
            if wait == SOON {
                node.keys.until_deferred().await;
                tick::next(SOON).await;
            } else {
                sleep(wait).await;
            }
        };
        // The end of a pause interrupts the wait.
        tokio::select! {
            () = due => {}
            _ = paused.changed() => {}
        }
        if paused.borrow_and_update().is_some() || !node.keys.take_deferred() {
            wait = SOON;
            continue;
        }
        tracing::info!("repeating the calls that the signer refused for now");
        block_in_place(|| {
            node.calls.queue().with_state(|_| {
                node.manager.signer_unblocked(None);
                node.monitors.signer_unblocked(None);
            });
        });
        wait = (wait * 2).min(SELDOM);
    }
}

async fn keep_learning_channels(node: Arc<LightningNode>) {
    loop {
        tick::next(Duration::from_secs(5)).await;
        learn_channels(&node);
    }
}

fn learn_channels(node: &LightningNode) {
    block_in_place(|| node.payments.offers.message_router.learn_channels(&node.manager.list_channels()));
}

async fn measure_slots(node: Arc<LightningNode>) {
    const EVERY: Duration = Duration::from_secs(5);
    // Not at once, because the first look encodes the manager, and a takeover must be fast.
    sleep(EVERY).await;
    loop {
        let usage = block_in_place(|| node.slot_usage());
        let outbound = usage.iter().filter(|usage| usage.direction == "outbound");
        node.payments
            .sending
            .router
            .small
            .set_slots(outbound.map(|usage| (ChannelId(usage.channel), usage.slots)).collect());
        for direction in ["inbound", "outbound"] {
            let ratios = usage.iter().filter(|usage| usage.direction == direction).map(|usage| usage.ratio());
            node.payments.sending.accepted.metrics.slots_used(direction, ratios.fold(0.0, f64::max));
        }
        tick::next(EVERY).await;
    }
}

async fn keep_gossip(router: Arc<Router>, intake: Arc<Intake>, bitcoind: Arc<Bitcoind>, mut saver: Saver) {
    const PRUNE: Duration = Duration::from_secs(3600);
    const EVERY: Duration = Duration::from_secs(5);
    let mut next_prune = Instant::now() + Duration::from_secs(60);
    loop {
        if Instant::now() >= next_prune
            && let Some(tip_time) = bitcoind.tip_time()
        {
            next_prune = Instant::now() + PRUNE;
            let began = Instant::now();
            block_in_place(|| intake.prune(unix_now(), tip_time));
            let took = began.elapsed();
            tracing::info!(?took, "pruned the network graph");
        }
        block_in_place(|| intake.exclusively(|| router.renew_map(2 * EVERY)));
        block_in_place(|| router.pathfinder().prune(unix_now()));
        saver.save(|| intake.exclusively(|| router.graph.encode()), || router.pathfinder().memory.encode()).await;
        // The map, the pathfinder's memory and the caches all age with the clock.
        tick::next(EVERY).await;
    }
}
