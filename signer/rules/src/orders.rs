//! The purposes of orders and passes, and the records of passes and [notes](crate::notes::Note).
//!
//! Orders have [records of their own](crate::spending::life). Until version 0.5 they were here, which gave these their name.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use bitcoin::{
    OutPoint, Script,
    consensus::serialize,
    hashes::{Hash, HashEngine, sha256},
};
use serde::{Deserialize, Serialize};

use super::{
    bytes::{Bytes, Digest},
    wallet::Urgency,
};

/// The purpose of an order. Orders are stored by a hash of it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Purpose(Digest);

impl Purpose {
    /// How many records hold the orders.
    pub const BUCKETS: u16 = 4096;

    /// A Lightning payment.
    pub fn payment(hash: &Digest) -> Self {
        Self::of(b"payment", &hash.0)
    }

    /// An invoice of ours. Payments to it are income, and cover no payment to others.
    pub fn income(hash: &Digest) -> Self {
        Self::of(b"income", &hash.0)
    }

    /// An on-chain payment.
    pub fn payout(script: &Script) -> Self {
        Self::of(b"payout", script.as_bytes())
    }

    /// The fee that was charged for transactions that spend this coin. Those with a deadline have a higher limit,
    /// so their fee must not pay for the others.
    pub fn fee(coin: &OutPoint, urgency: Urgency) -> Self {
        Self::of(b"fee", &serialize(&(coin, urgency as u8)))
    }

    /// A new channel of this capacity, beyond the daily limit.
    pub fn funding(capacity_sat: u64) -> Self {
        Self::of(b"funding", &capacity_sat.to_be_bytes())
    }

    /// A new channel of this capacity that an operator has ordered.
    pub fn open(capacity_sat: u64) -> Self {
        Self::of(b"open", &capacity_sat.to_be_bytes())
    }

    /// On-chain fees that operators have ordered.
    pub fn ordered_fees() -> Self {
        Self::of(b"ordered-fees", &[])
    }

    /// An ordered payment to an invoice of ours. What comes back refunds the daily allowance.
    pub fn rebalance(hash: &Digest) -> Self {
        Self::of(b"rebalance", &hash.0)
    }

    /// A payment to an invoice of ours, in the node's books.
    pub fn internal(hash: &Digest) -> Self {
        Self::of(b"internal", &hash.0)
    }

    /// The amount by which an operator has raised the bound.
    pub fn bound() -> Self {
        Self::of(b"bound", &[])
    }

    /// The amount that one change of a channel may lose with these payments. `None` stands for the channel's balance.
    pub fn loss(keys_id: &[u8; 32], payments: impl Iterator<Item = Option<Digest>>) -> Self {
        let payments = payments.flat_map(|hash| hash.map_or([0; 32], |hash| hash.0));
        Self::of(b"loss", &keys_id.iter().copied().chain(payments).collect::<Vec<_>>())
    }

    /// An outgoing HTLC that has expired, or expires too late.
    pub fn expiry(hash: &Digest, expiry: u32) -> Self {
        Self::of(b"expiry", &serialize(&(hash.0, expiry)))
    }

    /// The HTLCs without an output in the commitments that spend a funding output.
    pub fn dust(funding: &OutPoint) -> Self {
        Self::of(b"dust", &serialize(funding))
    }

    /// The fee of the commitments that spend a funding output.
    pub fn commitment_fee(funding: &OutPoint) -> Self {
        Self::of(b"commitment-fee", &serialize(funding))
    }

    /// Commitments of ours that spend a funding output, and pay less than nodes relay.
    pub(crate) fn low_fee(funding: &OutPoint) -> Self {
        Self::of(b"low-fee", &serialize(funding))
    }

    /// The peer's share of a channel whose record was lost.
    pub fn share(funding: &OutPoint) -> Self {
        Self::of(b"share", &serialize(funding))
    }

    /// What is left of the fee limits of the orders for this offer.
    pub fn fee_limit(offer: &Self) -> Self {
        Self::of(b"fee-limit", &offer.0.0)
    }

    /// The purpose that a refusal has printed.
    pub fn from_id(id: [u8; 32]) -> Self {
        Self(Bytes(id))
    }

    pub fn id(&self) -> [u8; 32] {
        self.0.0
    }

    /// The amount that a new channel gives to the peer.
    pub fn push() -> Self {
        Self::of(b"push", &[])
    }

    /// A BOLT 12 offer or refund, by its id: the payment hash is not known yet.
    pub fn offer(id: &[u8]) -> Self {
        Self::of(b"offer", id)
    }

    /// A further note about this one. It is in the same record, which saves a write.
    pub fn beside(&self, what: &str) -> Self {
        let mut note = Self::of(b"share-of", &[&self.0.0[..], what.as_bytes()].concat());
        note.0.0[..2].copy_from_slice(&self.0.0[..2]);
        note
    }

    /// An idempotency key for this payee.
    pub fn keyed(&self, id: &[u8]) -> Self {
        Self::of(b"keyed", &[&self.0.0[..], id].concat())
    }

    /// The order itself, so that nobody can replay it.
    pub fn order(order: &[u8]) -> Self {
        Self::of(b"order", order)
    }

    pub(crate) fn of(kind: &[u8], subject: &[u8]) -> Self {
        let mut engine = sha256::Hash::engine();
        engine.input(kind);
        engine.input(&[0]);
        engine.input(subject);
        Self(Bytes(sha256::Hash::from_engine(engine).to_byte_array()))
    }

    /// A key like this one in a chosen record.
    pub(crate) fn in_bucket(mut self, bucket: u16) -> Self {
        self.0.0[..2].copy_from_slice(&(bucket << 4).to_be_bytes());
        self
    }

    /// The record that has this order. There are many, so that each stays small.
    pub fn bucket(&self) -> u16 {
        u16::from_be_bytes([self.0.0[0], self.0.0[1]]) >> 4
    }
}

impl fmt::Display for Purpose {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::encode(self.0.0))
    }
}

/// The lifetime of a note that only restricts. It outlasts even a loss of records.
pub const LASTING_MS: u64 = u64::MAX / 2;

/// One record of orders.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Orders(pub BTreeMap<Purpose, Order>);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Order {
    /// The amount that may still be paid. A [`Note`](crate::notes::Note) stores its value here.
    pub left_msat: u64,
    /// The expiry, in milliseconds since 1970.
    pub until_ms: u64,
    pub kind: Kind,
}

impl Order {
    pub fn is_lasting(&self) -> bool {
        // The database's progress has `u64::MAX`, and begins again after a loss.
        (LASTING_MS..u64::MAX).contains(&self.until_ms)
    }

    /// Whether it is [the amount of an unpaid invoice](crate::notes::Tally::unpaid).
    pub fn is_unpaid(&self) -> bool {
        self.is_lasting() && self.kind == Kind::Income
    }

    /// Whether it may move into a [catalog](crate::archive::catalog). Only decisions read such notes, and only by their key.
    pub fn is_archivable(&self) -> bool {
        self.until_ms < LASTING_MS && matches!(self.kind, Kind::Income | Kind::Past)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Kind {
    /// An operator has signed it.
    Ordered,
    /// The daily allowance pays for it.
    Allowed,
    /// No order adds to it: [an invoice of ours](Purpose::income), or a payment that was made.
    Income,
    /// An operator has let a refused request pass.
    Pass,
    /// It says that an order was admitted, or that a payment without an invoice's amount has arrived.
    Past,
}

impl Orders {
    /// After a loss of records, nobody knows which orders were carried out. They stay, so that none can be replayed.
    pub fn use_up(&mut self, except: &BTreeSet<Purpose>) {
        let used = self.0.iter_mut().filter(|(key, order)| !order.is_lasting() && !except.contains(key));
        used.for_each(|(_, order)| order.left_msat = 0);
    }

    /// Removes expired orders.
    pub fn expire(&mut self, now_ms: u64) {
        self.0.retain(|_, order| order.until_ms > now_ms);
    }
}
