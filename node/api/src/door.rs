//! Rejects unauthorised callers before reading the body, so that they cannot fill the memory with requests.

use std::{
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use holdfast_proto::{error::Error, node, rule::Rule, tls::PeerIdentity};
use tonic::{
    Status,
    body::Body,
    codegen::{BoxFuture, Service, http},
    server::NamedService,
};

use crate::Metrics;
use crate::operators::{Operators, required};

#[derive(Clone)]
pub(super) struct Door<S> {
    pub(super) operators: Arc<Operators>,
    pub(super) metrics: Arc<Metrics>,
    pub(super) inner: S,
}

/// The service that requires a role per call.
const NODE: &str = "holdfast.node.v1.Node";
/// The services that are open to any caller with read access. Nobody may call any other.
const STANDARD: [&str; 3] =
    ["grpc.health.v1.Health", "grpc.reflection.v1.ServerReflection", "grpc.reflection.v1alpha.ServerReflection"];

impl<S: NamedService> Door<S> {
    /// Why the request is rejected, if it is. Unknown methods go on to the service, which reports them as unknown.
    fn refusal<B>(&self, request: &http::Request<B>) -> Option<Status> {
        let Some(PeerIdentity(caller)) = request.extensions().get() else {
            return Some(node::status(Error::refused(Rule::Identity, "the connection carries no identity")));
        };
        let (method, allowed) = if S::NAME == NODE {
            let (method, _) = request.uri().path().rsplit('/').next().and_then(required)?;
            (method, self.operators.authorise(caller, method))
        } else if STANDARD.contains(&S::NAME) {
            (S::NAME, self.operators.authorise_standard(caller, S::NAME))
        } else {
            (S::NAME, Err(Error::refused(Rule::Identity, format!("no role may call {}", S::NAME))))
        };
        let error = allowed.err()?;
        self.metrics.answered::<()>(method, &Err(error.clone()), Duration::ZERO);
        tracing::info!(method, %caller, %error, "rejected a caller");
        Some(node::status(error))
    }
}

impl<S> Service<http::Request<Body>> for Door<S>
where
    S: Service<http::Request<Body>, Response = http::Response<Body>> + NamedService,
    S::Future: Send + 'static,
    S::Error: Send + 'static,
{
    type Response = http::Response<Body>;
    type Error = S::Error;
    type Future = BoxFuture<Self::Response, S::Error>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        match self.refusal(&request) {
            Some(status) => Box::pin(async move { Ok(status.into_http()) }),
            None => Box::pin(self.inner.call(request)),
        }
    }
}

impl<S: NamedService> NamedService for Door<S> {
    const NAME: &'static str = S::NAME;
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use holdfast_proto::{error::Error, identity::Role, node::v1};
    use tonic::Code;
    use tonic_health::pb::{HealthCheckRequest, health_client::HealthClient};
    use tonic_reflection::pb::{
        v1::{ServerReflectionRequest, server_reflection_client::ServerReflectionClient},
        v1alpha,
    };

    use super::{
        super::testing::{Fake, Fixture},
        Operators,
    };

    #[tokio::test]
    async fn operators_may_make_only_the_calls_that_their_role_allows() {
        let table = "[roles]\nviewer = \"read\"\nshop = \"invoice\"\nlost = \"none\"\nboss = \"admin\"";
        let operators = Arc::new(Operators::new(Some(toml::from_str(table).unwrap())));
        let fixture = Fixture::of(Fake { operators, ..Fake::leading() }).await;
        for (name, list, invoice, send, close) in [
            ("stranger", false, false, false, false),
            ("lost", false, false, false, false),
            ("viewer", true, false, false, false),
            ("shop", true, true, false, false),
            ("boss", true, true, true, true),
        ] {
            let mut client = fixture.client(Role::Operator, name).await;
            let did = [
                client.list_payments(v1::ListPaymentsRequest::default()).await.map(drop),
                client.create_invoice(v1::CreateInvoiceRequest::default()).await.map(drop),
                client.pay_invoice(v1::PayInvoiceRequest::default()).await.map(drop),
                client
                    .close_channel(v1::CloseChannelRequest { channel_id: "x".into(), ..Default::default() })
                    .await
                    .map(drop),
            ];
            assert_eq!(did.each_ref().map(Result::is_ok), [list, invoice, send, close], "{name}: {did:?}");
            for refusal in did.into_iter().filter_map(Result::err) {
                assert_eq!(refusal.code(), Code::PermissionDenied, "{name}: {refusal}");
            }
        }
        let mut shop = fixture.client(Role::Operator, "shop").await;
        let status = shop.watch_events(v1::WatchEventsRequest::default()).await.map(drop);
        assert!(status.is_ok(), "{status:?}");
        let status = shop.handover(v1::HandoverRequest::default()).await.map(drop).unwrap_err();
        let Error::Refused { rule, why } = Error::from(status) else { panic!("not refused") };
        assert_eq!(rule.name(), "identity");
        assert_eq!(why, "Handover needs the role admin, and operator shop has invoice");
        let text = fixture.metrics.render().unwrap();
        assert!(text.contains("holdfast_api_requests_total{method=\"Handover\",outcome=\"refused\"} 1"), "{text}");
    }

    #[tokio::test]
    async fn a_revoked_certificate_is_refused_on_open_connections() {
        let operators = Arc::new(Operators::default());
        let fixture = Fixture::of(Fake { operators: operators.clone(), ..Fake::leading() }).await;
        let mut clients =
            [fixture.client(Role::Operator, "stolen").await, fixture.client(Role::Operator, "alice").await];
        for revoked in [None, Some("spiffe://test/operator/stolen"), None] {
            operators.revoke(revoked.map(str::to_owned).into_iter().collect());
            let mut did = vec![];
            for client in &mut clients {
                did.push(client.list_payments(v1::ListPaymentsRequest::default()).await.map(drop));
            }
            assert_eq!([did[0].is_err(), did[1].is_err()], [revoked.is_some(), false], "{did:?}");
            if let Err(status) = &did[0] {
                assert!(status.code() == Code::PermissionDenied && status.message().contains("revoked"), "{status}");
            }
        }
    }

    #[tokio::test]
    async fn health_checks_and_reflection_need_the_right_to_read() {
        let operators =
            Arc::new(Operators::new(Some(toml::from_str("[roles]\nviewer = \"read\"\nlost = \"none\"").unwrap())));
        let fixture = Fixture::of(Fake { operators, ..Fake::leading() }).await;
        for (role, name, may) in [
            (Role::Operator, "viewer", true),
            (Role::Operator, "lost", false),
            (Role::Operator, "stranger", false),
            (Role::Replica, "a", true),
            (Role::Front, "viewer", false),
        ] {
            let channel = fixture.channel(role, name).await;
            let nothing = tokio_stream::iter(Vec::<ServerReflectionRequest>::new());
            let mut older = v1alpha::server_reflection_client::ServerReflectionClient::new(channel.clone());
            let did = [
                HealthClient::new(channel.clone()).check(HealthCheckRequest::default()).await.map(drop),
                older.server_reflection_info(tokio_stream::empty::<v1alpha::ServerReflectionRequest>()).await.map(drop),
                ServerReflectionClient::new(channel).server_reflection_info(nothing).await.map(drop),
            ];
            for answer in did {
                let code = answer.err().map(|status| status.code());
                assert_eq!(code, (!may).then_some(Code::PermissionDenied), "{role} {name}");
            }
        }
    }

    #[test]
    fn a_service_without_a_rule_is_closed_to_everybody() {
        struct Unlisted;
        impl tonic::server::NamedService for Unlisted {
            const NAME: &'static str = "lnrpc.Lightning";
        }
        let door = super::Door { operators: Arc::default(), metrics: Arc::default(), inner: Unlisted };
        let admin = holdfast_proto::identity::Identity::new("test", Role::Operator, "boss").unwrap();
        let mut request = super::http::Request::new(());
        request.extensions_mut().insert(super::PeerIdentity(admin));
        assert_eq!(door.refusal(&request).map(|status| status.code()), Some(Code::PermissionDenied));
    }

    /// Sends an oversized request: an unauthorised caller is refused, and an authorised one learns that it is too long.
    #[tokio::test]
    async fn unauthorised_callers_are_refused_before_their_request_is_read() {
        let operators =
            Arc::new(Operators::new(Some(toml::from_str("[roles]\nviewer = \"read\"\nboss = \"admin\"").unwrap())));
        let fixture = Fixture::of(Fake { operators, ..Fake::leading() }).await;
        let long = v1::CloseChannelRequest { channel_id: "x".repeat(9 << 20), ..Default::default() };
        let mut viewer = fixture.client(Role::Operator, "viewer").await;
        let status = viewer.close_channel(long.clone()).await.unwrap_err();
        assert_eq!(status.code(), Code::PermissionDenied, "{status}");
        let mut boss = fixture.client(Role::Operator, "boss").await;
        let status = boss.close_channel(long).await.unwrap_err();
        assert_ne!(status.code(), Code::PermissionDenied, "{status}");
    }
}
