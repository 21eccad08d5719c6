//! Shows the API's messages as JSON and as text, both with the names from the `.proto` files.
//!
//! Enums are words (`PAYMENT_STATUS_HELD` is `held`), times are RFC 3339, durations are seconds, and absent fields are
//! null.

use std::sync::{
    LazyLock,
    atomic::{AtomicBool, Ordering},
};

use comfy_table::{CellAlignment, Table, presets};
pub use holdfast_input::value::printable;
use holdfast_proto::{amounts, node};
use prost_reflect::{
    DescriptorPool, DynamicMessage, FieldDescriptor, Kind, ReflectMessage, Value as Field, prost::Name,
};
use serde_json::{Map, Value, json};
use time::{
    OffsetDateTime,
    format_description::{StaticFormatDescription, well_known::Rfc3339},
    macros::format_description,
};

static CONTRACT: LazyLock<DescriptorPool> = LazyLock::new(|| {
    // Cannot fail: they are compiled in, and every test that prints an answer parses them.
    DescriptorPool::decode(node::BARE_DESCRIPTOR_SET).expect("the compiled descriptors are valid")
});

pub fn json<M: Name>(message: &M) -> Value {
    let dynamic = CONTRACT
        .get_message_by_name(&M::full_name())
        .and_then(|descriptor| DynamicMessage::decode(descriptor, &message.encode_to_vec()[..]).ok());
    dynamic.as_ref().map(object).unwrap_or_default()
}

pub fn all<M: Name>(messages: &[M]) -> Vec<Value> {
    messages.iter().map(json).collect()
}

fn object(message: &DynamicMessage) -> Value {
    let number =
        |name| message.get_field_by_name(name).and_then(|value| value.as_i64().or(value.as_i32().map(Into::into)));
    let (seconds, nanos) = (number("seconds").unwrap_or(0), number("nanos").unwrap_or(0));
    match message.descriptor().full_name() {
        "google.protobuf.Timestamp" => {
            let time =
                OffsetDateTime::from_unix_timestamp_nanos(i128::from(seconds) * 1_000_000_000 + i128::from(nanos));
            json!(time.ok().and_then(|time| time.format(&Rfc3339).ok()))
        }
        "google.protobuf.Duration" => json!(seconds as f64 + nanos as f64 / 1e9),
        _ => {
            let field = |field: FieldDescriptor| (field.name().to_owned(), value_of(message, &field));
            Value::Object(message.descriptor().fields().map(field).collect())
        }
    }
}

fn value_of(message: &DynamicMessage, field: &FieldDescriptor) -> Value {
    match field.supports_presence() && !message.has_field(field) {
        true => Value::Null,
        false => value(&field.kind(), &message.get_field(field)),
    }
}

fn value(kind: &Kind, field: &Field) -> Value {
    match field {
        Field::Bool(is) => json!(is),
        Field::I32(number) => json!(number),
        Field::I64(number) => json!(number),
        Field::F64(number) => json!(number),
        Field::String(text) => json!((!text.is_empty()).then_some(text)),
        Field::EnumNumber(number) => word(kind, *number),
        Field::Message(message) => object(message),
        Field::List(items) => items.iter().map(|item| value(kind, item)).collect(),
        Field::Map(entries) => {
            let kind = kind.as_message().map(|entry| entry.map_entry_value_field().kind());
            let entry = |(name, field)| (text_of(name), kind.as_ref().map_or(Value::Null, |kind| value(kind, field)));
            Value::Object(entries.iter().map(entry).collect::<Map<_, _>>())
        }
        // The API has no other types: integers are signed (AIP-141), and bytes are sent as hex.
        _ => Value::Null,
    }
}

fn text_of(key: &prost_reflect::MapKey) -> String {
    key.as_str().unwrap_or_default().to_owned()
}

/// An enum value's name without the prefix that repeats the enum's name.
fn word(kind: &Kind, number: i32) -> Value {
    let Some(descriptor) = kind.as_enum() else { return Value::Null };
    let Some(name) = descriptor.get_value(number).filter(|_| number != 0) else { return Value::Null };
    let boundaries = descriptor.name().chars().skip(1).filter(char::is_ascii_uppercase).count();
    let prefix = descriptor.name().len() + boundaries + 1;
    json!(name.name().get(prefix..).unwrap_or_default().to_ascii_lowercase().replace('_', "-"))
}

/// A line for each of these fields that has a value.
pub fn fields(message: &Value, names: &[&str]) -> String {
    pairs(names.iter().map(|name| (title(name), cell(name, &message[name]))))
}

/// A line for each pair that has a value.
pub fn pairs<T: Into<String>>(pairs: impl IntoIterator<Item = (T, String)>) -> String {
    let mut table = plain();
    for (name, value) in pairs.into_iter().filter(|(_, value)| !value.is_empty()) {
        table.add_row([name.into(), printable(&value)]);
    }
    spaced(&mut table);
    table.trim_fmt() + "\n"
}

/// A table with a column for each of these fields, or `none` if there are no messages. Shortens ids, except in the
/// first column.
pub fn table(messages: &[Value], names: &[&str], none: &str) -> String {
    if messages.is_empty() {
        return none.to_owned();
    }
    let mut table = plain();
    table.set_header(names.iter().map(|name| title(name)));
    for message in messages {
        let cells = names.iter().enumerate().map(|(column, name)| {
            let text = printable(&cell(name, &message[name]));
            // `wallet bump` and block explorers need a whole txid.
            if column > 0 && *name != "txid" { short(text) } else { text }
        });
        table.add_row(cells);
    }
    spaced(&mut table);
    for (column, name) in names.iter().enumerate() {
        if messages.iter().any(|message| message[name].is_number())
            && let Some(column) = table.column_mut(column)
        {
            column.set_cell_alignment(CellAlignment::Right);
        }
    }
    table.trim_fmt() + "\n"
}

fn plain() -> Table {
    let mut table = Table::new();
    table.load_style(presets::NOTHING);
    table
}

fn spaced(table: &mut Table) {
    for column in table.column_iter_mut() {
        column.set_padding((0, 2));
    }
}

/// A field's name as a title. It omits the unit, which the values show.
fn title(name: &str) -> String {
    let name = name.strip_suffix("_msat").or(name.strip_suffix("_sat")).unwrap_or(name);
    name.replace('_', " ")
}

fn cell(name: &str, value: &Value) -> String {
    const SECOND: StaticFormatDescription = format_description!("[year]-[month]-[day]T[hour]:[minute]:[second]Z");
    match value {
        Value::Null | Value::Bool(false) => String::new(),
        Value::Bool(true) => "yes".into(),
        Value::Number(number) if name.ends_with("_msat") => msat(number.as_i64().unwrap_or(0)),
        Value::Number(number) if name.ends_with("_sat") => sat(number.as_i64().unwrap_or(0)),
        Value::String(text) if name.ends_with("_time") || name == "since" => {
            let time = OffsetDateTime::parse(text, &Rfc3339).ok().and_then(|time| time.format(SECOND).ok());
            time.unwrap_or_else(|| text.clone())
        }
        Value::String(text) if name == "advice" || name == "refusal" => sentence(text),
        Value::String(text) => text.clone(),
        Value::Array(items) => items.iter().map(|item| cell(name, item)).collect::<Vec<_>>().join(", "),
        other => other.to_string(),
    }
}

/// An amount in the form that the command line accepts.
pub fn msat(amount: i64) -> String {
    if amount % 1000 == 0 { sat(amount / 1000) } else { digits(amount) + "msat" }
}

pub fn sat(amount: i64) -> String {
    digits(amount) + "sat"
}

static GROUPS_DIGITS: AtomicBool = AtomicBool::new(false);

/// For people only: programs that read the text rely on plain digits.
pub fn group_digits(groups: bool) {
    GROUPS_DIGITS.store(groups, Ordering::Relaxed);
}

/// Writes the amounts in an error or a finding as [`sat`] does.
pub fn sentence(text: &str) -> String {
    if GROUPS_DIGITS.load(Ordering::Relaxed) { amounts::grouped(text) } else { text.to_owned() }
}

fn digits(amount: i64) -> String {
    if GROUPS_DIGITS.load(Ordering::Relaxed) { grouped(amount) } else { amount.to_string() }
}

/// With `_`, because a comma or a point separates decimals in much of the world.
fn grouped(amount: i64) -> String {
    match amount / 1000 {
        0 => amount.to_string(),
        thousands => format!("{}_{:03}", grouped(thousands), (amount % 1000).abs()),
    }
}

fn short(text: String) -> String {
    match text.len() >= 64 && text.chars().all(|c| c.is_ascii_hexdigit()) {
        true => format!("{}…", &text[..16]),
        false => text,
    }
}

#[cfg(test)]
mod tests {
    use holdfast_proto::node::{duration, timestamp};

    use super::{node::v1, *};

    #[test]
    fn a_table_never_shortens_a_txid() {
        let txid = "ab".repeat(32);
        assert!(table(&[serde_json::json!({ "state": "sent", "txid": txid })], &["state", "txid"], "").contains(&txid));
    }

    #[test]
    fn json_has_the_apis_names_and_null_for_absent_fields() {
        let payment = v1::Payment {
            status: v1::PaymentStatus::Held.into(),
            kind: v1::PaymentKind::Bolt11.into(),
            amount_msat: Some(5_000),
            create_time: Some(timestamp(1_700_000_000_500)),
            parts: vec![v1::PaymentPart {
                hold_time: Some(duration(std::time::Duration::from_millis(300))),
                failure_reason: v1::FailureReason::NotForwarded.into(),
                ..Default::default()
            }],
            ..Default::default()
        };
        let json = json(&payment);
        assert_eq!((&json["status"], &json["kind"]), (&json!("held"), &json!("bolt11")));
        assert_eq!((&json["amount_msat"], &json["fee_msat"]), (&json!(5_000), &Value::Null));
        assert_eq!(json["create_time"], "2023-11-14T22:13:20.5Z");
        assert_eq!((&json["failure_reason"], &json["preimage"]), (&Value::Null, &Value::Null));
        assert_eq!(json["parts"][0]["failure_reason"], "not-forwarded");
        assert_eq!(json["parts"][0]["hold_time"], 0.3);
    }

    #[test]
    fn maps_are_objects() {
        let phases = [("lock".to_owned(), duration(std::time::Duration::from_millis(5)))].into();
        let takeover = v1::Takeover { phases, ..Default::default() };
        let leader = json(&v1::GetLeaderResponse { takeovers: vec![takeover], ..Default::default() });
        assert_eq!(leader["takeovers"][0]["phases"], json!({ "lock": 0.005 }));
    }

    #[test]
    fn amounts_and_times_are_printed_as_they_are_typed() {
        assert_eq!(cell("fee_msat", &json!(1_001)), "1001msat");
        assert_eq!(cell("fee_msat", &json!(2_000)), "2sat");
        assert_eq!(cell("capacity_sat", &json!(70_000)), "70000sat");
        assert_eq!(cell("create_time", &json!("2023-11-14T22:13:20.5Z")), "2023-11-14T22:13:20Z");
    }

    #[test]
    fn grouped_amounts_can_be_typed_in_again() {
        assert_eq!([0, -999, 1_000, -20_003_040].map(grouped), ["0", "-999", "1_000", "-20_003_040"]);
        assert_eq!(holdfast_input::value::msat(&(grouped(i64::MAX) + "msat")), Ok(i64::MAX.unsigned_abs()));
    }

    #[test]
    fn tables_line_up() {
        let id = "ab".repeat(32);
        let rows = [json!({ "id": id, "by": id, "sum_sat": 5 }), json!({ "id": "x", "by": null, "sum_sat": 1000 })];
        let shown = table(&rows, &["id", "by", "sum_sat"], "none");
        let lines: Vec<_> = shown.lines().collect();
        assert_eq!(lines.len(), 3);
        assert_eq!(lines[1], format!("{id}  abababababababab…     5sat"));
        assert!(lines[2].starts_with("x ") && lines[2].ends_with(" 1000sat"), "{shown}");
        assert_eq!(table(&[], &["id"], "no rows"), "no rows");
    }

    #[test]
    fn text_of_peers_cannot_control_the_terminal() {
        let note = "a\x1b]0;title\x07\x1b[2J\nid  forged\u{9b}31m\x7f\u{202e}evil\u{2066} Zoë ☕";
        for text in [fields(&json!({ "note": note }), &["note"]), table(&[json!({ "note": note })], &["note"], "")] {
            let harmful = |c: char| (c.is_control() && c != '\n') || "\u{202e}\u{2066}".contains(c);
            assert!(!text.contains(harmful), "{text:?}");
            assert!(text.contains("Zoë ☕") && !text.contains("\nid"), "{text:?}");
        }
    }
}
