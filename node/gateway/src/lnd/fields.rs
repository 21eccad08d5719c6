//! Checks that the gateway ignores no field of LND's requests in silence.
//!
//! A handler obeys a field, or the README names it for that call as refused or as without effect. So a new field or
//! call in the `.proto` files fails here until you decide which.

use std::collections::BTreeSet;

use prost_reflect::{FieldDescriptor, Kind, MessageDescriptor};

use super::methods;

const PAGE: &str = include_str!("../../README.md");

/// Each entry has a message, and those of its fields that the handlers obey. They may still refuse some values.
const OBEYED: &[(&str, &str)] = &[
    ("chainrpc.BlockEpoch", "hash"),
    (
        "invoicesrpc.AddHoldInvoiceRequest",
        "memo hash value value_msat description_hash expiry cltv_expiry route_hints private",
    ),
    ("invoicesrpc.CancelInvoiceMsg", "payment_hash"),
    ("invoicesrpc.LookupInvoiceMsg", "payment_hash"),
    ("invoicesrpc.SettleInvoiceMsg", "preimage"),
    ("invoicesrpc.SubscribeSingleInvoiceRequest", "r_hash"),
    (
        "lnrpc.BatchOpenChannel",
        "node_pubkey local_funding_amount push_sat private min_htlc_msat commitment_type \
         remote_max_value_in_flight_msat remote_max_htlcs scid_alias base_fee fee_rate use_base_fee use_fee_rate",
    ),
    ("lnrpc.BatchOpenChannelRequest", "channels target_conf sat_per_vbyte label"),
    ("lnrpc.ChanBackupSnapshot", "single_chan_backups multi_chan_backup"),
    ("lnrpc.ChanInfoRequest", "chan_id chan_point"),
    ("lnrpc.ChannelAcceptResponse", "accept pending_chan_id error"),
    ("lnrpc.ChannelBackup", "chan_backup"),
    ("lnrpc.ChannelBackups", "chan_backups"),
    ("lnrpc.ChannelGraphRequest", "include_unannounced"),
    ("lnrpc.ChannelPoint", "funding_txid_bytes funding_txid_str output_index"),
    (
        "lnrpc.CloseChannelRequest",
        "channel_point force target_conf sat_per_byte sat_per_vbyte delivery_address no_wait",
    ),
    ("lnrpc.ClosedChannelsRequest", "cooperative local_force remote_force breach funding_canceled abandoned"),
    ("lnrpc.ConnectPeerRequest", "addr"),
    ("lnrpc.DisconnectPeerRequest", "pub_key"),
    ("lnrpc.EstimateFeeRequest", "AddrToAmount target_conf inputs"),
    ("lnrpc.ExportChannelBackupRequest", "chan_point"),
    ("lnrpc.FeeLimit", "fixed fixed_msat percent"),
    (
        "lnrpc.ForwardingHistoryRequest",
        "start_time end_time index_offset num_max_events peer_alias_lookup incoming_chan_ids outgoing_chan_ids",
    ),
    ("lnrpc.FundingPsbtFinalize", "signed_psbt pending_chan_id final_raw_tx"),
    ("lnrpc.FundingPsbtVerify", "funded_psbt pending_chan_id skip_finalize"),
    ("lnrpc.FundingShim", "psbt_shim"),
    ("lnrpc.FundingShimCancel", "pending_chan_id"),
    ("lnrpc.FundingTransitionMsg", "shim_cancel psbt_verify psbt_finalize"),
    ("lnrpc.GetTransactionsRequest", "start_height end_height account index_offset max_transactions reverse"),
    ("lnrpc.Hop", "chan_id expiry amt_to_forward_msat pub_key mpp_record custom_records metadata"),
    ("lnrpc.HopHint", "node_id chan_id fee_base_msat fee_proportional_millionths cltv_expiry_delta"),
    ("lnrpc.Invoice", "memo r_preimage value value_msat description_hash expiry cltv_expiry route_hints private"),
    ("lnrpc.InvoiceSubscription", "add_index settle_index"),
    ("lnrpc.LightningAddress", "pubkey host"),
    ("lnrpc.ListChannelsRequest", "active_only inactive_only public_only private_only peer peer_alias_lookup"),
    (
        "lnrpc.ListInvoiceRequest",
        "pending_only index_offset num_max_invoices reversed creation_date_start creation_date_end",
    ),
    (
        "lnrpc.ListPaymentsRequest",
        "include_incomplete index_offset max_payments reversed count_total_payments creation_date_start \
         creation_date_end omit_hops",
    ),
    ("lnrpc.ListUnspentRequest", "min_confs max_confs account"),
    ("lnrpc.MPPRecord", "total_amt_msat payment_addr"),
    ("lnrpc.MultiChanBackup", "multi_chan_backup"),
    ("lnrpc.NewAddressRequest", "type account"),
    ("lnrpc.NodeInfoRequest", "pub_key include_channels"),
    ("lnrpc.NodePair", "from to"),
    (
        "lnrpc.OpenChannelRequest",
        "node_pubkey node_pubkey_string local_funding_amount push_sat target_conf sat_per_byte sat_per_vbyte \
         private min_htlc_msat funding_shim remote_max_value_in_flight_msat remote_max_htlcs commitment_type \
         scid_alias base_fee fee_rate use_base_fee use_fee_rate",
    ),
    ("lnrpc.OutPoint", "txid_bytes txid_str output_index"),
    ("lnrpc.PartialPolicyUpdate", "base_fee_msat fee_rate time_lock_delta"),
    ("lnrpc.PayReqString", "pay_req"),
    ("lnrpc.PaymentHash", "r_hash_str r_hash"),
    (
        "lnrpc.PolicyUpdateRequest",
        "global chan_point base_fee_msat fee_rate fee_rate_ppm time_lock_delta max_htlc_msat min_htlc_msat \
         min_htlc_msat_specified partial_update",
    ),
    ("lnrpc.PsbtShim", "pending_chan_id base_psbt no_publish"),
    (
        "lnrpc.QueryRoutesRequest",
        "pub_key amt amt_msat final_cltv_delta fee_limit ignored_nodes ignored_pairs use_mission_control \
         cltv_limit dest_custom_records outgoing_chan_id outgoing_chan_ids last_hop_pubkey route_hints",
    ),
    ("lnrpc.RestoreChanBackupRequest", "chan_backups multi_chan_backup"),
    ("lnrpc.Route", "total_time_lock total_amt_msat hops source_pub_key"),
    ("lnrpc.RouteHint", "hop_hints"),
    ("lnrpc.SendCoinsRequest", "addr amount target_conf sat_per_vbyte sat_per_byte send_all label outpoints"),
    ("lnrpc.SendManyRequest", "AddrToAmount target_conf sat_per_vbyte sat_per_byte label"),
    (
        "lnrpc.SendRequest",
        "dest dest_string amt amt_msat payment_hash payment_hash_string payment_request final_cltv_delta \
         fee_limit outgoing_chan_id cltv_limit dest_custom_records last_hop_pubkey allow_self_payment \
         payment_addr",
    ),
    ("lnrpc.SignMessageRequest", "msg"),
    ("lnrpc.VerifyMessageRequest", "msg signature"),
    ("lnrpc.WalletBalanceRequest", "account min_confs"),
    (
        "routerrpc.BuildRouteRequest",
        "amt_msat final_cltv_delta outgoing_chan_id hop_pubkeys payment_addr source_pub_key",
    ),
    ("routerrpc.RouteFeeRequest", "dest amt_sat payment_request"),
    (
        "routerrpc.SendPaymentRequest",
        "dest amt amt_msat payment_hash final_cltv_delta payment_request timeout_seconds fee_limit_sat \
         fee_limit_msat outgoing_chan_id outgoing_chan_ids cltv_limit route_hints dest_custom_records \
         last_hop_pubkey allow_self_payment max_parts no_inflight_updates payment_addr",
    ),
    ("routerrpc.SendToRouteRequest", "payment_hash route"),
    ("routerrpc.TrackPaymentRequest", "payment_hash no_inflight_updates"),
    ("routerrpc.TrackPaymentsRequest", "no_inflight_updates"),
    ("routerrpc.UpdateChanStatusRequest", "chan_point action"),
    ("walletrpc.BumpFeeRequest", "outpoint target_conf sat_per_byte sat_per_vbyte"),
    ("walletrpc.EstimateFeeRequest", "conf_target"),
    ("walletrpc.GetTransactionRequest", "txid"),
    ("walletrpc.LabelTransactionRequest", "txid label overwrite"),
    ("walletrpc.ListAccountsRequest", "name address_type"),
    ("walletrpc.ListAddressesRequest", "account_name"),
    ("walletrpc.ListUnspentRequest", "min_confs max_confs account unconfirmed_only"),
];

#[test]
fn every_field_of_a_request_is_obeyed_or_documented_as_refused_or_without_effect() {
    let (mut reached, mut silent) = (BTreeSet::new(), Vec::new());
    for method in methods() {
        let call = method.descriptor.name();
        for field in fields(call, &method.descriptor.input()) {
            reached.insert(field.full_name().to_owned());
            if !is_obeyed(call, &field) && !is_documented(call, &field) {
                silent.push(format!("{call}: {}", field.full_name()));
            }
        }
    }
    assert!(silent.is_empty(), "obey these fields, or name them in node/gateway/README.md: {silent:#?}");

    let listed = OBEYED.iter().flat_map(|(message, names)| names.split(' ').map(move |it| format!("{message}.{it}")));
    let stale: Vec<_> = listed.filter(|name| !reached.contains(name)).collect();
    assert!(stale.is_empty(), "no request has these fields: {stale:#?}");
}

/// Returns the fields of a message, and those inside its obeyed ones.
pub fn fields(call: &str, message: &MessageDescriptor) -> Vec<FieldDescriptor> {
    let mut all = Vec::new();
    for field in message.fields() {
        if let Kind::Message(inner) = field.kind()
            && !field.is_map()
            && is_obeyed(call, &field)
        {
            all.extend(fields(call, &inner));
        }
        all.push(field);
    }
    all
}

pub fn is_obeyed(call: &str, field: &FieldDescriptor) -> bool {
    let parent = field.parent_message();
    let lists_it = |names: &str| names.split(' ').any(|name| name == field.name());
    // This call shares its request with `GetTransactions`, but reads none of it.
    call != "SubscribeTransactions"
        && OBEYED.iter().any(|(message, names)| *message == parent.full_name() && lists_it(names))
}

fn is_documented(call: &str, field: &FieldDescriptor) -> bool {
    // These are other forms of a call, and end in the same handler.
    let call = match call {
        "OpenChannelSync" => "OpenChannel",
        "SendPaymentSync" => "SendPaymentV2",
        "SendToRoute" => "SendToRouteV2",
        other => other,
    };
    let (call, field) = (format!("`{call}`"), format!("`{}`", field.name()));
    let sections = PAGE.split("\n## ").filter(|section| section.starts_with("Fields "));
    let mut rows = sections.flat_map(str::lines).filter_map(|row| row.split_once(" | "));
    rows.any(|(calls, fields)| calls.contains(&call) && fields.contains(&field))
}
