//! Payments that the leader has accepted, but cannot hand to LDK yet. Their callers are told to repeat them.
//!
//! Such a payment is committed as pending, with its key, so that nobody reads "failed" or "unknown" and refunds it. A
//! repetition continues it at any leader. It fails if none comes, or if it finds no route for too long.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use hex::FromHex;

use crate::commit::kv::BufferedKv;

/// Has the fingerprint of each payment's call, by the payment's id.
const NAMESPACE: &str = "put-off-payments";
/// If nobody has repeated a payment in this time, its caller has gone.
const ABANDONED_AFTER: Duration = Duration::from_secs(30);

/// Change it under the commit queue's mutex, together with the payment's row.
pub struct PutOff {
    kv: Arc<BufferedKv>,
    /// When this leader put each payment off first, and last.
    times: Mutex<HashMap<[u8; 32], [Instant; 2]>>,
}

impl PutOff {
    pub fn load(kv: Arc<BufferedKv>) -> Self {
        let ids = kv.names(NAMESPACE).into_iter().filter_map(|name| <[u8; 32]>::from_hex(name).ok());
        Self { times: Mutex::new(ids.map(|id| (id, [Instant::now(); 2])).collect()), kv }
    }

    /// Whether the payment waits for a repetition of this call.
    pub fn awaits(&self, payment_id: [u8; 32], call: Option<[u8; 32]>) -> bool {
        self.kv.get(NAMESPACE, &hex::encode(payment_id)).zip(call).is_some_and(|(stored, call)| stored == call)
    }

    pub fn waited(&self, payment_id: [u8; 32]) -> Duration {
        self.times().get(&payment_id).map_or(Duration::ZERO, |[first, _]| first.elapsed())
    }

    pub fn add(&self, payment_id: [u8; 32], call: [u8; 32]) {
        self.times().insert(payment_id, [Instant::now(); 2]);
        self.kv.put(NAMESPACE, &hex::encode(payment_id), call.to_vec());
    }

    pub fn repeated(&self, payment_id: [u8; 32]) {
        self.times().entry(payment_id).and_modify(|[_, last]| *last = Instant::now());
    }

    pub fn remove(&self, payment_id: [u8; 32]) {
        self.times().remove(&payment_id);
        self.kv.delete(NAMESPACE, &hex::encode(payment_id));
    }

    pub fn abandoned(&self, now: Instant) -> Vec<[u8; 32]> {
        self.times().iter().filter(|(_, [_, last])| now >= *last + ABANDONED_AFTER).map(|(id, _)| *id).collect()
    }

    fn times(&self) -> MutexGuard<'_, HashMap<[u8; 32], [Instant; 2]>> {
        // Each change is a single call.
        self.times.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
