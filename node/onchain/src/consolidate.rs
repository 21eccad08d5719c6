//! Merges small coins: on request, and by itself while fees are low.

use std::{future::pending, sync::Arc, time::Duration};

use bitcoin::{Amount, FeeRate, Transaction, Txid, hashes::Hash};
use holdfast_commit::stored;
use holdfast_proto::{
    error::Error,
    node::{count, signed, v1},
};
use holdfast_requests::{
    calls::{
        idempotency::{Asked, Key},
        limits, parse,
        pending::SendDetails,
    },
    spend::Permit,
};
use holdfast_wallet::Consolidation;
use tokio::{task::block_in_place, time::sleep};

use super::{
    Onchain,
    errors::{internal, wallet_error},
    publish::ReservedCoins,
    withdrawals::fate::Versions,
};

const USUAL_COINS: u32 = 500;
/// Leaves room for a payment from the new coin, within the 101,000 vB that mempools allow for both.
const MOST_COINS: u32 = 1400;
/// By itself, the wallet keeps this many of its largest coins for withdrawals, and merges at least as many.
const SPARED_COINS: usize = 50;
/// And it waits this many blocks after each attempt, so that withdrawals keep most of the signers' daily limit of fees.
const PAUSE_BLOCKS: u32 = 36;
/// The record of the height of the last attempt.
const ATTEMPTED: (&str, &str) = ("consolidation", "height");
/// How often to look for a new block.
const LOOK: Duration = Duration::from_secs(2);

impl Onchain {
    pub async fn consolidate(
        self: &Arc<Self>,
        _: Permit,
        request: v1::ConsolidateCoinsRequest,
    ) -> Result<v1::ConsolidateCoinsResponse, Error> {
        self.calls.must_run()?;
        let most =
            request.max_coins.map_or(Ok(USUAL_COINS), |most| limits::within("max_coins", most, 2..=MOST_COINS))?;
        let feerate = parse::fee_rate_or("fee_rate_sat_per_vb", request.fee_rate_sat_per_vb, self.fees.usual())?;
        let key = Key::parse(&request.idempotency_key, &[b"consolidate", &most.to_be_bytes()])?;
        self.catch_up(&request.idempotency_key).await?;
        let (this, wanted) = (self.clone(), Consolidation { least: 2, most: most as usize, spared: 0, feerate });
        let merged = self.calls.once(key, move |asked| async move {
            match asked {
                Asked::Before(first) => {
                    let Versions { paying, own, fee } = this.versions_of(Txid::from_byte_array(first)).await?;
                    Ok(v1::ConsolidateCoinsResponse { txid: paying.compute_txid().to_string(), ..answer(&own, fee) })
                }
                Asked::Now(key) => {
                    this.calls.show_optional_order(&request.order).await?;
                    Ok(this.merge(wanted, request.max_fee_sat, key).await?.unwrap_or_default())
                }
            }
        });
        merged.await
    }

    /// Runs until dropped.
    pub async fn consolidate_when_cheap(self: Arc<Self>) {
        let Some(most_sat_per_vb) = self.consolidation_sat_per_vb else { return pending().await };
        let ((namespace, name), mut seen) = (ATTEMPTED, None);
        loop {
            sleep(LOOK).await;
            let (height, rate) = (block_in_place(|| self.wallet.best_block().height), self.fees.usual());
            let last = stored::read_or_skip(&self.kv, namespace, name, stored::be_u32);
            // The lowest estimate, 1 sat/vB, is 253 sat for 1000 weight units.
            let is_due = rate <= most_sat_per_vb * 253 && last.is_none_or(|last| height >= last + PAUSE_BLOCKS);
            let may_spend = self.calls.must_run().and(self.calls.must_sign()).and(self.restore.admit());
            let is_calm = may_spend.is_ok() && !self.channels.claims.are_urgent();
            if !is_due || !is_calm || seen.replace(height) == Some(height) {
                continue;
            }
            let feerate = FeeRate::from_sat_per_kwu(rate.into());
            let wanted =
                Consolidation { least: SPARED_COINS, most: USUAL_COINS as usize, spared: SPARED_COINS, feerate };
            match self.merge(wanted, None, None).await {
                Ok(None) => continue,
                Ok(Some(_)) => {}
                Err(error) => tracing::warn!(%error, "cannot merge small UTXOs"),
            }
            self.kv.put(namespace, name, height.to_be_bytes().to_vec());
        }
    }

    /// Returns once the transaction is durable. `None` if too few coins are worth merging.
    async fn merge(
        &self,
        wanted: Consolidation,
        max_fee_sat: Option<i64>,
        key: Option<Key>,
    ) -> Result<Option<v1::ConsolidateCoinsResponse>, Error> {
        let turn = self.turn().await;
        let built = block_in_place(|| self.wallet.build_consolidation(wanted, self.channels.exposure().reserve()));
        let Some(psbt) = built.map_err(wallet_error)? else { return Ok(None) };
        let coins = ReservedCoins::new(&self.wallet, psbt);
        let merged = answer(&coins.psbt.unsigned_tx, coins.psbt.fee().map_err(internal)?);
        let v1::ConsolidateCoinsResponse { txid, fee_sat, coin_count, .. } = &merged;
        if let Some(most_sat) = max_fee_sat.filter(|most_sat| fee_sat > most_sat) {
            return Err(Error::misuse("max_fee_sat", format!("is {most_sat}, and the fee would be {fee_sat}sat")));
        }
        self.mempool().must_accept(&coins.psbt).await?;
        // A later bump takes its fee from the only output.
        let drains = coins.psbt.unsigned_tx.output.first().map(|output| output.script_pubkey.clone());
        self.publish(turn, coins, SendDetails { key, drains, ..SendDetails::default() }).await?;
        tracing::info!(%txid, fee_sat, coin_count, "merged small UTXOs");
        Ok(Some(merged))
    }
}

fn answer(tx: &Transaction, fee: Amount) -> v1::ConsolidateCoinsResponse {
    v1::ConsolidateCoinsResponse {
        txid: tx.compute_txid().to_string(),
        fee_sat: signed(fee.to_sat()),
        coin_count: count(tx.input.len()),
        amount_sat: signed(tx.output.iter().map(|output| output.value.to_sat()).sum()),
    }
}
