//! Why a node does not start.

use holdfast_commit::close_records::CloseRecordError;
use holdfast_lightning::channels::{fundings::FundingError, recovery::record::RecoveryError, spends::SpendError};
use holdfast_model::ReadError;
use holdfast_payments::{offer_gate::OfferError, receiving::holds::HoldError, sending::accepted::RecordError};
use holdfast_proto::error::Error;
use holdfast_wallet::WalletError;

use super::load::LoadError;

/// Why a node cannot be loaded. Trying again does not help: an operator must look at it.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error("the stored node is damaged: {0}")]
    Load(#[from] LoadError),
    #[error(
        "the stored node is damaged: {cause}, and the node cannot start without it, because {why}. No replica watches \
        the chain now. Keep the watchtower running, never delete the monitor's row, and follow \
        docs/how-to/recover.md#a-stored-record-is-damaged"
    )]
    MonitorNeeded { cause: String, why: String },
    #[error("the stored node is damaged: {0} (table holdfast.kv, namespace `closing` or `closing-begun`)")]
    CloseRecord(#[from] CloseRecordError),
    #[error("the stored node is damaged: {0} (table holdfast.kv, namespace `funding`)")]
    Funding(#[from] FundingError),
    #[error("the stored node is damaged: {0} (table holdfast.kv, namespace `settling`)")]
    Spend(#[from] SpendError),
    #[error("the stored node is damaged: {0} (table holdfast.kv, namespace `holds`)")]
    Hold(#[from] HoldError),
    #[error("the stored node is damaged: {0} (table holdfast.kv, namespace `disabled-offers`)")]
    Offer(#[from] OfferError),
    #[error("the stored node is damaged: {0} (table holdfast.kv, namespace `channel-recovery`)")]
    Recovery(#[from] RecoveryError),
    #[error("the stored node is damaged: {0} (table holdfast.kv, namespace `accepted-payments`)")]
    Payment(#[from] RecordError),
    #[error("wallet: {0}")]
    Wallet(WalletError),
    #[error("the stored node is damaged: {0} (table holdfast.kv, namespace `{1}`)")]
    WalletRecord(WalletError, &'static str),
    #[error("signer: {0}")]
    Signer(#[from] Error),
    #[error(transparent)]
    Read(#[from] ReadError),
    #[error(
        "the stored node is damaged: the sweeper's record does not parse: {0:?} (table holdfast.kv, key `output_sweeper`)"
    )]
    Sweeper(lightning::ln::msgs::DecodeError),
    #[error("cannot create the node: {0}")]
    New(String),
}

impl StartError {
    /// Whether a stored record is at fault.
    pub fn is_damage(&self) -> bool {
        !matches!(self, Self::Wallet(_) | Self::Signer(_) | Self::Read(_) | Self::New(_))
    }
}

impl From<WalletError> for StartError {
    fn from(error: WalletError) -> Self {
        match error {
            WalletError::Records(_) | WalletError::Empty => Self::WalletRecord(error, "wallet"),
            WalletError::Reservations(_) => Self::WalletRecord(error, "bumps"),
            _ => Self::Wallet(error),
        }
    }
}
