//! Warns a node that receives payments before it can receive no more.
//!
//! A payer that finds no room fails at the last hop, so the node itself never sees the failure.

use std::time::Duration;

use holdfast_doctor::Check;
use holdfast_proto::node::{
    signed,
    v1::{Finding, FindingSeverity::Risk, GetBalanceResponse},
};

/// A node that has received nothing for this long needs no inbound liquidity.
pub(super) const LATELY: Duration = Duration::from_secs(30 * 24 * 3600);

const INBOUND: Check = Check {
    name: "inbound-liquidity",
    severity: Risk,
    risk: "payments to this node fail, and only their payers see it",
    remedy: "send money out over Lightning, or have a peer open a channel to you: docs/how-to/channels.md",
};

/// Both conditions must hold. A busy node may turn its channels over every day, and a small part of large channels may
/// last for years.
pub(super) fn judge(balance: &GetBalanceResponse, received_lately_msat: u64) -> Option<Finding> {
    let inbound_msat = balance.lightning_inbound_msat;
    let tenth_msat = inbound_msat.saturating_add(balance.lightning_outbound_msat) / 10;
    let finding =
        format!("they can receive only {}sat more, which is less than has arrived lately", inbound_msat / 1000);
    (inbound_msat < tenth_msat && inbound_msat < signed(received_lately_msat))
        .then(|| INBOUND.found("channels", finding))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_node_that_receives_is_warned_of_full_channels() {
        for (inbound, outbound, received, is_warned, why) in [
            (0, 1000, 900, true, "deposits have used it up"),
            (99, 901, 900, true, "they are about to"),
            (100, 900, 9000, false, "a busy node still has a tenth"),
            (0, 1000, 0, false, "the node only pays"),
            (50, 950, 10, false, "the rest lasts for months"),
            (0, 0, 900, false, "no peer is connected, which other checks report"),
        ] {
            let balance = GetBalanceResponse {
                lightning_inbound_msat: inbound,
                lightning_outbound_msat: outbound,
                ..Default::default()
            };
            assert_eq!(judge(&balance, received).is_some(), is_warned, "{why}");
        }
    }
}
