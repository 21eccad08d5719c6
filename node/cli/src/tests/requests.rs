//! The request that each command makes.

use base64::{Engine, prelude::BASE64_STANDARD};
use bitcoin::hashes::{Hash, sha256};
use holdfast_proto::{
    node::{duration, timestamp},
    orders::verify,
    signer::v1::{Payment, Push, SignedOrder, order::What},
};

use super::*;

#[tokio::test]
async fn a_payments_options_arrive_in_the_request() {
    let request: v1::PayInvoiceRequest =
        asks("pay lnbcrt1x --amount 7msat --max-fee 1sat --wait 0s --label rent", "pay_invoice").await;
    assert_eq!((request.invoice.as_str(), request.label.as_str()), ("lnbcrt1x", "rent"));
    assert_eq!((request.amount_msat, request.max_fee_msat), (Some(7), Some(1000)));
    assert_eq!((request.wait, request.retry_for), (Some(duration(Duration::ZERO)), None));
    let request: v1::PayOfferRequest = asks("payment send lno1x --retry-for 5s --note tea", "pay_offer").await;
    assert_eq!((request.offer.as_str(), request.payer_note.as_str()), ("lno1x", "tea"));
    assert_eq!(request.retry_for, Some(duration(Duration::from_secs(5))));
    let request: v1::SendKeysendRequest = asks(&format!("payment keysend {NODE} 10sat"), "send_keysend").await;
    assert_eq!((request.node_id.as_str(), request.amount_msat), (NODE, 10_000));
    let line = "payments --direction outbound --status held --since 2023-11-14 --limit 5 --page-token 17";
    let request: v1::ListPaymentsRequest = asks(line, "list_payments").await;
    assert_eq!((request.direction(), request.status()), (v1::PaymentDirection::Outbound, v1::PaymentStatus::Held));
    assert_eq!((request.since, request.page_size), (Some(timestamp(1_699_920_000_000)), 5));
    assert_eq!(request.page_token, "17");
}

#[tokio::test]
async fn a_channels_options_arrive_in_the_request() {
    let line = format!(
        "channel open {NODE}@host:9735 5sat --push 1500msat --announce --fee-rate 1.5 --min-htlc 7msat --max-htlcs 9 \
         --max-in-flight 50"
    );
    let request: v1::OpenChannelRequest = asks(&line, "open_channel").await;
    let expected = v1::OpenChannelRequest {
        node_id: NODE.into(),
        address: "host:9735".into(),
        capacity_sat: 5,
        push_msat: 1500,
        announce: true,
        fee_rate_sat_per_vb: Some(1.5),
        min_htlc_msat: Some(7),
        max_htlcs: Some(9),
        max_in_flight_percent: Some(50),
        idempotency_key: request.idempotency_key.clone(),
        order: request.order.clone(),
    };
    assert_eq!(request, expected);
    let id = "ab".repeat(32);
    let request: v1::CloseChannelRequest =
        asks(&format!("channel close {id} --to bcrt1qx --fee-rate 2"), "close_channel").await;
    assert_eq!((request.address.as_str(), request.fee_rate_sat_per_vb, request.force), ("bcrt1qx", Some(2.0), false));
    let request: v1::CloseChannelRequest = asks(&format!("channel close {id} --force --yes"), "close_channel").await;
    assert!(request.force);
}

/// The signer verifies them, so a replica can do no more than was ordered.
#[tokio::test]
async fn orders_are_signed_with_the_operators_certificate() {
    let info = v1::GetInfoResponse { node_id: NODE.into(), ..Default::default() };
    let (trust, fake) = (Trust::new(), Fake::leading().answers("get_info", &info));
    let asked = fake.asked.clone();
    let (endpoint, _stop) = trust.start(fake).await;
    let ordered = |order: &[u8]| {
        let (by, order) = verify(&trust.replica("a"), &SignedOrder::decode(order).unwrap()).unwrap();
        assert_eq!((by.name.as_str(), hex::encode(order.node_id)), ("alice", NODE.to_owned()));
        order.what.unwrap()
    };
    operate(&trust, &[&endpoint], &["payment", "keysend", NODE, "10sat", "--max-fee", "1sat"]).await.unwrap();
    let request = asked.take::<v1::SendKeysendRequest>().1;
    let payment_hash = sha256::Hash::hash(&hex::decode(&request.preimage).unwrap()).to_byte_array().to_vec();
    assert_eq!(ordered(&request.order), What::Payment(Payment { payment_hash, amount_msat: 11_000 }));

    let output = operate(&trust, &[&endpoint], &["order", "sign", "push", "5sat"]).await.unwrap();
    assert_eq!(output.json["order"], output.text);
    let order = BASE64_STANDARD.decode(&output.text).unwrap();
    assert_eq!(ordered(&order), What::Push(Push { amount_msat: 5_000 }));
}

#[tokio::test]
async fn a_payout_is_ordered_only_on_the_nodes_network() {
    let info = v1::GetInfoResponse { network: v1::Network::Regtest.into(), ..Default::default() };
    let trust = Trust::new();
    let (endpoint, _stop) = trust.start(Fake::leading().answers("get_info", &info)).await;
    let order = async |address| operate(&trust, &[&endpoint], &["order", "sign", "payout", address, "5sat"]).await;
    order("bcrt1qw508d6qejxtdg4y5r3zarvary0c5xw7kygt080").await.unwrap();
    let why = order("bc1qw508d6qejxtdg4y5r3zarvary0c5xw7kv8f3t4").await.unwrap_err().to_string();
    assert!(why.contains("not an address of the node's network, regtest"), "{why}");
}

#[tokio::test]
async fn every_command_makes_its_call() {
    let (trust, fake) = (Trust::new(), Fake::leading());
    let asked = fake.asked.clone();
    let (endpoint, _stop) = trust.start(fake).await;
    let id = "ab".repeat(32);
    for (line, call) in [
        ("info".into(), "get_info"),
        ("balance".into(), "get_balance"),
        ("address".into(), "new_address"),
        ("wallet new-address".into(), "new_address"),
        ("wallet addresses --change".into(), "list_addresses"),
        ("wallet utxos".into(), "list_utxos"),
        ("wallet send bcrt1qx 5000sat --utxo 00ff:1 --label rent".into(), "send_coins"),
        ("wallet label bcrt1qx rent".into(), "set_label"),
        ("wallet consolidate --max-coins 20".into(), "consolidate_coins"),
        ("wallet withdrawals --open".into(), "list_withdrawals"),
        ("wallet withdrawal rent".into(), "get_withdrawal"),
        ("wallet cancel rent".into(), "cancel_withdrawal"),
        ("wallet labels".into(), "list_labels"),
        ("wallet descriptors".into(), "get_descriptors"),
        ("wallet rescan 10".into(), "rescan_wallet"),
        ("channel list".into(), "list_channels"),
        (format!("channel show {id}"), "get_channel"),
        (format!("channel set-policy {id} --base-fee 1sat --fee-ppm 9"), "set_channel_policy"),
        ("channel-backup export".into(), "export_channel_backup"),
        ("channel-backup status".into(), "list_channel_recoveries"),
        (format!("forward list --since 30d --until 2026-01-31 --channel {id}"), "list_forwards"),
        (format!("graph show --node {NODE} --page-token 2"), "describe_graph"),
        ("invoice create 2500sat coffee --expiry 10m --hold --final-cltv-delta 288".into(), "create_invoice"),
        ("invoice list --label rent".into(), "list_invoices"),
        (format!("invoice show {id}"), "get_invoice"),
        (format!("invoice cancel {id}"), "cancel_invoice"),
        (format!("invoice settle --preimage {id}"), "settle_invoice"),
        (format!("graph route {NODE} 5sat --max-hops 3"), "find_route"),
        ("payment quote lnbc1 5sat".to_owned(), "find_route"),
        (format!("payment probe {NODE} 5sat"), "probe"),
        ("refund claim lnr1x --wait 5s".into(), "claim_refund"),
        ("leader handover".into(), "handover"),
        ("ledger list".into(), "list_ledger_entries"),
        ("ledger check".into(), "check_ledger"),
        ("offer create any coffee --expiry 7d".into(), "create_offer"),
        ("offer list".into(), "list_offers"),
        (format!("offer show {id}"), "get_offer"),
        (format!("offer disable {id}"), "disable_offer"),
        (format!("payment show {id}"), "get_payment"),
        ("payment show --idempotency-key withdrawal-7".into(), "get_payment"),
        ("forward status".into(), "get_forwarding"),
        ("forward disable".into(), "set_forwarding"),
        ("quarantine list".into(), "get_quarantine"),
        ("quarantine release all".into(), "release_quarantine"),
        ("front list".into(), "list_fronts"),
        ("front admit front-1".into(), "admit_front"),
        ("peer list".into(), "list_peers"),
        (format!("peer block {NODE} --reason sanctioned"), "block_node"),
        (format!("peer unblock {NODE}"), "unblock_node"),
        ("peer blocked --history".into(), "list_blocked_nodes"),
        (format!("peer connect {NODE}@127.0.0.1:9735"), "connect_peer"),
        (format!("peer disconnect {NODE}"), "disconnect_peer"),
        ("refund create 5sat sorry --expiry 1d".into(), "create_refund"),
        ("decode lnbcrt1x".into(), "decode"),
        ("order sign push 5sat".into(), "get_info"),
    ] {
        let words: Vec<&str> = line.split_whitespace().collect();
        let output = operate(&trust, &[&endpoint], &words).await.unwrap_or_else(|e| panic!("{line}: {e}"));
        assert!(!output.json.is_null() && asked.count() == 1, "{line}: {}", output.json);
        assert_eq!(asked.take::<v1::GetInfoRequest>().0, call, "{line}");
    }
}

/// A replica that does not know the field answers with the newest entries, which a job would book again.
#[tokio::test]
async fn the_ledger_is_not_read_forward_from_an_answer_without_a_cursor() {
    let trust = Trust::new();
    let (endpoint, _stop) = trust.start(Fake::leading()).await;
    let failure = operate(&trust, &[&endpoint], &["ledger", "list", "--after", "0"]).await.unwrap_err();
    assert!(failure.exit == Exit::Unavailable && failure.message.contains("too old"), "{failure}");
}

/// `--json` never asks, even on a terminal.
#[tokio::test]
async fn a_force_close_needs_confirmation() {
    let (trust, fake) = (Trust::new(), Fake::leading());
    let asked = fake.asked.clone();
    let (endpoint, _stop) = trust.start(fake).await;
    let line = ["--json", "channel", "close", &"ab".repeat(32), "--force"];
    let failure = operate(&trust, &[&endpoint], &line).await.unwrap_err();
    assert_eq!(failure.exit, Exit::Usage);
    assert!(failure.message.contains("cannot be undone"), "{failure}");
    assert!(failure.hint.unwrap().contains("--yes") && asked.count() == 0);
}
