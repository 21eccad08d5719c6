//! Fetches receipts from the signers, and stores them, because the signers forget.

mod collect;

use std::{collections::BTreeSet, sync::Arc};

use holdfast_leader::LightningNode;
use holdfast_model::{Direction, PaymentKind, PaymentStatus, Receipt};
use holdfast_payments::receiving::receipts::FoundReceipts;
use holdfast_proto::{
    error::Error,
    node::{signed, v1},
    receipts::{ASKED_AT_ONCE, SIGNED_AT_ONCE},
    signer,
};
use holdfast_requests::calls::parse;
use holdfast_store::postgres::PgReader;
use tokio::{sync::watch, task::spawn_blocking, time::Instant};

use super::{Replica, feed::Feed};

pub(super) struct Receipts {
    pub store: Arc<PgReader>,
    pub term: u64,
    pub feed: Arc<Feed>,
    demanded_at: watch::Sender<Option<Instant>>,
}

struct Fetched {
    rows: Vec<Receipt>,
    /// These payments may still get a receipt.
    awaited: BTreeSet<Vec<u8>>,
    /// The commit that stores their receipts announces these payments.
    announced: BTreeSet<[u8; 32]>,
}

#[derive(Clone, Copy)]
enum Asker {
    /// It may name any hash.
    Client,
    /// It names only payments that the database has as succeeded, which is final.
    Collector,
}

impl Receipts {
    pub fn new(replica: &Replica, term: u64) -> Self {
        let demanded_at = replica.receipts_demanded_at.clone();
        Self { store: replica.receipts.clone(), term, feed: replica.feed.clone(), demanded_at }
    }

    pub async fn demand(&self, node: &LightningNode) -> Result<v1::DemandReceiptsResponse, Error> {
        // The collector wakes first, because the caller may hang up while the database stores the demand.
        self.demanded_at.send_replace(Some(Instant::now()));
        let unannounced = self.store.demand_receipts(self.term).await?;
        // A claimed payment whose peer is away lacks its receipt too.
        let uncollected = signed(node.payments.receiving.claims.overdue_count() as u64);
        Ok(v1::DemandReceiptsResponse { overdue_count: unannounced + uncollected })
    }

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
        let recent = &node.payments.receiving.receipts;
        let announced_rows = recent.announced_rows(&hashes);
        let mut found = FoundReceipts::default();
        recent.take_known(&mut hashes, &mut found);
        if !hashes.is_empty() {
            let stored = self.store.receipts(&hashes).await?;
            let stored_hashes: BTreeSet<_> = stored.iter().map(|row| row.payment_hash).collect();
            hashes.retain(|hash| !stored_hashes.contains(hash));
            found.receipts.extend(stored);
        }
        node.payments.receiving.receipts_are_due(&hashes).await;
        recent.answered(&hashes).await;
        recent.take_known(&mut hashes, &mut found);
        let Fetched { rows, awaited, .. } = self.fetch(node, &hashes, Asker::Client).await?;
        if found.needs_commit || !rows.is_empty() {
            node.receipts_kept(true).await?;
        }
        let awaited_hashes = awaited.iter().map(hex::encode).collect();
        let receipts = found.receipts.into_iter().chain(rows).map(|row| v1::Receipt {
            payment_hash: hex::encode(row.payment_hash),
            amount_msat: signed(row.amount_msat),
            signature: hex::encode(row.signature),
        });
        let numbered = announced_rows.into_iter().filter_map(|written| {
            let row = written.take()?;
            Some((hex::encode(row.payment_id), signed(row.settle_sequence?)))
        });
        Ok(v1::GetReceiptsResponse {
            receipts: receipts.collect(),
            awaited_hashes,
            settle_sequences: numbered.collect(),
        })
    }

    /// Asks the signers for the receipts of these payments, and adds them to the next commit.
    async fn fetch(&self, node: &LightningNode, hashes: &[[u8; 32]], asker: Asker) -> Result<Fetched, Error> {
        let mut rows = Vec::new();
        let mut awaited = BTreeSet::new();
        let mut announced = BTreeSet::new();
        for missing in hashes.chunks(SIGNED_AT_ONCE) {
            let (keys, asked) = (node.keys().clone(), missing.to_vec());
            let answer = spawn_blocking(move || keys.receipts(&asked));
            // A success is final, so it can be read while the signer works.
            let succeeded = match asker {
                Asker::Client => self.succeeded(missing).await?,
                Asker::Collector => missing.to_vec(),
            };
            let answer = answer.await.map_err(|error| Error::Internal(format!("asking the signer: {error}")))??;
            let received = answer.receipts.into_iter().map(parse_receipt).collect::<Result<Vec<_>, _>>()?;
            let mut doubtful: Vec<_> = received.iter().map(|receipt| receipt.payment_hash).collect();
            doubtful.retain(|hash| !succeeded.contains(hash));
            let unpaid = self.unpaid_invoices(&doubtful).await?;
            let new = Vec::from_iter(received.into_iter().filter(|receipt| !unpaid.contains(&receipt.payment_hash)));
            if !new.is_empty() {
                // The caller shows these payments as paid now, so they need their settle sequence.
                let paid: Vec<_> = match node.restore().admit() {
                    Ok(()) => new.iter().map(|receipt| receipt.payment_hash).collect(),
                    Err(_) => Vec::new(),
                };
                announced.extend(paid.iter().copied());
                node.keep_receipts(new.clone(), paid)?;
                node.payments.receiving.receipts.keep(&new);
                rows.extend(new);
            }
            awaited.extend(unpaid.into_iter().map(Vec::from));
            awaited.extend(answer.awaited_hashes);
        }
        Ok(Fetched { rows, awaited, announced })
    }

    async fn succeeded(&self, hashes: &[[u8; 32]]) -> Result<Vec<[u8; 32]>, Error> {
        let rows = self.store.payments_in(hashes, Direction::Inbound).await?;
        Ok(rows.iter().filter(|row| row.status == PaymentStatus::Succeeded).map(|row| row.payment_id).collect())
    }

    /// The signers give an internal payment its receipt before the node books it. If the booking then fails, the payer
    /// is not charged, so the payee must not see the receipt.
    async fn unpaid_invoices(&self, hashes: &[[u8; 32]]) -> Result<BTreeSet<[u8; 32]>, Error> {
        if hashes.is_empty() {
            return Ok(BTreeSet::new());
        }
        let mut rows = self.store.payments_in(hashes, Direction::Inbound).await?;
        rows.retain(|row| {
            row.kind == PaymentKind::Bolt11 && matches!(row.status, PaymentStatus::Pending | PaymentStatus::Failed)
        });
        Ok(rows.iter().map(|row| row.payment_id).collect())
    }
}

fn parse_receipt(receipt: signer::v1::Receipt) -> Result<Receipt, Error> {
    let wrong = |what: &str| Error::Internal(format!("in a receipt, {what}"));
    Ok(Receipt {
        payment_hash: receipt.payment_hash.try_into().map_err(|_| wrong("the hash must be 32 bytes"))?,
        amount_msat: receipt.amount_msat,
        signature: receipt.signature.try_into().map_err(|_| wrong("the signature must be 64 bytes"))?,
    })
}
