//! The ledger's entries and accounts.

use std::{collections::BTreeMap, fmt, str::FromStr};

use bitcoin::Txid;
pub use holdfast_proto::node::v1::LedgerEntryKind as EntryKind;

use crate::batch::Direction;

/// The label of money that the node has sent to the signers' cold descriptor.
pub const COLD_STORAGE: &str = "cold storage";

/// Moves an amount from one account to another.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LedgerEntry {
    pub kind: EntryKind,
    pub from: Account,
    pub to: Account,
    pub amount_msat: u64,
    /// The payment, forward, transaction, output or channel.
    pub reference: String,
    pub block_height: Option<u32>,
    /// Whether it takes back an earlier entry.
    pub reversal: bool,
    pub details: EntryDetails,
}

/// What an accountant needs to match an entry with other books.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EntryDetails {
    /// The key of the request that has ordered the payment or withdrawal, or has created the invoice.
    pub idempotency_key: Option<String>,
    /// The operator's label at the time of the entry.
    pub label: Option<String>,
    /// Whether the node has paid itself through the network.
    pub is_rebalance: bool,
    /// The wallet's transaction, or the one that has closed the channel.
    pub txid: Option<Txid>,
}

impl LedgerEntry {
    pub fn new(kind: EntryKind, from: &Account, to: &Account, amount_msat: u64, reference: impl ToString) -> Self {
        let (from, to, reference) = (from.clone(), to.clone(), reference.to_string());
        Self {
            kind,
            from,
            to,
            amount_msat,
            reference,
            block_height: None,
            reversal: false,
            details: EntryDetails::default(),
        }
    }

    /// The entry that takes this one back.
    pub fn reversed(self) -> Self {
        Self { from: self.to, to: self.from, reversal: true, ..self }
    }

    /// What the entry adds to an account.
    pub fn change_msat(&self, account: &Account) -> i64 {
        let amount_msat = i64::try_from(self.amount_msat).unwrap_or(i64::MAX);
        amount_msat * (i64::from(self.to == *account) - i64::from(self.from == *account))
    }
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Account {
    /// Everybody else: payers, payees, miners.
    Outside,
    /// The wallet's coins, as far as blocks have confirmed them.
    Wallet,
    /// Our share of a channel, until the wallet has it.
    Channel([u8; 32]),
    /// The short id of a channel that only an earlier release has seen, or [the unknown channel](Self::unknown_channel).
    Other(String),
}

impl Account {
    /// Holds what channels have moved in commits that the database has lost, until payments explain it.
    pub fn unknown_channel() -> Self {
        Self::Other("channel:unknown".into())
    }
}

impl From<&str> for Account {
    fn from(name: &str) -> Self {
        let channel = || hex::decode(name.strip_prefix("channel:")?).ok()?.try_into().ok();
        match name {
            "outside" => Self::Outside,
            "wallet" => Self::Wallet,
            _ => channel().map_or_else(|| Self::Other(name.to_owned()), Self::Channel),
        }
    }
}

impl fmt::Display for Account {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Outside => f.write_str("outside"),
            Self::Wallet => f.write_str("wallet"),
            Self::Channel(id) => write!(f, "channel:{}", hex::encode(id)),
            Self::Other(name) => f.write_str(name),
        }
    }
}

/// A committed entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LedgerRow {
    pub sequence: u64,
    pub at_ms: u64,
    pub entry: LedgerEntry,
}

impl LedgerRow {
    pub fn cursor(&self) -> LedgerCursor {
        LedgerCursor { sequence: self.sequence, at_ms: self.at_ms }
    }
}

/// The place after an entry. It includes the entry's time, because a restored database can give the same sequence number
/// to another entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LedgerCursor {
    pub sequence: u64,
    pub at_ms: u64,
}

impl LedgerCursor {
    /// The place before the first entry.
    pub const BEGINNING: Self = Self { sequence: 0, at_ms: 0 };
}

impl fmt::Display for LedgerCursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if *self == Self::BEGINNING { f.write_str("0") } else { write!(f, "{}-{}", self.sequence, self.at_ms) }
    }
}

impl FromStr for LedgerCursor {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        const WHY: &str = "must be the cursor of an earlier answer, or 0 for the beginning of the ledger";
        if text == "0" {
            return Ok(Self::BEGINNING);
        }
        let number = |text: &str| text.parse::<i64>().ok().and_then(|it| u64::try_from(it).ok()).ok_or(WHY);
        let (sequence, at_ms) = text.split_once('-').ok_or(WHY)?;
        Ok(Self { sequence: number(sequence)?, at_ms: number(at_ms)? })
    }
}

/// What the ledger has after a cursor.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LedgerTail {
    /// The next entries, oldest first.
    Entries(Vec<LedgerRow>),
    /// The ledger lacks the cursor's own entry. Of the entries before it, those through `kept` are still there.
    Lost { kept: LedgerCursor },
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LedgerBalances {
    /// The node's accounts whose balance is not zero.
    pub msat: BTreeMap<Account, i64>,
    /// How many invoices were paid more than once.
    pub paid_twice: u64,
}

/// The share of a successful payment that has no parts, and so no entries.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnbookedPayment {
    pub payment_id: [u8; 32],
    pub direction: Direction,
    pub amount_msat: u64,
    pub fee_msat: u64,
    pub details: EntryDetails,
}
