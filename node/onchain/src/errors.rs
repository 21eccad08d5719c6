//! The wallet's errors, as operators see them.

use bdk_wallet::error::CreateTxError;
use holdfast_lightning::channels::reserve::RESERVE_UNCONFIRMED;
use holdfast_proto::error::Error;
use holdfast_requests::calls::mempool::CHANGE_UNCONFIRMED;
use holdfast_wallet::WalletError;

pub fn wallet_error(error: WalletError) -> Error {
    let field = match &error {
        WalletError::Coin(..) => "utxos",
        WalletError::Bump(..) => "txid",
        WalletError::Build(CreateTxError::FeeRateTooLow { .. } | CreateTxError::FeeTooLow { .. }) => {
            "fee_rate_sat_per_vb"
        }
        WalletError::Reserve { .. }
        | WalletError::ReserveCoins { .. }
        | WalletError::TooLarge { .. }
        | WalletError::Build(_) => "amount_sat",
        WalletError::ReserveUnconfirmed { .. } => return Error::refused(RESERVE_UNCONFIRMED, error.to_string()),
        WalletError::Wasteful { .. } => return Error::refused(CHANGE_UNCONFIRMED, error.to_string()),
        WalletError::Reorganised(_) => return Error::unavailable(error.to_string()),
        _ => return internal(error),
    };
    Error::misuse(field, not_built(&error).unwrap_or_else(|| error.to_string()))
}

/// Explains why BDK cannot build a transaction.
fn not_built(error: &WalletError) -> Option<String> {
    match error {
        WalletError::Build(CreateTxError::OutputBelowDustLimit(_)) => {
            Some("is below the dust limit: the network would not relay it, so send more".into())
        }
        WalletError::Build(CreateTxError::FeeRateTooLow { required }) => {
            Some(format!("must be at least {} to replace the transaction", required.to_sat_per_vb_ceil()))
        }
        WalletError::Build(CreateTxError::CoinSelection(short)) => Some(format!(
            "needs {}sat with the fee, but the coins that may be spent have only {}sat: a deposit counts once it has \
             confirmed",
            short.needed.to_sat(),
            short.available.to_sat()
        )),
        _ => None,
    }
}

pub fn internal(error: impl std::fmt::Display) -> Error {
    Error::Internal(error.to_string())
}
