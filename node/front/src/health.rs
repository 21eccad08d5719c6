//! Health checks and metrics over plain HTTP, for the load balancer and for monitoring.

use std::{io, time::SystemTime};

use axum::{
    Router,
    http::{StatusCode, header},
    routing::get,
};
use holdfast_proto::tls::Credentials;
use prometheus_client::{encoding::text::encode, metrics::gauge::ConstGauge, registry::Registry};
use tokio::net::TcpListener;

use crate::front::{DRAINING, Front};

const OPEN_METRICS: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// Serves `/livez`, `/readyz` and `/metrics`, until dropped.
pub async fn serve_health(listener: TcpListener, front: Front, credentials: Credentials) -> io::Result<()> {
    let asked = front.clone();
    let own = credentials.clone();
    let readyz = async move || match asked.readiness() {
        // Its open connection to the leader still carries payments.
        Ok(()) if own.has_expired() => (StatusCode::OK, "ok, but its certificate has expired\n".to_owned()),
        Ok(()) => (StatusCode::OK, "ok\n".to_owned()),
        // HAProxy then sends no new peers, but lets us decide when to close existing connections.
        Err(DRAINING) => (StatusCode::NOT_FOUND, format!("{DRAINING}\n")),
        Err(why) => (StatusCode::SERVICE_UNAVAILABLE, format!("{why}\n")),
    };
    let router = Router::new()
        .route("/livez", get(holdfast_ops::health::livez))
        .route("/readyz", get(readyz))
        .route("/metrics", get(async move || ([(header::CONTENT_TYPE, OPEN_METRICS)], metrics(&front, &credentials))));
    holdfast_ops::health::serve(listener, router, std::future::pending()).await
}

fn metrics(front: &Front, credentials: &Credentials) -> String {
    let mut registry = Registry::with_prefix("holdfast_front");
    holdfast_ops::log::register_metrics(&mut registry);
    front.register(&mut registry);
    let left = credentials.expires().duration_since(SystemTime::now()).unwrap_or_default();
    for (name, help, value) in [
        ("ready", "1 if the load balancer should send peers here", front.readiness().is_ok().into()),
        ("term", "The term of the leader that this front follows, or 0", front.term().unwrap_or(0)),
        ("certificate_remaining_seconds", "Time until its certificate or its CA expires", left.as_secs()),
    ] {
        registry.register(name, help, ConstGauge::new(value.cast_signed()));
    }
    let mut page = String::new();
    // Writing to a string cannot fail.
    let _ = encode(&mut page, &registry);
    page
}
