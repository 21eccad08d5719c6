//! Checks the calls for an earlier node's history, and passes them to the store.

use holdfast_leader::LightningNode;
use holdfast_proto::{
    Message,
    error::Error,
    node::v1::{self, PaymentDirection, PaymentStatus, find_imported_request::Start},
};
use holdfast_requests::calls::parse;
use holdfast_store::postgres::{PageOutcome, PgReader};

/// The node's own indexes continue above the imported ones, and must stay below 2^53.
const LARGEST_INDEX: i64 = 1 << 50;
const MOST_RECORDS: i32 = 500;
/// Less than gRPC clients accept.
const MOST_BYTES: usize = 3 << 20;

pub(super) async fn store(
    node: &LightningNode,
    store: &PgReader,
    request: v1::ImportHistoryRequest,
) -> Result<v1::ImportHistoryResponse, Error> {
    if parse::node_id(&request.node_id)? == node.node_id() {
        return Err(Error::misuse("node_id", "is this node's own: name the address of the node that you move from"));
    }
    request.records.iter().try_for_each(check)?;
    if request.last {
        node.payments.imported.expect_imported().await?;
    }
    match store.import_page(&request).await? {
        PageOutcome::Stored => Ok(v1::ImportHistoryResponse {}),
        PageOutcome::OtherNode => Err(Error::misuse("node_id", "another node's history is imported already")),
        PageOutcome::Gap => Err(Error::misuse("sent_count", "pages were lost, or another import runs: begin again")),
    }
}

fn check(record: &v1::ImportedRecord) -> Result<(), Error> {
    parse::hash("records.payment_hash", &record.payment_hash)?;
    if record.direction() == PaymentDirection::Unspecified || record.status() == PaymentStatus::Unspecified {
        return Err(Error::misuse("records", "must each have a direction and a status"));
    }
    // A payment to an AMP invoice has only a settle index.
    let lowest = i64::from(record.settle_index == 0);
    if !(lowest..LARGEST_INDEX).contains(&record.index) || !(0..LARGEST_INDEX).contains(&record.settle_index) {
        return Err(Error::misuse("records.index", format!("must be from 1 to {LARGEST_INDEX}")));
    }
    Ok(())
}

pub(super) async fn find(
    node: &LightningNode,
    store: &PgReader,
    request: v1::FindImportedRequest,
) -> Result<v1::FindImportedResponse, Error> {
    if !node.payments.imported.may_have_imported() {
        return Ok(v1::FindImportedResponse::default());
    }
    if let Some(Start::AfterSettleIndex(index)) = request.start {
        store.follow_imported(index).await?;
    }
    let given = Some(&request.payment_hash).filter(|hash| !hash.is_empty());
    let hash = given.map(|hash| parse::hash("payment_hash", hash)).transpose()?;
    let limit = request.limit.clamp(1, MOST_RECORDS);
    let (mut found, mut bytes) = (store.imported(&v1::FindImportedRequest { limit, ..request }, hash).await?, 0);
    found.records.retain(|record| {
        bytes += record.encoded_len();
        bytes <= MOST_BYTES
    });
    Ok(found)
}
