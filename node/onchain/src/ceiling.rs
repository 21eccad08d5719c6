//! Sends the coins above `wallet.ceiling_sat` to the cold wallet.

use std::{future::pending, sync::Arc, time::Duration};

use bitcoin::{Amount, FeeRate, OutPoint};
use holdfast_commit::queue::CommitLock;
use holdfast_model::COLD_STORAGE;
use holdfast_proto::error::Error;
use holdfast_requests::{calls::pending::SendDetails, spend::is_denial};
use holdfast_wallet::{Pays, Spend, WalletError};
use tokio::{task::block_in_place, time::sleep};

use super::{Onchain, errors::wallet_error, publish::ReservedCoins, withdrawals::record::Withdrawal};

/// How often to look for a new block.
const LOOK: Duration = Duration::from_secs(1);
/// A transfer waits while its fee would take more of it.
const MOST_FEE_PERCENT: u64 = 1;

impl Onchain {
    /// Runs until dropped.
    pub async fn keep_ceiling(self: Arc<Self>) {
        let Some(ceiling_sat) = self.channels.ceiling_sat else { return pending().await };
        let mut seen = None;
        loop {
            sleep(LOOK).await;
            let height = block_in_place(|| self.wallet.best_block().height);
            let may_spend = self.calls.must_run().and(self.calls.must_sign()).and(self.restore.admit());
            let is_calm = may_spend.is_ok() && !self.channels.claims.are_urgent();
            if is_calm
                && seen.replace(height) != Some(height)
                && let Err(error) = self.send_excess(ceiling_sat, height).await
            {
                tracing::warn!(%error, "cannot send the money above wallet.ceiling_sat to the cold wallet");
            }
        }
    }

    async fn send_excess(&self, ceiling_sat: u64, height: u32) -> Result<(), Error> {
        // The wallet gets each block before the channels do. In between, a channel that the block closes still has a reserve.
        let between_blocks = |_: &CommitLock<'_>| (self.wallet.balance(), self.channels.exposure().reserve());
        let (balance, reserve) = block_in_place(|| self.calls.queue().with_state(between_blocks));
        let waiting = Withdrawal::open(&self.kv)?.into_iter().filter(Withdrawal::may_be_sent);
        let kept_sat = waiting.map(|it| it.amount_sat.unsigned_abs()).fold(reserve.total.to_sat(), u64::saturating_add);
        let free_sat = balance.spendable_sat.saturating_sub(kept_sat);
        if free_sat <= ceiling_sat {
            return Ok(());
        }
        // Leaves room, so that the next small deposit needs no transfer of its own.
        let mut amount_sat = free_sat - ceiling_sat / 10 * 9;
        let (address, index) = self.channels.cold.unused().await?;
        let feerate = FeeRate::from_sat_per_kwu(self.fees.usual().into());
        let spend = loop {
            let pays = Pays::Amount(address.script_pubkey(), Amount::from_sat(amount_sat));
            let spend = Spend { pays, coins: vec![], without: vec![], feerate, reserve, height };
            match block_in_place(|| self.wallet.quote(&spend)) {
                Ok(fee) if fee.to_sat() <= amount_sat / 100 * MOST_FEE_PERCENT => break spend,
                Err(refusal @ WalletError::ReserveUnconfirmed { .. }) => {
                    self.channels.divide_after(&refusal);
                    return Ok(());
                }
                // The large coins may be worth moving, though the small ones are too dear or too many.
                _ if amount_sat > ceiling_sat / 5 => amount_sat /= 2,
                Ok(fee) => {
                    tracing::info!(free_sat, %fee, "the money above wallet.ceiling_sat waits for lower fees");
                    return Ok(());
                }
                Err(refusal) => return Err(wallet_error(refusal)),
            }
        };
        let turn = self.turn().await;
        let build = |without: &[OutPoint]| {
            let built =
                block_in_place(|| self.wallet.build_spend(&Spend { without: without.to_vec(), ..spend.clone() }));
            Ok(ReservedCoins::new(&self.wallet, built.map_err(wallet_error)?))
        };
        let (coins, _) = self.mempool().select(build).await?;
        let sent = self.publish(turn, coins, SendDetails { label: COLD_STORAGE.into(), ..Default::default() }).await;
        if !sent.as_ref().is_err_and(is_denial) {
            index.used();
        }
        let txid = sent?.compute_txid();
        tracing::info!(%txid, amount_sat, %address, "sent money to the cold wallet");
        Ok(())
    }
}
