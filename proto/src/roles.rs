//! The roles of operators and of tokens, and the role that each call of `holdfast.node.v1.Node` requires.

use std::fmt;

use serde::Deserialize;

/// Each role includes the rights of those before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum OperatorRole {
    /// No rights: disables a certificate.
    None,
    /// Reads everything.
    Read,
    /// Receives money, and sets labels.
    Invoice,
    /// Spends money.
    Spend,
    /// Manages channels, peers and leadership.
    Admin,
}

impl OperatorRole {
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::None => "none",
            Self::Read => "read",
            Self::Invoice => "invoice",
            Self::Spend => "spend",
            Self::Admin => "admin",
        }
    }
}

impl fmt::Display for OperatorRole {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// A call's name with a static lifetime, and the role that it requires.
pub fn required(method: &str) -> Option<(&'static str, OperatorRole)> {
    CALLS.iter().find(|(name, _)| *name == method).copied()
}

/// Every call of the service. A test fails if one is missing.
pub const CALLS: &[(&str, OperatorRole)] = &[
    ("GetInfo", OperatorRole::Read),
    ("GetLeader", OperatorRole::Read),
    ("Diagnose", OperatorRole::Read),
    ("GetBalance", OperatorRole::Read),
    ("ListLedgerEntries", OperatorRole::Read),
    ("CheckLedger", OperatorRole::Read),
    ("ListPeers", OperatorRole::Read),
    ("ListFronts", OperatorRole::Read),
    ("GetChannel", OperatorRole::Read),
    ("ListChannels", OperatorRole::Read),
    ("DescribeGraph", OperatorRole::Read),
    ("FindRoute", OperatorRole::Read),
    ("ExportChannelBackup", OperatorRole::Read),
    ("ListChannelRecoveries", OperatorRole::Read),
    ("GetInvoice", OperatorRole::Read),
    ("ListInvoices", OperatorRole::Read),
    ("GetPayment", OperatorRole::Read),
    ("ListPayments", OperatorRole::Read),
    ("ListForwards", OperatorRole::Read),
    ("GetOffer", OperatorRole::Read),
    ("ListOffers", OperatorRole::Read),
    ("Decode", OperatorRole::Read),
    ("ListAddresses", OperatorRole::Read),
    ("ListUtxos", OperatorRole::Read),
    ("ListLabels", OperatorRole::Read),
    ("GetDescriptors", OperatorRole::Read),
    ("WatchEvents", OperatorRole::Read),
    ("ListTransactions", OperatorRole::Read),
    ("QuoteFee", OperatorRole::Read),
    ("ListRevokedTokens", OperatorRole::Read),
    ("RevokeToken", OperatorRole::Invoice),
    ("HoldCursor", OperatorRole::Invoice),
    ("NewAddress", OperatorRole::Invoice),
    ("CreateInvoice", OperatorRole::Invoice),
    ("SettleInvoice", OperatorRole::Invoice),
    ("CancelInvoice", OperatorRole::Invoice),
    ("CreateOffer", OperatorRole::Invoice),
    ("DisableOffer", OperatorRole::Invoice),
    ("ClaimRefund", OperatorRole::Invoice),
    ("SetLabel", OperatorRole::Invoice),
    ("PayInvoice", OperatorRole::Spend),
    ("PayOffer", OperatorRole::Spend),
    ("SendKeysend", OperatorRole::Spend),
    ("CreateRefund", OperatorRole::Spend),
    // A probe ties up our own money in HTLCs.
    ("Probe", OperatorRole::Spend),
    ("SendCoins", OperatorRole::Spend),
    ("BumpTransaction", OperatorRole::Spend),
    ("ReserveBudget", OperatorRole::Spend),
    ("SettleBudget", OperatorRole::Spend),
    ("SignMessage", OperatorRole::Admin),
    ("ConnectPeer", OperatorRole::Admin),
    ("DisconnectPeer", OperatorRole::Admin),
    ("CutFront", OperatorRole::Admin),
    ("AdmitFront", OperatorRole::Admin),
    ("OpenChannel", OperatorRole::Admin),
    ("CloseChannel", OperatorRole::Admin),
    ("SetChannelPolicy", OperatorRole::Admin),
    ("RescanWallet", OperatorRole::Admin),
    ("RecoverChannels", OperatorRole::Admin),
    ("AcceptDatabaseLoss", OperatorRole::Admin),
    ("Handover", OperatorRole::Admin),
];
