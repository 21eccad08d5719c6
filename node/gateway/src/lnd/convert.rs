//! Converts ids, amounts and times between LND's forms and ours.

use std::collections::HashMap;

use holdfast_client::v1;
use holdfast_proto::{node::count, scid};
use prost_types::Timestamp;
use tonic::Status;

use super::proto::lnrpc::{self, channel_point::FundingTxid};
use crate::{gateway::Call, leader::ask};

/// Of an answer of the node. Empty if it is not hex.
pub fn bytes(hex: &str) -> Vec<u8> {
    hex::decode(hex).unwrap_or_default()
}

/// Checks a hash or a preimage of a request, and returns it in hex.
pub fn hash(field: &str, bytes: &[u8]) -> Result<String, Status> {
    match bytes.len() {
        32 => Ok(hex::encode(bytes)),
        length => Err(Status::invalid_argument(format!("{field} must be 32 bytes, is {length}"))),
    }
}

/// 0 if the channel has no short id.
pub fn chan_id(short_channel_id: &str) -> u64 {
    scid::parse(short_channel_id).unwrap_or(0)
}

/// Our numbers are signed, and never negative where LND's are unsigned.
pub fn unsigned<T: Default>(value: impl TryInto<T>) -> T {
    value.try_into().unwrap_or_default()
}

pub fn seconds(time: Option<Timestamp>) -> i64 {
    time.map_or(0, |time| time.seconds)
}

pub fn nanoseconds(time: Option<Timestamp>) -> i64 {
    time.map_or(0, |time| time.seconds.saturating_mul(1_000_000_000).saturating_add(time.nanos.into()))
}

/// `None` for 0. Later times than the year 9999 become that.
pub fn timestamp(seconds: u64) -> Option<Timestamp> {
    (seconds > 0).then(|| Timestamp { seconds: seconds.min(253_402_300_799).cast_signed(), nanos: 0 })
}

/// An amount that a request may give in either unit. `None` for 0.
pub fn msat(sat: i64, msat: i64) -> Result<Option<i64>, Status> {
    match (sat, msat) {
        (0, 0) => Ok(None),
        (..0, _) | (_, ..0) => Err(Status::invalid_argument("an amount must not be negative")),
        (0, msat) => Ok(Some(msat)),
        (sat, 0) => Ok(Some(sat.saturating_mul(1000))),
        _ => Err(Status::invalid_argument("sat and msat arguments are mutually exclusive")),
    }
}

/// A transaction id as LND has it in bytes, which is the reverse of its text.
pub fn txid_bytes(txid: &str) -> Vec<u8> {
    bytes(txid).into_iter().rev().collect()
}

pub fn txid_text(bytes: &[u8]) -> String {
    hex::encode(bytes.iter().rev().copied().collect::<Vec<_>>())
}

/// Of `txid:vout`.
pub fn outpoint(text: &str) -> lnrpc::OutPoint {
    let (txid, vout) = text.split_once(':').unwrap_or_default();
    lnrpc::OutPoint { txid_bytes: txid_bytes(txid), txid_str: txid.into(), output_index: vout.parse().unwrap_or(0) }
}

pub fn outpoint_text(outpoint: &lnrpc::OutPoint) -> String {
    let txid = if outpoint.txid_str.is_empty() { txid_text(&outpoint.txid_bytes) } else { outpoint.txid_str.clone() };
    format!("{txid}:{}", outpoint.output_index)
}

pub fn channel_point(text: &str) -> lnrpc::ChannelPoint {
    let lnrpc::OutPoint { txid_bytes, output_index, .. } = outpoint(text);
    lnrpc::ChannelPoint { funding_txid: Some(FundingTxid::FundingTxidBytes(txid_bytes)), output_index }
}

pub fn channel_point_text(point: Option<&lnrpc::ChannelPoint>) -> Result<String, Status> {
    let txid = match point.and_then(|point| point.funding_txid.as_ref()) {
        Some(FundingTxid::FundingTxidBytes(bytes)) => txid_text(bytes),
        Some(FundingTxid::FundingTxidStr(text)) => text.to_ascii_lowercase(),
        None => return Err(Status::invalid_argument("the channel point is missing")),
    };
    Ok(format!("{txid}:{}", point.map_or(0, |point| point.output_index)))
}

pub fn hint(hint: lnrpc::RouteHint) -> v1::RouteHint {
    let hop = |hop: lnrpc::HopHint| v1::HintHop {
        node_id: hop.node_id,
        short_channel_id: scid::format(hop.chan_id),
        base_fee_msat: hop.fee_base_msat.into(),
        fee_ppm: hop.fee_proportional_millionths.into(),
        cltv_delta: count(hop.cltv_expiry_delta),
    };
    v1::RouteHint { hops: hint.hop_hints.into_iter().map(hop).collect() }
}

/// The rate that a request names, or else the estimate for its target. `None` if it has neither.
pub async fn fee_rate(call: &Call, sat_per_vbyte: u64, sat_per_byte: i64, target: i32) -> Result<Option<f64>, Status> {
    match (sat_per_vbyte, sat_per_byte, target) {
        (0, 0, 0) => Ok(None),
        (rate, 0, 0) => Ok(Some(rate as f64)),
        (0, rate, 0) => Ok(Some(rate as f64)),
        (0, 0, blocks) => {
            let request = v1::QuoteFeeRequest { confirm_blocks: Some(blocks.min(1008)), ..Default::default() };
            Ok(Some(ask!(call.quickly(), quote_fee, request).await?.fee_rate_sat_per_vb))
        }
        _ => Err(Status::invalid_argument("give only one of sat_per_vbyte, sat_per_byte and target_conf")),
    }
}

/// With LND's names for the features that Holdfast and its payees commonly have.
pub fn features(bits: impl IntoIterator<Item = u32>) -> HashMap<u32, lnrpc::Feature> {
    let feature = |bit: u32| {
        let name = match bit & !1 {
            0 => "data-loss-protect",
            4 => "upfront-shutdown-script",
            6 => "gossip-queries",
            8 => "tlv-onion",
            12 => "static-remote-key",
            14 => "payment-addr",
            16 => "multi-path-payments",
            18 => "wumbo-channels",
            22 => "anchors-zero-fee-htlc-tx",
            24 => "route-blinding",
            26 => "shutdown-any-segwit",
            44 => "explicit-commitment-type",
            46 => "scid-alias",
            48 => "payment-metadata",
            50 => "zero-conf",
            54 => "keysend",
            _ => "unknown",
        };
        (bit, lnrpc::Feature { name: name.into(), is_required: bit.is_multiple_of(2), is_known: name != "unknown" })
    };
    bits.into_iter().map(feature).collect()
}
