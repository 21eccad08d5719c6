//! Keeps a channel's history out of the monitors that replicas load.
//!
//! LDK keeps the HTLCs of each commitment that the peer has ever had. It reads those of a revoked one only if a block
//! confirms it, but then it needs them at once: without them, it misses the HTLCs in its penalty, and panics when the peer
//! spends one. So:
//!
//! 1. A snapshot moves them from the stored monitor into a row of their own ([`trim`]). The running monitor never changes.
//! 2. No monitor gets a block with a commitment that it [`lacks`]. A leader hands over instead.
//! 3. The takeover puts that one commitment back, and then gives the monitor the block.
//!
//! The leader checks the table `holdfast.revoked_commitments` for damage and gaps, every minute and whenever the doctor
//! asks. Once that takes over half a second, it runs less often but at least daily, and the doctor shows the last result.
//!
//! | when | what happens |
//! |---|---|
//! | a block confirms a state that has moved | the leader steps down, and the next one reads that state and punishes the peer |
//! | the row of that state is missing or damaged | the leader takes the peer's balance. Only a watchtower can take the HTLCs |
//! | 80 MB have moved in one term | the leader steps down, because LDK cannot drop them while it runs. Until then, they take twice that in its memory |
//!
//! This lists the largest histories:
//!
//! ```sql
//! SELECT encode(channel_id, 'hex') AS channel, octet_length(m.bytes) AS loaded_bytes, sum(octet_length(r.bytes)) AS moved_bytes
//! FROM holdfast.monitors m LEFT JOIN holdfast.revoked_commitments r USING (channel_id)
//! GROUP BY 1, 2 ORDER BY 3 DESC NULLS LAST, 2 DESC LIMIT 10;
//! ```

use bitcoin::{Transaction, Txid};
use holdfast_encoding::{Commitments, Trimmed, is_commitment};
use holdfast_model::{Folded, MovedCommitments};
use lightning::{chain::channelmonitor::ChannelMonitor, sign::ecdsa::EcdsaChannelSigner};

use super::{encode::encode_monitor, fold::read_copy};

/// A confirmed commitment whose HTLCs may have moved out of its monitor.
#[derive(Clone, Copy, Debug)]
pub struct Lack {
    pub txid: Txid,
    pub number: u64,
}

/// Returns the transaction among `txs` that this monitor must not see yet, if there is one.
pub fn lacks<'a, S: EcdsaChannelSigner>(
    monitor: &ChannelMonitor<S>,
    txs: impl IntoIterator<Item = &'a Transaction>,
) -> Option<Lack> {
    let funding = || monitor.get_funding_txo().into_bitcoin_outpoint();
    let tx = txs.into_iter().find(|tx| is_commitment(tx) && tx.input[0].previous_output == funding())?;
    let number = Commitments::parse(&encode_monitor(monitor, 0))?.lacks(tx)?;
    Some(Lack { txid: tx.compute_txid(), number })
}

/// Takes the revoked commitments out of an encoded monitor, if it has any, and LDK can read the rest.
pub(super) fn trim(monitor: Vec<u8>) -> Folded {
    match Commitments::parse(&monitor).and_then(|commitments| commitments.trim()) {
        Some(Trimmed { monitor, entries, numbers, htlcs }) if read_copy(&monitor).is_some() => {
            Folded { monitor, moved: Some(MovedCommitments { numbers, htlcs, bytes: entries }) }
        }
        _ => Folded { monitor, moved: None },
    }
}
