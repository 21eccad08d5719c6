//! Assembles a leader's node from the stored state.

mod channels;
mod common;
mod peers;

use std::sync::Arc;

use futures::future::BoxFuture;
use holdfast_chain::Outbox;
use holdfast_commit::committer::{Committer, LdkMachine};
use holdfast_gossip::announcement::{Announcement, Announcer};
use holdfast_lightning::{
    channels::{
        Channels, acceptance::Acceptance, history::History, recovery::keeper::Recoveries, reserve::ReservePolicy,
    },
    ldk::{ChainMonitor, ChannelManager},
    ledger::{Ledger, LedgerParts, WarmJournal},
    peers::{Peers, blocklist::Blocklist, fronts::FrontControl},
    settled::Settled,
};
use holdfast_model::{Effect, PeerRow, Reader};
use holdfast_net::{Outbound, fetch::Source};
use holdfast_onchain::{Onchain, OnchainParts, annotations::annotator, withdrawals::fate::is_replaced};
use holdfast_payments::{
    Payments,
    assemble::PaymentParts,
    forwarding::{burn_limit::BurnLimit, forwards::Forwards, screening::Screening},
    routes::Routes,
};
use holdfast_requests::{gateways::Gateways, metrics::NodeMetrics, spend::Requests};
use tokio::{runtime::Handle, sync::Notify, task::block_in_place};

use self::{
    channels::ChannelParts,
    common::Common,
    peers::{PeerGroup, PeerSettings},
};
use super::{
    error::StartError,
    phases::Phases,
    proofs::Proofs,
    shared::Shared,
    state::{Core, NodeState, Sources},
    user_config::user_config,
};
use crate::run::{
    LightningNode,
    catch_up::CatchUp,
    chain::{Chain, Synced},
    events::Events,
    loops::Background,
};

/// The parts that a leader provides for its node.
pub struct NodeParts {
    pub term: u64,
    pub sources: Sources,
    /// Serves the fronts. Its workers never wait for LDK.
    pub peers_runtime: Handle,
    pub announcement: Announcement,
    pub outbound: Arc<Outbound>,
    pub rapid_sync: Option<Source>,
    pub metrics: NodeMetrics,
    pub acceptance: Acceptance,
    pub reserve: ReservePolicy,
    /// The wallet merges small coins by itself while fees are at most this.
    pub consolidation_sat_per_vb: Option<u32>,
    pub ceiling_sat: Option<u64>,
    /// Whether peers get our encrypted backup.
    pub leave_backup: bool,
    /// Reads from the primary, which knows every commit.
    pub reader: Arc<dyn Reader>,
    /// The peers that operators added.
    pub peers: Vec<PeerRow>,
}

/// The commit loop over the node's real parts.
pub type NodeCommitter = Committer<LdkMachine<Arc<ChannelManager>, Arc<ChainMonitor>>>;

/// A node that is loaded and up to date with the chain, and the loops that make it run.
pub struct Assembled {
    pub node: Arc<LightningNode>,
    pub committer: Arc<NodeCommitter>,
    pub background: Background,
}

impl LightningNode {
    /// Loads the node, brings it up to date with the chain, and assembles its parts. Until the result's loops run, the
    /// node only talks to bitcoind and the signer.
    // A crate that awaits an unboxed future compiles all of it. This one has LDK's decoders, which the rehearsal has too.
    #[inline(never)]
    pub fn assemble(parts: NodeParts, phases: &mut Phases) -> BoxFuture<'_, Result<Assembled, StartError>> {
        Box::pin(Self::load_and_assemble(parts, phases))
    }

    async fn load_and_assemble(parts: NodeParts, phases: &mut Phases) -> Result<Assembled, StartError> {
        let NodeParts { sources, announcement, outbound, metrics, acceptance, reserve, ceiling_sat, .. } = parts;
        let burn_limit = BurnLimit::new(acceptance.burn_exempt_peers.clone());
        let screening = Screening::new(acceptance.max_forward_percent, burn_limit, metrics.clone());
        let forwards = Arc::new(Forwards::new(screening));
        let state =
            NodeState::load(sources, user_config(&acceptance), forwards.clone(), &*parts.reader, phases).await?;
        let NodeState { core, journal, resume, channel_keys, source, headers, tip } = state;
        let common = Common::load(core, parts.term, parts.reader, metrics);
        let Core { shared, memory, restore, .. } = &common.core;

        let lost = resume.lost();
        let asked = resume.asked();
        let settings = PeerSettings {
            runtime: parts.peers_runtime,
            only_tor: outbound.is_only_tor(),
            leave_backup: parts.leave_backup,
            added: parts.peers,
            zero_conf_peers: acceptance.zero_conf_peers.clone(),
        };
        let proofs = Proofs::new(&common.core, &resume, &channel_keys);
        let peers = PeerGroup::assemble(&common, resume, proofs, settings);

        let outbox = outbox(&common.core);
        let history = history(&common.core);
        memory.holds.saw_block(tip.header.time);
        let process_messages = Arc::new(Notify::new());
        let committer = committer(&common.core, outbox.clone(), history.clone(), process_messages.clone());

        let returned_backups = channels::backups(&common, &peers, &history, &channel_keys);
        let backups = returned_backups.backups.clone();
        let channel_parts = ChannelParts { acceptance, reserve, ceiling_sat, history, backups, lost };
        let (channels, channel_events) = channels::assemble(&common, &peers, channel_parts)?;
        let gateways = Arc::new(Gateways::new(common.calls.clone(), shared.kv.clone(), restore.clone(), parts.term));
        let (payments, payment_events) =
            Payments::load(&common.core.records, payment_parts(&common, &peers, &gateways, forwards))?;
        if restore.behind().is_some() {
            // Before the rows of the blocks that the node has just caught up with.
            shared.queue.pending().effects.insert(0, Effect::CommitsLost);
            restore.note_undecided();
        } else {
            restore.begin_notes();
        }
        let events = Arc::new(Events {
            channels: channel_events,
            payments: payment_events,
            ledger: ledger(&common, journal),
            dialer: peers.dialer.clone(),
            unanswered: peers.unanswered.clone(),
            onion_messenger: peers.onion_messenger.clone(),
            quarantine: common.quarantine.clone(),
        });

        let (calls, wallet) = (common.calls.clone(), common.core.wallet.clone());
        let settled = Arc::new(Settled::new(calls, shared.kv.clone(), wallet, events.ledger.clone()));
        let recoveries = channels::recoveries(&common, &peers.dialer, settled.clone(), asked)?;
        let onchain = onchain(&common, &gateways, &channels, settled, parts.consolidation_sat_per_vb);
        let groups = Groups { channels, onchain, payments, gateways, recoveries };
        let node = node(&common, &peers, &events, groups, announcement);
        let background = Background {
            announcer: announcer(&common.core, &node),
            chain: chain(&common.core, events.clone(), outbox),
            synced: Synced { bitcoind: shared.bitcoind.clone(), source, network: shared.network, headers, tip },
            node: node.clone(),
            events,
            onion_messenger: peers.onion_messenger,
            saver: common.core.routing.saver,
            take_gossip: peers.take_gossip,
            process_messages,
            policies: peers.policies,
            returned_backups,
            rapid_sync: parts.rapid_sync.map(|source| (source, outbound)),
        };
        phases.end("assemble");
        Ok(Assembled { node, committer, background })
    }
}

/// Starts with the wallet's unconfirmed transactions, which the last leader may not have sent.
fn outbox(core: &Core) -> Outbox {
    let wallet = core.wallet.clone();
    let kv = core.shared.kv.clone();
    let outbox = Outbox::start(core.shared.bitcoind.clone(), move |tx| {
        // An original that was still in the queue must not displace its replacement.
        if !is_replaced(&kv, &wallet, tx.compute_txid()) {
            wallet.saw_unconfirmed(tx);
        }
    });
    for package in core.wallet.unconfirmed_packages() {
        outbox.send(package);
    }
    outbox
}

fn history(core: &Core) -> Arc<History> {
    let history = Arc::new(History::new(core.shared.kv.clone(), core.chain_monitor.clone()));
    history.saw_open(&core.manager.list_channels());
    core.memory.spends.each_confirmed(|tx, height| history.saw_spend(tx, height));
    history
}

fn committer(core: &Core, outbox: Outbox, history: Arc<History>, process_messages: Arc<Notify>) -> Arc<NodeCommitter> {
    let machine = LdkMachine {
        manager: core.manager.clone(),
        monitors: core.chain_monitor.clone(),
        send_package: Box::new(move |package| {
            package.iter().for_each(|tx| history.saw_spend(tx, None));
            outbox.send(package)
        }),
        process_messages: Box::new(move || process_messages.notify_one()),
        signer: Some(core.shared.steps.clone()),
    };
    Arc::new(Committer::new(core.shared.queue.clone(), machine))
}

fn ledger(common: &Common, journal: WarmJournal) -> Arc<Ledger> {
    let Core { shared: Shared { keys, queue, kv, .. }, wallet, memory, chain_monitor, manager, sweeper, .. } =
        &common.core;
    let parts = LedgerParts {
        queue: queue.clone(),
        kv: kv.clone(),
        reader: common.reader.clone(),
        keys: keys.clone(),
        manager: manager.clone(),
        monitors: chain_monitor.clone(),
        sweeper: sweeper.clone(),
        wallet: wallet.clone(),
        spends: memory.spends.clone(),
        unfunded: common.unfunded.clone(),
        restore: common.core.restore.clone(),
        annotate: annotator(kv.clone(), wallet.clone(), common.core.shared.network),
    };
    Arc::new(block_in_place(|| Ledger::load(parts, journal)))
}

fn payment_parts(
    common: &Common,
    peers: &PeerGroup,
    gateways: &Arc<Gateways>,
    forwards: Arc<Forwards>,
) -> PaymentParts {
    let Core { shared, memory, routing, manager, restore, .. } = &common.core;
    PaymentParts {
        network: shared.network,
        keys: shared.keys.clone(),
        bitcoind: shared.bitcoind.clone(),
        queue: shared.queue.clone(),
        kv: shared.kv.clone(),
        manager: manager.clone(),
        router: routing.router.clone(),
        message_router: routing.message_router.clone(),
        dialer: peers.dialer.clone(),
        calls: common.calls.clone(),
        outcomes: common.outcomes.clone(),
        gateways: gateways.clone(),
        restore: restore.clone(),
        quarantine: common.quarantine.clone(),
        closed: common.closed.clone(),
        forwards,
        holds: memory.holds.clone(),
        known_offers: memory.offers.clone(),
        metrics: common.metrics.clone(),
    }
}

fn onchain(
    common: &Common,
    gateways: &Arc<Gateways>,
    channels: &Arc<Channels>,
    settled: Arc<Settled>,
    consolidation_sat_per_vb: Option<u32>,
) -> Arc<Onchain> {
    let Core { shared: Shared { network, fees, bitcoind, kv, broadcaster, .. }, wallet, memory, .. } = &common.core;
    Arc::new(Onchain::new(OnchainParts {
        calls: common.calls.clone(),
        gateways: gateways.clone(),
        network: *network,
        wallet: wallet.clone(),
        signing_wallet: memory.signing_wallet.clone(),
        consolidation_sat_per_vb,
        fees: fees.clone(),
        bitcoind: bitcoind.clone(),
        broadcaster: broadcaster.clone(),
        kv: kv.clone(),
        channels: channels.clone(),
        settled,
        keys: common.core.shared.keys.clone(),
        restore: common.core.restore.clone(),
    }))
}

/// The groups that serve operators' calls.
struct Groups {
    channels: Arc<Channels>,
    onchain: Arc<Onchain>,
    payments: Arc<Payments>,
    gateways: Arc<Gateways>,
    recoveries: Arc<Recoveries>,
}

fn node(
    common: &Common,
    peers: &PeerGroup,
    events: &Events,
    groups: Groups,
    announcement: Announcement,
) -> Arc<LightningNode> {
    let Common { core, quarantine, calls, .. } = common;
    let Core { shared: Shared { keys, kv, .. }, routing, chain_monitor, manager, sweeper, .. } = core;
    let PeerGroup { hub, dialer, storage, unanswered, intake, features, .. } = peers;
    let Groups { channels, onchain, payments, gateways, recoveries } = groups;
    Arc::new(LightningNode {
        blocklist: Blocklist::load(calls.clone(), kv.clone(), routing.router.clone(), manager.clone()),
        screeners: events.channels.screeners.clone(),
        channels,
        ledger: events.ledger.clone(),
        onchain,
        payments,
        gateways,
        fronts: FrontControl::load(calls.clone(), kv.clone(), hub.clone()),
        peers: Peers {
            calls: calls.clone(),
            manager: manager.clone(),
            hub: hub.clone(),
            dialer: dialer.clone(),
            storage: storage.clone(),
            unanswered: unanswered.clone(),
            peer_errors: peers.peer_errors.clone(),
        },
        quarantine: quarantine.clone(),
        recoveries,
        requests: Requests::new(calls.queue().clone(), core.restore.clone(), quarantine.clone()),
        routes: Routes { manager: manager.clone(), router: routing.router.clone() },
        unreadable_monitors: core.unreadable.clone(),
        calls: calls.clone(),
        keys: keys.clone(),
        manager: manager.clone(),
        monitors: chain_monitor.clone(),
        sweeper: sweeper.clone(),
        announcement,
        intake: intake.clone(),
        features: features.clone(),
        handled: Arc::default(),
        stuck: Default::default(),
    })
}

fn announcer(core: &Core, node: &LightningNode) -> Announcer {
    Announcer {
        announcement: node.announcement.clone(),
        features: node.features.clone(),
        keys: node.keys.clone(),
        graph: core.routing.graph.clone(),
        intake: node.intake.clone(),
    }
}

fn chain(core: &Core, events: Arc<Events>, outbox: Outbox) -> Chain {
    let Core { shared, wallet, memory, chain_monitor, manager, sweeper, .. } = core;
    Chain {
        queue: shared.queue.clone(),
        manager: manager.clone(),
        monitors: chain_monitor.clone(),
        sweeper: sweeper.clone(),
        wallet: wallet.clone(),
        broadcaster: shared.broadcaster.clone(),
        events,
        spends: memory.spends.clone(),
        outbox,
        catch_up: CatchUp::new(shared.known_height()),
        fees: shared.fees.clone(),
        withholds: Default::default(),
    }
}
