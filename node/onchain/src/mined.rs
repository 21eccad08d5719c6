//! Finds the mined transactions for which a gateway wants a proof.

use std::collections::{BTreeMap, HashMap};

use bitcoin::{BlockHash, Txid, consensus};
use holdfast_proto::{
    error::Error,
    node::{count, v1},
};
use holdfast_requests::calls::limits;
use holdfast_wallet::{Listed, OwnOutput};
use tokio::task::block_in_place;

use super::{Onchain, errors::wallet_error};

/// No reorganisation that the signers follow is deeper.
const DEEPEST_FORK: u32 = 144;

#[derive(Default)]
pub struct Located {
    /// The transactions by the height and the hash of their block.
    pub blocks: BTreeMap<(u32, BlockHash), BTreeMap<Txid, v1::OwnTransaction>>,
    /// The wallet does not have these where the gateway expects them.
    pub disowned: Vec<v1::MinedTransaction>,
}

#[derive(Debug, PartialEq, Eq)]
enum Finding {
    There(BlockHash),
    Disowned,
    /// The wallet is in the middle of a reorganisation. If the block returns, no further event reports its deposits.
    Undecided,
}

impl Onchain {
    pub async fn locate(&self, asked: Vec<v1::MinedTransaction>) -> Result<Located, Error> {
        let parse = |it: &v1::MinedTransaction| {
            let txid = it.txid.parse::<Txid>().map_err(|_| Error::misuse("txid", "must be 64 hex digits"))?;
            limits::height("block_height", it.block_height).map(|height| (txid, height))
        };
        let places: Vec<_> = asked.iter().map(parse).collect::<Result<_, Error>>()?;
        let tip = block_in_place(|| self.wallet.best_block().height);
        let listed = self.find_all(&Vec::from_iter(places.iter().map(|(txid, _)| *txid))).await?;
        let mut located = Located::default();
        for (asked, (txid, height)) in asked.into_iter().zip(places) {
            let listed = listed.get(&txid);
            match (compare(height, &asked.block_hash, listed.and_then(|it| it.block), tip), listed) {
                (Finding::There(hash), Some(listed)) => {
                    let own = block_in_place(|| self.own_transaction(listed));
                    located.blocks.entry((height, hash)).or_default().insert(txid, own);
                }
                (Finding::Undecided, _) => {}
                _ => located.disowned.push(asked),
            }
        }
        Ok(located)
    }

    async fn find_all(&self, txids: &[Txid]) -> Result<HashMap<Txid, Listed>, Error> {
        let mut found = HashMap::new();
        if txids.is_empty() {
            return Ok(found);
        }
        let _held = self.settled.hold().await?;
        for row in self.calls.reader().settled(txids).await?.iter().filter(|row| row.place.is_some()) {
            found.insert(row.txid, Listed::of_settled(row).map_err(wallet_error)?);
        }
        block_in_place(|| found.extend(txids.iter().filter_map(|txid| Some((*txid, self.wallet.listed(*txid)?)))));
        Ok(found)
    }

    fn own_transaction(&self, listed: &Listed) -> v1::OwnTransaction {
        let (tx, own) = self.wallet.own_outputs(listed);
        let output = |OwnOutput { vout, index, is_change }| v1::OwnOutput {
            vout: count(vout),
            address_index: count(index),
            change: is_change,
        };
        v1::OwnTransaction { transaction: consensus::serialize(&tx), outputs: own.into_iter().map(output).collect() }
    }
}

/// Compares the `height` and the `hash` that a gateway names with the block in which the wallet has the transaction.
fn compare(height: u32, hash: &str, block: Option<(u32, BlockHash)>, tip: u32) -> Finding {
    match block {
        Some((at, ours)) if at == height && (hash.is_empty() || hash == ours.to_string()) => Finding::There(ours),
        None if (tip + 1..=tip + DEEPEST_FORK).contains(&height) => Finding::Undecided,
        _ => Finding::Disowned,
    }
}

#[cfg(test)]
mod tests {
    use bitcoin::hashes::Hash;

    use super::{Finding::*, *};

    #[test]
    fn a_transaction_is_disowned_unless_its_block_has_it_or_may_return() {
        let [ours, other] = [1, 2].map(|fork| BlockHash::hash(&[fork]));
        for (height, hash, block, expected) in [
            (100, ours.to_string(), Some((100, ours)), There(ours)),
            (100, String::new(), Some((100, ours)), There(ours)),
            (100, other.to_string(), Some((100, ours)), Disowned),
            (99, String::new(), Some((100, ours)), Disowned),
            (105, ours.to_string(), None, Disowned),
            (106, ours.to_string(), None, Undecided),
            (1_000_000, ours.to_string(), None, Disowned),
        ] {
            assert_eq!(compare(height, &hash, block, 105), expected, "{height} {block:?}");
        }
    }
}
