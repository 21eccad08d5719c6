//! Describes the REST form of Holdfast's own API, from its routes and the comments of its contract.

use holdfast_client::v1;
use prost_reflect::{FieldDescriptor, FileDescriptor, Kind, MessageDescriptor};
use serde_json::{Map, Value, json};

use crate::contract::CONTRACT;
use crate::methods::Method;
use crate::webhook::event_type;

/// OpenAPI 3.1.
pub fn document() -> Value {
    let mut paths = json!({});
    for method in &super::methods() {
        for (verb, path) in method.routes.iter().filter_map(|route| route.split_once(' ')) {
            paths[path][verb.to_ascii_lowercase()] = operation(method, verb, path);
        }
    }
    let is_ours = |message: &MessageDescriptor| message.package_name() == "holdfast.node.v1" && !message.is_map_entry();
    let messages = CONTRACT.all_messages().filter(is_ours).map(|it| (it.name().to_owned(), object(&it, |_| true)));
    let mut schemas: Map<_, _> = messages.collect();
    schemas.insert("Error".into(), error());
    schemas.insert("WebhookBody".into(), webhook_body());
    // oapi-codegen gives the name `<Operation>Response` to a type of its own.
    for (name, schema) in &mut schemas {
        if let Some(operation) = name.strip_suffix("Response") {
            schema["x-go-name"] = format!("{operation}Result").into();
        }
    }
    let webhooks = json!({ "event": { "post": webhook() } });
    // Leaves out the requests, which are spread over paths and parameters, and the messages of calls that are not served.
    let mut used = Map::new();
    while let Some(name) = {
        let text = json!([paths, webhooks, used]).to_string();
        schemas.keys().find(|name| text.contains(&format!("/schemas/{name}\""))).cloned()
    } {
        used.extend(schemas.remove_entry(&name));
    }
    json!({
        "openapi": "3.1.0",
        "info": { "title": "Holdfast", "version": env!("CARGO_PKG_VERSION") },
        "security": [{ "token": [] }],
        "paths": paths,
        "webhooks": webhooks,
        "components": { "securitySchemes": { "token": { "type": "http", "scheme": "bearer" } }, "schemas": used },
    })
}

fn operation(method: &Method, verb: &str, path: &str) -> Value {
    let (call, input) = (&method.descriptor, method.descriptor.input());
    let is_in_path = |field: &FieldDescriptor| path.contains(&format!("{{{}}}", field.name()));
    let parameter = |field: FieldDescriptor| {
        let place = if is_in_path(&field) { "path" } else { "query" };
        json!({ "name": field.name(), "in": place, "required": is_in_path(&field), "schema": property(&field) })
    };
    let mut parameters: Vec<_> =
        input.fields().filter(|field| verb != "POST" || is_in_path(field)).map(parameter).collect();
    if verb == "POST" && input.get_field_by_name("idempotency_key").is_some() {
        parameters.push(header(
            "Idempotency-Key",
            false,
            "Sets `idempotency_key`. If you send both, they must be equal.",
        ));
    }
    let (kind, about) = match call.is_server_streaming() {
        true => ("text/event-stream", "Server-sent events. The data of each is one message, and its id is the cursor."),
        false => ("application/json", "The answer."),
    };
    let mut operation = json!({
        "operationId": call.name(),
        "description": format!("{} Needs the role `{}`.", comment(&call.parent_file(), call.path()), method.role),
        "parameters": parameters,
        "responses": {
            "200": { "description": about, "content": content(kind, reference(call.output().name())) },
            "default": { "description": "An error.", "content": content("application/json", reference("Error")) },
        },
    });
    if verb == "POST" {
        let mut body = object(&input, |field| !is_in_path(field));
        body["additionalProperties"] = false.into();
        operation["requestBody"] = json!({ "content": content("application/json", body) });
    }
    operation
}

fn error() -> Value {
    let text = |about: &str| json!({ "type": "string", "description": about });
    let properties = json!({
        "code": { "type": "integer", "description": "the status code of gRPC" },
        "reason": text(
            "what a program decides by: UNAVAILABLE, STALE_TERM, INTERNAL, REFUSED, INVALID_FIELD, NOT_FOUND, \
             ALREADY_EXISTS, UNAUTHENTICATED or UNKNOWN_CALL. After the first three, and after any that you do not know, \
             the call may have been carried out"
        ),
        "message": text("what failed, for people"),
        "field": text("of the request, if one is wrong"),
        "rule": text("that has refused the call; with INTERNAL, the reason why the call may have been carried out"),
    });
    json!({ "type": "object", "required": ["code", "reason", "message"], "properties": properties })
}

/// The request that a gateway sends to each configured URL.
fn webhook() -> Value {
    json!({
        "operationId": "ReceiveEvent",
        "description": "Delivers one event in the format of Standard Webhooks. Events come in order, and at least once.",
        "security": [],
        "parameters": [
            header("webhook-id", true, "The event's sequence. A repeated delivery has the same one."),
            header("webhook-timestamp", true, "When this delivery began, in seconds since 1970."),
            header("webhook-signature", true, "`v1,` and the HMAC-SHA256 of `ID.TIMESTAMP.BODY` in base64."),
        ],
        "requestBody": { "required": true, "content": content("application/json", reference("WebhookBody")) },
        "responses": { "2XX": { "description": "Accepts the event. After any other answer, the gateway repeats it." } },
    })
}

fn webhook_body() -> Value {
    let types: Vec<_> = (1..).map_while(|number| v1::EventKind::try_from(number).ok()).map(event_type).collect();
    let about = format!("Accept and ignore a type that you do not know. This version sends: {}.", types.join(", "));
    let properties = json!({
        "type": { "type": "string", "description": about },
        "timestamp": { "type": "string", "format": "date-time", "description": "when the event was committed" },
        "data": reference("Event"),
    });
    json!({ "type": "object", "required": ["type", "timestamp", "data"], "properties": properties })
}

fn header(name: &str, required: bool, about: &str) -> Value {
    json!({ "name": name, "in": "header", "required": required, "description": about, "schema": { "type": "string" } })
}

fn content(kind: &str, schema: Value) -> Value {
    json!({ kind: { "schema": schema } })
}

fn object(message: &MessageDescriptor, has: impl Fn(&FieldDescriptor) -> bool) -> Value {
    let properties: Map<_, _> =
        message.fields().filter(has).map(|field| (field.name().into(), property(&field))).collect();
    described(json!({ "type": "object", "properties": properties }), comment(&message.parent_file(), message.path()))
}

fn property(field: &FieldDescriptor) -> Value {
    let schema = match field.kind() {
        Kind::Message(entry) if field.is_map() => {
            json!({ "type": "object", "additionalProperties": single(&entry.map_entry_value_field().kind()) })
        }
        kind if field.is_list() => json!({ "type": "array", "items": single(&kind) }),
        kind => single(&kind),
    };
    described(schema, comment(&field.parent_file(), field.path()))
}

fn single(kind: &Kind) -> Value {
    match kind {
        Kind::Bool => json!({ "type": "boolean" }),
        Kind::String => json!({ "type": "string" }),
        Kind::Bytes => json!({ "type": "string", "format": "byte" }),
        Kind::Double | Kind::Float => json!({ "type": "number" }),
        Kind::Int64 => json!({ "type": "string", "format": "int64", "pattern": "^-?[0-9]{1,19}$" }),
        Kind::Enum(values) => {
            json!({ "type": "string", "enum": values.values().map(|value| value.name().to_owned()).collect::<Vec<_>>() })
        }
        Kind::Message(message) => match message.full_name() {
            "google.protobuf.Timestamp" => json!({ "type": "string", "format": "date-time" }),
            "google.protobuf.Duration" => json!({ "type": "string", "pattern": r"^-?[0-9]{1,12}(\.[0-9]{1,9})?s$" }),
            _ => reference(message.name()),
        },
        // The contract has no unsigned integers.
        _ => json!({ "type": "integer", "format": "int32" }),
    }
}

fn reference(name: &str) -> Value {
    json!({ "$ref": format!("#/components/schemas/{name}") })
}

fn described(mut schema: Value, description: String) -> Value {
    if !description.is_empty() {
        schema["description"] = description.into();
    }
    schema
}

fn comment(file: &FileDescriptor, path: &[i32]) -> String {
    let mut places = file.file_descriptor_proto().source_code_info.iter().flat_map(|info| &info.location);
    let Some(place) = places.find(|place| place.path == path) else { return String::new() };
    let words = [place.leading_comments(), place.trailing_comments()].into_iter().flat_map(str::split_whitespace);
    words.collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use std::{env, fs};

    /// `HOLDFAST_WRITE_DOCS=1` writes it.
    #[test]
    fn the_published_document_is_current() {
        let (path, text) = (
            concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/openapi.json"),
            format!("{:#}\n", super::document()),
        );
        if env::var_os("HOLDFAST_WRITE_DOCS").is_some() {
            fs::write(path, &text).unwrap();
        }
        assert!(text.contains("absent: the payer chooses"), "the comments are missing");
        assert!(
            fs::read_to_string(path).unwrap() == text,
            "{path} is out of date: run this test with HOLDFAST_WRITE_DOCS=1"
        );
    }
}
