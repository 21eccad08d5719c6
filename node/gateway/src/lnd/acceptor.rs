//! `ChannelAcceptor`: a client decides on the channels that peers want to open. Its stream outlasts a takeover.

use std::collections::BTreeSet;

use bitcoin::{
    Network,
    constants::ChainHash,
    hashes::{Hash, sha256},
};
use futures::StreamExt;
use holdfast_client::v1;
use holdfast_proto::node::Word;
use tokio::time::sleep;
use tonic::Status;

use super::{
    CONTRACT,
    convert::{bytes, unsigned},
    errors::refuse,
    proto::lnrpc::{self, CommitmentType},
};
use crate::{
    gateway::{Call, POLL, is_certain, new_key},
    leader::ask,
    methods::{Answers, Replies, decode},
    unknown_fields,
};
use hyper::body::Bytes;

/// As LND limits it, in bytes.
const LONGEST_ERROR: usize = 500;

/// Tells the leader when the client has gone, so that channels need not wait for it.
struct Screener {
    call: Call,
    name: String,
}

impl Drop for Screener {
    fn drop(&mut self) {
        let leave = v1::ScreenChannelsRequest { screener: self.name.clone(), leave: true, ..Default::default() };
        tokio::spawn(ask!(self.call, screen_channels, leave));
    }
}

pub async fn serve(call: Call, mut replies: Replies, answers: Answers) -> Result<(), Status> {
    let screener = Screener { call: call.quickly(), name: screener_name(&call.token.id)? };
    let (mut seen, mut verdicts) = (BTreeSet::new(), Vec::new());
    loop {
        let request = v1::ScreenChannelsRequest {
            screener: screener.name.clone(),
            verdicts: verdicts.clone(),
            seen_ids: seen.iter().cloned().collect(),
            leave: false,
        };
        let waiting = tokio::select! {
            biased;
            reply = replies.next() => {
                let Some(reply) = reply else { return Ok(()) };
                let verdict = read_verdict(reply?)?;
                if seen.contains(&verdict.request_id) && verdicts.iter().all(|it| it.request_id != verdict.request_id) {
                    verdicts.push(verdict);
                }
                continue;
            }
            waiting = ask!(screener.call, screen_channels, request) => waiting,
        };
        let requests = match waiting {
            Ok(waiting) => waiting.requests,
            Err(status) if is_certain(&status) => return Err(status),
            Err(_) => {
                sleep(POLL).await;
                continue;
            }
        };
        verdicts.clear();
        let before = std::mem::replace(&mut seen, requests.iter().map(|it| it.request_id.clone()).collect());
        for new in requests.into_iter().filter(|it| !before.contains(&it.request_id)) {
            let network = call.polled_info().await?.network().word().parse().ok();
            answers.send(&question(new, network)).await;
        }
    }
}

/// Names a stream `PROGRAM--CONNECTION`. The token identifies the program, so the leader recognises it at any gateway.
fn screener_name(token_id: &str) -> Result<String, Status> {
    let program = sha256::Hash::hash(token_id.as_bytes()).to_byte_array();
    Ok(format!("{}--{}", hex::encode(&program[..8]), new_key()?))
}

fn question(request: v1::ChannelRequest, network: Option<Network>) -> lnrpc::ChannelAcceptRequest {
    let has_anchors = request.channel_type() == v1::ChannelType::Anchors;
    lnrpc::ChannelAcceptRequest {
        node_pubkey: bytes(&request.node_id),
        chain_hash: network.map(|it| ChainHash::using_genesis_block(it).to_bytes().into()).unwrap_or_default(),
        pending_chan_id: bytes(&request.request_id),
        funding_amt: unsigned(request.capacity_sat),
        push_amt: unsigned(request.push_msat),
        dust_limit: unsigned(request.dust_limit_sat),
        max_value_in_flight: unsigned(request.max_in_flight_msat),
        // LDK does not show it.
        channel_reserve: 0,
        min_htlc: unsigned(request.min_htlc_msat),
        fee_per_kw: unsigned(request.fee_rate_sat_per_kw),
        csv_delay: unsigned(request.close_delay_blocks),
        max_accepted_htlcs: unsigned(request.max_htlcs),
        channel_flags: request.announced.into(),
        commitment_type: if has_anchors { CommitmentType::Anchors } else { CommitmentType::StaticRemoteKey }.into(),
        wants_zero_conf: request.zero_conf,
        wants_scid_alias: request.scid_alias,
    }
}

fn read_verdict(reply: Bytes) -> Result<v1::ChannelVerdict, Status> {
    let descriptor = CONTRACT.get_message_by_name("lnrpc.ChannelAcceptResponse");
    let has_unknown_field = descriptor.is_some_and(|it| unknown_fields::are_in(it, &reply));
    Ok(verdict(decode(reply)?, has_unknown_field))
}

/// A consent under terms that the node cannot set is a refusal. An error would end the stream, and all screening with it.
fn verdict(reply: lnrpc::ChannelAcceptResponse, has_unknown_field: bool) -> v1::ChannelVerdict {
    let lnrpc::ChannelAcceptResponse {
        accept,
        pending_chan_id,
        mut error,
        upfront_shutdown,
        csv_delay,
        reserve_sat,
        in_flight_max_msat,
        max_htlc_count,
        min_htlc_in,
        min_accept_depth,
        // Only `channels.zero_conf_peers` lets a channel be used before it confirms.
        zero_conf: _,
    } = reply;
    let terms = refuse(&[
        ("an error beside accept", !error.is_empty()),
        ("upfront_shutdown", !upfront_shutdown.is_empty()),
        ("csv_delay", csv_delay > 0),
        ("reserve_sat", reserve_sat > 0),
        ("in_flight_max_msat", in_flight_max_msat > 0),
        ("max_htlc_count", max_htlc_count > 0),
        ("min_htlc_in", min_htlc_in > 0),
        ("min_accept_depth", min_accept_depth > 0),
        ("a field of a newer LND", has_unknown_field),
    ]);
    if let (true, Err(status)) = (accept, &terms) {
        tracing::warn!(why = status.message(), "refused a channel that a ChannelAcceptor has accepted");
    }
    error.retain(|letter| letter != '\0');
    error.truncate(error.floor_char_boundary(LONGEST_ERROR));
    v1::ChannelVerdict { request_id: hex::encode(pending_chan_id), accept: accept && terms.is_ok(), reason: error }
}

#[cfg(test)]
mod tests {
    use prost::Message;

    use super::*;

    #[test]
    fn only_a_plain_consent_accepts_a_channel() {
        let plain = lnrpc::ChannelAcceptResponse { accept: true, ..Default::default() };
        let verdict = |reply: lnrpc::ChannelAcceptResponse| read_verdict(reply.encode_to_vec().into()).unwrap();
        assert!(verdict(plain.clone()).accept);
        let with_field_99 = [plain.encode_to_vec(), vec![0x98, 0x06, 1]].concat();
        assert!(!read_verdict(with_field_99.into()).unwrap().accept);
        assert!(!verdict(lnrpc::ChannelAcceptResponse { min_accept_depth: 12, ..plain.clone() }).accept);
        let refusal = verdict(lnrpc::ChannelAcceptResponse { error: "€".repeat(200), ..plain });
        assert_eq!((refusal.accept, refusal.reason.len()), (false, 498));
    }

    #[test]
    fn the_streams_of_one_token_belong_to_one_program() {
        let names = ["kyc-1", "kyc-1", "kyc-2"].map(|token| screener_name(token).unwrap());
        let [first, again, other] = names.each_ref().map(|name| name.split_once("--").unwrap());
        assert!(first.0 == again.0 && first.1 != again.1 && first.0 != other.0, "{names:?}");
    }
}
