//! The results of queries, and the filters that select them.

use std::collections::BTreeMap;

use crate::batch::{Direction, PartHop, PaymentKind, PaymentStatus};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChannelState {
    Pending,
    Ready,
    Closed,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChannelRow {
    pub channel_id: [u8; 32],
    pub user_channel_id: u128,
    pub counterparty: Option<[u8; 33]>,
    /// txid:vout
    pub funding: Option<String>,
    pub state: ChannelState,
    /// Milliseconds since the Unix epoch, like every `_ms` below.
    pub pending_ms: Option<u64>,
    pub ready_ms: Option<u64>,
    pub closed_ms: Option<u64>,
    pub close_reason: Option<String>,
}

/// The outcome of a request to open a channel.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Opening {
    /// The funding transaction was broadcast.
    Funded {
        /// txid:vout
        funding_outpoint: String,
    },
    /// The channel was abandoned before its funding transaction was broadcast.
    Ended { reason: String },
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerRow {
    pub node_id: [u8; 33],
    pub address: String,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PaymentRow {
    pub payment_id: [u8; 32],
    /// Absent until an offer's payee has sent its invoice.
    pub payment_hash: Option<[u8; 32]>,
    pub direction: Direction,
    pub kind: PaymentKind,
    pub status: PaymentStatus,
    pub amount_msat: Option<u64>,
    pub fee_msat: Option<u64>,
    pub preimage: Option<[u8; 32]>,
    pub failure: Option<String>,
    pub obstacle: Option<String>,
    pub invoice: Option<String>,
    pub offer: Option<String>,
    pub label: Option<String>,
    pub metadata: Option<Vec<u8>>,
    pub payer_note: Option<String>,
    pub cancel_height: Option<u64>,
    /// Milliseconds since the Unix epoch, here and in every `_ms` below.
    pub created_ms: u64,
    pub updated_ms: u64,
    /// Order of creation.
    pub sequence: u64,
    /// The order in which inbound payments have succeeded.
    pub settle_sequence: Option<u64>,
    /// Whether the payment has succeeded, and gets its `settle_sequence` only with its receipt.
    pub awaits_receipt: bool,
    pub sealed_preimage: Option<[u8; 32]>,
    /// By decimal type, in hex.
    pub custom_records: BTreeMap<String, String>,
    /// The block heights at which it came, and from which it could not be claimed.
    pub heights: Option<[u32; 2]>,
}

impl PaymentRow {
    /// Whether the node has claimed this payment to us, although it has not succeeded. Its payer can still take it back, or has.
    pub fn is_uncollected(&self) -> bool {
        self.direction == Direction::Inbound && self.status != PaymentStatus::Succeeded && self.preimage.is_some()
    }
}

/// The order of a list of payments, and where it begins.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum PaymentOrder {
    #[default]
    NewestFirst,
    /// Oldest first, after this sequence.
    CreatedAfter(u64),
    /// In the order of success, after this settle sequence.
    SettledAfter(u64),
}

/// Selects payments; by default, all.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PaymentFilter {
    pub order: PaymentOrder,
    pub direction: Option<Direction>,
    pub kind: Option<PaymentKind>,
    pub status: Option<PaymentStatus>,
    pub label: Option<String>,
    pub scope: Option<holdfast_proto::scope::Scope>,
    /// Created at or after this time.
    pub since_ms: Option<u64>,
    /// Created before this time.
    pub until_ms: Option<u64>,
    /// Only pending payments to us whose invoices have not expired.
    pub payable: Option<ExpiredInvoices>,
}

/// Says which BOLT 11 invoices have expired, by their expiry in seconds since the Unix epoch.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ExpiredInvoices {
    pub through_s: u64,
    /// Payments up to the first number's sequence have also expired through the second.
    pub earlier: Vec<[u64; 2]>,
}

/// One HTLC of a payment that has succeeded or failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PartRow {
    pub succeeded: bool,
    pub channel: Option<String>,
    pub hops: Vec<PartHop>,
    pub amount_msat: u64,
    pub fee_msat: u64,
    /// How long the first hop held the HTLC, as it reports.
    pub held_ms: Option<u64>,
    pub failure: Option<String>,
    pub failed_channel: Option<String>,
    pub ended_ms: u64,
}

/// The request that used an idempotency key, and its result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyRow {
    /// The hash of the request.
    pub request: [u8; 32],
    pub payment_id: [u8; 32],
    pub kind: KeyKind,
}

/// What the id under an idempotency key names. The id cannot tell: for example, a payment and an invoice of ours can share one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyKind {
    /// An attempt to pay over Lightning.
    Attempt,
    /// The first version of a transaction from the wallet.
    Transaction,
    /// A withdrawal has waited for approval, and has failed.
    FailedWithdrawal,
    Channel,
    /// An invoice, or the claim of a refund.
    Invoice,
    Offer,
    Address,
    /// No client has sent the key. It only records which scope owns the id.
    Owner,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OfferRow {
    pub offer_id: [u8; 32],
    pub offer: String,
    pub amount_msat: Option<u64>,
    pub description: String,
    pub label: Option<String>,
    pub expires_ms: Option<u64>,
    pub disabled_ms: Option<u64>,
    pub created_ms: u64,
    pub sequence: u64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ForwardRow {
    pub incoming_channel: [u8; 32],
    pub outgoing_channel: [u8; 32],
    pub amount_msat: Option<u64>,
    pub fee_msat: Option<u64>,
    /// Milliseconds since the Unix epoch.
    pub at_ms: u64,
    pub sequence: u64,
}

/// Selects forwards; by default, all.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ForwardFilter<'a> {
    /// Settled at or after this time, in milliseconds since the Unix epoch.
    pub since_ms: Option<u64>,
    /// Settled before this time.
    pub until_ms: Option<u64>,
    /// The incoming or outgoing channel.
    pub channel: Option<[u8; 32]>,
    /// The incoming channel is one of these, unless there are none.
    pub incoming: &'a [[u8; 32]],
    /// The outgoing channel is one of these, unless there are none.
    pub outgoing: &'a [[u8; 32]],
    /// Lists the oldest first, and leaves out this many of them. Sums ignore it.
    pub from_oldest: Option<u64>,
}

/// Sums over forwards. Unknown amounts and fees count as zero.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ForwardTotals {
    pub count: u64,
    pub amount_msat: u64,
    pub fee_msat: u64,
}
