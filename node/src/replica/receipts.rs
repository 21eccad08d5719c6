//! Fetches receipts from the signers when somebody asks for them, and stores them, because the signers forget.

use std::{collections::BTreeSet, sync::Arc};

use futures::future::try_join_all;
use holdfast_lightning::{LightningNode, calls::parse};
use holdfast_model::{Direction, PaymentKind, PaymentStatus};
use holdfast_proto::{
    error::Error,
    node::{signed, v1},
    receipts::{ASKED_AT_ONCE, SIGNED_AT_ONCE},
};
use holdfast_store::postgres::{PgReader, ReceiptRow};
use tokio::task::spawn_blocking;

pub(super) struct Receipts {
    pub store: Arc<PgReader>,
    pub term: u64,
}

impl Receipts {
    pub async fn get(
        &self,
        node: &LightningNode,
        request: v1::GetReceiptsRequest,
    ) -> Result<v1::GetReceiptsResponse, Error> {
        if request.payment_hashes.len() > ASKED_AT_ONCE {
            return Err(Error::misuse("payment_hashes", format!("must be at most {ASKED_AT_ONCE}")));
        }
        let hashes = request.payment_hashes.iter().map(|hash| parse::hash("payment_hashes", hash));
        let mut hashes = Vec::from_iter(hashes.collect::<Result<BTreeSet<_>, _>>()?);
        let (mut rows, mut awaited_hashes) = (self.store.receipts(&hashes).await?, Vec::new());
        let stored: BTreeSet<_> = rows.iter().map(|row| row.payment_hash.clone()).collect();
        hashes.retain(|hash| !stored.contains(&hash[..]));
        node.payments.receiving.receipts_are_due(&hashes).await;
        for missing in hashes.chunks(SIGNED_AT_ONCE) {
            let (keys, missing) = (node.keys().clone(), missing.to_vec());
            let answer = spawn_blocking(move || keys.receipts(&missing)).await;
            let answer = answer.map_err(|error| Error::Internal(format!("asking the signer: {error}")))??;
            let unpaid =
                try_join_all(answer.receipts.iter().map(|it| self.is_unpaid_invoice(&it.payment_hash))).await?;
            let mut new = Vec::new();
            for (receipt, is_unpaid) in answer.receipts.into_iter().zip(unpaid) {
                if is_unpaid {
                    awaited_hashes.push(hex::encode(receipt.payment_hash));
                } else {
                    new.push(ReceiptRow {
                        payment_hash: receipt.payment_hash,
                        amount_msat: signed(receipt.amount_msat),
                        signature: receipt.signature,
                    });
                }
            }
            if !new.is_empty() && !self.store.keep_receipts(self.term, &new).await? {
                return Err(Error::unavailable("this replica no longer leads"));
            }
            rows.extend(new);
            awaited_hashes.extend(answer.awaited_hashes.iter().map(hex::encode));
        }
        let receipts = rows.into_iter().map(|row| v1::Receipt {
            payment_hash: hex::encode(row.payment_hash),
            amount_msat: row.amount_msat,
            signature: hex::encode(row.signature),
        });
        Ok(v1::GetReceiptsResponse { receipts: receipts.collect(), awaited_hashes })
    }

    /// The signers give an internal payment its receipt before the node books it. If the booking then fails, the payer
    /// is not charged, so the payee must not see the receipt.
    async fn is_unpaid_invoice(&self, hash: &[u8]) -> Result<bool, Error> {
        let hash = hash.try_into().map_err(|_| Error::Internal("the hash in a receipt must be 32 bytes".into()))?;
        let row = self.store.payment_in(hash, Direction::Inbound).await?;
        Ok(row.is_some_and(|row| {
            row.kind == PaymentKind::Bolt11 && matches!(row.status, PaymentStatus::Pending | PaymentStatus::Failed)
        }))
    }
}
