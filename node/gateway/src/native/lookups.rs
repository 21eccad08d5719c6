//! Answers the calls that find a payment or a withdrawal by its idempotency key. A client refunds after their `NOT_FOUND`.

use holdfast_client::v1;
use tonic::{Code, Status};

use crate::{
    gateway::{Call, misuse},
    leader::ask,
};

pub(super) async fn get_payment(call: Call, request: v1::GetPaymentRequest) -> Result<v1::Payment, Status> {
    let key = request.idempotency_key.clone();
    if !key.is_empty() && request.direction() == v1::PaymentDirection::Inbound {
        return Err(misuse("direction", "is inbound, but idempotency_key finds only outbound payments: leave it out"));
    }
    call.payment(request).await.map_err(|status| unless_trimmed(&key, status))
}

pub(super) async fn get_withdrawal(call: Call, request: v1::GetWithdrawalRequest) -> Result<v1::Withdrawal, Status> {
    let key = request.idempotency_key.clone();
    ask!(call, get_withdrawal, request).await.map_err(|status| unless_trimmed(&key, status))
}

/// The withdrawal may still be on its way.
pub(super) async fn cancel_withdrawal(
    call: Call,
    request: v1::CancelWithdrawalRequest,
) -> Result<v1::Withdrawal, Status> {
    call.fence_withdrawals().await?;
    let key = request.idempotency_key.clone();
    ask!(call, cancel_withdrawal, request).await.map_err(|status| unless_trimmed(&key, status))
}

/// HTTP removes the whitespace around a header's value, so a request may have paid under the trimmed key. The leader
/// looks for that too, but cannot if a scope has hashed the key.
fn unless_trimmed(key: &str, status: Status) -> Status {
    if status.code() != Code::NotFound || key.trim() == key {
        return status;
    }
    misuse("idempotency_key", "begins or ends with whitespace, which a header loses: look it up without that")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_that_a_header_would_trim_is_never_denied() {
        let code = |key: &str, code: Code| unless_trimmed(key, Status::new(code, "")).code();
        for key in ["a ", " a", "a\t", "a\r\n", " "] {
            assert_eq!(code(key, Code::NotFound), Code::InvalidArgument, "{key:?}");
            assert_eq!(code(key, Code::Unavailable), Code::Unavailable, "{key:?}");
        }
        for key in ["a", "a b", ""] {
            assert_eq!(code(key, Code::NotFound), Code::NotFound, "{key:?}");
        }
    }
}
