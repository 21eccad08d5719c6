//! Payments that had no route, and whose callers were told to repeat them.
//!
//! Clients do that for as long as it takes. A peer who keeps a channel full, or never resumes it, must not hold them for ever.

use std::{
    collections::HashMap,
    sync::{Mutex, PoisonError},
    time::{Duration, Instant},
};

/// A payment that nobody has asked for in this time gets its whole patience again.
const FORGOTTEN_AFTER: Duration = Duration::from_secs(30);

/// When each payment was put off first, and last.
#[derive(Default)]
pub struct PutOff(Mutex<HashMap<[u8; 32], [Instant; 2]>>);

impl PutOff {
    /// Whether the payment may be put off now. If not, it must fail.
    pub fn once_more(&self, payment_id: [u8; 32], patience: Duration, now: Instant) -> bool {
        // Each change is complete in itself.
        let mut payments = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        payments.retain(|_, [_, last]| now.duration_since(*last) < FORGOTTEN_AFTER);
        let first = payments.remove(&payment_id).map_or(now, |[first, _]| first);
        let may = now.duration_since(first) < patience;
        payments.extend(may.then_some((payment_id, [first, now])));
        may
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_payment_is_put_off_for_its_patience_and_then_fails() {
        let (put_off, start) = (PutOff::default(), Instant::now());
        let at = |id, s| put_off.once_more([id; 32], Duration::from_secs(60), start + Duration::from_secs(s));
        assert_eq!(
            [at(1, 0), at(1, 25), at(1, 50), at(2, 50), at(1, 60), at(2, 60)],
            [true, true, true, true, false, true]
        );
        assert!(at(1, 61), "another attempt begins anew");
        assert!(at(2, 120), "and so does one that nobody has repeated");
        assert_eq!(put_off.0.lock().unwrap().len(), 1);
    }
}
