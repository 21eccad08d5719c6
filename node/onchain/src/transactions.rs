//! Lists the wallet's transactions: those in memory and the settled ones, in one order.

use std::collections::{BTreeMap, HashMap};

use bitcoin::{Address, Txid, consensus};
use holdfast_model::{Page, TransactionPlace, TransactionRange};
use holdfast_proto::{
    error::Error,
    node::{count, signed, timestamp, v1},
};
use holdfast_requests::calls::limits;
use holdfast_wallet::Listed;
use tokio::task::block_in_place;

use super::{
    Onchain,
    errors::{internal, wallet_error},
    labels::{self, Kind},
};

/// Places in the list, each with its transaction if that is in memory.
type Found = BTreeMap<TransactionPlace, Option<Listed>>;

impl Onchain {
    /// A page of the transactions that a request selects, in its order.
    pub async fn transactions(
        &self,
        request: &v1::ListTransactionsRequest,
        page: Page<TransactionPlace>,
    ) -> Result<Vec<v1::Transaction>, Error> {
        let to_height = request.to_height.map(|height| limits::height("to_height", height)).transpose()?;
        let places = TransactionPlace::between(limits::height("from_height", request.from_height)?, to_height);
        let skip =
            usize::try_from(request.skip_count).map_err(|_| Error::misuse("skip_count", "must not be negative"))?;
        let (oldest_first, first, last) = (request.oldest_first, *places.start(), *places.end());
        let (places, skip) = match page.after {
            None => (places, skip),
            Some(after) if oldest_first => (first..=last.min(after), 0),
            Some(after) => (first.max(after)..=last, 0),
        };
        // The range includes the end of the previous page.
        let range = TransactionRange { places, oldest_first, limit: skip.saturating_add(page.limit + 1) };

        let _held = self.settled.hold().await?;
        let mut found = match request.txid.as_str() {
            "" => self.find_range(&range, request.include_mempool).await?,
            txid => {
                let txid = txid.parse().map_err(|_| Error::misuse("txid", "must be 64 hex digits"))?;
                self.find_one(txid, request.include_mempool).await?
            }
        };
        found.retain(|place, _| range.places.contains(place) && Some(*place) != page.after);
        let mut found = Vec::from_iter(found);
        if oldest_first {
            found.reverse();
        }
        let listed = self.complete(found.into_iter().skip(skip).take(page.limit).collect()).await?;
        Ok(block_in_place(|| listed.iter().map(|listed| self.transaction(listed)).collect()))
    }

    /// Reads the table before memory, because a recall may take a transaction from the one to the other meanwhile.
    async fn find_range(&self, range: &TransactionRange, include_mempool: bool) -> Result<Found, Error> {
        let settled = self.calls.reader().settled_places(range).await?;
        let mut found: Found = settled.into_iter().map(|place| (place, None)).collect();
        let in_memory = block_in_place(|| self.incoming(include_mempool).chain(self.wallet.transactions(range)));
        found.extend(in_memory.map(|listed| (listed.place(), Some(listed))));
        Ok(found)
    }

    async fn find_one(&self, txid: Txid, include_mempool: bool) -> Result<Found, Error> {
        let settled = self.calls.reader().settled(&[txid]).await?.pop().filter(|row| row.place.is_some());
        let settled = settled.as_ref().map(Listed::of_settled).transpose().map_err(wallet_error)?;
        let in_memory = block_in_place(|| {
            self.incoming(include_mempool).find(|listed| listed.txid == txid).or_else(|| self.wallet.listed(txid))
        });
        Ok(in_memory.or(settled).into_iter().map(|listed| (listed.place(), Some(listed))).collect())
    }

    fn incoming(&self, include_mempool: bool) -> impl Iterator<Item = Listed> + use<> {
        if include_mempool { self.wallet.incoming_transactions() } else { Vec::new() }.into_iter()
    }

    /// Reads the settled transactions of a page.
    async fn complete(&self, page: Vec<(TransactionPlace, Option<Listed>)>) -> Result<Vec<Listed>, Error> {
        let lacking = page.iter().filter(|(_, listed)| listed.is_none()).map(|(place, _)| place.txid());
        let rows = self.calls.reader().settled(&Vec::from_iter(lacking)).await?;
        let rows: HashMap<_, _> = rows.into_iter().map(|row| (row.txid, row)).collect();
        let read = |txid: Txid| match rows.get(&txid) {
            Some(row) => Listed::of_settled(row).map_err(wallet_error),
            // It was recalled just now.
            None => self.wallet.listed(txid).ok_or_else(|| internal(format!("the settled transaction {txid} is gone"))),
        };
        block_in_place(|| {
            page.into_iter().map(|(place, listed)| listed.map_or_else(|| read(place.txid()), Ok)).collect()
        })
    }

    fn transaction(&self, listed: &Listed) -> v1::Transaction {
        let (Listed { txid, block, time_s, .. }, movement) = (listed, self.wallet.movement_of(listed));
        let (txid, tx) = (txid.to_string(), &movement.tx);
        let paid_sat: u64 = tx.output.iter().map(|output| output.value.to_sat()).sum();
        let spent_sat: Option<u64> = movement.spent_sat.iter().copied().sum();
        let inputs = tx.input.iter().zip(&movement.spent_sat).map(|(input, sat)| v1::TransactionInput {
            outpoint: input.previous_output.to_string(),
            own: sat.is_some(),
        });
        let outputs = tx.output.iter().zip(&movement.paid).map(|(output, keychain)| v1::TransactionOutput {
            address: Address::from_script(&output.script_pubkey, self.network)
                .map_or(String::new(), |to| to.to_string()),
            amount_sat: signed(output.value.to_sat()),
            own: keychain.is_some(),
        });
        v1::Transaction {
            label: labels::get(&*self.kv, Kind::Transaction, &txid).unwrap_or_default(),
            txid,
            change_sat: movement.change_sat(),
            fee_sat: spent_sat.map(|sat| signed(sat.saturating_sub(paid_sat))),
            block_height: block.map(|(height, _)| count(height)),
            block_hash: block.map(|(_, hash)| hash.to_string()).unwrap_or_default(),
            time: Some(timestamp(time_s.saturating_mul(1000))),
            transaction: consensus::encode::serialize_hex(&**tx),
            inputs: inputs.collect(),
            outputs: outputs.collect(),
        }
    }
}
