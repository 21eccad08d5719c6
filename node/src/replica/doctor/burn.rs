//! Names the channels in which the burn limit strands a part of the peer's balance.

use holdfast_doctor::Check;
use holdfast_payments::forwarding::burn_limit::StrandedBalance;
use holdfast_proto::node::v1::{Finding, FindingSeverity::Note};

const BURN_LIMIT: Check = Check {
    name: "channel-burn-limit",
    severity: Note,
    risk: "further payments through this channel fail, because its peer could burn them as the fee of an old commitment",
    remedy: "close it cooperatively, and ask the peer for a new one. Or, if you trust the peer, add it to \
        channels.burn_exempt_peers: docs/how-to/channels.md#the-burn-limit",
};

pub(super) fn judge(balance: &StrandedBalance) -> Finding {
    let StrandedBalance { channel, receivable_sat, stranded_sat } = balance;
    let finding = format!(
        "it can receive only {receivable_sat}sat more, so {stranded_sat}sat of the peer's balance are stranded"
    );
    BURN_LIMIT.found(&format!("channel {}", hex::encode(channel)), finding)
}
