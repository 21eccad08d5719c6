//! Distinguishes newly received payments from those that LDK reports again.
//!
//! After a restart, LDK repeats the event of every payment whose preimage a channel monitor still holds, however old it
//! is. Logs and metrics must count a payment only once. Its rows have names that derive from their content, so writing
//! them again changes nothing.

use std::{
    collections::HashSet,
    sync::{Mutex, MutexGuard, PoisonError},
};

use lightning::types::payment::PaymentHash;

/// Payments that this leader has claimed, and that LDK has not reported yet.
#[derive(Default)]
pub struct FreshClaims(Mutex<HashSet<PaymentHash>>);

impl FreshClaims {
    /// Notes that this leader claims a payment.
    pub fn add(&self, hash: PaymentHash) {
        self.claims().insert(hash);
    }

    pub fn contains(&self, hash: &PaymentHash) -> bool {
        self.claims().contains(hash)
    }

    /// Whether a `PaymentClaimed` is the first report of a payment that this leader has claimed. One that an earlier leader
    /// claimed may have been reported before.
    pub fn take(&self, hash: &PaymentHash) -> bool {
        self.claims().remove(hash)
    }

    fn claims(&self) -> MutexGuard<'_, HashSet<PaymentHash>> {
        // Each change is a single insert or remove.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_payment_is_new_once_and_only_for_the_leader_that_claimed_it() {
        let (claims, hash) = (FreshClaims::default(), PaymentHash([9; 32]));
        assert!(!claims.take(&hash), "an earlier leader claimed it");
        claims.add(hash);
        assert!(claims.take(&hash));
        assert!(!claims.take(&hash));
    }
}
