//! Answers a call without an idempotency key whose payment hash is paid already, or is being paid.
//!
//! It may be a retry, or the request of another customer who has the same invoice. A refusal would make the first refund a
//! payment, and the earlier success would make the second book one twice. So the answer is "may be done".

use bitcoin::hashes::{Hash, sha256};
use holdfast_client::{orders::payee::Payee, v1};
use holdfast_proto::{
    doubt::{MayBeDone, NO_KEY},
    node,
};
use tonic::{Code, Status};

use crate::{gateway::Call, leader::ask, submit::Spend};

/// Submits the payment of an invoice or a keysend. `has_key` says whether the client has chosen its key.
pub(super) async fn pay_hash(call: &Call, spend: Spend, msat: u64, has_key: bool) -> Result<v1::Payment, Status> {
    let keyless = (!has_key).then(|| spend.clone());
    match (call.submit_payment(spend, msat).await, keyless) {
        (Err(status), Some(spend)) if status.code() == Code::AlreadyExists => Err(doubt(call, &spend).await),
        (answer, _) => answer,
    }
}

async fn doubt(call: &Call, spend: &Spend) -> Status {
    let request = v1::GetPaymentRequest {
        payment_id: payment_hash(spend).unwrap_or_default(),
        direction: v1::PaymentDirection::Outbound.into(),
        ..Default::default()
    };
    // This fails for the payments of other scopes.
    let earlier = match ask!(call.quickly(), get_payment, request).await {
        Ok(payment) => format!("payment {}", payment.payment_id),
        Err(_) => "an earlier payment".to_owned(),
    };
    let why = format!(
        "{earlier} has this payment hash, and without an idempotency key the node cannot tell whether it was yours. \
         Nothing more is paid: find out before you refund, and send a key with each payment"
    );
    node::status(MayBeDone::new(NO_KEY, why).into())
}

fn payment_hash(spend: &Spend) -> Option<String> {
    match spend {
        Spend::PayInvoice(v1::PayInvoiceRequest { details: Some(details), .. }) => Some(details.payment_hash.clone()),
        Spend::PayInvoice(request) => {
            Some(request.invoice.parse::<Payee>().ok()?.bolt11().ok()?.0.payment_hash().to_string())
        }
        Spend::SendKeysend(request) => Some(sha256::Hash::hash(&hex::decode(&request.preimage).ok()?).to_string()),
        _ => None,
    }
}
