//! Counts calls, connections and deliveries.

use std::time::Duration;

use prometheus_client::{
    encoding::text::encode,
    metrics::{
        counter::Counter,
        family::Family,
        gauge::{ConstGauge, Gauge},
        histogram::{Histogram, exponential_buckets},
    },
    registry::Registry,
};
use prost_reflect::MethodDescriptor;
use tonic::Code;

type Labels<const N: usize> = [(&'static str, String); N];

pub struct Metrics {
    calls: Family<Labels<2>, Counter>,
    seconds: Family<Labels<1>, Histogram>,
    open: Gauge,
    pub connections: Gauge,
    deliveries: Family<Labels<2>, Counter>,
    delay: Family<Labels<1>, Gauge>,
    pub overdue: Gauge,
    pub unproven: Counter,
}

impl Default for Metrics {
    fn default() -> Self {
        let (calls, open, connections, deliveries, delay, overdue, unproven) = Default::default();
        let seconds =
            Family::new_with_constructor((|| Histogram::new(exponential_buckets(0.001, 4.0, 9))) as fn() -> _);
        Self { calls, seconds, open, connections, deliveries, delay, overdue, unproven }
    }
}

/// Counts as an open call until it is dropped.
pub struct Open(Gauge);

impl Drop for Open {
    fn drop(&mut self) {
        self.0.dec();
    }
}

impl Metrics {
    pub fn open(&self) -> Open {
        self.open.inc();
        Open(self.open.clone())
    }

    pub fn answered(&self, method: &MethodDescriptor, code: Code, took: Option<Duration>) {
        let method = ("method", method.full_name().to_owned());
        self.calls.get_or_create(&[method.clone(), ("code", format!("{code:?}"))]).inc();
        if let Some(took) = took {
            self.seconds.get_or_create(&[method]).observe(took.as_secs_f64());
        }
    }

    pub fn delivered(&self, webhook: &str, is_accepted: bool) {
        let outcome = if is_accepted { "accepted" } else { "failed" };
        self.deliveries.get_or_create(&[("webhook", webhook.into()), ("outcome", outcome.into())]).inc();
    }

    /// The age of the event that this gateway cannot deliver.
    pub fn delayed(&self, webhook: &str, seconds: i64) {
        self.delay.get_or_create(&[("webhook", webhook.into())]).set(seconds);
    }

    /// `left` is the time until the certificate expires, and `expiring` counts the macaroons that soon will.
    pub fn page(&self, is_ready: bool, left: Duration, expiring: usize) -> String {
        let Metrics { calls, seconds, open, connections, deliveries, delay, overdue, unproven } = self;
        let mut registry = Registry::with_prefix("holdfast_gateway");
        holdfast_ops::log::register_metrics(&mut registry);
        registry.register(
            "ready",
            "1 if the load balancer should send clients here",
            ConstGauge::new(i64::from(is_ready)),
        );
        registry.register("calls", "Calls that have ended, by their gRPC code", calls.clone());
        registry.register("call_seconds", "How long calls took, other than subscriptions", seconds.clone());
        registry.register("open_calls", "Calls in progress, with subscriptions", open.clone());
        registry.register("connections", "Open connections of clients", connections.clone());
        registry.register("webhook_deliveries", "Attempts to deliver an event: accepted or failed", deliveries.clone());
        registry.register(
            "webhook_delay_seconds",
            "Age of the event that a webhook does not accept, or 0",
            delay.clone(),
        );
        registry.register("receipts_overdue", "Events of payments that wait for their receipt", overdue.clone());
        registry.register("receipts_missing", "Events of payments that the signers do not confirm", unproven.clone());
        let help = "Time until its operator's certificate or the CA expires";
        registry.register("certificate_remaining_seconds", help, ConstGauge::new(left.as_secs().cast_signed()));
        let help = "Macaroons that were used in the last week, and expire within 14 days or have expired";
        registry.register("macaroons_expiring", help, ConstGauge::new(expiring as i64));
        let mut page = String::new();
        // Writing to a string cannot fail.
        let _ = encode(&mut page, &registry);
        page
    }
}
