//! Handles LDK's events about channels.

use std::sync::Arc;

use holdfast_chain::FeeEstimates;
use holdfast_commit::queue::{CommitLock, CommitQueue};
use holdfast_gossip::Router;
use holdfast_model::Effect;
use holdfast_requests::{metrics::NodeMetrics, restore::Restore};
use holdfast_signer_client::RemoteKeys;
use holdfast_wallet::Wallet;
use lightning::{
    events::{ClosureReason, Event, InboundChannelFunds},
    ln::types::ChannelId,
    sign::SpendableOutputDescriptor,
};
use parking_lot::Mutex;

use super::{
    acceptance::{Acceptance, ChannelRequest},
    backup::ChannelBackups,
    fee_bumper::FeeBumper,
    fundings::Fundings,
    history::Closure,
    open_limiter::OpenLimiter,
    prices::Prices,
    reserve::{Exposure, ReservePolicy},
    screeners::{Requested, Screeners},
    unfunded::Unfunded,
};
use crate::{
    ldk::{ChainMonitor, ChannelManager, Sweeper},
    peers::{dialer::Dialer, gate::open_requests::OpenRequests},
};

/// Handles LDK's events about channels.
pub struct ChannelEvents {
    pub manager: Arc<ChannelManager>,
    pub monitors: Arc<ChainMonitor>,
    pub queue: Arc<CommitQueue>,
    pub keys: Arc<RemoteKeys>,
    pub wallet: Arc<Wallet>,
    pub prices: Arc<Prices>,
    pub fundings: Arc<Fundings>,
    pub fees: Arc<FeeEstimates>,
    pub fee_bumper: FeeBumper,
    pub sweeper: Arc<Sweeper>,
    pub unfunded: Arc<Unfunded>,
    pub history: Arc<super::history::History>,
    pub restore: Arc<Restore>,
    pub dialer: Arc<Dialer>,
    pub backups: Arc<ChannelBackups>,
    pub acceptance: Acceptance,
    pub router: Arc<Router>,
    pub screeners: Arc<Screeners>,
    pub reserve: ReservePolicy,
    pub open_requests: Arc<OpenRequests>,
    pub open_limiter: Mutex<OpenLimiter>,
    pub metrics: NodeMetrics,
}

impl ChannelEvents {
    pub fn handle(&self, locked: &CommitLock<'_>, event: Event) {
        match event {
            Event::FundingGenerationReady { temporary_channel_id, output_script, user_channel_id, .. } => {
                self.fundings.accepted(
                    locked,
                    user_channel_id,
                    temporary_channel_id,
                    output_script,
                    self.exposure().reserve(),
                );
            }
            Event::FundingTxBroadcastSafe { channel_id, user_channel_id, counterparty_node_id, .. } => {
                // If the signer refuses the funding transaction, the channel closes before `ChannelPending`.
                self.history.saw_open(&self.manager.list_channels_with_counterparty(&counterparty_node_id));
                self.fundings.held(locked, user_channel_id, channel_id);
            }
            // `ChannelClosed` comes with it.
            Event::DiscardFunding { .. } => {}

            Event::OpenChannelRequest {
                temporary_channel_id,
                counterparty_node_id,
                funding_satoshis,
                channel_negotiation_type: funds,
                channel_type,
                is_announced,
                params,
                ..
            } => {
                let request = ChannelRequest {
                    peer: counterparty_node_id,
                    capacity_sat: funding_satoshis,
                    push_msat: if let InboundChannelFunds::PushMsat(msat) = funds { msat } else { 0 },
                    is_announced,
                    kind: channel_type,
                };
                self.requested(Requested { temporary: temporary_channel_id, request, params });
            }

            Event::ChannelPending { channel_id, user_channel_id, counterparty_node_id, funding_txo, .. } => {
                tracing::info!(channel = %channel_id, peer = %counterparty_node_id, funding = %funding_txo, "a channel waits for confirmations");
                self.queue.effect(Effect::ChannelPending {
                    channel_id: channel_id.0,
                    user_channel_id,
                    counterparty: counterparty_node_id.serialize(),
                    funding: funding_txo,
                });
                let channels = self.manager.list_channels_with_counterparty(&counterparty_node_id);
                match channels.iter().find(|channel| channel.channel_id == channel_id) {
                    Some(channel) => self.unfunded.opened(channel),
                    // It has closed since this event, so it may never be funded.
                    None if !self.wallet.knows(funding_txo.txid) => self.unfunded.abandoned(&channel_id),
                    None => {}
                }
                self.prices.level(locked, &counterparty_node_id);
                self.dialer.has_channel(counterparty_node_id);
                self.backups.refresh(locked);
            }
            Event::ChannelReady { channel_id, user_channel_id, counterparty_node_id, .. } => {
                tracing::info!(channel = %channel_id, peer = %counterparty_node_id, "a channel is ready");
                self.queue.effect(Effect::ChannelReady { channel_id: channel_id.0, user_channel_id });
                // A splice changes the funding output.
                self.backups.refresh(locked);
            }
            Event::ChannelClosed {
                channel_id,
                user_channel_id,
                reason,
                counterparty_node_id,
                channel_capacity_sats,
                channel_funding_txo,
                last_local_balance_msat,
                ..
            } => {
                self.metrics.channel_closed();
                self.unfunded.closed(&channel_id);
                self.prices.forget(locked, user_channel_id);
                counterparty_node_id.iter().for_each(|peer| self.prices.level(locked, peer));
                // If the signer refuses our newest commitment, LDK asks for no round, and only a round sends the one before.
                if channel_funding_txo.is_some() {
                    self.fee_bumper.claims.wake();
                }
                if let Some(peer) = counterparty_node_id
                    && self.manager.list_channels_with_counterparty(&peer).is_empty()
                {
                    self.dialer.has_no_channel(&peer);
                }
                let why = match &reason {
                    ClosureReason::CounterpartyForceClosed { peer_msg } => format!("the peer has declined: {peer_msg}"),
                    other => other.to_string(),
                };
                self.fundings.closed(locked, user_channel_id, channel_id, &why);
                // Only now is it known whether the channel was funded.
                if let Some(funding) = channel_funding_txo {
                    let left = self.monitors.get_monitor(channel_id).map(|it| it.get_claimable_balances()).ok();
                    let closure = Closure {
                        reason: &reason,
                        capacity_sat: channel_capacity_sats,
                        local_msat: last_local_balance_msat,
                        left: left.as_deref().unwrap_or_default(),
                        is_unfunded: self.unfunded.has_closed(&channel_id),
                    };
                    self.history.closed(funding.into_bitcoin_outpoint(), closure);
                }
                let reason = self.history.explain(channel_funding_txo.map(|it| it.into_bitcoin_outpoint()), &reason);
                tracing::info!(channel = %channel_id, %reason, "a channel closed");
                self.queue.effect(Effect::ChannelClosed {
                    channel_id: channel_id.0,
                    user_channel_id,
                    counterparty: counterparty_node_id.map(|id| id.serialize()),
                    reason,
                });
                self.backups.refresh(locked);
            }

            Event::SpendableOutputs { outputs, channel_id } => self.sweep(outputs, channel_id),
            Event::BumpTransaction(bump) => self.fee_bumper.handle(bump),
            other => tracing::error!(?other, "ignored an event that does not concern channels"),
        }
    }

    pub(super) fn exposure(&self) -> Exposure {
        Exposure::of(self.reserve, &self.manager, &self.monitors, &self.unfunded)
    }

    /// Gives our outputs of a closed channel to the sweeper.
    pub fn sweep(&self, outputs: Vec<SpendableOutputDescriptor>, channel_id: Option<ChannelId>) {
        // A static output pays to the wallet, which has seen it, or to an operator's destination. Only those that pay
        // to the scripts of an imported node must be swept.
        let info = self.keys.info();
        let to_signer =
            |script: &[u8]| [&info.destination_script, &info.shutdown_script].into_iter().any(|s| s == script);
        let outside: Vec<_> = outputs
            .into_iter()
            .filter(|output| match output {
                SpendableOutputDescriptor::StaticOutput { output, .. } => to_signer(output.script_pubkey.as_bytes()),
                _ => true,
            })
            // After a restore, the blocks that we have caught up with may contain the sweep.
            .filter(|output| !self.wallet.has_confirmed_spend_of(output.spendable_outpoint().into_bitcoin_outpoint()))
            .collect();
        if self.sweeper.track_spendable_outputs(outside, channel_id, false, None).is_err() {
            tracing::error!("the sweeper refused the outputs of a closed channel");
        }
    }
}
