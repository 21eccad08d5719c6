//! Forwarding: its fees, its history and its events.

use std::{
    collections::{HashMap, HashSet},
    time::SystemTime,
};

use holdfast_client::v1::{self, event::Subject};
use tonic::Status;

use super::{
    channels::is_open,
    convert::{chan_id, nanoseconds, seconds, timestamp, unsigned},
    graph,
    proto::{
        lnrpc,
        routerrpc::{self, htlc_event},
    },
};
use crate::{gateway::Call, leader::ask, methods::Answers};

const DAY_S: u64 = 24 * 3600;

pub async fn fee_report(call: Call, _: lnrpc::FeeReportRequest) -> Result<lnrpc::FeeReportResponse, Status> {
    let now_s = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
    let call = &call;
    let sum = |days: u64| async move {
        let since = timestamp(now_s.saturating_sub(days * DAY_S));
        let request =
            v1::ListForwardsRequest { since, include_totals: true, omit_forwards: true, ..Default::default() };
        let totals = ask!(call, list_forwards, request).await?.totals;
        Ok::<u64, Status>(unsigned(totals.unwrap_or_default().fee_msat / 1000))
    };
    let (month_fee_sum, channels) = tokio::try_join!(sum(30), call.channels(false))?;
    // The month includes the shorter periods, and many nodes forward nothing.
    let (day_fee_sum, week_fee_sum) = if month_fee_sum == 0 { (0, 0) } else { tokio::try_join!(sum(1), sum(7))? };
    let fees = channels.into_iter().filter(is_open).map(|channel| lnrpc::ChannelFeeReport {
        chan_id: chan_id(&channel.short_channel_id),
        channel_point: channel.funding_outpoint,
        base_fee_msat: channel.base_fee_msat.into(),
        fee_per_mil: channel.fee_ppm.into(),
        fee_rate: f64::from(channel.fee_ppm) / 1e6,
        ..Default::default()
    });
    Ok(lnrpc::FeeReportResponse { channel_fees: fees.collect(), day_fee_sum, week_fee_sum, month_fee_sum })
}

pub async fn history(
    call: Call,
    request: lnrpc::ForwardingHistoryRequest,
) -> Result<lnrpc::ForwardingHistoryResponse, Status> {
    // The node knows a closed channel only by its id, so a short id that no open channel has needs all closed ones.
    let mut ids = HashMap::new();
    for closed in [false, true] {
        let known: HashSet<u64> = ids.values().copied().collect();
        if request.incoming_chan_ids.iter().chain(&request.outgoing_chan_ids).any(|id| !known.contains(id)) {
            ids.extend(short_ids(&call.channels(closed).await?));
        }
    }
    let (since, until) = (timestamp(request.start_time), timestamp(request.end_time));
    let most = if request.num_max_events == 0 { 100 } else { request.num_max_events.min(50_000) } as usize;
    let (Some(incoming_channel_ids), Some(outgoing_channel_ids)) =
        (among(&ids, &request.incoming_chan_ids), among(&ids, &request.outgoing_chan_ids))
    else {
        return Ok(lnrpc::ForwardingHistoryResponse {
            forwarding_events: vec![],
            last_offset_index: request.index_offset,
        });
    };
    let mut period = v1::ListForwardsRequest {
        since,
        until,
        from_oldest: Some(request.index_offset.into()),
        incoming_channel_ids,
        outgoing_channel_ids,
        ..Default::default()
    };
    let mut forwards = Vec::new();
    while forwards.len() < most {
        period.page_size = i32::try_from(most - forwards.len()).unwrap_or(i32::MAX);
        let page = ask!(call, list_forwards, period.clone()).await?;
        forwards.extend(page.forwards);
        if page.next_page_token.is_empty() {
            break;
        }
        period.page_token = page.next_page_token;
    }
    let used = forwards.iter().flat_map(|it| [it.incoming_channel_id.clone(), it.outgoing_channel_id.clone()]);
    let channels = call.channels_among(used.collect()).await?;
    let ids = short_ids(&channels);
    let mut forwarding_events: Vec<_> = forwards.iter().map(|it| forwarding_event(it, &ids)).collect();
    if request.peer_alias_lookup {
        add_aliases(&call, channels, &mut forwarding_events).await?;
    }
    let last_offset_index = request.index_offset.saturating_add(unsigned(forwarding_events.len()));
    Ok(lnrpc::ForwardingHistoryResponse { forwarding_events, last_offset_index })
}

async fn add_aliases(call: &Call, used: Vec<v1::Channel>, events: &mut [lnrpc::ForwardingEvent]) -> Result<(), Status> {
    let mut peers: HashMap<u64, String> =
        used.into_iter().map(|it| (chan_id(&it.short_channel_id), it.counterparty)).collect();
    // All channels without a short id share the 0.
    peers.remove(&0);
    let aliases = graph::aliases(call, peers.values().cloned().collect()).await?;
    let alias = |id: u64| peers.get(&id).and_then(|peer| aliases.get(peer)).cloned().unwrap_or_default();
    for event in events {
        event.peer_alias_in = alias(event.chan_id_in);
        event.peer_alias_out = alias(event.chan_id_out);
    }
    Ok(())
}

/// The node knows only the forwards that have succeeded. Each becomes two events, with its cursor as the id of its HTLCs.
pub async fn subscribe(call: Call, _: routerrpc::SubscribeHtlcEventsRequest, answers: Answers) -> Result<(), Status> {
    let (mut events, mut ids) = (call.gateway.feed.subscribe().await?, HashMap::new());
    let subscribed = htlc_event::Event::SubscribedEvent(routerrpc::SubscribedEvent {});
    answers.send(&routerrpc::HtlcEvent { event: Some(subscribed), ..Default::default() }).await;
    loop {
        for entry in events.next().await? {
            let Some(Subject::Forward(forward)) = &entry.event.subject else { continue };
            let channels = [&forward.incoming_channel_id, &forward.outgoing_channel_id];
            if !channels.iter().all(|id| ids.contains_key(*id)) {
                ids.extend(short_ids(&call.channels_among(channels.into_iter().cloned().collect()).await?));
            }
            let [incoming_channel_id, outgoing_channel_id] = channels.map(|id| ids.get(id).copied().unwrap_or(0));
            let [outgoing_amt_msat, fee_msat] =
                [forward.amount_msat, forward.fee_msat].map(|msat| unsigned::<u64>(msat.unwrap_or(0)));
            let info = routerrpc::HtlcInfo {
                incoming_amt_msat: outgoing_amt_msat + fee_msat,
                outgoing_amt_msat,
                ..Default::default()
            };
            let forwarded = htlc_event::Event::ForwardEvent(routerrpc::ForwardEvent { info: Some(info) });
            for event in [forwarded, htlc_event::Event::SettleEvent(routerrpc::SettleEvent::default())] {
                let event = routerrpc::HtlcEvent {
                    incoming_channel_id,
                    outgoing_channel_id,
                    incoming_htlc_id: unsigned(entry.event.sequence),
                    outgoing_htlc_id: unsigned(entry.event.sequence),
                    timestamp_ns: unsigned(nanoseconds(entry.event.commit_time)),
                    event_type: htlc_event::EventType::Forward.into(),
                    event: Some(event),
                };
                answers.send(&event).await;
            }
        }
    }
}

/// The short ids of these channels, by their ids.
fn short_ids<'a>(channels: impl IntoIterator<Item = &'a v1::Channel>) -> HashMap<String, u64> {
    channels.into_iter().map(|channel| (channel.channel_id.clone(), chan_id(&channel.short_channel_id))).collect()
}

/// The ids of the channels with these short ids, as a filter. `None` if no forward can match it.
fn among(ids: &HashMap<String, u64>, wanted: &[u64]) -> Option<Vec<String>> {
    let wanted: HashSet<_> = wanted.iter().collect();
    let found: Vec<_> = ids.iter().filter(|(_, short)| wanted.contains(short)).map(|(id, _)| id.clone()).collect();
    (wanted.is_empty() || !found.is_empty()).then_some(found)
}

fn forwarding_event(forward: &v1::Forward, ids: &HashMap<String, u64>) -> lnrpc::ForwardingEvent {
    let [amt_out_msat, fee_msat] =
        [forward.amount_msat, forward.fee_msat].map(|msat| unsigned::<u64>(msat.unwrap_or(0)));
    lnrpc::ForwardingEvent {
        timestamp: unsigned(seconds(forward.settle_time)),
        timestamp_ns: unsigned(nanoseconds(forward.settle_time)),
        chan_id_in: ids.get(&forward.incoming_channel_id).copied().unwrap_or(0),
        chan_id_out: ids.get(&forward.outgoing_channel_id).copied().unwrap_or(0),
        amt_in: (amt_out_msat + fee_msat) / 1000,
        amt_out: amt_out_msat / 1000,
        fee: fee_msat / 1000,
        amt_in_msat: amt_out_msat + fee_msat,
        amt_out_msat,
        fee_msat,
        ..Default::default()
    }
}
