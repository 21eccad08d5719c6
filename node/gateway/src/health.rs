//! Health checks and metrics over plain HTTP, for the load balancer and for monitoring.

use std::{
    convert::Infallible,
    io,
    sync::Arc,
    time::{Duration, Instant, SystemTime},
};

use axum::{
    Router,
    http::{StatusCode, header},
    routing::get,
};
use futures::{StreamExt, future::ready, stream::FuturesUnordered};
use tokio::{net::TcpListener, sync::watch, time::sleep};

use crate::{gateway::Gateway, serve::certificate::Certificate};

const OPEN_METRICS: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";
/// A silence of this length is reported. That leaves a load balancer time to react within the 15 seconds of P10.
const SILENCE: Duration = Duration::from_secs(8);
const LOOK: Duration = Duration::from_secs(1);

/// Serves `/livez`, `/readyz` and `/metrics`, until dropped.
pub async fn serve_health(
    listener: TcpListener,
    gateway: Arc<Gateway>,
    certificate: Arc<Certificate>,
) -> io::Result<()> {
    let (report, reached) = watch::channel(Instant::now());
    let (asked, asked_reached) = (gateway.clone(), reached.clone());
    let looking = look_for_replicas(gateway.clone(), report);
    let readyz = async move || match readiness(&asked, &asked_reached) {
        Ok(()) if asked.access.silence() >= Some(SILENCE) => (StatusCode::OK, "ok, but no leader answers\n"),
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
        .route("/metrics", get(async move || ([(header::CONTENT_TYPE, OPEN_METRICS)], page(&gateway, &reached))));
    tokio::select! {
        served = holdfast_ops::health::serve(listener, router, std::future::pending()) => served,
        never = looking => match never {},
    }
}

/// While no leader answers, notes when any replica was last `reached`.
async fn look_for_replicas(gateway: Arc<Gateway>, reached: watch::Sender<Instant>) -> Infallible {
    let replicas = gateway.node.replicas();
    let endpoints: Vec<_> = replicas.endpoints.iter().map(ToString::to_string).collect();
    loop {
        // The silence cannot be long enough any sooner.
        let left = (SILENCE / 2).saturating_sub(gateway.access.silence().unwrap_or_default());
        sleep(left.max(LOOK)).await;
        if gateway.access.silence() < Some(SILENCE / 2) {
            continue;
        }
        let attempts: FuturesUnordered<_> = endpoints.iter().map(|endpoint| replicas.reach(endpoint)).collect();
        if attempts.any(|attempt| ready(attempt.is_ok())).await {
            reached.send_replace(Instant::now());
        }
    }
}

/// A takeover must not make a load balancer drop all gateways. But if this one reaches no standby either, it may be
/// the only one that is cut off.
fn readiness(gateway: &Gateway, reached: &watch::Receiver<Instant>) -> Result<(), &'static str> {
    let is_cut_off = gateway.access.silence() >= Some(SILENCE) && reached.borrow().elapsed() >= SILENCE;
    match (gateway.stopping.is_cancelled(), gateway.access.has_node() && gateway.feed.newest().is_some()) {
        (true, _) => Err("shutting down\n"),
        (false, false) => Err("no leader answers\n"),
        (false, true) if is_cut_off => Err("no replica answers\n"),
        (false, true) => Ok(()),
    }
}

fn page(gateway: &Gateway, reached: &watch::Receiver<Instant>) -> String {
    let left = gateway.node.replicas().credentials.expires().duration_since(SystemTime::now()).unwrap_or_default();
    gateway.metrics.page(readiness(gateway, reached).is_ok(), left, gateway.access.expiring_count())
}
