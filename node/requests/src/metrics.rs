//! Counts payments, forwards and closed channels since this leader started. docs/reference/metrics.md describes each
//! metric.

use std::sync::atomic::AtomicU64;

use prometheus_client::{
    encoding::EncodeLabelSet,
    metrics::{counter::Counter, family::Family, gauge::Gauge},
    registry::Registry,
};

/// Clones share their values.
#[derive(Clone, Debug, Default)]
pub struct NodeMetrics {
    payments: Family<Ended, Counter>,
    moved_msat: Family<Way, Counter>,
    forwards: Counter,
    forward_fees_msat: Counter,
    forwards_refused: Family<Reason, Counter>,
    slots_used: Family<Way, Gauge<f64, AtomicU64>>,
    channels_closed: Counter,
    quarantined: Family<Named, Gauge>,
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct Named {
    name: String,
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct Reason {
    reason: &'static str,
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct Ended {
    direction: &'static str,
    outcome: &'static str,
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct Way {
    direction: &'static str,
}

impl NodeMetrics {
    pub fn register(&self, registry: &mut Registry) {
        registry.register("payments", "Own payments that succeeded or failed", self.payments.clone());
        registry.register("payments_msat", "Sum of successful payments, in msat", self.moved_msat.clone());
        registry.register(
            "forwards",
            "HTLCs forwarded and settled while the incoming channel was open",
            self.forwards.clone(),
        );
        registry.register("forwards_fee_msat", "Fees earned by forwarding, in msat", self.forward_fees_msat.clone());
        registry.register(
            "forwards_refused",
            "Forwards failed back: disabled, burn, blocked, share, amount, balance, failures, or no room at the signer",
            self.forwards_refused.clone(),
        );
        registry.register(
            "htlc_slots_used",
            "Share of the HTLC slots in use in the fullest channel, from 0 to 1",
            self.slots_used.clone(),
        );
        registry.register(
            "quarantined",
            "Always 1; the label names what is in quarantine after crashes",
            self.quarantined.clone(),
        );
        registry.register("channels_closed", "Channels that closed", self.channels_closed.clone());
    }

    pub fn received(&self, amount_msat: u64) {
        self.succeeded("inbound", amount_msat);
    }

    pub fn sent(&self, amount_msat: Option<u64>) {
        self.succeeded("outbound", amount_msat.unwrap_or(0));
    }

    pub fn failed(&self) {
        self.payments.get_or_create(&Ended { direction: "outbound", outcome: "failed" }).inc();
    }

    pub fn forwarded(&self, fee_msat: u64) {
        self.forwards.inc();
        self.forward_fees_msat.inc_by(fee_msat);
    }

    pub fn forward_refused(&self, reason: &'static str) {
        self.forwards_refused.get_or_create(&Reason { reason }).inc();
    }

    pub fn slots_used(&self, direction: &'static str, ratio: f64) {
        self.slots_used.get_or_create(&Way { direction }).set(ratio);
    }

    pub(crate) fn quarantined(&self, name: String, is_so: bool) {
        if is_so {
            self.quarantined.get_or_create(&Named { name }).set(1);
        } else {
            self.quarantined.remove(&Named { name });
        }
    }

    pub fn channel_closed(&self) {
        self.channels_closed.inc();
    }

    fn succeeded(&self, direction: &'static str, amount_msat: u64) {
        self.payments.get_or_create(&Ended { direction, outcome: "succeeded" }).inc();
        self.moved_msat.get_or_create(&Way { direction }).inc_by(amount_msat);
    }
}
