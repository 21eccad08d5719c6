//! Tells what a transaction would cost.

use bitcoin::OutPoint;
use holdfast_proto::{
    error::Error,
    node::{signed, v1},
};
use holdfast_requests::calls::{limits, parse};
use holdfast_wallet::{Pays, Spend};
use tokio::task::block_in_place;

use super::{Onchain, errors::wallet_error, withdrawals::request::coins};

impl Onchain {
    pub async fn quote(&self, request: &v1::QuoteFeeRequest) -> Result<v1::QuoteFeeResponse, Error> {
        if request.fee_rate_sat_per_vb.is_some() && request.confirm_blocks.is_some() {
            return Err(Error::misuse("confirm_blocks", "excludes fee_rate_sat_per_vb: give only one of them"));
        }
        let blocks = request.confirm_blocks.map(|blocks| limits::within("confirm_blocks", blocks, 1..=1008));
        let estimate = match blocks.transpose()? {
            Some(..=2) => self.fees.hurried(),
            Some(..12) => self.fees.urgent().min(self.fees.hurried()),
            _ => self.fees.usual(),
        };
        let feerate = parse::fee_rate_or("fee_rate_sat_per_vb", request.fee_rate_sat_per_vb, estimate)?;
        let fee_rate_sat_per_vb = feerate.to_sat_per_kwu() as f64 / 250.0;
        if request.payouts.is_empty() {
            return Ok(v1::QuoteFeeResponse { fee_rate_sat_per_vb, fee_sat: 0 });
        }
        let mut spend = Spend {
            pays: Pays::Several(self.payouts("payouts", &request.payouts)?),
            coins: coins(&request.utxos)?,
            without: Vec::new(),
            feerate,
            reserve: self.channels.exposure().reserve(),
            height: self.channels.manager.current_best_block().height,
        };
        // A withdrawal pays with other coins if bitcoind does not let it spend unconfirmed change.
        let preview = |without: &[OutPoint]| {
            let spend = Spend { without: without.to_vec(), ..spend.clone() };
            block_in_place(|| self.wallet.preview(&spend)).map_err(wallet_error)
        };
        if preview(&[]).is_ok_and(|psbt| !self.wallet.unconfirmed_parents(&psbt.unsigned_tx).is_empty()) {
            let selected = self.mempool().select(preview).await;
            spend.without = selected.map(|(_, without)| without).unwrap_or_default();
        }
        let fee = block_in_place(|| self.wallet.quote_withdrawal(&spend)).map_err(wallet_error)?;
        Ok(v1::QuoteFeeResponse { fee_rate_sat_per_vb, fee_sat: signed(fee.to_sat()) })
    }
}
