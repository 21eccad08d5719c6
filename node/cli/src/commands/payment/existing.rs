//! Finds the payment that an earlier request has begun.

use holdfast_ops::exit::Exit;
use holdfast_orders::payee::Payee;
use holdfast_proto::node::{Word, v1};

use crate::{cluster::Cluster, failure::Failure};

/// Returns the attempt that began under this idempotency key.
pub(super) async fn with_key(cluster: &Cluster, idempotency_key: String) -> Result<v1::Payment, Failure> {
    get(cluster, v1::GetPaymentRequest { idempotency_key, ..Default::default() }).await
}

/// Adds the payment's id and status to the refusal of an invoice that is paid, or is being paid.
///
/// It stays an error even if that payment has succeeded, because two customers may have sent the same invoice.
pub(super) async fn explain(cluster: &Cluster, payee: &Payee, refusal: Failure) -> Failure {
    let refusal = Failure { exit: Exit::PaymentExists, ..refusal };
    let Ok((invoice, _)) = payee.bolt11() else { return refusal };
    let id = invoice.payment_hash().to_string();
    let request = v1::GetPaymentRequest {
        payment_id: id.clone(),
        direction: v1::PaymentDirection::Outbound.into(),
        ..Default::default()
    };
    // The payment of an earlier node is not found.
    let status = get(cluster, request).await.ok().map(|payment| payment.status().word());
    let refusal = match &status {
        Some(status) => refusal.hint(format!("its status is {status}: `holdfast payment show {id}` has the details")),
        None => refusal,
    };
    refusal.fact("payment_id", id).fact("status", status)
}

async fn get(cluster: &Cluster, request: v1::GetPaymentRequest) -> Result<v1::Payment, Failure> {
    cluster.on_any(async |mut c| c.get_payment(request.clone()).await).await
}
