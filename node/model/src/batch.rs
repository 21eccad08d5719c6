//! One commit as plain data: everything that must become durable together.

/// A channel monitor's key: LDK's channel id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct MonitorKey(pub [u8; 32]);

/// A change to one monitor. The store applies those of a batch in order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MonitorWrite {
    /// The whole monitor as of `update_id`. It replaces all updates up to and including that one.
    Full { key: MonitorKey, update_id: u64, bytes: Vec<u8> },
    /// One more update.
    Update { key: MonitorKey, update_id: u64, bytes: Vec<u8> },
    /// The channel is resolved. The monitor is kept, but no longer loaded.
    Archive { key: MonitorKey },
}

/// A key of the key-value space for small records (sweeper, wallet, channel backups), named as in LDK's `KVStore`.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct KvKey {
    pub primary: String,
    pub secondary: String,
    pub key: String,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KvWrite {
    Put { key: KvKey, value: Vec<u8> },
    Remove { key: KvKey },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Direction {
    Inbound,
    Outbound,
}

/// [`PaymentChange`] says which status may follow which.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum PaymentStatus {
    Pending,
    /// A hold invoice was paid; the operator has yet to settle or cancel it.
    Held,
    Succeeded,
    Failed,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum PaymentKind {
    Bolt11,
    Keysend,
    /// Paid through a BOLT 12 offer.
    Offer,
    /// Paid through a BOLT 12 refund.
    Refund,
}

/// A change to a payment's row, keyed by id and direction. Absent fields leave the columns as they are; applying a change
/// twice is the same as once. "Succeeded" is final. "Failed" is not: a retry makes the payment pending again, so that no
/// operator reads "failed" during an attempt and pays twice.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PaymentChange {
    /// The payment hash, except for outbound BOLT 12 payments: those begin before their hash is known.
    pub payment_id: [u8; 32],
    pub payment_hash: Option<[u8; 32]>,
    pub direction: Direction,
    pub kind: PaymentKind,
    pub status: PaymentStatus,
    pub amount_msat: Option<u64>,
    pub fee_msat: Option<u64>,
    pub preimage: Option<[u8; 32]>,
    /// LDK's reason for the failure.
    pub failure: Option<String>,
    /// What kept a failed payment from its payee.
    pub obstacle: Option<String>,
    /// BOLT 11 as text, BOLT 12 as hex.
    pub invoice: Option<String>,
    /// The BOLT 12 offer or refund.
    pub offer: Option<String>,
    /// One of our own offers; the store looks up its text for the `offer` column.
    pub offer_id: Option<[u8; 32]>,
    /// The payer's note to the payee of an offer.
    pub payer_note: Option<String>,
    /// The operator's note.
    pub label: Option<String>,
    /// BOLT 11 payment metadata.
    pub metadata: Option<Vec<u8>>,
    /// The block height at which the node cancels a held payment.
    pub cancel_height: Option<u32>,
    /// The preimage that the creator of an invoice has chosen, encrypted with a secret of the node.
    pub sealed_preimage: Option<[u8; 32]>,
    /// The payer's records in an inbound payment, by type.
    pub custom_records: Vec<(u64, Vec<u8>)>,
    /// The block heights at which an inbound payment came, and from which it cannot be claimed.
    pub heights: Option<[u32; 2]>,
}

impl PaymentChange {
    /// Changes only the status.
    pub fn new(payment_id: [u8; 32], direction: Direction, kind: PaymentKind, status: PaymentStatus) -> Self {
        Self {
            payment_id,
            payment_hash: None,
            direction,
            kind,
            status,
            amount_msat: None,
            fee_msat: None,
            preimage: None,
            failure: None,
            obstacle: None,
            invoice: None,
            offer: None,
            offer_id: None,
            payer_note: None,
            label: None,
            metadata: None,
            cancel_height: None,
            sealed_preimage: None,
            custom_records: Vec::new(),
            heights: None,
        }
    }

    /// Like [`Self::new`], for a payment whose id is its hash.
    pub fn of_hash(payment_hash: [u8; 32], direction: Direction, kind: PaymentKind, status: PaymentStatus) -> Self {
        Self { payment_hash: Some(payment_hash), ..Self::new(payment_hash, direction, kind, status) }
    }
}

/// One HTLC of a payment that has succeeded or failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PaymentPart {
    /// LDK may report a success again, so its id is derived from the payment and the HTLC or route. A failure gets a new id.
    pub part_id: [u8; 32],
    pub payment_id: [u8; 32],
    pub direction: Direction,
    /// The reason if it failed.
    pub failure: Option<String>,
    /// Our channel: outbound by short channel id, inbound by channel id.
    pub channel: Option<String>,
    /// The route of an outbound part.
    pub hops: Vec<PartHop>,
    pub amount_msat: u64,
    pub fee_msat: u64,
    /// How long the first hop held the HTLC, as it reports.
    pub held_ms: Option<u64>,
    /// The short channel id of the channel that caused the failure.
    pub failed_channel: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PartHop {
    pub node_id: [u8; 33],
    /// Short channel id of the channel to this node.
    pub channel: String,
    /// The node's fee for forwarding the HTLC.
    pub fee_msat: u64,
    /// BOLT 4's code, if this node has failed the HTLC.
    pub failure_code: Option<u16>,
}

/// An output that pays to one of the wallet's addresses. Writing it twice is the same as once.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Deposit {
    pub outpoint: bitcoin::OutPoint,
    pub address: String,
    pub amount_sat: u64,
    /// The address's label at the time.
    pub label: Option<String>,
    pub standing: DepositStanding,
    /// Height and hash of the block that contains the deposit or, if it is gone, the transaction that replaced it.
    pub block: Option<(u32, bitcoin::BlockHash)>,
    /// Confirmations at the time of the last change; 0 if no block contains the deposit.
    pub confirmations: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum DepositStanding {
    /// No block contains it, perhaps because of a reorganisation.
    Unconfirmed,
    Mined,
    /// Has as many confirmations as the configuration asks for.
    Confirmed,
    /// A block contains another transaction that spends the same coins.
    Gone,
}

impl Deposit {
    /// How many blocks the wallet keeps watching a confirmed deposit. It undoes a deeper reorganisation silently.
    pub const WATCHED_BLOCKS: u32 = 288;
}

/// The signers' confirmation that a payment is irrevocably ours.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Receipt {
    pub payment_hash: [u8; 32],
    pub amount_msat: u64,
    pub signature: [u8; 64],
}

/// A change to rows that people query. The store writes it in the same transaction as the channel state, and writing it
/// twice is the same as once.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Effect {
    Payment(PaymentChange),
    PaymentPart(PaymentPart),
    /// Stores receipts, and gives the awaited payments among `announced` their settle sequence and their event. The store
    /// may write this ahead of the batch's changes to payments, so it may miss a payment that succeeds in the same batch.
    Receipts {
        receipts: Vec<Receipt>,
        announced: Vec<[u8; 32]>,
    },
    /// A client's idempotency key. The store refuses a batch that uses a key for a second request.
    PaymentKey {
        key: String,
        /// The hash of the request.
        request: [u8; 32],
        /// The payment, invoice, offer, transaction or channel that the request created.
        payment_id: [u8; 32],
        kind: crate::KeyKind,
    },
    /// The request under this key was refused before anything was sent, so its client may use the key again.
    KeyReleased {
        key: String,
    },
    /// The database is an old copy. Its sequences skip the numbers that the lost one may have given out.
    CommitsLost,
    OfferCreated {
        offer_id: [u8; 32],
        offer: String,
        amount_msat: Option<u64>,
        description: String,
        label: Option<String>,
        /// Seconds since the Unix epoch.
        expires_at_s: Option<u64>,
    },
    OfferDisabled {
        offer_id: [u8; 32],
    },
    /// A forwarded and settled HTLC. `event_id` is derived from the incoming channel and HTLC, because LDK may report a
    /// forward again.
    Forward {
        event_id: [u8; 32],
        incoming_channel: [u8; 32],
        outgoing_channel: [u8; 32],
        amount_msat: Option<u64>,
        fee_msat: Option<u64>,
    },
    ChannelPending {
        channel_id: [u8; 32],
        user_channel_id: u128,
        counterparty: [u8; 33],
        funding: bitcoin::OutPoint,
    },
    ChannelReady {
        channel_id: [u8; 32],
        user_channel_id: u128,
    },
    ChannelClosed {
        channel_id: [u8; 32],
        user_channel_id: u128,
        counterparty: Option<[u8; 33]>,
        reason: String,
    },
    /// A peer that the node stays connected to.
    PeerAdded {
        node_id: [u8; 33],
        address: String,
    },
    PeerRemoved {
        node_id: [u8; 33],
    },
    /// A transaction to broadcast.
    Broadcast {
        txid: bitcoin::Txid,
        raw: Vec<u8>,
    },
    Deposit(Deposit),
    /// A transaction leaves the wallet's records.
    Settled(crate::SettledTransaction),
    /// A settled transaction returns to the wallet's records.
    Recalled(bitcoin::Txid),
    /// Unlike the others, it counts each time that it is written. The store books payments and forwards itself.
    Ledger(crate::LedgerEntry),
}

/// One commit. The store writes all of it or nothing, and only if the replica's term is the newest.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Batch {
    /// The `ChannelManager`, encoded after the monitor writes of this batch were taken.
    pub manager: Option<Vec<u8>>,
    pub monitors: Vec<MonitorWrite>,
    pub kv: Vec<KvWrite>,
    pub effects: Vec<Effect>,
}

impl Batch {
    pub fn is_empty(&self) -> bool {
        self.manager.is_none() && self.monitors.is_empty() && self.kv.is_empty() && self.effects.is_empty()
    }
}
