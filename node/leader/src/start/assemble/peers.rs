//! Assembles the handlers of peers' messages, and the hub that calls them.

use std::{
    collections::{BTreeSet, HashMap},
    sync::Arc,
};

use bitcoin::secp256k1::PublicKey;
use futures::future::BoxFuture;
use holdfast_gossip::{funding::FundingOutputs, intake::Intake, message_turns::Turns};
use holdfast_hub::{Hub, HubParts};
use holdfast_lightning::peers::{
    dialer::Dialer,
    gate::{
        MessageGate, close_fees::CloseFees, dust::DustLimits, open_requests::OpenRequests, peer_errors::PeerErrors,
        policies::Policies, unanswered::Unanswered,
    },
    handlers::{Handlers, OnionMessenger},
    next_node::NextNode,
    onion_limiter::OnionLimiter,
    storage::PeerStorage,
};
use holdfast_model::PeerRow;
use holdfast_payments::offer_gate::OfferGate;
use lightning::{
    ln::{channel_state::ChannelDetails, peer_handler::IgnoringMessageHandler, types::ChannelId},
    sign::NodeSigner,
    types::features::NodeFeatures,
};
use tokio::{runtime::Handle, task::block_in_place};
use zeroize::Zeroize;

use super::common::Common;
use crate::start::{
    proofs::Proofs,
    restored::Restored,
    resume::{Resume, close_lost, finish_force_closes, warn_of_broadcasts},
    shared::Shared,
    state::Core,
};

pub struct PeerSettings {
    pub runtime: Handle,
    pub only_tor: bool,
    pub leave_backup: bool,
    /// The peers that operators added.
    pub added: Vec<PeerRow>,
    pub zero_conf_peers: BTreeSet<PublicKey>,
}

pub struct PeerGroup {
    pub hub: Arc<Hub>,
    pub dialer: Arc<Dialer>,
    pub storage: Arc<PeerStorage>,
    pub policies: Arc<Policies>,
    pub unanswered: Arc<Unanswered>,
    pub peer_errors: Arc<PeerErrors>,
    pub open_requests: Arc<OpenRequests>,
    pub onion_messenger: Arc<OnionMessenger>,
    pub intake: Arc<Intake>,
    pub take_gossip: BoxFuture<'static, ()>,
    pub features: NodeFeatures,
}

impl PeerGroup {
    /// Also closes the channels that cannot continue, so that no peer is dialled for them.
    pub fn assemble(common: &Common, resume: Resume, proofs: Proofs, settings: PeerSettings) -> Self {
        let Common { core, quarantine, .. } = common;
        let Core { shared, routing, chain_monitor, manager, restore, .. } = core;
        let Shared { network, keys, fees, bitcoind, queue, kv, .. } = shared;
        let signed_for_broadcast = resume.signed_for_broadcast();
        let lost = resume.lost();

        let mut storage_key = keys.get_peer_storage_key();
        let storage = Arc::new(PeerStorage::new(&storage_key, keys.node_id(), queue.clone(), settings.leave_backup));
        storage_key.inner.zeroize();
        let hooks = Restored { resume, proofs, restore: restore.clone() };
        let gate = MessageGate::with_hooks(manager.clone(), queue.clone(), Box::new(hooks));
        let gate = gate.with_close_fees(CloseFees::new(manager.clone(), fees.clone()));
        let gate = gate.with_dust_limits(DustLimits::new(manager.clone(), fees.clone()));
        let limits = routing.router.close_limits.clone();
        let max_htlcs = manager.get_current_config().channel_handshake_config.our_max_accepted_htlcs;
        let gate = gate.with_new_slots(move || limits.new_slots(max_htlcs));
        let gate = gate.with_zero_conf_peers(settings.zero_conf_peers);
        let policies = Arc::new(Policies::new(manager.clone(), keys.clone(), kv.clone()));
        let gate = gate.with_policies(policies.clone());
        let gate = gate.on_funding({
            let (manager, unfunded) = (manager.clone(), common.unfunded.clone());
            move |_, (peer, id)| {
                let theirs = manager.list_channels_with_counterparty(&peer);
                theirs.iter().filter(|channel| channel.channel_id == id).for_each(|channel| unfunded.opened(channel));
            }
        });
        let onion_messenger = onion_messenger(core);
        let outputs = Arc::new(FundingOutputs::new(bitcoind.clone()));
        let (intake, take_gossip) =
            Intake::new(routing.graph.clone(), Box::new(move |id| Box::pin(outputs.clone().find(id))));
        let unanswered = gate.unanswered.clone();
        let peer_errors = gate.peer_errors.clone();
        let open_requests = gate.open_requests.clone();
        let handlers = Handlers {
            manager: manager.clone(),
            gate: gate.with_storage(storage.clone()),
            onion_messenger: onion_messenger.clone(),
            onion_limiter: OnionLimiter::default(),
            short_ids: Default::default(),
            storage: storage.clone(),
            gossip: intake.clone(),
            router: routing.router.clone(),
            keys: keys.clone(),
            chain: network.chain_hash(),
            quarantine: quarantine.clone(),
        };
        let features = handlers.node_features();
        let hub = Hub::new(HubParts {
            term: common.term,
            node: Arc::new(handlers),
            graph: intake.clone(),
            secret: keys.get_receive_auth_key().0.into(),
            only_tor: settings.only_tor,
            runtime: settings.runtime,
        });

        let open = finish_closes(core, &hub, &signed_for_broadcast, &lost);
        let dialer = Arc::new(Dialer::new(hub.clone(), routing.graph.clone(), quarantine.clone(), kv.clone()));
        dialer.add_all(&settings.added, &open, |channel| {
            chain_monitor.get_monitor(channel.channel_id).map_or(0, |monitor| monitor.get_latest_update_id())
        });
        Self {
            hub,
            dialer,
            storage,
            policies,
            unanswered,
            peer_errors,
            open_requests,
            onion_messenger,
            intake,
            take_gossip,
            features,
        }
    }
}

fn onion_messenger(core: &Core) -> Arc<OnionMessenger> {
    let Core { shared: Shared { keys, logger, .. }, memory, routing, manager, .. } = core;
    Arc::new(OnionMessenger::new_with_offline_peer_interception(
        keys.clone(),
        keys.clone(),
        logger.clone(),
        Arc::new(NextNode(manager.clone())),
        routing.message_router.clone(),
        Arc::new(Turns::new(OfferGate::new(manager.clone(), memory.offers.clone(), routing.message_router.clone()))),
        manager.clone(),
        IgnoringMessageHandler {},
        IgnoringMessageHandler {},
    ))
}

/// Closes the channels whose commitment was signed for broadcast, and the lost ones. Returns those that LDK still has.
fn finish_closes(
    core: &Core,
    hub: &Hub,
    signed_for_broadcast: &HashMap<ChannelId, u64>,
    lost: &BTreeSet<ChannelId>,
) -> Vec<ChannelDetails> {
    let Core { shared: Shared { queue, .. }, manager, restore, .. } = core;
    if !signed_for_broadcast.is_empty() {
        // If a monitor has closed its channel, the manager learns that now and drops the channel.
        block_in_place(|| hub.flush());
        block_in_place(|| queue.with_state(|_| finish_force_closes(manager, restore, signed_for_broadcast)));
        warn_of_broadcasts(signed_for_broadcast, manager.list_channels().iter().map(|c| c.channel_id));
    }
    let open = manager.list_channels();
    let htlcs = |channel: &ChannelDetails| channel.pending_inbound_htlcs.len() + channel.pending_outbound_htlcs.len();
    close_lost(queue, lost, open.iter().map(|channel| (channel.channel_id, htlcs(channel))));
    open
}
