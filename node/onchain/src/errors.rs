//! The wallet's errors, as operators see them.

use bdk_wallet::error::CreateTxError;
use holdfast_proto::{
    error::{Error, WalletRefusal},
    rule::Rule,
};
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
        WalletError::ReserveUnconfirmed { .. } => return Error::refused(Rule::ReserveUnconfirmed, error.to_string()),
        WalletError::Wasteful { .. } => return Error::refused(Rule::ChangeUnconfirmed, error.to_string()),
        WalletError::Reorganised(_) => return Error::unavailable(error.to_string()),
        _ => return internal(error),
    };
    let why = not_built(&error).unwrap_or_else(|| error.to_string());
    Error::Misuse { field: field.into(), why, code: code_of(&error) }
}

/// Gateways of version 0.9 know no codes, and recognise these three refusals by their texts.
fn code_of(error: &WalletError) -> Option<WalletRefusal> {
    match error {
        WalletError::Build(CreateTxError::CoinSelection(_)) => Some(WalletRefusal::InsufficientFunds),
        WalletError::Build(CreateTxError::OutputBelowDustLimit(_)) => Some(WalletRefusal::Dust),
        WalletError::Reserve { .. } | WalletError::ReserveCoins { .. } => Some(WalletRefusal::Reserve),
        _ => None,
    }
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

#[cfg(test)]
mod tests {
    use bitcoin::Amount;

    use super::*;

    #[test]
    fn a_refusal_of_an_amount_has_its_code_and_the_words_that_older_gateways_know() {
        let (left, reserve) = (Amount::ZERO, Amount::ONE_SAT);
        let short = bdk_wallet::coin_selection::InsufficientFunds { needed: reserve, available: left };
        for (refusal, expected, words) in [
            (CreateTxError::CoinSelection(short).into(), WalletRefusal::InsufficientFunds, "may be spent have only"),
            (CreateTxError::OutputBelowDustLimit(0).into(), WalletRefusal::Dust, "below the dust limit"),
            (WalletError::Reserve { left, reserve }, WalletRefusal::Reserve, "it would leave"),
            (WalletError::ReserveCoins { left, reserve }, WalletRefusal::Reserve, "it would leave"),
        ] {
            let Error::Misuse { field, why, code } = wallet_error(refusal) else { panic!("{words}") };
            assert!(field == "amount_sat" && code == Some(expected) && why.contains(words), "{field}: {why}");
        }
    }
}
