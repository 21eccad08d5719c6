//! Refuses gRPC requests with a field that this gateway does not know.
//!
//! Protobuf's decoders drop such a field. But a newer client may use it to change what the other fields mean, as LND's
//! `partial_update` does. Calls that only read may have unknown fields, because they change nothing.

use holdfast_proto::roles::OperatorRole;
use prost_reflect::{DynamicMessage, MessageDescriptor, Value};
use tonic::Status;

use crate::{gateway::misuse, methods::Method, tickets::Ticket};

/// Fails if the request has an unknown field. For a payment or a withdrawal, this leaves the refusal in its `ticket`.
pub fn refuse(method: &Method, request: &[u8], ticket: &Ticket) -> Result<(), Status> {
    if method.role < OperatorRole::Invoice {
        return Ok(());
    }
    // The handler reports a request that is not protobuf.
    let Ok(request) = DynamicMessage::decode(method.descriptor.input(), request) else { return Ok(()) };
    let Some(field) = first_in(&request) else { return Ok(()) };
    let why = "is unknown to this gateway: leave it out, or upgrade the gateway";
    if method.spends.is_some() {
        ticket.refuse_field(&format!("{field} {why}"));
        Ok(())
    } else if method.role >= OperatorRole::Spend && request.has_field_by_name("idempotency_key") {
        // An earlier call with this key may have opened a channel or paid a fee. This code does not deny that.
        Err(Status::unimplemented(format!("{field} {why}, and keep the idempotency key")))
    } else {
        Err(misuse(&field, why))
    }
}

/// Returns whether an encoded message has an unknown field at any depth.
pub fn are_in(descriptor: MessageDescriptor, encoded: &[u8]) -> bool {
    DynamicMessage::decode(descriptor, encoded).is_ok_and(|message| first_in(&message).is_some())
}

/// Returns a name such as `route.hops.#99`. The wire has only the number of a field.
fn first_in(message: &DynamicMessage) -> Option<String> {
    let own = message.unknown_fields().next().map(|field| format!("#{}", field.number()));
    own.or_else(|| {
        message.fields().find_map(|(field, value)| Some(format!("{}.{}", field.name(), first_below(value)?)))
    })
}

fn first_below(value: &Value) -> Option<String> {
    match value {
        Value::Message(message) => first_in(message),
        Value::List(entries) => entries.iter().find_map(first_below),
        Value::Map(entries) => entries.values().find_map(first_below),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use holdfast_client::v1;
    use prost::Message;
    use tonic::Code;

    use super::*;
    use crate::{gateway::is_certain, table};

    /// The field 99, with the value 1.
    const UNKNOWN: &[u8] = &[0x98, 0x06, 1];

    /// Returns the reason in the ticket, if the call goes on.
    fn screen(call: &str, request: &[u8]) -> Result<Option<String>, Status> {
        let method = table::all().iter().find(|method| method.descriptor.full_name() == call).unwrap();
        let ticket = Ticket::default();
        refuse(method, request, &ticket)?;
        Ok(ticket.refusal.into_inner().map(|refusal| refusal.reason))
    }

    #[test]
    fn only_readers_may_send_an_unknown_field_and_only_the_leader_refuses_a_payment() {
        for method in table::all() {
            let call = method.descriptor.full_name();
            assert_eq!(screen(call, &[]).unwrap(), None, "{call}");
            match screen(call, UNKNOWN) {
                Ok(None) => assert!(method.role <= OperatorRole::Read, "{call}"),
                Ok(Some(reason)) => assert!(method.spends.is_some() && reason.starts_with("#99 is unknown"), "{call}"),
                Err(status) => {
                    assert!(method.role > OperatorRole::Read && method.spends.is_none(), "{call}");
                    assert_eq!(status.code(), Code::InvalidArgument, "{call}");
                }
            }
        }
    }

    #[test]
    fn a_field_inside_a_list_is_named_by_its_path() {
        // A route with one hop.
        let request = [&[0x12, 5, 0x22, 3][..], UNKNOWN].concat();
        let reason = screen("routerrpc.Router.SendToRouteV2", &request).unwrap().unwrap();
        assert!(reason.starts_with("route.hops.#99 is unknown"), "{reason}");
    }

    #[test]
    fn the_refusal_of_a_channel_says_nothing_about_an_earlier_call_with_its_key() {
        let open = v1::OpenChannelRequest { idempotency_key: "first".into(), ..Default::default() }.encode_to_vec();
        let refusal = screen("holdfast.node.v1.Node.OpenChannel", &[&open[..], UNKNOWN].concat()).unwrap_err();
        assert!(!is_certain(&refusal), "{refusal}");
    }
}
