//! Refuses a call that spends if its retry could spend again, because it lacks an idempotency key.
//!
//! A replica takes the key only from the request's field. Version 0.9 has ignored one in the metadata, so a retry across an
//! upgrade or a rollback would pay again if we honoured it.

use holdfast_proto::{
    client_key::{self, FIELD, HEADER},
    error::Error,
    node::v1,
};
use prost::{Message, bytes::Bytes};
use tonic::Request;

use crate::Backend;

/// A gateway's calls come through `Submit`, which has its own check.
pub(super) async fn check(backend: &dyn Backend, method: &str, request: &Request<Bytes>) -> Result<(), Error> {
    // The call's handler reports a request that does not decode.
    macro_rules! keyless {
        ($request:ident) => {
            v1::$request::decode(&request.get_ref()[..]).ok().filter(|it| it.idempotency_key.is_empty())
        };
    }
    let has_metadata = request.metadata().contains_key(HEADER);
    // If the call is refused, this has the payment hash that it names.
    let refused: Option<Option<String>> = match method {
        "PayOffer" => keyless!(PayOfferRequest).map(|_| None),
        "SendKeysend" => keyless!(SendKeysendRequest).map(|it| client_key::keysend_hash(&it)),
        "CreateRefund" => keyless!(CreateRefundRequest).map(|_| None),
        "SendCoins" => keyless!(SendCoinsRequest).map(|_| None),
        // The others need no key: an invoice's hash is paid only once, and the rest pay no customer.
        _ if !has_metadata => None,
        "PayInvoice" => keyless!(PayInvoiceRequest).map(|it| invoice_hash(backend, it)),
        "OpenChannel" => keyless!(OpenChannelRequest).map(|_| None),
        "OpenChannels" => keyless!(OpenChannelsRequest).map(|_| None),
        "BumpTransaction" => keyless!(BumpTransactionRequest).map(|_| None),
        "ConsolidateCoins" => keyless!(ConsolidateCoinsRequest).map(|_| None),
        _ => None,
    };
    let Some(payment_hash) = refused else { return Ok(()) };
    let refusal = match has_metadata {
        true => Error::misuse(FIELD, "is in the metadata, which only a gateway reads: put it into the request's field"),
        false => client_key::missing(),
    };
    let Some(payment_id) = payment_hash else { return Err(refusal) };
    let direction = v1::PaymentDirection::Outbound.into();
    let lookup = backend.payment(v1::GetPaymentRequest { payment_id, direction, ..Default::default() }).await;
    Err(client_key::refuse_unless_paid(refusal, lookup))
}

fn invoice_hash(backend: &dyn Backend, request: v1::PayInvoiceRequest) -> Option<String> {
    if let Some(details) = request.details {
        return Some(details.payment_hash);
    }
    match backend.decode(v1::DecodeRequest { text: request.invoice }).ok()?.content? {
        v1::decode_response::Content::Invoice(invoice) => Some(invoice.payment_hash),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::Fake;

    async fn answer(method: &str, message: impl Message, has_metadata: bool) -> String {
        let mut request = Request::new(Bytes::from(message.encode_to_vec()));
        if has_metadata {
            request.metadata_mut().insert(HEADER, "a".parse().unwrap());
        }
        check(&Fake::leading(), method, &request).await.map_or_else(|error| error.to_string(), |()| "admitted".into())
    }

    #[tokio::test]
    async fn a_call_that_spends_needs_its_key_in_the_field() {
        for (methods, without_any) in [
            (&["PayOffer", "SendKeysend", "CreateRefund", "SendCoins"][..], "is missing"),
            (&["PayInvoice", "OpenChannel", "OpenChannels", "BumpTransaction", "ConsolidateCoins"], "admitted"),
        ] {
            for method in methods {
                assert!(answer(method, (), false).await.contains(without_any), "{method}");
                assert!(answer(method, (), true).await.contains("is in the metadata"), "{method}");
            }
        }
        let keyed = v1::SendCoinsRequest { idempotency_key: "a".into(), ..Default::default() };
        assert_eq!(answer("SendCoins", keyed, true).await, "admitted");
        assert_eq!(answer("GetPayment", (), true).await, "admitted");
    }
}
