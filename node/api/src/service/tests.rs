//! Tests the service on a real socket, with a fake node behind it.

use std::{sync::Arc, time::Duration};

use holdfast_proto::identity::Role;
use tonic::Code;
use tonic_health::pb::{
    HealthCheckRequest, health_check_response::ServingStatus as Serving, health_client::HealthClient,
};
use tonic_reflection::pb::v1::{
    ServerReflectionRequest, server_reflection_client::ServerReflectionClient,
    server_reflection_request::MessageRequest, server_reflection_response::MessageResponse,
};

use super::{
    super::testing::{Fake, Fixture},
    *,
};

#[tokio::test]
async fn an_operator_may_do_everything_and_a_replica_may_ask_who_leads() {
    let fixture = Fixture::leading().await;
    let mut operator = fixture.client(Role::Operator, "o").await;
    let address = operator.new_address(v1::NewAddressRequest::default()).await.unwrap().into_inner();
    assert_eq!(address.address, "bcrt1qfake");
    assert!(operator.handover(v1::HandoverRequest::default()).await.is_ok());

    for role in [Role::Replica, Role::Front, Role::Signer] {
        let mut client = fixture.client(role, "o").await;
        assert_eq!(client.get_leader(v1::GetLeaderRequest {}).await.is_ok(), role == Role::Replica);
        assert_eq!(client.get_info(v1::GetInfoRequest {}).await.is_ok(), role == Role::Replica);
        for status in [
            client.handover(v1::HandoverRequest::default()).await.map(drop).unwrap_err(),
            client.new_address(v1::NewAddressRequest::default()).await.map(drop).unwrap_err(),
            client.list_payments(v1::ListPaymentsRequest::default()).await.map(drop).unwrap_err(),
            client.pay_invoice(v1::PayInvoiceRequest::default()).await.map(drop).unwrap_err(),
        ] {
            assert_eq!(status.code(), Code::PermissionDenied);
            assert!(matches!(Error::from(status), Error::Refused { rule, .. } if rule.name() == "identity"));
        }
    }
}

#[tokio::test]
async fn an_unreachable_peer_is_told_from_an_unavailable_node_whatever_the_text() {
    for (fixture, is_peers) in [(Fixture::leading().await, true), (Fixture::standing_by("b", "b:1").await, false)] {
        let mut operator = fixture.client(Role::Operator, "o").await;
        let status = operator.connect_peer(v1::ConnectPeerRequest::default()).await.unwrap_err();
        assert_eq!((status.code(), node::is_peer_unavailable(&status)), (Code::Unavailable, is_peers));
        assert_eq!(status.message() == "nobody answers", is_peers);
    }
}

#[tokio::test]
async fn every_call_of_the_contract_has_a_handler_and_no_other_path() {
    let fixture = Fixture::leading().await;
    let mut grpc = tonic::client::Grpc::new(fixture.channel(Role::Operator, "o").await);
    let known = holdfast_proto::roles::CALLS.iter().map(|(name, _)| (*name, true));
    for (name, is_known) in known.chain([("NoSuchCall", false), ("SendCoins/GetInfo", false)]) {
        let path = format!("/holdfast.node.v1.Node/{name}").parse().unwrap();
        grpc.ready().await.unwrap();
        let answer = grpc.server_streaming(Request::new(Bytes::new()), path, encoded::Raw).await;
        let code = answer.map_or_else(|status| status.code(), |_| Code::Ok);
        assert!(code != Code::Internal && (code != Code::Unimplemented) == is_known, "{name}: {code}");
    }
}

#[tokio::test]
async fn a_standby_says_where_the_leader_is() {
    let fixture = Fixture::standing_by("b", "10.0.0.2:9736").await;
    let mut operator = fixture.client(Role::Operator, "o").await;
    for status in [
        operator.new_address(v1::NewAddressRequest::default()).await.map(drop).unwrap_err(),
        operator.handover(v1::HandoverRequest::default()).await.map(drop).unwrap_err(),
    ] {
        let Error::Unavailable { what, .. } = Error::from(status) else { panic!("not unavailable") };
        assert!(what.contains("b leads") && what.contains("10.0.0.2:9736"), "{what}");
    }
    // A standby answers from the database.
    assert!(operator.list_payments(v1::ListPaymentsRequest::default()).await.is_ok());
    assert!(!operator.get_info(v1::GetInfoRequest {}).await.unwrap().into_inner().leading);
}

#[tokio::test]
async fn a_handover_of_an_older_term_does_nothing() {
    let fake = Fake::leading();
    let handovers = fake.handovers.clone();
    let fixture = Fixture::of(fake).await;
    let mut operator = fixture.client(Role::Operator, "o").await;
    let answer = operator.handover(v1::HandoverRequest { term: Some(6), force: false }).await.unwrap().into_inner();
    assert_eq!((answer.term, *handovers.lock().unwrap()), (7, 0));
    operator.handover(v1::HandoverRequest { term: Some(7), force: false }).await.unwrap();
    assert_eq!(*handovers.lock().unwrap(), 1);
}

#[tokio::test]
async fn payments_are_found_and_paged() {
    let fixture = Fixture::leading().await;
    let mut operator = fixture.client(Role::Operator, "o").await;
    let mut request = v1::ListPaymentsRequest { page_size: 2, ..Default::default() };
    let first = operator.list_payments(request.clone()).await.unwrap().into_inner();
    assert_eq!(first.payments.iter().map(|payment| payment.sequence).collect::<Vec<_>>(), [3, 2]);
    request.page_token = first.next_page_token;
    let last = operator.list_payments(request).await.unwrap().into_inner();
    assert_eq!((last.payments[0].sequence, last.next_page_token.as_str()), (1, ""));
    let known = v1::GetPaymentRequest { payment_id: hex::encode([2; 32]), ..Default::default() };
    assert_eq!(operator.get_payment(known).await.unwrap().into_inner().sequence, 2);
    let unknown = v1::GetPaymentRequest { payment_id: hex::encode([9; 32]), ..Default::default() };
    assert_eq!(operator.get_payment(unknown).await.unwrap_err().code(), Code::NotFound);
}

#[tokio::test]
async fn calls_are_counted_by_outcome() {
    let fixture = Fixture::leading().await;
    let mut operator = fixture.client(Role::Operator, "o").await;
    operator.list_peers(v1::ListPeersRequest::default()).await.unwrap();
    operator.get_payment(v1::GetPaymentRequest::default()).await.unwrap_err();
    operator.list_peers(v1::ListPeersRequest { page_size: -1, ..Default::default() }).await.unwrap_err();
    let text = fixture.metrics.render().unwrap();
    for line in [
        "holdfast_api_requests_total{method=\"ListPeers\",outcome=\"ok\"} 1",
        "holdfast_api_requests_total{method=\"ListPeers\",outcome=\"invalid\"} 1",
        "holdfast_api_requests_total{method=\"GetPayment\",outcome=\"not-found\"} 1",
    ] {
        assert!(text.contains(line), "{text}");
    }
}

#[tokio::test]
async fn only_the_leader_reports_the_service_leader_as_serving() {
    for (fake, leader, replica) in [
        (Fake::leading(), Serving::Serving, Serving::Serving),
        (Fake::standing_by("b", ""), Serving::NotServing, Serving::Serving),
        (Fake { away: vec!["signer: no answer".into()], ..Fake::leading() }, Serving::Serving, Serving::NotServing),
    ] {
        let fixture = Fixture::of(fake).await;
        let mut health = HealthClient::new(fixture.channel(Role::Operator, "o").await);
        for (service, status) in [("leader", leader), ("", replica)] {
            let check = || HealthCheckRequest { service: service.into() };
            assert_eq!(health.check(check()).await.unwrap().into_inner().status(), status, "{service:?}");
            let mut watching = health.watch(check()).await.unwrap().into_inner();
            assert_eq!(watching.message().await.unwrap().unwrap().status(), status, "{service:?}");
        }
        let unknown = health.check(HealthCheckRequest { service: "standby".into() }).await;
        assert_eq!(unknown.unwrap_err().code(), Code::NotFound);
    }
}

/// Open streams would keep the process from exiting.
#[tokio::test]
async fn streams_of_health_checks_end_with_the_replica() {
    let trust = super::super::testing::Trust::new();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let endpoint = listener.local_addr().unwrap().to_string();
    let stop = trust.serve("a", listener, Fake::leading(), Arc::new(Metrics::new())).await;
    let patience = Duration::from_secs(20);
    let credentials = trust.credentials(Role::Operator, "o");
    let channel = tls::connect(&endpoint, &credentials, Role::Replica, patience).await.unwrap();
    let mut watching = HealthClient::new(channel).watch(HealthCheckRequest::default()).await.unwrap().into_inner();
    assert!(watching.message().await.unwrap().is_some());
    drop(stop);
    let end = async { while let Ok(Some(_)) = watching.message().await {} };
    tokio::time::timeout(patience, end).await.expect("the stream did not end");
}

#[tokio::test]
async fn clients_can_read_the_api_by_reflection() {
    let fixture = Fixture::leading().await;
    let mut reflection = ServerReflectionClient::new(fixture.channel(Role::Operator, "o").await);
    let ask = |message_request| ServerReflectionRequest { host: String::new(), message_request: Some(message_request) };
    let requests = [
        ask(MessageRequest::ListServices(String::new())),
        ask(MessageRequest::FileContainingSymbol("holdfast.node.v1.Node".into())),
        ask(MessageRequest::FileByFilename("google/protobuf/timestamp.proto".into())),
    ];
    let mut answers = reflection.server_reflection_info(tokio_stream::iter(requests)).await.unwrap().into_inner();
    let listed = answers.message().await.unwrap().and_then(|answer| answer.message_response);
    let Some(MessageResponse::ListServicesResponse(services)) = listed else { panic!("{listed:?}") };
    for name in ["holdfast.node.v1.Node", "grpc.health.v1.Health"] {
        assert!(services.service.iter().any(|service| service.name == name), "{services:?}");
    }
    for _ in 0..2 {
        let file = answers.message().await.unwrap().and_then(|answer| answer.message_response);
        assert!(matches!(file, Some(MessageResponse::FileDescriptorResponse(_))), "{file:?}");
    }
}
