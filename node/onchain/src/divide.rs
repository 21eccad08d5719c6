//! Divides the coins that hold the reserve, when a withdrawal or a funding needs the rest of them.
//!
//! Spending such a coin would turn the reserve into unconfirmed change. So a withdrawal that needs it, or over 20 more
//! inputs without it, is refused with `reserve-unconfirmed`. The node splits the coin with a transaction to itself,
//! unless a claim with a deadline is waiting for a block. A funding does not wait: it splits the coin itself, and pays
//! 1.25 times the estimate for 6 blocks.

use std::sync::Arc;

use bitcoin::FeeRate;
use holdfast_proto::error::Error;
use holdfast_requests::calls::pending::SendDetails;

use super::{Onchain, errors::wallet_error, publish::ReservedCoins};

impl Onchain {
    /// Runs until dropped.
    pub async fn divide_on_request(self: Arc<Self>) {
        loop {
            self.channels.division_wanted.notified().await;
            if let Err(error) = self.divide().await {
                tracing::warn!(%error, "cannot put the wallet reserve into a UTXO of its own");
            }
        }
    }

    async fn divide(&self) -> Result<(), Error> {
        self.calls.must_run()?;
        if self.channels.claims.are_urgent() {
            return Ok(());
        }
        let turn = self.turn().await;
        // The reserve is unconfirmed meanwhile, so this is in a hurry.
        let feerate = FeeRate::from_sat_per_kwu(self.fees.hurried().into());
        let height = self.channels.manager.current_best_block().height;
        let built = self.wallet.build_division(self.channels.exposure().reserve(), feerate, height);
        let Some(psbt) = built.map_err(wallet_error)? else { return Ok(()) };
        let coins = ReservedCoins::new(&self.wallet, psbt);
        self.mempool().must_accept(&coins.psbt).await?;
        let tx = self.publish(turn, coins, SendDetails::default()).await?;
        tracing::info!(txid = %tx.compute_txid(), "put the wallet reserve into a UTXO of its own");
        Ok(())
    }
}
