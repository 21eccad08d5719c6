//! Converts between protobuf and its JSON form, with the field names of the `.proto` files.

use hyper::body::Bytes;
use prost::Message;
use prost_reflect::{DeserializeOptions, DynamicMessage, FieldDescriptor, Kind, MessageDescriptor, SerializeOptions};
use serde_json::{Map, Value};
use tonic::Status;

use super::unique::Unique;
use crate::gateway::misuse;

/// A request that is put together from a body, a path and a query.
pub struct Request {
    descriptor: MessageDescriptor,
    /// Whether unknown parameters are errors. LND ignores them, and its clients rely on that.
    is_strict: bool,
    /// Whether unknown fields of the body are errors.
    has_strict_body: bool,
    fields: Map<String, Value>,
}

impl Request {
    /// An empty body is an empty object.
    pub fn new(descriptor: MessageDescriptor, body: &[u8], is_strict: bool) -> Result<Self, Status> {
        let fields = match body.trim_ascii() {
            [] => Map::new(),
            body => {
                let fields = serde_json::from_slice(body)
                    .map_err(|error| misuse("body", format!("is not a JSON object: {error}")))?;
                serde_json::from_slice::<Unique>(body).map_err(|error| misuse("body", error.to_string()))?;
                fields
            }
        };
        Ok(Self { descriptor, is_strict, has_strict_body: is_strict, fields })
    }

    pub fn refuse_unknown_fields(&mut self) {
        self.has_strict_body = true;
    }

    /// Sets a field from a URL, or adds to a list. Dots in `path` lead into messages.
    pub fn set(&mut self, path: &str, text: &str) -> Result<(), Status> {
        if self.is_strict && self.has_other(path, text) {
            return Err(misuse(path, "is given twice, with different values: send only one"));
        }
        self.replace(path, text)
    }

    fn has_other(&self, name: &str, text: &str) -> bool {
        let Some(field) = field(&self.descriptor, name).filter(|field| !field.is_list()) else { return false };
        let mut given = [field.name(), field.json_name()].into_iter().filter_map(|name| self.fields.get(name));
        given.any(|value| match value {
            Value::Null => false,
            Value::String(given) => !given.is_empty() && given != text,
            other => text.parse::<Value>().ok().as_ref() != Some(other),
        })
    }

    /// Like [`set`](Self::set), but it overrides a value that the field has.
    pub fn replace(&mut self, path: &str, text: &str) -> Result<(), Status> {
        match set(&self.descriptor, &mut self.fields, path, text) {
            None if self.is_strict => Err(misuse(path, "is not a parameter of this call")),
            _ => Ok(()),
        }
    }

    pub fn encode(self) -> Result<Bytes, Status> {
        let options = DeserializeOptions::new().deny_unknown_fields(self.has_strict_body);
        let read = |json: &Value| DynamicMessage::deserialize_with_options(self.descriptor.clone(), json, &options);
        let json = Value::Object(self.fields);
        read(&json).map(|message| message.encode_to_vec().into()).map_err(|error| {
            // The error does not say where it is.
            let is_wrong = |(name, value): &(&String, &Value)| read(&serde_json::json!({ *name: value })).is_err();
            misuse(
                json.as_object().into_iter().flatten().find(is_wrong).map_or("body", |(name, _)| name),
                error.to_string(),
            )
        })
    }
}

fn field(message: &MessageDescriptor, name: &str) -> Option<FieldDescriptor> {
    message.get_field_by_name(name).or_else(|| message.get_field_by_json_name(name))
}

fn set(message: &MessageDescriptor, fields: &mut Map<String, Value>, path: &str, text: &str) -> Option<()> {
    // A key of a map follows in brackets.
    let (name, rest) = path.split_once(['.', '[']).map_or((path, None), |(name, rest)| (name, Some(rest)));
    let field = field(message, name)?;
    let name = if fields.contains_key(field.json_name()) { field.json_name() } else { field.name() };
    let slot = fields.entry(name).or_insert(Value::Null);
    let value = match (field.kind(), rest) {
        (Kind::Message(inner), Some(rest)) if !field.is_list() => {
            *slot = Value::Object(slot.as_object().cloned().unwrap_or_default());
            return match rest.strip_suffix(']').filter(|_| field.is_map()) {
                Some(key) => slot.as_object_mut().map(|map| drop(map.insert(key.to_owned(), text.into()))),
                None => set(&inner, slot.as_object_mut()?, rest, text),
            };
        }
        (_, Some(_)) => return None,
        (Kind::Bool, _) if ["true", "t", "1"].contains(&&*text.to_ascii_lowercase()) => Value::Bool(true),
        (Kind::Bool, _) if ["false", "f", "0"].contains(&&*text.to_ascii_lowercase()) => Value::Bool(false),
        (Kind::Enum(_), _) => text.parse::<i32>().map_or(text.into(), Value::from),
        _ => text.into(),
    };
    match slot {
        Value::Array(list) if field.is_list() => list.push(value),
        _ => *slot = if field.is_list() { vec![value].into() } else { value },
    }
    Some(())
}

/// Appends an encoded message as JSON on one line. Zeros are there too, and 64-bit numbers are strings.
pub fn write(descriptor: MessageDescriptor, encoded: Bytes, out: &mut Vec<u8>) -> Result<(), Status> {
    let broken = |error: &dyn std::error::Error| Status::internal(format!("the answer has no JSON form: {error}"));
    // Most answers fit. Each step of growth would copy the text and wipe the old buffer.
    out.reserve(3 * encoded.len());
    let message = DynamicMessage::decode(descriptor, encoded).map_err(|error| broken(&error))?;
    let options = SerializeOptions::new().use_proto_field_name(true).skip_default_fields(false);
    message.serialize_with_options(&mut serde_json::Serializer::new(out), &options).map_err(|error| broken(&error))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        lnd::proto::{lnrpc, routerrpc},
        table,
    };

    fn request(call: &str, body: &str, query: &[(&str, &str)], is_strict: bool) -> Result<Bytes, Status> {
        let method = table::all().iter().find(|method| method.descriptor.name() == call).unwrap();
        let mut request = Request::new(method.descriptor.input(), body.as_bytes(), is_strict)?;
        query.iter().try_for_each(|(name, text)| request.set(name, text))?;
        request.encode()
    }

    #[test]
    fn requests_are_read_in_every_spelling_that_clients_use() {
        let body =
            r#"{"amt": "5", "feeLimitSat": 7, "dest": "-_8", "payment_addr": "+/8=", "dest_features": [17], "x": 1}"#;
        let read = routerrpc::SendPaymentRequest::decode(request("SendPaymentV2", body, &[], false).unwrap()).unwrap();
        assert_eq!((read.amt, read.fee_limit_sat, read.dest_features), (5, 7, vec![17]));
        assert_eq!([read.dest, read.payment_addr], [[0xfb, 0xff]; 2]);

        let query = [("channel_point.output_index", "3"), ("force", "True"), ("channel_point.x", "1"), ("_", "17")];
        let read = lnrpc::CloseChannelRequest::decode(request("CloseChannel", "", &query, false).unwrap()).unwrap();
        assert_eq!((read.channel_point.unwrap().output_index, read.force), (3, true));
        let read = request("EstimateFee", "", &[("AddrToAmount[bc1q]", "9")], false).unwrap();
        assert_eq!(lnrpc::EstimateFeeRequest::decode(read).unwrap().addr_to_amount["bc1q"], 9);
    }

    #[test]
    fn no_field_may_be_given_twice() {
        for body in [
            r#"{"fee_limit_sat": 1, "fee_limit_sat": 900}"#,
            r#"{"fee_limit_sat": 1, "feeLimitSat": 900}"#,
            r#"{"route_hints": [{"hop_hints": [], "hop_hints": []}]}"#,
        ] {
            let error = request("SendPaymentV2", body, &[], false).unwrap_err();
            assert!(error.message().contains("twice"), "{error}");
        }
        let body = r#"{"time_pref": -0.5, "amt": null, "route_hints": [{"hop_hints": []}, {"hop_hints": []}]}"#;
        request("SendPaymentV2", body, &[], false).unwrap();
    }

    #[test]
    fn an_error_names_the_field() {
        for (body, query, field) in [
            (r#"{"label": "a", "amount_msat": "many"}"#, &[][..], "amount_msat: "),
            (r#"{"amount_sat": 5}"#, &[], "amount_sat: "),
            ("[]", &[], "body: "),
            ("", &[("hold", "perhaps")], "hold: "),
            ("", &[("colour", "red")], "colour: "),
        ] {
            let error = request("CreateInvoice", body, query, true).unwrap_err();
            assert!(error.message().starts_with(field), "{error}");
        }
    }
}
