//! Lists and follows channels.

use std::collections::HashMap;

use bitcoin::{Network, constants::genesis_block};
use holdfast_client::v1::{self, ChannelState, CloseKind};
use holdfast_proto::node::Word;
use tokio::time::sleep;
use tonic::Status;

use super::{
    convert::{bytes, chan_id, channel_point, outpoint, unsigned},
    graph,
    proto::lnrpc::{
        self, Initiator,
        channel_close_summary::ClosureType,
        channel_event_update::{Channel as Update, UpdateType},
        pending_channels_response::{ForceClosedChannel, PendingChannel, PendingOpenChannel, WaitingCloseChannel},
    },
};
use crate::{
    gateway::{Call, POLL},
    leader::{ask, ask_all},
    methods::Answers,
};

const ANCHOR_SAT: i64 = 330;
/// Our commitments have no smaller output for a balance.
const DUST_SAT: i64 = 354;
/// LND lists this text as the alias of a peer that has announced none.
const NO_ALIAS: &str = "unable to lookup peer alias: alias for node not found";

/// Whether LND would list it. A closing channel stays in that list until its closing transaction exists.
pub fn is_open(channel: &v1::Channel) -> bool {
    channel.state() != ChannelState::Pending && !channel.short_channel_id.is_empty()
        || channel.state() == ChannelState::Ready
}

pub fn is_opening(channel: &v1::Channel) -> bool {
    !is_open(channel) && !channel.funding_outpoint.is_empty()
}

/// Whether a closed channel waits for its closing transaction to confirm.
pub fn is_waiting(channel: &v1::Channel) -> bool {
    let was_funded = !matches!(channel.close_kind(), CloseKind::Unspecified | CloseKind::Unfunded);
    was_funded && channel.closing_height.is_none() && (!channel.short_channel_id.is_empty() || channel.closing_sat > 0)
}

/// LND lists a force-closed channel as pending, and not as closed, while it has an HTLC or money of ours.
fn is_in_limbo(channel: &v1::Channel) -> bool {
    (channel.closing_sat > 0 || !channel.htlcs.is_empty()) && channel.close_kind() != CloseKind::Cooperative
}

/// After the confirmation, LND counts every unresolved HTLC. The node counts only those that it expects to get.
fn limbo_sat(channel: &v1::Channel) -> i64 {
    if is_waiting(channel) {
        return channel.closing_sat;
    }
    let locked_sat = channel.maturity_height.map_or(0, |_| channel.closing_sat.min(local_msat(channel) / 1000));
    channel.closing_sat.max(locked_sat + (in_flight_msat(channel, true) + in_flight_msat(channel, false)) / 1000)
}

pub async fn balance(call: Call, _: lnrpc::ChannelBalanceRequest) -> Result<lnrpc::ChannelBalanceResponse, Status> {
    let (open, mut pending): (Vec<_>, Vec<_>) = call.channels(false).await?.into_iter().partition(is_open);
    pending.retain(is_opening);
    let sum = |channels: &[v1::Channel], msat: fn(&v1::Channel) -> i64| {
        let msat: u64 = channels.iter().map(|channel| unsigned::<u64>(msat(channel))).sum();
        lnrpc::Amount { sat: msat / 1000, msat }
    };
    let (local, pending_local) = (sum(&open, local_msat), sum(&pending, local_msat));
    Ok(lnrpc::ChannelBalanceResponse {
        balance: unsigned(local.sat),
        pending_open_balance: unsigned(pending_local.sat),
        local_balance: Some(local),
        remote_balance: Some(sum(&open, remote_msat)),
        unsettled_local_balance: Some(sum(&open, |it| in_flight_msat(it, true))),
        unsettled_remote_balance: Some(sum(&open, |it| in_flight_msat(it, false))),
        pending_open_local_balance: Some(pending_local),
        pending_open_remote_balance: Some(sum(&pending, remote_msat)),
    })
}

/// LND's balances are those of the commitment's outputs, so the funder's lacks the fee and the anchors.
fn local_msat(channel: &v1::Channel) -> i64 {
    (channel.local_msat - if channel.initiator { funders_cost_sat(channel) * 1000 } else { 0 }).max(0)
}

fn remote_msat(channel: &v1::Channel) -> i64 {
    (channel.remote_msat - if channel.initiator { 0 } else { funders_cost_sat(channel) * 1000 }).max(0)
}

fn funders_cost_sat(channel: &v1::Channel) -> i64 {
    match (channel.state(), channel.channel_type()) {
        (ChannelState::Closed, _) => channel.closing_fee_sat,
        (_, v1::ChannelType::Anchors) => commit_fee(channel) + 2 * ANCHOR_SAT,
        _ => commit_fee(channel),
    }
}

fn commit_fee(channel: &v1::Channel) -> i64 {
    commit_weight(channel) * i64::from(channel.fee_rate_sat_per_kw) / 1000
}

/// What miners get besides the fee: dust, fractions of a satoshi, and the anchor of a side that has no output.
fn trimmed_sat(channel: &v1::Channel) -> i64 {
    let needs_no_anchor = channel.channel_type() == v1::ChannelType::Anchors && channel.htlcs.iter().all(|it| it.dust);
    let sides = [local_msat(channel), remote_msat(channel)].map(|msat| match msat / 1000 < DUST_SAT {
        true if needs_no_anchor => msat + ANCHOR_SAT * 1000,
        true => msat,
        false => msat % 1000,
    });
    let htlcs = channel.htlcs.iter().map(|it| if it.dust { it.amount_msat } else { it.amount_msat % 1000 });
    htlcs.chain(sides).sum::<i64>() / 1000
}

/// As BOLT 3 counts it for the fee.
fn commit_weight(channel: &v1::Channel) -> i64 {
    let base = if channel.channel_type() == v1::ChannelType::Anchors { 1124 } else { 724 };
    base + channel.htlcs.iter().filter(|htlc| !htlc.dust).map(|_| 172).sum::<i64>()
}

fn in_flight_msat(channel: &v1::Channel, inbound: bool) -> i64 {
    channel.htlcs.iter().filter(|htlc| htlc.inbound == inbound).map(|htlc| htlc.amount_msat).sum()
}

pub async fn list(call: Call, request: lnrpc::ListChannelsRequest) -> Result<lnrpc::ListChannelsResponse, Status> {
    let lnrpc::ListChannelsRequest { active_only, inactive_only, public_only, private_only, peer, peer_alias_lookup } =
        request;
    let is_wanted = |channel: &&v1::Channel| {
        let is_excluded = if channel.usable { inactive_only } else { active_only }
            || if channel.announced { private_only } else { public_only };
        is_open(channel) && !is_excluded && (peer.is_empty() || bytes(&channel.counterparty) == peer)
    };
    let request = v1::ListChannelsRequest { include_totals: true, ..Default::default() };
    let all = ask_all!(call.quickly(), list_channels, channels, request).await?;
    let mut channels: Vec<_> = all.iter().filter(is_wanted).map(channel).collect();
    if peer_alias_lookup {
        let peers = channels.iter().map(|it| it.remote_pubkey.clone()).collect();
        let aliases = graph::aliases(&call, peers).await?;
        for listed in &mut channels {
            listed.peer_alias = aliases.get(&listed.remote_pubkey).map_or(NO_ALIAS, String::as_str).to_owned();
        }
    }
    Ok(lnrpc::ListChannelsResponse { channels })
}

pub async fn pending(call: Call, _: lnrpc::PendingChannelsRequest) -> Result<lnrpc::PendingChannelsResponse, Status> {
    let (info, open, closed) = tokio::try_join!(call.info(), call.channels(false), call.watched_closed_channels())?;
    let tip = info.block_height;
    let mut answer = lnrpc::PendingChannelsResponse::default();
    for opening in open.iter().filter(|channel| is_opening(channel)) {
        answer.pending_open_channels.push(PendingOpenChannel {
            channel: Some(pending_channel(opening)),
            fee_per_kw: opening.fee_rate_sat_per_kw.into(),
            commit_fee: commit_fee(opening),
            commit_weight: commit_weight(opening),
            confirmations_until_active: unsigned(opening.required_confirmations - opening.confirmations),
            confirmation_height: if opening.confirmations > 0 { unsigned(tip + 1 - opening.confirmations) } else { 0 },
            ..Default::default()
        });
    }
    for closing in &closed {
        let (channel, closing_txid, limbo_balance) =
            (Some(pending_channel(closing)), closing.closing_txid.clone(), limbo_sat(closing));
        if is_waiting(closing) {
            answer.waiting_close_channels.push(WaitingCloseChannel {
                channel: channel.map(|it| PendingChannel { chan_status_flags: closing_flags(closing).into(), ..it }),
                // It leaves this list with its first confirmation.
                blocks_til_close_confirmed: 1,
                closing_txid,
                limbo_balance,
                ..Default::default()
            });
        } else if is_in_limbo(closing) {
            let closing_txid = or_zeros(&closing_txid);
            let htlc = |htlc: &v1::PendingHtlc| lnrpc::PendingHtlc {
                incoming: htlc.inbound,
                amount: htlc.amount_msat / 1000,
                // The node does not tell the output, and clients fail without the form of one.
                outpoint: format!("{}:0", or_zeros("")),
                maturity_height: unsigned(htlc.expiry_height),
                blocks_til_maturity: htlc.expiry_height - tip,
                stage: 1,
            };
            answer.pending_force_closing_channels.push(ForceClosedChannel {
                maturity_height: unsigned(closing.maturity_height.unwrap_or(0)),
                blocks_til_maturity: closing.maturity_height.map_or(0, |height| height - tip),
                pending_htlcs: closing.htlcs.iter().map(htlc).collect(),
                channel,
                closing_txid,
                limbo_balance,
                ..Default::default()
            });
        } else {
            continue;
        }
        answer.total_limbo_balance += limbo_balance;
    }
    Ok(answer)
}

pub async fn closed(
    call: Call,
    request: lnrpc::ClosedChannelsRequest,
) -> Result<lnrpc::ClosedChannelsResponse, Status> {
    let lnrpc::ClosedChannelsRequest { cooperative, local_force, remote_force, breach, funding_canceled, abandoned } =
        request;
    // In the order of `ClosureType`.
    let wanted = [cooperative, local_force, remote_force, breach, funding_canceled, abandoned];
    let (info, closed) = tokio::try_join!(call.info(), call.channels(true))?;
    let closed = closed
        .iter()
        .filter(|channel| !channel.funding_outpoint.is_empty() && !is_waiting(channel) && !is_in_limbo(channel));
    let mut channels: Vec<_> = closed.map(|channel| summary(channel, &info)).collect();
    channels.retain(|channel| !wanted.contains(&true) || wanted[channel.close_type() as usize]);
    channels.sort_by_key(|channel| channel.close_height);
    Ok(lnrpc::ClosedChannelsResponse { channels })
}

/// Compares the list of channels with the one before. The event log does not tell when a peer comes or goes.
pub async fn subscribe(call: Call, _: lnrpc::ChannelEventSubscription, answers: Answers) -> Result<(), Status> {
    let by_point = |channels: &[v1::Channel]| -> HashMap<String, v1::Channel> {
        let funded = channels.iter().filter(|channel| !channel.funding_outpoint.is_empty());
        funded.map(|channel| (channel.funding_outpoint.clone(), channel.clone())).collect()
    };
    let tell = async |kind: UpdateType, update| {
        answers.send(&lnrpc::ChannelEventUpdate { r#type: kind.into(), channel: Some(update) }).await;
    };
    // Shared answers do not wait for other readers, so they hide no change.
    let mut known = by_point(&call.polled_channels().await?);
    let height = call.polled_info().await?.block_height;
    let mut closed = call.watched_closed_channels().await?;
    closed
        .retain(|it| (is_waiting(it) || it.closing_height > Some(height)) && !known.contains_key(&it.funding_outpoint));
    let mut closing: Vec<_> = closed.into_iter().map(|it| it.channel_id).collect();
    loop {
        sleep(POLL).await;
        let now = by_point(&call.polled_channels().await?);
        for (point, is) in &now {
            let was = known.remove(point);
            if was.is_none() {
                tell(UpdateType::PendingOpenChannel, Update::PendingOpenChannel(pending_update(point))).await;
            }
            if is_open(is) && !was.as_ref().is_some_and(is_open) {
                tell(UpdateType::OpenChannel, Update::OpenChannel(channel(is))).await;
            }
            match (was.is_some_and(|was| was.usable), is.usable) {
                (false, true) => tell(UpdateType::ActiveChannel, Update::ActiveChannel(channel_point(point))).await,
                (true, false) => tell(UpdateType::InactiveChannel, Update::InactiveChannel(channel_point(point))).await,
                _ => {}
            }
        }
        closing.extend(std::mem::replace(&mut known, now).into_values().map(|gone| gone.channel_id));
        for channel_id in std::mem::take(&mut closing) {
            let gone = ask!(call, get_channel, v1::GetChannelRequest { channel_id, ..Default::default() }).await?;
            match is_waiting(&gone) {
                true => closing.push(gone.channel_id),
                false => {
                    tell(UpdateType::ClosedChannel, Update::ClosedChannel(summary(&gone, &call.info().await?))).await
                }
            }
        }
    }
}

pub fn pending_update(funding: &str) -> lnrpc::PendingUpdate {
    let lnrpc::OutPoint { txid_bytes, output_index, .. } = outpoint(funding);
    lnrpc::PendingUpdate { txid: txid_bytes, output_index, ..Default::default() }
}

fn channel(channel: &v1::Channel) -> lnrpc::Channel {
    let [local, remote] = [channel.local_limits, channel.remote_limits].map(Option::unwrap_or_default);
    let constraints = |limits: v1::ChannelLimits| lnrpc::ChannelConstraints {
        csv_delay: unsigned(limits.close_delay_blocks),
        chan_reserve_sat: unsigned(limits.reserve_sat),
        max_pending_amt_msat: unsigned(limits.max_htlc_msat),
        min_htlc_msat: unsigned(limits.min_htlc_msat),
        ..Default::default()
    };
    let htlc = |htlc: &v1::PendingHtlc| lnrpc::Htlc {
        incoming: htlc.inbound,
        amount: htlc.amount_msat / 1000,
        hash_lock: bytes(&htlc.payment_hash),
        expiration_height: unsigned(htlc.expiry_height),
        htlc_index: unsigned(htlc.id.unwrap_or(0)),
        ..Default::default()
    };
    let totals = channel.totals.unwrap_or_default();
    lnrpc::Channel {
        active: channel.usable,
        total_satoshis_sent: totals.sent_msat / 1000,
        total_satoshis_received: totals.received_msat / 1000,
        num_updates: unsigned(totals.update_count),
        lifetime: totals.watched_time.map_or(0, |time| time.seconds),
        uptime: totals.usable_time.map_or(0, |time| time.seconds),
        remote_pubkey: channel.counterparty.clone(),
        channel_point: channel.funding_outpoint.clone(),
        chan_id: chan_id(&channel.short_channel_id),
        capacity: channel.capacity_sat,
        local_balance: local_msat(channel) / 1000,
        remote_balance: remote_msat(channel) / 1000,
        fee_per_kw: channel.fee_rate_sat_per_kw.into(),
        commit_fee: commit_fee(channel) + trimmed_sat(channel),
        commit_weight: commit_weight(channel),
        unsettled_balance: (in_flight_msat(channel, true) + in_flight_msat(channel, false)) / 1000,
        pending_htlcs: channel.htlcs.iter().map(htlc).collect(),
        csv_delay: unsigned(local.close_delay_blocks),
        private: !channel.announced,
        initiator: channel.initiator,
        chan_status_flags: "ChanStatusDefault".into(),
        local_chan_reserve_sat: local.reserve_sat,
        remote_chan_reserve_sat: remote.reserve_sat,
        static_remote_key: channel.channel_type() == v1::ChannelType::StaticRemoteKey,
        commitment_type: commitment_type(channel).into(),
        local_constraints: Some(constraints(local)),
        remote_constraints: Some(constraints(remote)),
        ..Default::default()
    }
}

fn pending_channel(channel: &v1::Channel) -> PendingChannel {
    PendingChannel {
        remote_node_pub: channel.counterparty.clone(),
        channel_point: channel.funding_outpoint.clone(),
        capacity: channel.capacity_sat,
        local_balance: local_msat(channel) / 1000,
        remote_balance: remote_msat(channel) / 1000,
        local_chan_reserve_sat: channel.local_limits.map_or(0, |limits| limits.reserve_sat),
        remote_chan_reserve_sat: channel.remote_limits.map_or(0, |limits| limits.reserve_sat),
        initiator: opener(channel).into(),
        commitment_type: commitment_type(channel).into(),
        private: !channel.announced,
        ..Default::default()
    }
}

fn closing_flags(channel: &v1::Channel) -> &'static str {
    match (channel.close_kind(), channel.closed_by_us) {
        (CloseKind::ForcedByUs, _) => "ChanStatusBorked|ChanStatusCommitBroadcasted|ChanStatusLocalCloseInitiator",
        (CloseKind::Cooperative, Some(true)) => "ChanStatusCoopBroadcasted|ChanStatusLocalCloseInitiator",
        (CloseKind::Cooperative, Some(false)) => "ChanStatusCoopBroadcasted|ChanStatusRemoteCloseInitiator",
        (CloseKind::Cooperative, None) => "ChanStatusCoopBroadcasted",
        _ => "ChanStatusBorked",
    }
}

fn summary(channel: &v1::Channel, info: &v1::GetInfoResponse) -> lnrpc::ChannelCloseSummary {
    let (close_type, closer) = match channel.close_kind() {
        CloseKind::Cooperative => (ClosureType::CooperativeClose, initiator(channel.closed_by_us)),
        CloseKind::ForcedByUs => (ClosureType::LocalForceClose, Initiator::Local),
        CloseKind::ForcedByPeer => (ClosureType::RemoteForceClose, Initiator::Remote),
        CloseKind::Unfunded => (ClosureType::FundingCanceled, Initiator::Unknown),
        CloseKind::Unspecified => (ClosureType::Abandoned, Initiator::Unknown),
    };
    let network = info.network().word().parse::<Network>();
    let locked_sat = if close_type == ClosureType::LocalForceClose { local_msat(channel) / 1000 } else { 0 };
    lnrpc::ChannelCloseSummary {
        channel_point: channel.funding_outpoint.clone(),
        chan_id: chan_id(&channel.short_channel_id),
        chain_hash: network.map(|network| genesis_block(network).block_hash().to_string()).unwrap_or_default(),
        closing_tx_hash: or_zeros(&channel.closing_txid),
        remote_pubkey: channel.counterparty.clone(),
        capacity: channel.capacity_sat,
        close_height: unsigned(channel.closing_height.unwrap_or(0)),
        settled_balance: local_msat(channel) / 1000,
        time_locked_balance: locked_sat,
        close_type: close_type.into(),
        open_initiator: opener(channel).into(),
        close_initiator: closer.into(),
        ..Default::default()
    }
}

fn opener(channel: &v1::Channel) -> Initiator {
    initiator((channel.capacity_sat > 0).then_some(channel.initiator))
}

fn initiator(is_us: Option<bool>) -> Initiator {
    match is_us {
        None => Initiator::Unknown,
        Some(true) => Initiator::Local,
        Some(false) => Initiator::Remote,
    }
}

fn commitment_type(channel: &v1::Channel) -> lnrpc::CommitmentType {
    match channel.channel_type() {
        v1::ChannelType::Anchors => lnrpc::CommitmentType::Anchors,
        v1::ChannelType::StaticRemoteKey => lnrpc::CommitmentType::StaticRemoteKey,
        v1::ChannelType::Unspecified => lnrpc::CommitmentType::UnknownCommitmentType,
    }
}

fn or_zeros(txid: &str) -> String {
    format!("{txid:0>64}")
}
