//! Demands an idempotency key of the calls that pay. Without one, a retry would pay again, and no lookup could allow a refund.

use holdfast_client::{Error, orders::payee::Payee, v1};
use holdfast_proto::{
    client_key::{self, ClientKey, Rail},
    node,
};
use tonic::Status;

use crate::gateway::Call;

impl Call {
    /// Fails without a key. If the key may begin nothing new, the call goes on, because only the leader knows its repeats.
    ///
    /// The leader checks keys too, but it sees only the hash of one that is too long for its scope's prefix.
    pub(super) fn with_key(self, key: &str, rail: Rail) -> Result<Self, Status> {
        match ClientKey::parse(key).and_then(|key| key.must_be_unambiguous(rail)) {
            Ok(()) => Ok(self),
            Err(Error::Misuse { why, .. }) if !key.is_empty() => Ok(Self { key_flaw: Some(why), ..self }),
            Err(error) => Err(node::status(error)),
        }
    }

    /// Answers a call without a key that would pay this hash. It may repeat one that a gateway of version 0.9 has paid.
    pub(super) async fn without_key(&self, payment_hash: Option<String>) -> Status {
        let Some(payment_id) = payment_hash else { return node::status(client_key::missing()) };
        let direction = v1::PaymentDirection::Outbound.into();
        let lookup = self.payment(v1::GetPaymentRequest { payment_id, direction, ..Default::default() }).await;
        node::status(client_key::refuse_unless_paid(client_key::missing(), lookup.map_err(Error::from)))
    }
}

pub(super) fn invoice_hash(request: &v1::PayInvoiceRequest) -> Option<String> {
    match &request.details {
        Some(details) => Some(details.payment_hash.clone()),
        None => Some(request.invoice.parse::<Payee>().ok()?.bolt11().ok()?.0.payment_hash().to_string()),
    }
}
