//! Errors in LND's terms.

use holdfast_client::Error;
use holdfast_proto::error::WalletRefusal;
use tonic::{Code, Status};

/// Our names of fields in errors, and LND's.
const FIELDS: [(&str, &str); 5] = [
    ("details.payment_secret", "payment_addr"),
    ("details.node_id", "dest"),
    ("retry_for", "timeout_seconds"),
    ("route.max_cltv_delta", "cltv_limit"),
    ("route.last_node_id", "last_hop_pubkey"),
];

/// LND's errors have no details. Its clients know that nothing was sent after PERMISSION_DENIED, and have never seen
/// FAILED_PRECONDITION.
pub fn status(status: Status) -> Status {
    let code = if status.code() == Code::FailedPrecondition { Code::PermissionDenied } else { status.code() };
    if let Error::Misuse { field, why, .. } = Error::from(status.clone())
        && let Some((_, lnds)) = FIELDS.iter().find(|(ours, _)| *ours == field)
    {
        return Status::new(code, format!("{lnds}: {why}"));
    }
    Status::new(code, status.message())
}

/// Gives LND's text to the wallet's refusal of an amount. Every other error stays as it is, and so does each code.
pub fn of_withdrawal(status: Status) -> Status {
    let Error::Misuse { why, code: Some(code), .. } = Error::from(status.clone()) else { return status };
    let text = match code {
        WalletRefusal::InsufficientFunds => {
            // ln-service compares the whole text, so the explanation cannot follow it.
            tracing::info!(why, "the wallet lacks the money for a withdrawal");
            "insufficient funds available to construct transaction".to_owned()
        }
        WalletRefusal::Dust => format!("transaction output is dust: the amount {why}"),
        WalletRefusal::Reserve => format!("reserved wallet balance invalidated: {why}"),
    };
    Status::new(status.code(), text)
}

/// Refuses the first of these fields that is set.
pub fn refuse(fields: &[(&str, bool)]) -> Result<(), Status> {
    match fields.iter().find(|(_, is_set)| *is_set) {
        Some((name, _)) => Err(Status::invalid_argument(format!("Holdfast does not support {name}: leave it out"))),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use holdfast_proto::node;

    use super::*;
    use crate::gateway::misuse;

    #[test]
    fn the_wrong_field_gets_lnds_name_and_quoted_text_stays() {
        assert_eq!(status(misuse("retry_for", "is too long")).message(), "timeout_seconds: is too long");
        assert_eq!(status(misuse("label", "is `retry_for: 1`")).message(), "label: is `retry_for: 1`");
    }

    #[test]
    fn only_a_certain_refusal_of_an_amount_gets_lnds_text() {
        let why = "needs 9sat with the fee, but the coins that may be spent have only 5sat";
        let code = Some(WalletRefusal::InsufficientFunds);
        let of_wallet = Error::Misuse { field: "amount_sat".into(), why: "other words".into(), code };
        let refusal = status(of_withdrawal(node::status(of_wallet)));
        assert_eq!(refusal.code(), Code::InvalidArgument);
        assert_eq!(refusal.message(), "insufficient funds available to construct transaction");

        // A client refunds after LND's text, and a withdrawal that is in doubt can quote the wallet.
        let doubt = node::status(Error::may_be_done("database-behind", format!("amount_sat: {why}")));
        for other in [doubt, Status::unknown(why), misuse("label", why), misuse("amount_sat", why)] {
            let kept = of_withdrawal(other.clone());
            assert_eq!((kept.code(), kept.message()), (other.code(), other.message()));
        }
    }
}
