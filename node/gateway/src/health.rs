//! Health checks and metrics over plain HTTP, for the load balancer and for monitoring.

use std::{io, sync::Arc, time::SystemTime};

use axum::{
    Router,
    http::{StatusCode, header},
    routing::get,
};
use tokio::net::TcpListener;

use crate::{gateway::Gateway, serve::certificate::Certificate};

const OPEN_METRICS: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// Serves `/livez`, `/readyz` and `/metrics`, until dropped.
pub async fn serve_health(
    listener: TcpListener,
    gateway: Arc<Gateway>,
    certificate: Arc<Certificate>,
) -> io::Result<()> {
    let asked = gateway.clone();
    let readyz = async move || match readiness(&asked) {
        // Open connections still work, and so do clients that pin the certificate.
        Ok(()) if certificate.first_expiry(&asked.node.replicas().credentials) < SystemTime::now() => {
            (StatusCode::OK, "ok, but its certificate has expired\n")
        }
        Ok(()) => (StatusCode::OK, "ok\n"),
        Err(why) => (StatusCode::SERVICE_UNAVAILABLE, why),
    };
    let router = Router::new()
        .route("/livez", get(holdfast_ops::health::livez))
        .route("/readyz", get(readyz))
        .route("/metrics", get(async move || ([(header::CONTENT_TYPE, OPEN_METRICS)], page(&gateway))));
    holdfast_ops::health::serve(listener, router, std::future::pending()).await
}

/// A takeover must not make a load balancer drop all gateways.
fn readiness(gateway: &Gateway) -> Result<(), &'static str> {
    match (gateway.stopping.is_cancelled(), gateway.access.has_node() && gateway.feed.newest().is_some()) {
        (true, _) => Err("shutting down\n"),
        (false, false) => Err("no leader answers\n"),
        (false, true) => Ok(()),
    }
}

fn page(gateway: &Gateway) -> String {
    let left = gateway.node.replicas().credentials.expires().duration_since(SystemTime::now()).unwrap_or_default();
    gateway.metrics.page(readiness(gateway).is_ok(), left)
}
