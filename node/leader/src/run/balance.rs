//! The node's balance: on chain, in channels, and on its way from closed channels to the wallet.

use std::collections::HashSet;

use bitcoin::Amount;
use holdfast_gossip::first_hop::outbound::sendable_msat;
use holdfast_lightning::channels::inbound::receivable_msat;
use holdfast_proto::node::{count, signed, v1};
use lightning::{
    chain::{channelmonitor::Balance, transaction::OutPoint},
    ln::types::ChannelId,
    sign::SpendableOutputDescriptor,
    util::sweep::{OutputSpendStatus, TrackedSpendableOutput},
};
use tokio::task::block_in_place;

use super::LightningNode;

impl LightningNode {
    /// Reads between two state changes, so that money that a block moves from one place to another is counted once.
    pub fn balance(&self) -> v1::GetBalanceResponse {
        block_in_place(|| {
            let _state = self.calls.queue().lock_state();
            self.balance_now()
        })
    }

    fn balance_now(&self) -> v1::GetBalanceResponse {
        let onchain = self.onchain.wallet.balance();
        let (incoming_sat, lost) = (self.onchain.wallet.incoming_sat(), self.onchain.wallet.double_spent());
        let channels = self.manager.list_channels();
        let open: HashSet<ChannelId> = channels.iter().map(|channel| channel.channel_id).collect();
        let (mut lightning_sat, mut of_open, mut of_closed) = (0u64, Vec::new(), Vec::new());
        let unpaid = self.channels.fundings.unpaid_channels();
        let recoveries = self.recoveries.all();
        for id in self.monitors.list_monitors().into_iter().filter(|id| !unpaid.contains(id)) {
            let Ok(monitor) = self.monitors.get_monitor(id) else { continue };
            // The wallet counts the coins of a funding that cannot confirm, and our share of a stale channel is unknown.
            if lost.contains_key(&monitor.get_funding_txo().txid) || self.restore().has_moved_on(&id) {
                continue;
            }
            if !open.contains(&id) {
                // The wallet counts what a cooperative close pays to it, and a recovery what the monitor does not know.
                let funding = monitor.get_funding_txo().into_bitcoin_outpoint();
                if !self.onchain.wallet.has_spend_of(funding) && !recoveries.iter().any(|(of, _)| *of == id) {
                    of_closed.extend(self.channels.unfunded.left_in(&monitor));
                }
                continue;
            }
            for balance in monitor.get_claimable_balances() {
                if let Balance::ClaimableOnChannelClose {
                    balance_candidates, confirmed_balance_candidate_index, ..
                } = balance
                {
                    // The fee that closing the channel would cost is ours until then, so it is included.
                    let now = balance_candidates.get(confirmed_balance_candidate_index);
                    lightning_sat += now.map_or(0, |b| b.amount_satoshis + b.transaction_fee_satoshis);
                } else {
                    of_open.push(balance);
                }
            }
        }
        let unswept_sat: u64 = self.sweeper.tracked_spendable_outputs().iter().map(|o| self.unswept_sat(o)).sum();
        let found_sat: u64 = recoveries.iter().map(|(_, recovery)| recovery.found_sat()).sum();
        let closing_sat = claimable_sat(&of_closed, &of_open) + unswept_sat + found_sat;
        let usable = || channels.iter().filter(|channel| channel.is_usable);
        let reserve = self.channels.reserve_state();
        v1::GetBalanceResponse {
            onchain_confirmed_sat: signed(onchain.confirmed_sat),
            onchain_pending_sat: signed(onchain.pending_sat + incoming_sat),
            onchain_incoming_sat: signed(incoming_sat + self.onchain.wallet.reorganised_sat()),
            onchain_immature_sat: signed(self.onchain.wallet.immature_sat()),
            failed_send_txids: self.onchain.failed_sends(&lost).iter().map(ToString::to_string).collect(),
            dropped_send_txids: self.onchain.dropped_sends().iter().map(ToString::to_string).collect(),
            onchain_spendable_sat: signed(onchain.spendable_sat),
            onchain_reserve_sat: signed(reserve.total_sat),
            lightning_sat: signed(lightning_sat),
            lightning_outbound_msat: signed(
                usable().map(|c| sendable_msat(c, &self.channels.router.close_limits)).sum(),
            ),
            lightning_inbound_msat: signed(usable().map(receivable_msat).sum()),
            closing_sat: signed(closing_sat),
            reserve_missing_sat: signed(reserve.missing_sat),
            reserve_covers_sat_per_vb: reserve.covered_sat_per_vb.map(count),
            claim_fee_rate_sat_per_vb: count(self.channels.fees.urgent() / 250),
            underfunded_claim_count: count(self.channels.claims.underfunded()),
        }
    }

    pub fn sweeps(&self) -> v1::GetSweepsResponse {
        let sweep = |output: &TrackedSpendableOutput| {
            let txid = match &output.status {
                OutputSpendStatus::PendingInitialBroadcast { .. } => String::new(),
                OutputSpendStatus::PendingFirstConfirmation { latest_spending_tx: tx, .. } => {
                    tx.compute_txid().to_string()
                }
                OutputSpendStatus::PendingThresholdConfirmations { .. } => return None,
            };
            let (outpoint, value) = coin(output);
            let outpoint = outpoint.into_bitcoin_outpoint().to_string();
            Some(v1::Sweep { outpoint, amount_sat: signed(value.to_sat()), txid })
        };
        let claims = self.channels.claims.outputs().into_iter().map(|(outpoint, (value, txid))| v1::Sweep {
            outpoint: outpoint.to_string(),
            amount_sat: signed(value.to_sat()),
            txid: txid.map(|txid| txid.to_string()).unwrap_or_default(),
        });
        let tracked = self.sweeper.tracked_spendable_outputs();
        v1::GetSweepsResponse { sweeps: tracked.iter().filter_map(sweep).chain(claims).collect() }
    }

    /// The value of an output of a closed channel, or 0 once the wallet counts it.
    fn unswept_sat(&self, output: &TrackedSpendableOutput) -> u64 {
        let (outpoint, value) = coin(output);
        // Once bitcoind has the sweep, the wallet counts what the sweep pays.
        let is_counted = match output.status {
            OutputSpendStatus::PendingInitialBroadcast { .. } => false,
            OutputSpendStatus::PendingFirstConfirmation { .. } => {
                self.onchain.wallet.has_spend_of(outpoint.into_bitcoin_outpoint())
            }
            OutputSpendStatus::PendingThresholdConfirmations { .. } => true,
        };
        if is_counted { 0 } else { value.to_sat() }
    }
}

fn coin(output: &TrackedSpendableOutput) -> (&OutPoint, Amount) {
    match &output.descriptor {
        SpendableOutputDescriptor::StaticOutput { outpoint, output, .. } => (outpoint, output.value),
        SpendableOutputDescriptor::DelayedPaymentOutput(output) => (&output.outpoint, output.output.value),
        SpendableOutputDescriptor::StaticPaymentOutput(output) => (&output.outpoint, output.output.value),
    }
}

/// What closed channels still hold for us. Of a forward, we get either the outgoing HTLC back or the incoming one. LDK counts
/// both for six blocks after the next node has claimed on chain.
fn claimable_sat(of_closed: &[Balance], of_open: &[Balance]) -> u64 {
    let unclaimed = of_closed.iter().chain(of_open).filter_map(|balance| match balance {
        Balance::MaybePreimageClaimableHTLC { payment_hash, .. } => Some(payment_hash),
        _ => None,
    });
    let unclaimed: HashSet<_> = unclaimed.collect();
    let counts = |balance: &&Balance| match balance {
        Balance::MaybeTimeoutClaimableHTLC { payment_hash, .. } => unclaimed.contains(payment_hash),
        _ => true,
    };
    of_closed.iter().filter(counts).map(Balance::claimable_amount_satoshis).sum()
}

#[cfg(test)]
mod tests {
    use lightning::types::payment::PaymentHash;

    use super::*;

    #[test]
    fn a_forward_on_chain_counts_once() {
        let (payment_hash, height) = (PaymentHash([1; 32]), 100);
        let outgoing = [Balance::MaybeTimeoutClaimableHTLC {
            amount_satoshis: 30_000,
            claimable_height: height,
            payment_hash,
            outbound_payment: false,
        }];
        let incoming =
            [Balance::MaybePreimageClaimableHTLC { amount_satoshis: 30_001, expiry_height: height, payment_hash }];
        assert_eq!(claimable_sat(&outgoing, &incoming), 30_000);
        assert_eq!(claimable_sat(&[outgoing.clone(), incoming].concat(), &[]), 30_000);
        assert_eq!(claimable_sat(&outgoing, &[]), 0, "the incoming HTLC is in our balance by now");
    }
}
