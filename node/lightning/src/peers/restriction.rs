//! An operator's limits on what a channel offers to forward. LDK has no such settings, so the gate puts them into each
//! policy before it is signed.
//!
//! As with LND, a forward must keep to the amounts, while `disabled` is only announced. The signers' bound caps all channels.

use holdfast_commit::{kv::BufferedKv, stored};
use holdfast_proto::error::Error;
use lightning::ln::msgs::UnsignedChannelUpdate;
use serde::{Deserialize, Serialize};

/// By short channel id, and by our alias.
const NAMESPACE: &str = "channel-restrictions";
/// The name of the record with the cap.
const ALL: &str = "all";
/// In `channel_flags` (BOLT 7).
const DISABLED: u8 = 2;

#[derive(Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Restriction {
    pub min_msat: Option<u64>,
    pub max_msat: Option<u64>,
    pub disabled: bool,
    /// The largest forward that the signers would agree to.
    #[serde(skip)]
    pub cap_msat: Option<u64>,
}

impl Restriction {
    /// Like [`Self::read`], but a channel whose record is damaged is disabled, and forwards nothing.
    pub fn of(kv: &BufferedKv, short_id: u64) -> Self {
        let closed = Self { max_msat: Some(0), disabled: true, ..Self::default() };
        Self::read(kv, short_id).inspect_err(stored::Damaged::log).unwrap_or(closed)
    }

    pub fn read(kv: &BufferedKv, short_id: u64) -> Result<Self, stored::Damaged> {
        let own = stored::read(kv, NAMESPACE, &short_id.to_string(), stored::json)?.unwrap_or_default();
        Ok(Self { cap_msat: Self::cap_msat(kv), ..own })
    }

    pub(crate) fn cap_msat(kv: &BufferedKv) -> Option<u64> {
        // The signers enforce their bound themselves.
        stored::read_or_skip(kv, NAMESPACE, ALL, stored::be_u64)
    }

    pub(crate) fn set_cap(kv: &BufferedKv, cap_msat: Option<u64>) {
        match cap_msat {
            Some(msat) => kv.put(NAMESPACE, ALL, msat.to_be_bytes().into()),
            None => kv.delete(NAMESPACE, ALL),
        }
    }

    /// The largest forward in a channel that would offer `usual_msat` by itself.
    pub fn most_msat(self, usual_msat: u64) -> u64 {
        self.max_msat.unwrap_or(usual_msat).min(self.cap_msat.unwrap_or(u64::MAX))
    }

    pub fn allows(self, msat: u64) -> bool {
        (self.min_msat.unwrap_or(0)..=self.most_msat(u64::MAX)).contains(&msat)
    }

    pub fn store(self, kv: &BufferedKv, short_id: u64) -> Result<(), Error> {
        let record = serde_json::to_vec(&self).map_err(|error| Error::Internal(error.to_string()))?;
        kv.put(NAMESPACE, &short_id.to_string(), record);
        Ok(())
    }

    pub fn apply(self, policy: &mut UnsignedChannelUpdate) {
        policy.htlc_minimum_msat = self.min_msat.unwrap_or(policy.htlc_minimum_msat);
        policy.htlc_maximum_msat = self.most_msat(policy.htlc_maximum_msat).max(policy.htlc_minimum_msat);
        if self.disabled {
            policy.channel_flags |= DISABLED;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[test]
    fn a_damaged_restriction_stops_the_forwards_of_its_channel_alone() {
        let kv = BufferedKv::new(Arc::default(), []);
        kv.put(NAMESPACE, "7", br#"{"max_msat":5"#.to_vec());
        kv.put(NAMESPACE, "8", br#"{"min_msat":null,"max_msat":5000,"disabled":false}"#.to_vec());
        assert_eq!([7, 8, 9].map(|channel| Restriction::of(&kv, channel).allows(1000)), [false, true, true]);
        assert!(Restriction::of(&kv, 7).disabled);
        assert!(Restriction::read(&kv, 7).is_err_and(|damaged| damaged.to_string().contains("channel-restrictions/7")));
    }
}
