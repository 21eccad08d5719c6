//! Tells the parts of one payment apart.
//!
//! LDK reports a part that has succeeded only by its path, and may report it again after a restart. So the ledger books
//! each identity once, and no two parts of a payment may share one.

use lightning::routing::router::Path;

/// Returns the bytes that identify a part: its hops in the clear, and its amount. A blinded tail does not count.
///
/// Stored parts are named after these bytes. If they changed, a repeated report would be booked a second time.
pub fn part_identity(path: &Path) -> Vec<u8> {
    let mut bytes = Vec::new();
    for hop in &path.hops {
        bytes.extend(hop.pubkey.serialize());
        bytes.extend(hop.short_channel_id.to_be_bytes());
        bytes.extend(hop.fee_msat.to_be_bytes());
        bytes.extend(hop.cltv_expiry_delta.to_be_bytes());
    }
    bytes.extend(path.final_value_msat().to_be_bytes());
    bytes
}
