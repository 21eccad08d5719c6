//! Health and metrics over plain HTTP, for service managers and monitoring.

use std::{future::Future, io, sync::Arc};

use axum::{
    Router,
    extract::{Request, State},
    http::{HeaderMap, HeaderValue, StatusCode, header},
    middleware::{self, Next},
    response::{IntoResponse, Response},
    routing::get,
};
use holdfast_ops::{health, host, login::Login};
use holdfast_proto::tls::Credentials;
use tokio::net::TcpListener;

use crate::service::SignerCore;

/// Serves until `shutdown` completes.
///
/// - `/livez`: 200 unless work hangs in this process.
/// - `/readyz`: 200 if the last self-test of custody and guard passed and the certificate is valid, or else 503 and
///   the reason.
/// - `/metrics`: OpenMetrics, or 421 if the `Host` is neither an address, nor `localhost`, nor one of `names`.
///   `login` decides who sees the amounts.
pub async fn serve(
    core: Arc<SignerCore>,
    credentials: Credentials,
    listener: TcpListener,
    names: Vec<String>,
    login: Login,
    shutdown: impl Future<Output = ()> + Send + 'static,
) -> io::Result<()> {
    let router = Router::new()
        .route("/metrics", get(metrics))
        .route_layer(middleware::from_fn_with_state(Arc::from(names), by_our_name))
        .route("/livez", get(health::livez))
        .route("/readyz", get(readyz))
        .with_state((core, credentials, Arc::new(login)));
    health::serve(listener, router, shutdown).await
}

type Shared = State<(Arc<SignerCore>, Credentials, Arc<Login>)>;

/// Rejects unknown host names, so that no web page can read the answer through a browser (DNS rebinding).
async fn by_our_name(State(names): State<Arc<[String]>>, request: Request, next: Next) -> Response {
    match host::is_ours(request.headers().get(header::HOST).map(HeaderValue::as_bytes), &names) {
        true => next.run(request).await,
        false => {
            (StatusCode::MISDIRECTED_REQUEST, "not a name of this listener: add it to health_names\n").into_response()
        }
    }
}

async fn readyz(State((core, credentials, _)): Shared) -> Response {
    match core.not_ready() {
        None if credentials.has_expired() => {
            (StatusCode::SERVICE_UNAVAILABLE, "its certificate has expired: issue a new one\n").into_response()
        }
        None => "ok\n".into_response(),
        Some(why) => (StatusCode::SERVICE_UNAVAILABLE, why + "\n").into_response(),
    }
}

async fn metrics(State((core, credentials, login)): Shared, headers: HeaderMap) -> Response {
    let kind = "application/openmetrics-text; version=1.0.0; charset=utf-8";
    // This waits for the guard's lock, which a long decision may hold.
    match tokio::task::spawn_blocking(move || core.metrics_text(credentials.expires())).await {
        Ok(text) => ([(header::CONTENT_TYPE, kind)], login.visible_metrics(&headers, text)).into_response(),
        Err(_) => StatusCode::INTERNAL_SERVER_ERROR.into_response(),
    }
}
