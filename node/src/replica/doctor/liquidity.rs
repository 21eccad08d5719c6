//! Warns before the channels can receive or send no more, or the wallet runs dry. Recent use shows what a node needs.
//!
//! A payer that finds no room fails at the last hop, so the node itself never sees that failure.

use std::time::Duration;

use holdfast_doctor::Check;
use holdfast_model::ReadError;
use holdfast_proto::node::{
    signed,
    v1::{Finding, FindingSeverity::Risk, GetBalanceResponse},
};
use holdfast_store::postgres::PgReader;

/// A node that has moved nothing in a direction for this long needs no liquidity in it.
const LATELY: Duration = Duration::from_secs(30 * 24 * 3600);

const INBOUND: Check = Check {
    name: "inbound-liquidity",
    severity: Risk,
    risk: "payments to this node fail, and only their payers see it",
    remedy: "send money out over Lightning, or have a peer open a channel to you: docs/how-to/channels.md",
};
const OUTBOUND: Check = Check {
    name: "outbound-liquidity",
    severity: Risk,
    risk: "your payments fail for lack of a route",
    remedy: "open a channel, or receive money over Lightning: docs/how-to/channels.md",
};
const WALLET: Check = Check {
    name: "wallet-low",
    severity: Risk,
    risk: "the node refuses the next withdrawal of that size",
    remedy: "send money to `holdfast address`: docs/how-to/wallet.md",
};

/// What the node has moved lately.
#[derive(Default)]
pub(super) struct Usage {
    received_msat: u64,
    sent_msat: u64,
    largest_withdrawal_sat: u64,
}

impl Usage {
    pub(super) async fn read(reader: &PgReader) -> Result<Self, ReadError> {
        Ok(Self {
            received_msat: reader.received_lately_msat(LATELY).await?,
            sent_msat: reader.sent_lately_msat(LATELY).await?,
            largest_withdrawal_sat: reader.largest_withdrawal_sat(LATELY).await?,
        })
    }
}

pub(super) fn judge(balance: &GetBalanceResponse, usage: &Usage) -> Vec<Finding> {
    let tenth_msat = balance.lightning_inbound_msat.saturating_add(balance.lightning_outbound_msat) / 10;
    let mut all = Vec::new();
    for (check, left_msat, used_msat, verb, moved) in [
        (INBOUND, balance.lightning_inbound_msat, usage.received_msat, "receive", "arrived"),
        (OUTBOUND, balance.lightning_outbound_msat, usage.sent_msat, "send", "left"),
    ] {
        // A busy node may turn its channels over every day, and a small part of large channels may last for years.
        if left_msat < tenth_msat && left_msat < signed(used_msat) {
            let left_sat = left_msat / 1000;
            let finding = format!("they can {verb} only {left_sat}sat more, which is less than has {moved} lately");
            all.push(check.found("channels", finding));
        }
    }
    let free_sat = balance.onchain_spendable_sat.saturating_sub(balance.onchain_reserve_sat).max(0);
    let largest_sat = signed(usage.largest_withdrawal_sat);
    if free_sat < largest_sat {
        let finding =
            format!("it has {free_sat}sat beyond the wallet reserve, and a recent withdrawal took {largest_sat}sat");
        all.push(WALLET.found("wallet", finding));
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    fn checks(balance: &GetBalanceResponse, usage: &Usage) -> String {
        judge(balance, usage).into_iter().map(|finding| finding.check).collect()
    }

    #[test]
    fn a_node_is_warned_only_in_the_direction_that_it_uses() {
        for (left, other, used, is_warned, why) in [
            (0, 1000, 900, true, "payments have used it up"),
            (99, 901, 900, true, "they are about to"),
            (100, 900, 9000, false, "a busy node still has a tenth"),
            (0, 1000, 0, false, "the node uses only the other direction"),
            (50, 950, 10, false, "the rest lasts for months"),
            (0, 0, 900, false, "no peer is connected, which other checks report"),
        ] {
            let balance = |lightning_inbound_msat, lightning_outbound_msat| GetBalanceResponse {
                lightning_inbound_msat,
                lightning_outbound_msat,
                ..Default::default()
            };
            let found = [
                checks(&balance(left, other), &Usage { received_msat: used, ..Usage::default() }),
                checks(&balance(other, left), &Usage { sent_msat: used, ..Usage::default() }),
            ];
            assert_eq!(found, if is_warned { [INBOUND.name, OUTBOUND.name] } else { ["", ""] }, "{why}");
        }
    }

    #[test]
    fn the_wallet_must_cover_its_largest_recent_withdrawal_beyond_the_reserve() {
        for (onchain_spendable_sat, largest_withdrawal_sat, expected) in
            [(799, 500, "wallet-low"), (800, 500, ""), (100, 0, "")]
        {
            let balance = GetBalanceResponse { onchain_spendable_sat, onchain_reserve_sat: 300, ..Default::default() };
            assert_eq!(checks(&balance, &Usage { largest_withdrawal_sat, ..Usage::default() }), expected);
        }
    }
}
