//! Refuses to pay a wrapped invoice of our own while a gateway demands receipts.
//!
//! A wrapping service shows its own invoice with the hash of ours, and pays ours to get the preimage. To the signers, that is
//! a rebalance: the arrival repays what has left, and gets no receipt. One customer would be charged, and the other never
//! credited. The signers cannot count it otherwise, because a replica knows the preimage and could keep the money.

use holdfast_proto::error::Error;

use super::{Sending, job::Job};

impl Sending {
    /// Checks the invoice that a job pays, unless the caller has asked for a rebalance.
    pub(super) async fn must_not_pay_wrapped(&self, job: &Job) -> Result<(), Error> {
        match job {
            Job::Send(transfer) if transfer.pays_foreign_invoice() => self.must_not_be_wrapped(transfer.hash).await,
            _ => Ok(()),
        }
    }

    /// Checks the hash of a payment to another node.
    pub(super) async fn must_not_be_wrapped(&self, hash: [u8; 32]) -> Result<(), Error> {
        if !self.calls.reader().needs_receipt(hash).await? {
            return Ok(());
        }
        let why = "has the hash of an invoice of this node, which would get no receipt: ask the payee for the original \
            invoice, and pay that internally";
        Err(Error::misuse("invoice", why))
    }
}
