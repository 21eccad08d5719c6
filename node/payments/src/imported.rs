//! Keeps the node from using a hash of an earlier node's history again.

use std::sync::Arc;

use holdfast_commit::kv::BufferedKv;
use holdfast_model::{Direction, ReadError};
use holdfast_proto::error::Error;
use holdfast_requests::calls::Calls;

/// Spares other nodes a query for each payment.
const MARK: (&str, &str) = ("imported", "expected");

/// The payment hashes that an earlier node has used.
#[derive(Clone)]
pub struct ImportedHashes {
    pub(crate) calls: Arc<Calls>,
    pub(crate) kv: Arc<BufferedKv>,
}

impl ImportedHashes {
    /// Call it before an import counts.
    pub async fn expect_imported(&self) -> Result<(), Error> {
        self.calls.must_run()?;
        self.kv.put(MARK.0, MARK.1, Vec::new());
        self.calls.committed().await
    }

    pub fn may_have_imported(&self) -> bool {
        self.kv.get(MARK.0, MARK.1).is_some()
    }

    pub(super) async fn contains(&self, hash: [u8; 32], direction: Direction) -> Result<bool, ReadError> {
        Ok(self.may_have_imported() && self.calls.reader().is_imported(hash, direction).await?)
    }

    pub(super) async fn must_not_contain(&self, hash: [u8; 32], direction: Direction) -> Result<(), Error> {
        if !self.contains(hash, direction).await? {
            return Ok(());
        }
        let what = match direction {
            Direction::Inbound => "has made an invoice with it: use another hash",
            Direction::Outbound => "has paid it, or was paying it at the last import: nothing more is paid",
        };
        Err(Error::AlreadyExists(format!("the hash {} is in use. Your earlier node {what}", hex::encode(hash))))
    }
}
