//! Channels: opens, accepts, closes and recovers them, sets their policies, backs them up, and sweeps our outputs of
//! closed ones.
//!
//! Uses `commit`, `calls`, `gossip` and `peers`, the chain and the wallet.

pub mod acceptance;
mod admission;
pub mod backup;
mod close;
pub(crate) mod cold;
pub mod events;
pub mod fee_bumper;
pub mod fundings;
pub mod history;
pub mod inbound;
mod message;
mod open;
pub(crate) mod open_limiter;
pub mod places;
mod policy;
pub mod prices;
pub mod recovery;
pub mod reserve;
pub mod screeners;
pub mod spends;
pub mod unfunded;
mod uptime;
mod user_id;

use std::{collections::BTreeSet, sync::Arc};

use bitcoin::Network;
use holdfast_chain::{FeeEstimates, MAX_FEE_RATE};
use holdfast_commit::kv::BufferedKv;
use holdfast_gossip::{
    Router,
    first_hop::{close_limits, outbound},
};
use holdfast_model::{ChannelRow, Page};
use holdfast_proto::{error::Error, node::v1};
use holdfast_requests::{
    calls::{Calls, outcomes::Outcomes, parse},
    restore::{Doubt, Forgotten, Restore},
};
use holdfast_signer_client::RemoteKeys;
use holdfast_wallet::{Wallet, WalletError};
use lightning::{
    chain::chaininterface::{ConfirmationTarget, FeeEstimator},
    ln::{channel_state::ChannelDetails, types::ChannelId},
};
use tokio::sync::Notify;

use self::{
    fee_bumper::Claims,
    fundings::Fundings,
    history::History,
    reserve::{Exposure, ReservePolicy, ReserveState},
    unfunded::Unfunded,
};
use super::{
    ldk::{ChainMonitor, ChannelManager},
    peers::{dialer::Dialer, gate::dust, restriction::Restriction},
};

/// Twice the confirmations at which a channel is ready.
const POLICY_DUE_DEPTH: u32 = 12;

/// The operators' calls for channels.
pub struct Channels {
    pub(crate) calls: Arc<Calls>,
    pub(crate) network: Network,
    pub(crate) keys: Arc<RemoteKeys>,
    pub manager: Arc<ChannelManager>,
    pub(crate) monitors: Arc<ChainMonitor>,
    pub(crate) wallet: Arc<Wallet>,
    pub fees: Arc<FeeEstimates>,
    pub(crate) dialer: Arc<Dialer>,
    pub(crate) outcomes: Arc<Outcomes>,
    pub prices: Arc<prices::Prices>,
    pub fundings: Arc<Fundings>,
    pub cold: cold::ColdWallet,
    /// What the wallet may hold besides the reserve.
    pub ceiling_sat: Option<u64>,
    pub router: Arc<Router>,
    pub(crate) uptimes: uptime::Uptimes,
    pub unfunded: Arc<Unfunded>,
    pub(crate) history: Arc<History>,
    pub restore: Arc<Restore>,
    pub(crate) reserve: ReservePolicy,
    pub claims: Arc<Claims>,
    /// Notified when a transaction needs coins that hold the reserve.
    pub division_wanted: Notify,
    /// The channels that are closed because the signer has lost its record of them.
    pub lost: BTreeSet<ChannelId>,
}

/// The parts of [`Channels`] that only operators' calls need.
pub struct CallParts {
    pub calls: Arc<Calls>,
    pub network: Network,
    pub kv: Arc<BufferedKv>,
    pub outcomes: Arc<Outcomes>,
    pub ceiling_sat: Option<u64>,
    pub lost: BTreeSet<ChannelId>,
}

/// HTLCs in flight.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HtlcsInFlight {
    pub inbound: u64,
    pub outbound: u64,
    pub inbound_msat: u64,
    pub outbound_msat: u64,
    /// Blocks until the first HTLC expires. Negative if it has expired.
    pub nearest_deadline_blocks: Option<i64>,
}

impl Channels {
    /// Shares most of its parts with the handler of LDK's events.
    pub fn new(events: &events::ChannelEvents, parts: CallParts) -> Self {
        let CallParts { calls, network, kv, outcomes, ceiling_sat, lost } = parts;
        Self {
            calls,
            network,
            outcomes,
            ceiling_sat,
            lost,
            prices: events.prices.clone(),
            keys: events.keys.clone(),
            manager: events.manager.clone(),
            monitors: events.monitors.clone(),
            wallet: events.wallet.clone(),
            fees: events.fees.clone(),
            dialer: events.dialer.clone(),
            fundings: events.fundings.clone(),
            router: events.router.clone(),
            unfunded: events.unfunded.clone(),
            history: events.history.clone(),
            restore: events.restore.clone(),
            reserve: events.reserve,
            claims: events.fee_bumper.claims.clone(),
            cold: cold::ColdWallet { network, keys: events.keys.clone(), indexes: kv.into() },
            division_wanted: Notify::new(),
            uptimes: Default::default(),
        }
    }

    pub fn list(&self) -> Vec<v1::Channel> {
        let mut channels: Vec<_> = self.manager.list_channels().iter().map(|c| self.message(c)).collect();
        channels.sort_by(|a, b| a.channel_id.cmp(&b.channel_id));
        channels
    }

    /// The usable channels whose peer has long had time to send its policy, and has not. Payers cannot use them.
    pub fn without_policy(&self) -> Vec<String> {
        let mut channels = self.manager.list_usable_channels();
        channels.retain(|it| it.counterparty.forwarding_info.is_none() && it.confirmations >= Some(POLICY_DUE_DEPTH));
        channels.iter().map(|channel| channel.channel_id.to_string()).collect()
    }

    /// Keeps the fee rate of our commitments, our HTLCs, and the forwards that we announce inside the signers' bound. If no
    /// signer answers, the last limits stay.
    pub fn follow_bound(&self, of_forwards: &close_limits::CloseLimits) {
        if let Ok(loss) = self.keys.try_loss() {
            self.router.close_limits.follow(&loss);
            of_forwards.follow(&loss);
            self.calls.queue().with_state(|locked| {
                self.cap_forwards(locked, loss.max_forward_sat.map(|sat| sat.saturating_mul(1000)))
            });
        }
        self.limit_rate(of_forwards);
    }

    /// Sets the highest rate that LDK may give our commitments with anchors. It depends on the HTLCs in flight, and on which
    /// peers are connected.
    fn limit_rate(&self, of_forwards: &close_limits::CloseLimits) {
        let limits = &self.router.close_limits;
        let wanted = self.fees.least_for_anchors().min(MAX_FEE_RATE);
        limits.expect_rate(wanted);
        of_forwards.expect_rate(wanted);
        self.fees.limit_anchors(limits.highest_rate());
        for limits in [limits, of_forwards] {
            let without_anchors = self.fees.get_est_sat_per_1000_weight(ConfirmationTarget::NonAnchorChannelFee);
            limits.expect_market_rates(self.fees.wanted_for_anchors(), without_anchors);
        }
        self.fees.hold_anchors(limits.ceiling(&self.manager.list_channels()));
    }

    /// Runs LDK's tick, which gives our commitments their new rates, as far as the signers and the peers allow.
    pub fn tick(&self, of_forwards: &close_limits::CloseLimits) {
        self.limit_rate(of_forwards);
        let channels = self.manager.list_channels();
        dust::limit_ours(&*self.manager, &channels);
        let ceiling = self.router.close_limits.ceiling_without_anchors(&channels);
        FeeEstimates::hold_without_anchors(ceiling, || self.manager.timer_tick_occurred());
    }

    /// Returns the channels whose HTLCs keep the rate of all our commitments from rising.
    pub fn holding_rate(&self) -> Vec<String> {
        let mut channels = self.manager.list_usable_channels();
        channels.retain(|channel| self.router.close_limits.holds_back_rise(channel));
        channels.iter().map(|channel| channel.channel_id.to_string()).collect()
    }

    /// Returns the channels in which we can send only dust, because their funder cannot pay for another HTLC.
    pub fn with_drained_funder(&self) -> Vec<String> {
        let mut channels = self.manager.list_usable_channels();
        channels.retain(outbound::is_funder_drained);
        channels.iter().map(|channel| channel.channel_id.to_string()).collect()
    }

    /// The channels whose next step the signers refuse.
    pub fn stopped(&self) -> Vec<String> {
        let mut channels = self.manager.list_channels();
        channels.retain(|it| it.funding_txo.is_some_and(|funding| self.keys.refusal(&funding).is_some()));
        channels.iter().map(|channel| channel.channel_id.to_string()).collect()
    }

    /// A page of the closed channels that a request selects, by id.
    pub async fn list_closed(
        &self,
        request: &v1::ListChannelsRequest,
        page: Page<[u8; 32]>,
    ) -> Result<Vec<v1::Channel>, Error> {
        let named = request.channel_ids.iter().map(|id| parse::hash("channel_ids", id));
        let mut among = Some(named.collect::<Result<Vec<_>, _>>()?).filter(|ids| !ids.is_empty());
        if request.only_watched {
            let watched = self.monitors.list_monitors().into_iter().map(|id| id.0);
            among = Some(watched.filter(|id| among.as_ref().is_none_or(|named| named.contains(id))).collect());
        }
        let closed = self.calls.reader().closed_channels(among.as_deref(), &page).await?;
        Ok(closed.into_iter().map(|row| self.closed_message(row)).collect())
    }

    fn closed_message(&self, row: ChannelRow) -> v1::Channel {
        let left = self.monitors.get_monitor(ChannelId(row.channel_id)).map(|monitor| self.unfunded.left_in(&monitor));
        self.history.complete(message::of_closed(row, &left.unwrap_or_default()))
    }

    /// Finds a channel that has not closed.
    fn find(&self, id: &str) -> Result<ChannelDetails, Error> {
        let wanted = ChannelId(parse::hash("channel_id", id)?);
        let found = self.manager.list_channels().into_iter().find(|channel| channel.channel_id == wanted);
        found.ok_or_else(|| Error::NotFound(format!("no open channel has the id {wanted}")))
    }

    pub async fn get(&self, request: v1::GetChannelRequest) -> Result<v1::Channel, Error> {
        let id = match (request.channel_id.as_str(), request.user_channel_id.as_str()) {
            ("", "") => return Err(Error::misuse("channel_id", "is needed, or the user_channel_id")),
            (id, "") => parse::hash("channel_id", id)?.to_vec(),
            ("", id) => {
                let mut bytes = [0; 16];
                hex::decode_to_slice(id, &mut bytes)
                    .map_err(|_| Error::misuse("user_channel_id", "must be 32 hex digits"))?;
                bytes.to_vec()
            }
            _ => return Err(Error::misuse("user_channel_id", "must be absent if the channel_id is given")),
        };
        self.by_id(&id).await
    }

    /// Finds a channel by its id or user id, even after it has closed.
    async fn by_id(&self, id: &[u8]) -> Result<v1::Channel, Error> {
        let is_it =
            |channel: &ChannelDetails| channel.channel_id.0 == *id || channel.user_channel_id.to_be_bytes() == *id;
        if let Some(open) = self.manager.list_channels().iter().find(|channel| is_it(channel)) {
            return Ok(self.message(open));
        }
        let row = self.calls.reader().channel(id).await?;
        row.map(|row| self.closed_message(row))
            .ok_or_else(|| Error::NotFound(format!("no channel has the id {}", hex::encode(id))))
    }

    fn message(&self, channel: &ChannelDetails) -> v1::Channel {
        let id = &channel.channel_id;
        let restriction = channel.short_channel_id.map(|id| Restriction::of(&self.prices.kv, id)).unwrap_or_default();
        let known =
            message::of(channel, restriction, self.calls.queue().close_records().has_begun(id), self.lost.contains(id));
        let refusal = channel.funding_txo.and_then(|funding| self.keys.refusal(&funding));
        self.unless_in_doubt(id, message::with_refusal(known, refusal))
    }

    /// How many open channels cannot continue, because the guard or the database has lost their state.
    pub fn lost_count(&self) -> usize {
        let open = self.manager.list_channels().into_iter().map(|channel| channel.channel_id);
        open.filter(|id| self.lost.contains(id) || self.restore.only_peer_can_close(id)).count()
    }

    /// Hides a state on which the database and the signers may disagree.
    fn unless_in_doubt(&self, id: &ChannelId, known: v1::Channel) -> v1::Channel {
        use v1::ChannelState::{Closing, Suspended};
        let (state, why) = match self.restore.doubt(id) {
            None => match self.restore.forgotten(id) {
                None => return known,
                Some(Forgotten::Suspended) => {
                    (Suspended, "the signers lack this channel's state: put back the newest guard, or accept its loss")
                }
                Some(Forgotten::GivenUp) => {
                    (Closing, "the signers have lost their record of this channel: its peer is asked to close it")
                }
            },
            Some(Doubt::Unchecked) => {
                (Suspended, "the database has lost commits, and this channel has not resumed since")
            }
            Some(Doubt::Stale) => (Suspended, "the channel has moved on since the database's backup"),
            Some(Doubt::GivenUp) => {
                (Closing, "the database has lost this channel's state: its peer is asked to close it")
            }
        };
        let close_reason = why.into();
        let known = v1::Channel { outbound_msat: 0, inbound_msat: 0, local_msat: 0, remote_msat: 0, ..known };
        v1::Channel { state: state.into(), usable: false, close_reason, ..known }
    }

    /// The channels whose close the wallet may have to pay for.
    pub fn exposure(&self) -> Exposure {
        Exposure::of(self.reserve, &self.manager, &self.monitors, &self.unfunded)
    }

    pub fn reserve_state(&self) -> ReserveState {
        let confirmed = self.wallet.claim_coins().into_iter().filter(|coin| coin.parent.is_none());
        self.exposure().state(&confirmed.map(|coin| coin.utxo.output.value.to_sat()).collect::<Vec<_>>())
    }

    /// If the wallet refused because its coins hold the reserve, has them divided, so that a later attempt succeeds.
    pub fn divide_after(&self, refusal: &WalletError) {
        if matches!(refusal, WalletError::ReserveUnconfirmed { .. }) {
            self.division_wanted.notify_one();
        }
    }

    /// Adds up the HTLCs of all channels. May block: LDK locks each channel that it lists.
    pub fn htlcs_in_flight(&self) -> HtlcsInFlight {
        let height = i64::from(self.manager.current_best_block().height);
        let mut all = HtlcsInFlight::default();
        let mut first: Option<u32> = None;
        for channel in self.manager.list_channels() {
            for htlc in &channel.pending_inbound_htlcs {
                all.inbound += 1;
                all.inbound_msat += htlc.amount_msat;
                first = first.into_iter().chain([htlc.cltv_expiry]).min();
            }
            for htlc in &channel.pending_outbound_htlcs {
                all.outbound += 1;
                all.outbound_msat += htlc.amount_msat;
                first = first.into_iter().chain([htlc.cltv_expiry]).min();
            }
        }
        HtlcsInFlight { nearest_deadline_blocks: first.map(|expiry| i64::from(expiry) - height), ..all }
    }
}
