//! Limits the size of every field in a request, and keeps answers small enough for clients.
//!
//! Both walk the message by its descriptor, so a new field has a limit from the start. docs/reference/api.md lists
//! the limits.

use std::sync::LazyLock;

use holdfast_proto::{
    error::Error,
    node::{BARE_DESCRIPTOR_SET, must_be_short},
};
use prost::Message;
use prost_reflect::{DescriptorPool, DynamicMessage, MessageDescriptor, MethodDescriptor, ReflectMessage, Value};

/// The most bytes in the fields with these names. Some calls have a lower limit of their own.
const FIELDS: [(&[&str], usize); 5] = [
    (&["invoice", "offer", "refund", "text", "address", "reference", "references", "message"], 65_536),
    (&["order", "psbt", "transaction", "body"], 131_072),
    (&["description", "payer_note"], 4096),
    (&["label", "metadata"], 1024),
    (&["idempotency_key"], 256),
];
/// Errors may quote such a field, and clients accept only a few KiB of error.
const OTHER_FIELDS: usize = 512;
/// The leader checks these itself, once it knows that the call is no repeat. All other texts are compared or stored in
/// Postgres, which has no NUL.
const MAY_HAVE_NUL: [&str; 2] = ["description", "payer_note"];

/// What gRPC clients accept by default.
const MOST_IN_ANSWER: usize = 4 << 20;
/// No request can store a longer text.
const LONGEST_TEXT: usize = 65_536;
const KEPT_OF_TEXT: usize = 1024;

/// Refuses a request of the call `method` if a field is too large.
pub(super) fn check(method: &str, request: &impl Message) -> Result<(), Error> {
    let request = described(method).and_then(|method| dynamic(method.input(), request));
    check_message(&request.ok_or_else(|| Error::Internal(format!("the contract has no call {method}")))?, "")
}

fn check_message(message: &DynamicMessage, path: &str) -> Result<(), Error> {
    message.fields().try_for_each(|(field, value)| check_value(field.name(), value, &format!("{path}{}", field.name())))
}

fn check_value(name: &str, value: &Value, path: &str) -> Result<(), Error> {
    let most = FIELDS.iter().find(|(names, _)| names.contains(&name)).map_or(OTHER_FIELDS, |(_, most)| *most);
    let must_fit = |bytes: usize| match bytes <= most {
        true => Ok(()),
        false => Err(Error::misuse(path, format!("must be at most {most} bytes, is {bytes}"))),
    };
    match value {
        Value::String(text) if text.contains('\0') && !MAY_HAVE_NUL.contains(&name) => {
            Err(Error::misuse(path, "must not contain NUL"))
        }
        Value::String(text) => must_fit(text.len()),
        Value::Bytes(bytes) => must_fit(bytes.len()),
        // A client's call keeps the names of its fields when a gateway submits it.
        Value::Message(call) if call.descriptor().name().ends_with("Request") => check_message(call, ""),
        Value::Message(message) => check_message(message, &format!("{path}.")),
        Value::List(entries) => {
            must_be_short(path, entries.len())?;
            entries.iter().try_for_each(|entry| check_value(name, entry, path))
        }
        _ => Ok(()),
    }
}

/// Shortens the huge texts of an answer that a client would refuse whole. Earlier releases stored texts of any length.
pub(super) fn abridged<A: Message + Default>(method: &str, answer: A) -> A {
    if answer.encoded_len() <= MOST_IN_ANSWER {
        return answer;
    }
    let Some(mut message) = described(method).and_then(|method| dynamic(method.output(), &answer)) else {
        return answer;
    };
    message.fields_mut().for_each(|(_, value)| abridge(value));
    message.transcode_to().unwrap_or(answer)
}

fn abridge(value: &mut Value) {
    match value {
        // The ellipsis also keeps a shortened offer from being read as another one.
        Value::String(text) if text.len() > LONGEST_TEXT => {
            *text = format!("{}\u{2026}", &text[..text.floor_char_boundary(KEPT_OF_TEXT)]);
        }
        Value::Message(message) => message.fields_mut().for_each(|(_, value)| abridge(value)),
        Value::List(entries) => entries.iter_mut().for_each(abridge),
        Value::Map(entries) => entries.values_mut().for_each(abridge),
        _ => {}
    }
}

fn described(method: &str) -> Option<&'static MethodDescriptor> {
    METHODS.iter().find(|described| described.name() == method)
}

static METHODS: LazyLock<Vec<MethodDescriptor>> = LazyLock::new(|| {
    // Cannot fail: they are compiled in, and every test that calls the API parses them.
    let contract = DescriptorPool::decode(BARE_DESCRIPTOR_SET).expect("the compiled descriptors are valid");
    contract.services().flat_map(|service| service.methods().collect::<Vec<_>>()).collect()
});

fn dynamic(descriptor: MessageDescriptor, message: &impl Message) -> Option<DynamicMessage> {
    DynamicMessage::decode(descriptor, message.encode_to_vec().as_slice()).ok()
}

#[cfg(test)]
mod tests {
    use holdfast_proto::{
        identity::Role,
        node::{MOST_ENTRIES, v1},
    };
    use prost_reflect::Kind;

    use super::*;
    use crate::testing::Fixture;

    #[test]
    fn every_text_of_every_request_has_the_limit_that_the_manual_states() {
        let page = include_str!("../../../docs/reference/api.md");
        let stated = |name: &str| {
            let row = |name: &str| page.lines().find(|row| row.starts_with("| field") && row.contains(name));
            let row = row(&format!("`{name}`")).or(row("any other")).unwrap();
            row.split(" | ").nth(1).unwrap().split(' ').next().unwrap().parse::<usize>().unwrap()
        };
        let mut seen = 0;
        for method in METHODS.iter() {
            for field in method.input().fields().filter(|field| matches!(field.kind(), Kind::String | Kind::Bytes)) {
                let with = |length: usize| {
                    let value = match field.kind() {
                        Kind::Bytes => Value::Bytes(vec![1; length].into()),
                        _ => Value::String("a".repeat(length)),
                    };
                    let mut request = DynamicMessage::new(method.input());
                    request.set_field(&field, if field.is_list() { Value::List(vec![value]) } else { value });
                    check(method.name(), &request)
                };
                let most = stated(field.name());
                assert_eq!(with(most), Ok(()), "{}", field.full_name());
                assert!(matches!(with(most + 1), Err(Error::Misuse { field: named, .. }) if named == field.name()));
                seen += 1;
            }
        }
        assert!(seen > 60 && page.contains(&format!("| {MOST_ENTRIES} entries |")), "{seen}");
    }

    #[tokio::test]
    async fn a_request_beyond_a_limit_does_not_reach_the_node() {
        let fixture = Fixture::leading().await;
        let mut client = fixture.client(Role::Operator, "o").await;
        let offer = |bytes| v1::CreateOfferRequest { description: "a".repeat(bytes), ..Default::default() };
        client.create_offer(offer(4096)).await.unwrap();
        let coins = v1::SendCoinsRequest {
            utxos: vec![String::new(); MOST_ENTRIES + 1],
            idempotency_key: "a".into(),
            ..Default::default()
        };
        let channel = v1::ChannelBackupEntry { channel_id: "a".repeat(OTHER_FIELDS + 1), ..Default::default() };
        let backup = v1::RecoverChannelsRequest { channels: vec![channel], ..Default::default() };
        let filter = v1::ListPaymentsRequest { label: "a\0".into(), ..Default::default() };
        for (status, says) in [
            (client.create_offer(offer(2_000_000)).await.unwrap_err(), "description: must be at most 4096 bytes"),
            (client.send_coins(coins).await.unwrap_err(), "utxos: must be at most 2000 entries"),
            (client.recover_channels(backup).await.unwrap_err(), "channels.channel_id: must be at most"),
            (client.list_payments(filter).await.unwrap_err(), "label: must not contain NUL"),
        ] {
            assert!(status.code() == tonic::Code::InvalidArgument && status.message().contains(says), "{status}");
        }
    }

    #[test]
    fn only_an_answer_that_no_client_takes_is_abridged() {
        let list = |characters| {
            let offer = v1::Offer { description: "\u{65e5}".repeat(characters), sequence: 7, ..Default::default() };
            v1::ListOffersResponse { offers: vec![offer], next_page_token: "7".into() }
        };
        assert!(abridged("ListOffers", list(1_000_000)) == list(1_000_000));
        let mut expected = list(KEPT_OF_TEXT / 3);
        expected.offers[0].description.push('\u{2026}');
        assert!(abridged("ListOffers", list(2_000_000)) == expected);
    }
}
