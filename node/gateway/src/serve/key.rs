//! The header `Idempotency-Key`, which gRPC calls metadata. If it were ignored, a client that repeats its call would pay
//! twice.

use holdfast_proto::{
    client_key::{self, FIELD, HEADER},
    node,
};
use hyper::{HeaderMap, body::Bytes};
use prost::Message;
use prost_reflect::{DynamicMessage, Value};
use tonic::Status;

use crate::methods::Method;

/// Puts the header's key into a request that takes one. A lookup ignores the header, because its field names another call.
pub fn from_header(method: &Method, headers: &HeaderMap, request: Bytes) -> Result<Bytes, Status> {
    let is_lookup = method.routes.iter().any(|route| route.starts_with("GET "));
    let field = method.descriptor.input().get_field_by_name(FIELD).filter(|_| !is_lookup);
    let Some(field) = field.filter(|_| headers.contains_key(HEADER)) else { return Ok(request) };
    let mut message = DynamicMessage::decode(method.descriptor.input(), request)
        .map_err(|error| Status::invalid_argument(error.to_string()))?;
    let given = message.get_field(&field).as_str().unwrap_or_default().to_owned();
    let key =
        headers.get_all(HEADER).iter().try_fold(given, |key, header| client_key::of_header(header.as_bytes(), &key));
    let key = key.map_err(node::status)?;
    message.set_field(&field, Value::String(key));
    Ok(message.encode_to_vec().into())
}

#[cfg(test)]
mod tests {
    use holdfast_client::v1;

    use super::*;
    use crate::{methods::Api, table};

    fn with_header(call: &str, key: &str, request: &impl Message) -> Result<Bytes, Status> {
        let is_it = |method: &&Method| method.api == Api::Holdfast && method.descriptor.name() == call;
        let mut headers = HeaderMap::new();
        headers.insert("idempotency-key", key.parse().unwrap());
        from_header(table::all().iter().find(is_it).unwrap(), &headers, request.encode_to_vec().into())
    }

    fn withdrawal(key: &str) -> v1::SendCoinsRequest {
        v1::SendCoinsRequest { address: "bc1q".into(), idempotency_key: key.into(), ..Default::default() }
    }

    #[test]
    fn a_header_gives_a_request_its_key_and_never_replaces_another() {
        for given in ["", "a"] {
            assert_eq!(with_header("SendCoins", "a", &withdrawal(given)).unwrap(), withdrawal("a").encode_to_vec());
        }
        for (header, given, why) in [("a", "b", "differs"), ("", "", "is empty"), (" ", "a", "is empty")] {
            let refusal = with_header("SendCoins", header, &withdrawal(given)).unwrap_err();
            assert!(refusal.message().starts_with(&format!("idempotency_key: {why}")), "{refusal}");
        }
    }

    #[test]
    fn a_lookup_keeps_its_own_key() {
        let lookup = v1::GetWithdrawalRequest { idempotency_key: "b".into() };
        assert_eq!(with_header("GetWithdrawal", "a", &lookup).unwrap(), lookup.encode_to_vec());
    }
}
