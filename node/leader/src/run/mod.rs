//! The running node: its parts, its background loops, and the dispatch of LDK's events.
//!
//! Uses all other groups except `start`, which builds it.

mod balance;
pub(crate) mod catch_up;
pub mod chain;
mod conflicts;
pub mod events;
mod handled;
pub(crate) mod listen;
pub(crate) mod loops;
mod own_thread;
mod passes;
mod restore;
pub mod signer_first;
mod stuck;
mod submissions;

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use bitcoin::secp256k1::PublicKey;
use holdfast_gossip::{announcement::Announcement, intake::Intake};
use holdfast_hub::Hub;
use holdfast_lightning::{
    channels::{Channels, recovery::keeper::Recoveries},
    ldk::{ChainMonitor, ChannelManager, Sweeper},
    ledger::Ledger,
    peers::{Peers, dialer::Dialer, fronts::FrontControl},
};
use holdfast_model::{Effect, KvKey, Receipt, storable};
use holdfast_onchain::Onchain;
use holdfast_payments::{
    Payments,
    forwarding::{burn_limit::StrandedBalance, slots::SlotUsage},
    routes::Routes,
};
use holdfast_proto::{
    error::Error,
    node::{count, timestamp, v1},
};
use holdfast_requests::{
    calls::{Calls, signed_order},
    gateways::Gateways,
    quarantine::Quarantine,
    spend::Requests,
};
use holdfast_signer_client::RemoteKeys;
use lightning::{
    ln::{channel_state::ChannelDetails, types::ChannelId},
    types::{features::NodeFeatures, payment::PaymentHash},
};
use tokio::task::block_in_place;

/// A leader's node. Each of its public parts handles the operators' calls for one subject.
pub struct LightningNode {
    pub blocklist: holdfast_lightning::peers::blocklist::Blocklist,
    pub screeners: Arc<holdfast_lightning::channels::screeners::Screeners>,
    pub channels: Arc<Channels>,
    pub fronts: FrontControl,
    pub gateways: Arc<Gateways>,
    pub ledger: Arc<Ledger>,
    pub onchain: Arc<Onchain>,
    pub payments: Arc<Payments>,
    pub peers: Peers,
    pub quarantine: Arc<Quarantine>,
    pub recoveries: Arc<Recoveries>,
    pub requests: Requests,
    pub routes: Routes,
    /// The channels whose unreadable monitors this leader has archived. None of them ever held our money.
    pub unreadable_monitors: Vec<ChannelId>,
    pub(crate) calls: Arc<Calls>,
    pub(crate) keys: Arc<RemoteKeys>,
    pub(crate) manager: Arc<ChannelManager>,
    pub(crate) monitors: Arc<ChainMonitor>,
    pub(crate) sweeper: Arc<Sweeper>,
    pub(crate) announcement: Announcement,
    pub(crate) intake: Arc<Intake>,
    pub(crate) features: NodeFeatures,
    pub(crate) handled: Arc<handled::HandledBlocks>,
    pub(crate) stuck: stuck::StuckPayments,
}

/// The key of the signers' newest mark.
const MARK: (&str, &str) = ("signer", "mark");
const WAITING_ORDERS: &str = "waiting-orders";

impl LightningNode {
    pub fn node_id(&self) -> PublicKey {
        self.keys.node_id()
    }

    /// Empty if the node has announced none.
    pub fn alias_of(&self, node_id: &str) -> String {
        let graph = self.routes.router.graph.read_only();
        let announced = node_id.parse().ok().and_then(|id| graph.node(&id)?.announcement_info.as_ref());
        announced.map(|node| node.alias().to_string()).unwrap_or_default()
    }

    pub fn dialer(&self) -> &Arc<Dialer> {
        &self.peers.dialer
    }

    pub fn hub(&self) -> &Arc<Hub> {
        &self.peers.hub
    }

    /// How old the newest gossip of other nodes is. `None` without a usable channel, whose peer would have sent some. Blocks.
    pub fn gossip_age(&self) -> Option<std::time::Duration> {
        self.manager.list_usable_channels().first()?;
        let newest_s = self.intake.newest_policy_s(self.node_id().into()).unwrap_or(0);
        Some(std::time::Duration::from_secs(holdfast_requests::clock::unix_now().saturating_sub(newest_s.into())))
    }

    pub fn channel_count(&self) -> usize {
        self.manager.list_channels().len()
    }

    /// Blocks.
    pub fn slot_usage(&self) -> Vec<SlotUsage> {
        self.payments.forwards.screening.slots.usage(&*self.manager)
    }

    /// The payments that stay pending until the next takeover. Only repeated calls find them. Blocks.
    pub fn stuck_payments(&self) -> Vec<PaymentHash> {
        self.stuck.find(&self.manager, &self.monitors)
    }

    /// Returns the channels in which the burn limit strands a part of the peer's balance. Blocks.
    pub fn stranded_balances(&self) -> Vec<StrandedBalance> {
        let burn_limit = &self.payments.forwards.screening.burn_limit;
        self.manager.list_channels().iter().filter_map(|it| burn_limit.stranded(self.calls.queue(), it)).collect()
    }

    pub async fn release_quarantine(&self, request: v1::ReleaseQuarantineRequest) -> Result<v1::Quarantine, Error> {
        self.calls.must_run()?;
        self.quarantine.release(&request.name)?;
        self.calls.committed().await?;
        Ok(self.quarantine.describe())
    }

    /// Fills in the fields that only the leader knows.
    pub fn describe(&self, info: &mut v1::GetInfoResponse) {
        let tip = self.manager.current_best_block();
        let channels = self.manager.list_channels();
        info.node_id = self.node_id().to_string();
        info.block_height = count(tip.height);
        info.handled_block_height = Some(count(self.handled.height()));
        info.block_hash = tip.block_hash.to_string();
        info.peer_count = count(self.hub().peers().len());
        info.channel_count = count(channels.len());
        info.usable_channel_count = count(channels.iter().filter(|channel| channel.is_usable).count());
        info.database_behind = self.restore().behind().unwrap_or_default();
        info.addresses = self.announcement.addresses.iter().map(|address| address.to_string()).collect();
        info.color = format!("#{}", hex::encode(self.announcement.color));
        info.block_time = Some(timestamp(self.payments.receiving.holds.chain_time_s() * 1000));
        let bits = self.features.le_flags().iter().flat_map(|byte| (0..8).map(move |bit| byte >> bit & 1 == 1));
        info.feature_bits = (0..).zip(bits).filter_map(|(bit, is_set)| is_set.then_some(bit)).collect();
    }

    /// Blocks while the signer is unavailable.
    pub fn sign_message(&self, request: v1::SignMessageRequest) -> Result<v1::SignMessageResponse, Error> {
        if self.calls.must_sign().is_err() {
            // The last poll may be older than a resume.
            self.calls.set_paused(self.keys.paused_by()?);
        }
        self.calls.must_sign()?;
        let signature = self.keys.message_signature(request.message, signed_order(&request.order)?)?;
        Ok(v1::SignMessageResponse { signature })
    }

    pub fn keys(&self) -> &RemoteKeys {
        &self.keys
    }

    /// Tells the node which operator has paused signing, if somebody has.
    pub fn set_paused(&self, by: Option<String>) {
        self.calls.set_paused(by);
    }

    /// Stores which orders wait at the signers. The store makes an event of each change.
    pub fn set_waiting_orders(&self, mut ids: std::collections::BTreeSet<String>) {
        let kv = &self.onchain.kv;
        for ended in kv.names(WAITING_ORDERS).into_iter().filter(|known| !ids.remove(known)) {
            kv.delete(WAITING_ORDERS, &ended);
        }
        ids.iter().for_each(|new| kv.put(WAITING_ORDERS, new, vec![]));
    }

    /// Adds receipts, and the announcement of payments, to the next commit.
    pub fn keep_receipts(&self, receipts: Vec<Receipt>, announced: Vec<[u8; 32]>) -> Result<(), Error> {
        let effect = Effect::Receipts { receipts, announced };
        storable(&effect).map_err(Error::Internal)?;
        self.calls.queue().stateless_effect(effect);
        Ok(())
    }

    /// Waits until the receipts so far are durable. Only a client ends the pause of `commits.interval_ms`, or every
    /// payment to us would.
    pub async fn receipts_kept(&self, is_for_client: bool) -> Result<(), Error> {
        let queue = self.calls.queue();
        let (commit, for_client) = (queue.next_commit(), is_for_client.then(|| self.calls.committed()));
        // A handover that begins later still makes that commit.
        self.calls.must_run()?;
        if let Some(committed) = for_client {
            return committed.await;
        }
        // If a commit has just taken the receipts, nothing else may request the next one.
        queue.wake();
        queue.durable(commit).await;
        Ok(())
    }

    /// Stores the newest mark of the signers' guard with the next commit, for the next leader.
    pub fn keep_mark(&self, mark: Vec<u8>) {
        self.restore().saw_mark(&mark);
        self.onchain.kv.put(MARK.0, MARK.1, mark);
    }

    /// The key of that record.
    pub fn mark_key() -> KvKey {
        KvKey { primary: MARK.0.to_owned(), secondary: String::new(), key: MARK.1.to_owned() }
    }

    /// The namespace of the records that [`Self::keep_trend`] writes.
    pub const TRENDS: &str = "trends";

    /// Stores one of the doctor's trends for the other replicas, if it has changed.
    pub fn keep_trend(&self, name: &str, saved: Vec<u8>) {
        if self.onchain.kv.get(Self::TRENDS, name).unwrap_or_default() != saved {
            self.onchain.kv.put(Self::TRENDS, name, saved);
        }
    }

    /// The key of the record that [`Self::keep_roles`] writes.
    pub fn roles_key() -> KvKey {
        KvKey { primary: "operators".to_owned(), secondary: String::new(), key: "roles".to_owned() }
    }

    /// Stores the operators' roles for replicas that have none, and returns when they are committed.
    pub async fn keep_roles(&self, roles: Vec<u8>) {
        let KvKey { primary, key, .. } = Self::roles_key();
        if self.onchain.kv.get(&primary, &key).as_ref() != Some(&roles) {
            self.onchain.kv.put(&primary, &key, roles);
            self.calls.queue().committed().await;
        }
    }

    /// One page of the network graph.
    pub fn describe_graph(&self, request: &v1::DescribeGraphRequest) -> Result<v1::DescribeGraphResponse, Error> {
        self.intake.describe(request)
    }

    /// Prepares a handover: refuses new requests, waits up to `patience` for HTLCs in flight, disconnects, and commits.
    /// The next leader settles what is still in flight.
    pub async fn drain(&self, patience: Duration) {
        self.calls.stop();
        let deadline = Instant::now() + patience;
        while Instant::now() < deadline {
            let is_stored = self.monitors.list_pending_monitor_updates().values().all(Vec::is_empty);
            let is_idle =
                |c: &ChannelDetails| c.pending_inbound_htlcs.is_empty() && c.pending_outbound_htlcs.is_empty();
            if is_stored && self.manager.list_channels().iter().all(is_idle) {
                break;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        let queue = self.calls.queue();
        block_in_place(|| {
            self.payments.forwards.stop();
            // Waits for requests that passed the check before the handover began.
            queue.with_state(|_| ());
            self.hub().close();
        });
        queue.committed().await;
    }
}
