//! Merges small coins into one, so that payments on dearer days need fewer inputs.
//!
//! It leaves the reserve, and coins that would lose half of their value to the fee.

use bitcoin::{FeeRate, Psbt};

use crate::{
    spending::{
        reserve::{Reserve, Usable},
        selection::{Draft, input_fee},
        spend::build,
    },
    wallet::{Wallet, WalletError},
};

/// A PSBT has the whole transaction of each coin, and must fit into a request to the signer.
const MOST_BYTES: usize = holdfast_proto::signers::LARGEST_REQUEST / 2;

impl Wallet {
    /// Builds a transaction that merges up to `most` of the smallest confirmed coins, and promises them to it. It leaves the
    /// reserve, the `spared` largest coins, and those that would lose half of their value. `None` unless `least` remain.
    pub fn build_consolidation(
        &self,
        Consolidation { least, most, spared, feerate }: Consolidation,
        reserve: Reserve,
    ) -> Result<Option<Psbt>, WalletError> {
        let mut inner = self.lock();
        let spendable = inner.spendable(reserve);
        let (set_aside, worthwhile) = (spendable.set_aside(), input_fee(feerate) * 2);
        let mut coins = spendable
            .those(|coin| coin.is_confirmed() && coin.value > worthwhile && !set_aside.contains(&coin.outpoint));
        coins.truncate(coins.len().saturating_sub(spared).min(most));
        if coins.len() < least {
            return Ok(None);
        }
        let mut bytes = 0;
        let fits = |coin: &Usable| {
            bytes += inner.wallet.tx_graph().get_tx(coin.outpoint.txid).map_or(0, |tx| tx.base_size());
            bytes <= MOST_BYTES
        };
        let plan = Draft::new(feerate).with(coins.into_iter().take_while(fits).collect())?;
        let height = inner.wallet.latest_checkpoint().height();
        let psbt = build(&mut inner, &plan, height)?;
        self.promise(&mut inner, &spendable, psbt).map(Some)
    }
}

/// How many coins to merge, and at which rate.
#[derive(Clone, Copy, Debug)]
pub struct Consolidation {
    pub least: usize,
    pub most: usize,
    pub spared: usize,
    pub feerate: FeeRate,
}
