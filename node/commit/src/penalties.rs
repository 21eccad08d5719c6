//! Records the least that a penalty could bring us in each channel.
//!
//! A peer can publish any commitment that we have ever signed for it. A penalty takes that commitment's outputs, but its
//! fee and its dust go to the miners. So this keeps the lowest sum of outputs, and never raises it.
//!
//! A new low is committed no later than the monitor update that has the commitment, and so before our signature leaves (P2).
//! It needs no commit of its own. Commitments that version 0.9 or an earlier one has signed are not counted.

use std::collections::HashMap;

use holdfast_model::{KvKey, KvWrite};
use lightning::{
    ln::{
        chan_utils::{CommitmentTransaction, HTLCOutputInCommitment, htlc_success_tx_weight, htlc_timeout_tx_weight},
        types::ChannelId,
    },
    types::features::ChannelTypeFeatures,
};
use parking_lot::{Mutex, MutexGuard};

use super::stored;

const NAMESPACE: &str = "least-penalties";

/// The least that a penalty could bring in each channel, in satoshi and before its own fee.
#[derive(Default)]
pub struct LeastPenalties(Mutex<HashMap<ChannelId, u64>>);

impl LeastPenalties {
    /// `kv` is the store's content at the start. A damaged record counts as zero, which is the cautious case.
    pub(super) fn load(kv: &HashMap<KvKey, Vec<u8>>) -> Self {
        let parse = |(key, bytes): (&KvKey, &Vec<u8>)| {
            let mut channel = [0; 32];
            hex::decode_to_slice(&key.key, &mut channel).ok()?;
            let sat = stored::parse(NAMESPACE, &key.key, bytes, stored::be_u64).inspect_err(stored::Damaged::log);
            Some((ChannelId(channel), sat.unwrap_or(0)))
        };
        Self(Mutex::new(kv.iter().filter(|(key, _)| key.primary == NAMESPACE).filter_map(parse).collect()))
    }

    /// Returns `None` if no commitment of this channel has been counted.
    pub fn sat(&self, channel: &ChannelId) -> Option<u64> {
        self.lock().get(channel).copied()
    }

    /// Counts a commitment that we are about to sign for the peer. Returns a write if it is the lowest so far.
    pub(super) fn count(
        &self,
        channel: ChannelId,
        commitment: &CommitmentTransaction,
        kind: &ChannelTypeFeatures,
    ) -> Option<KvWrite> {
        let sat = penalty_sat(commitment, kind);
        let mut all = self.lock();
        if all.get(&channel).is_some_and(|least| *least <= sat) {
            return None;
        }
        all.insert(channel, sat);
        Some(KvWrite::Put { key: key(channel), value: sat.to_be_bytes().to_vec() })
    }

    /// Forgets a channel whose monitor is archived.
    pub(super) fn forget(&self, channel: ChannelId) -> KvWrite {
        self.lock().remove(&channel);
        KvWrite::Remove { key: key(channel) }
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<ChannelId, u64>> {
        self.0.lock()
    }
}

/// Adds up both balances and the HTLCs that have an output. Without anchors, the peer can first spend each HTLC with a
/// second-level transaction, which takes its fee from the HTLC.
fn penalty_sat(commitment: &CommitmentTransaction, kind: &ChannelTypeFeatures) -> u64 {
    let sat_per_kw = if kind.supports_anchors_zero_fee_htlc_tx() { 0 } else { commitment.negotiated_feerate_per_kw() };
    let left_sat = |htlc: &HTLCOutputInCommitment| {
        let weight = if htlc.offered { htlc_timeout_tx_weight(kind) } else { htlc_success_tx_weight(kind) };
        (htlc.amount_msat / 1000).saturating_sub(weight * u64::from(sat_per_kw) / 1000)
    };
    let htlcs_sat: u64 = commitment.nondust_htlcs().iter().map(left_sat).sum();
    commitment.to_broadcaster_value_sat() + commitment.to_countersignatory_value_sat() + htlcs_sat
}

fn key(channel: ChannelId) -> KvKey {
    KvKey { primary: NAMESPACE.into(), secondary: String::new(), key: hex::encode(channel.0) }
}
