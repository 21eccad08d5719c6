//! Demands an idempotency key of the calls that pay. Without one, a retry would pay again, and no lookup could allow a refund.

use holdfast_client::{Error, orders::payee::Payee, v1};
use holdfast_proto::{
    client_key::{self, ClientKey, Rail},
    node,
    scope::Scope,
};
use tonic::Status;

use crate::gateway::Call;

impl Call {
    /// Fails without a key. If the key may begin nothing new, the call goes on, because only the leader knows its repeats.
    ///
    /// The leader checks keys too, but it sees only the hash of one that is too long for its scope's prefix.
    pub(super) fn with_key(self, key: &str, rail: Rail) -> Result<Self, Status> {
        let checked = ClientKey::parse(key).and_then(|key| key.must_be_unambiguous(rail));
        match checked.and_then(|()| self.token.scope.iter().try_for_each(|scope| must_suit_both_rails(scope, key))) {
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

/// A withdrawal's prefix is longer than a payment's. If only that one makes the key too long, it is hashed, and the leader
/// cannot find the payment that has the same key.
fn must_suit_both_rails(scope: &Scope, key: &str) -> Result<(), Error> {
    let is_hashed = |kind| !scope.key(kind, key).ends_with(key);
    match is_hashed(v1::OwnedKind::Transaction) && !is_hashed(v1::OwnedKind::Spend) {
        true => Err(Error::misuse(client_key::FIELD, "is too long for its scope: choose one of at most 170 bytes")),
        false => Ok(()),
    }
}

pub(super) fn invoice_hash(request: &v1::PayInvoiceRequest) -> Option<String> {
    match &request.details {
        Some(details) => Some(details.payment_hash.clone()),
        None => Some(request.invoice.parse::<Payee>().ok()?.bolt11().ok()?.0.payment_hash().to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_begins_to_pay_only_if_a_withdrawal_can_find_its_payment() {
        let scope: Scope = "s".repeat(64).parse().unwrap();
        for key in (1..=client_key::LONGEST).map(|length| "k".repeat(length)) {
            let [paying, sending] = [v1::OwnedKind::Spend, v1::OwnedKind::Transaction].map(|it| scope.key(it, &key));
            let is_found = Scope::as_kind(&sending, v1::OwnedKind::Spend) == paying;
            assert_eq!(must_suit_both_rails(&scope, &key).is_ok(), is_found, "{}", key.len());
            assert!(is_found || key.len() > 170, "{}", key.len());
        }
    }
}
