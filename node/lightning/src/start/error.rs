//! Why a node does not start.

use holdfast_model::ReadError;
use holdfast_proto::error::Error;
use holdfast_wallet::WalletError;

use super::load::LoadError;
use crate::{
    channels::{fundings::FundingError, recovery::record::RecoveryError, spends::SpendError},
    commit::close_records::CloseRecordError,
    payments::{holds::HoldError, offer_gate::OfferError},
};

/// Why a node cannot be loaded. Trying again does not help: an operator must look at it.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error(transparent)]
    Load(#[from] LoadError),
    #[error(transparent)]
    CloseRecord(#[from] CloseRecordError),
    #[error(transparent)]
    Funding(#[from] FundingError),
    #[error(transparent)]
    Spend(#[from] SpendError),
    #[error(transparent)]
    Hold(#[from] HoldError),
    #[error(transparent)]
    Offer(#[from] OfferError),
    #[error(transparent)]
    Recovery(#[from] RecoveryError),
    #[error("wallet: {0}")]
    Wallet(#[from] WalletError),
    #[error("signer: {0}")]
    Signer(#[from] Error),
    #[error(transparent)]
    Read(#[from] ReadError),
    #[error("the sweeper's record does not parse: {0:?}")]
    Sweeper(lightning::ln::msgs::DecodeError),
    #[error("cannot create the node: {0}")]
    New(String),
}
