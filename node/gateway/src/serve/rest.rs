//! Answers REST requests. LND's streams have one JSON object on each line, and ours are server-sent events.

use std::{collections::BTreeMap, convert::Infallible, sync::LazyLock, time::Duration};

use axum::body::Body;
use futures::{StreamExt, stream};
use holdfast_client::{Error, v1};
use holdfast_proto::{node, roles::OperatorRole};
use http_body_util::BodyExt;
use hyper::{
    Request, Response, StatusCode,
    body::{Bytes, Incoming},
    header::{ALLOW, CONNECTION, CONTENT_TYPE, HeaderValue, WWW_AUTHENTICATE},
    http::request::Parts,
};
use percent_encoding::percent_decode_str;
use prost::Message;
use serde_json::{Value, json};
use tokio::time::timeout;
use tonic::{Code, Status};

use super::{Exchange, READ_WITHIN, json, key};
use crate::{
    gateway::misuse,
    lnd::keys::refuse_key,
    methods::{Api, LARGEST_REQUEST, Method},
    native::PREFIX,
    pace::Queue,
    table,
};

/// Proxies end a connection that is silent for long.
const HEARTBEAT: Duration = Duration::from_secs(15);
const DISCARD_WITHIN: Duration = Duration::from_secs(2);
/// In bytes of protobuf. The JSON of such an answer can cost more than the call to the leader.
const LARGE: usize = 32 << 10;

/// By HTTP method.
static ROUTES: LazyLock<BTreeMap<&str, matchit::Router<&Method>>> = LazyLock::new(|| {
    let mut routers = BTreeMap::<_, matchit::Router<_>>::new();
    for method in table::all() {
        for (verb, path) in method.routes.iter().filter_map(|route| route.split_once(' ')) {
            // Cannot fail: the routes are constants, and a test finds each of them.
            routers.entry(verb).or_default().insert(path, method).expect("no two routes overlap");
        }
    }
    routers
});

pub async fn answer(client: &Exchange, request: Request<Incoming>) -> Response<Body> {
    let (head, mut body) = request.into_parts();
    let Some((method, parameters)) = route(head.method.as_str(), head.uri.path()) else {
        return after_body(body, unknown(&head)).await;
    };
    let admitted = match client.admit(method, &head.headers).await {
        Ok(admitted) => admitted,
        Err(status) => return after_body(body, failure(method, &status)).await,
    };
    let mut whole = Vec::new();
    if !read(&mut body, READ_WITHIN, Some(&mut whole)).await {
        let status = misuse("body", "must be at most 1 MiB, and arrive within ten seconds");
        return after_body(body, failure(method, &status)).await;
    }
    let writing = admitted.writing();
    let mut answers = match parse(method, &head, &parameters, &whole).map(|request| admitted.run(request)) {
        Ok(answers) => answers,
        Err(status) => return failure(method, &status),
    };
    // The head waits for the first message, so that an early error has its HTTP status.
    let first = match answers.next().await {
        Some(Ok(first)) => first,
        Some(Err(status)) => return failure(method, &status),
        None => return failure(method, &Status::internal("the call has ended without an answer")),
    };
    if method.is_graph() {
        let chunks = stream::iter(super::graph::pieces(method, first)).chunks(256).then(move |pieces| {
            let _holds_the_turn = &answers;
            async {
                tokio::task::yield_now().await;
                pieces.into_iter().collect::<Result<Vec<_>, _>>().map(|pieces| pieces.concat())
            }
        });
        return response(StatusCode::OK, JSON, super::sending::with_deadline(Body::from_stream(chunks), writing));
    }
    if !method.descriptor.is_server_streaming() {
        let mut text = Vec::new();
        let writing = if first.len() > LARGE { writing } else { Queue::default() };
        let written = writing.run(async { json::write(method.descriptor.output(), first, &mut text) }).await;
        return match written {
            Ok(()) => response(StatusCode::OK, JSON, text.into()),
            Err(status) => failure(method, &status),
        };
    }
    let answers = stream::iter([Ok(first)]).chain(answers);
    match method.api {
        Api::Lnd => response(StatusCode::OK, JSON, Body::from_stream(answers.map(move |it| line(method, it)))),
        Api::Holdfast => {
            let events = stream::unfold(answers, move |mut answers| async move {
                let text = match timeout(HEARTBEAT, answers.next()).await {
                    Ok(answer) => event(method, answer?),
                    Err(_) => b":\n\n".to_vec(),
                };
                Some((Ok::<_, Infallible>(text), answers))
            });
            response(StatusCode::OK, "text/event-stream", Body::from_stream(events))
        }
    }
}

/// The call, and the fields that its path names.
pub fn route(verb: &str, path: &str) -> Option<(&'static Method, Vec<(String, String)>)> {
    let found = ROUTES.get(verb)?.at(path).ok()?;
    let field =
        |(name, text): (&str, &str)| (name.to_owned(), percent_decode_str(text).decode_utf8_lossy().into_owned());
    Some((*found.value, found.params.iter().map(field).collect()))
}

/// Discards the body of a refused request. Otherwise an HTTP/1 connection ends, under the client's next request.
async fn after_body(mut body: Incoming, mut response: Response<Body>) -> Response<Body> {
    if !read(&mut body, DISCARD_WITHIN, None).await {
        response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
    }
    response
}

/// Returns whether the body has ended within the time, and within the size of a request.
async fn read(body: &mut Incoming, within: Duration, mut into: Option<&mut Vec<u8>>) -> bool {
    let mut left = LARGEST_REQUEST;
    let whole = async {
        while let Some(frame) = body.frame().await {
            let data = frame.ok()?.into_data().unwrap_or_default();
            left = left.checked_sub(data.len())?;
            into.iter_mut().for_each(|into| into.extend_from_slice(&data));
        }
        Some(())
    };
    timeout(within, whole).await == Ok(Some(()))
}

pub fn parse(method: &Method, head: &Parts, parameters: &[(String, String)], body: &[u8]) -> Result<Bytes, Status> {
    let mut request = json::Request::new(method.descriptor.input(), body, method.api == Api::Holdfast)?;
    // A misspelt amount or limit must not cost money. For the other calls, we declare only some of LND's fields.
    if method.role >= OperatorRole::Invoice {
        request.refuse_unknown_fields();
    }
    for (name, text) in form_urlencoded::parse(head.uri.query().unwrap_or_default().as_bytes()) {
        refuse_key(method, [&*name])?;
        request.set(&name, &text)?;
    }
    for (name, text) in parameters {
        request.set(name, text)?;
    }
    if method.api == Api::Holdfast
        && method.descriptor.is_server_streaming()
        && let Some(cursor) = head.headers.get("last-event-id")
    {
        request.replace("after", &String::from_utf8_lossy(cursor.as_bytes()))?;
        request.replace("from_oldest", "false")?;
    }
    key::from_header(method, &head.headers, request.encode()?)
}

/// BTCPay Server fails on any other line, even an empty one.
pub fn line(method: &Method, answer: Result<Bytes, Status>) -> Result<Vec<u8>, Infallible> {
    let mut text = br#"{"result":"#.to_vec();
    match answer.and_then(|answer| json::write(method.descriptor.output(), answer, &mut text)) {
        Ok(()) => text.extend(b"}\n"),
        Err(status) => text = format!("{}\n", json!({ "error": error(Api::Lnd, &status) })).into(),
    }
    Ok(text)
}

fn event(method: &Method, answer: Result<Bytes, Status>) -> Vec<u8> {
    let written = answer.and_then(|answer| {
        let cursor = v1::WatchEventsResponse::decode(answer.clone()).unwrap_or_default().cursor;
        let mut text = format!("id: {cursor}\ndata: ").into_bytes();
        json::write(method.descriptor.output(), answer, &mut text)?;
        Ok([&text[..], b"\n\n"].concat())
    });
    written.unwrap_or_else(|status| format!("event: error\ndata: {}\n\n", error(Api::Holdfast, &status)).into())
}

pub fn unknown(head: &Parts) -> Response<Body> {
    let path = head.uri.path();
    let call = format!("{} {path}", head.method);
    if !path.starts_with(PREFIX) {
        return error_response(&unimplemented(&call), Api::Lnd, false);
    }
    let verbs: Vec<_> = ROUTES.iter().filter(|(_, router)| router.at(path).is_ok()).map(|(verb, _)| *verb).collect();
    // Clients refund after NOT_FOUND, so a typing error must not get it.
    let status = Status::unimplemented(format!("there is no call {call}: `holdfast-gateway openapi` lists them"));
    let mut response = error_response(&status, Api::Holdfast, false);
    if let Some(allowed) = HeaderValue::from_str(&verbs.join(", ")).ok().filter(|_| !verbs.is_empty()) {
        *response.status_mut() = StatusCode::METHOD_NOT_ALLOWED;
        response.headers_mut().insert(ALLOW, allowed);
    }
    response
}

pub fn unimplemented(call: &str) -> Status {
    let call: String = call.chars().take(200).collect();
    // lndmon exits after any other error.
    let why = if call.starts_with("/wtclientrpc.") { ": watchtower client not active" } else { "" };
    Status::unimplemented(format!("Holdfast's gateway does not serve {call}{why}"))
}

pub fn failure(method: &Method, status: &Status) -> Response<Body> {
    error_response(status, method.api, method.api == Api::Lnd && method.descriptor.is_server_streaming())
}

fn error_response(status: &Status, api: Api, is_in_stream: bool) -> Response<Body> {
    let body = if is_in_stream { json!({ "error": error(api, status) }) } else { error(api, status) };
    let mut response = response(http_status(status.code()), JSON, format!("{body}\n").into());
    if status.code() == Code::Unauthenticated {
        response.headers_mut().insert(WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
    }
    response
}

fn error(api: Api, status: &Status) -> Value {
    let (code, message) = (status.code() as i32, status.message());
    if api == Api::Lnd {
        return json!({ "code": code, "message": message, "details": [] });
    }
    let reason = node::reason(status).unwrap_or_else(|| reason_of_code(status.code()).to_owned());
    let mut body = json!({ "code": code, "reason": reason, "message": message });
    match Error::from(status.clone()) {
        Error::Refused { rule, .. } | Error::MayBeDone { rule, .. } => body["rule"] = rule.name().into(),
        Error::Misuse { field, .. } => body["field"] = field.into(),
        _ => {}
    }
    body
}

/// Names an error that the gateway has made without details. Only an answer about a record gets the reason `NOT_FOUND`.
fn reason_of_code(code: Code) -> &'static str {
    match code {
        Code::InvalidArgument => "INVALID_FIELD",
        Code::FailedPrecondition | Code::PermissionDenied => "REFUSED",
        Code::Unauthenticated => "UNAUTHENTICATED",
        Code::Unimplemented => "UNKNOWN_CALL",
        Code::Unavailable | Code::ResourceExhausted | Code::DeadlineExceeded | Code::Cancelled => "UNAVAILABLE",
        _ => "INTERNAL",
    }
}

/// As google.rpc.Code maps them.
fn http_status(code: Code) -> StatusCode {
    match code {
        Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange => StatusCode::BAD_REQUEST,
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::AlreadyExists | Code::Aborted => StatusCode::CONFLICT,
        Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
        Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        Code::DeadlineExceeded => StatusCode::GATEWAY_TIMEOUT,
        _ => StatusCode::INTERNAL_SERVER_ERROR,
    }
}

const JSON: &str = "application/json";

fn response(status: StatusCode, kind: &'static str, body: Body) -> Response<Body> {
    let mut response = Response::new(body);
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(kind));
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_has_its_reason_and_its_rule_or_field() {
        let of_node = |error: Error| node::status(error);
        for (status, reason, rule, field) in [
            (of_node(Error::NotFound("no payment".into())), "NOT_FOUND", None, None),
            (of_node(Error::AlreadyExists("a payment".into())), "ALREADY_EXISTS", None, None),
            (of_node(Error::StaleTerm { newest: 2 }), "STALE_TERM", None, None),
            (of_node(Error::refused("token-limit", "no")), "REFUSED", Some("token-limit"), None),
            (of_node(Error::may_be_done("database-behind", "ask")), "INTERNAL", Some("database-behind"), None),
            (misuse("amount_sat", "is missing"), "INVALID_FIELD", None, Some("amount_sat")),
            (Status::unauthenticated("the token has expired"), "UNAUTHENTICATED", None, None),
            (Status::unknown("an earlier attempt may have been carried out"), "INTERNAL", None, None),
        ] {
            let body = error(Api::Holdfast, &status);
            assert_eq!(["reason", "rule", "field"].map(|name| body[name].as_str()), [Some(reason), rule, field]);
        }
    }

    #[tokio::test]
    async fn a_wrong_path_or_verb_does_not_read_as_an_unknown_payment() {
        for (verb, path, status) in [("GET", "/holdfast/v1/paymnet", 501), ("DELETE", "/holdfast/v1/payment", 405)] {
            let (head, ()) = Request::builder().method(verb).uri(path).body(()).unwrap().into_parts();
            let response = unknown(&head);
            assert_eq!(response.status().as_u16(), status);
            let body: Value = serde_json::from_slice(&response.collect().await.unwrap().to_bytes()).unwrap();
            assert_eq!((&body["code"], &body["reason"]), (&json!(12), &json!("UNKNOWN_CALL")));
        }
    }

    fn parsed(uri: &str, headers: &[(&str, &str)], body: &str) -> Result<Bytes, Status> {
        let request = headers.iter().fold(Request::post(uri), |request, (name, text)| request.header(*name, *text));
        let (head, ()) = request.body(()).unwrap().into_parts();
        let (method, parameters) = route("POST", head.uri.path()).unwrap();
        parse(method, &head, &parameters, body.as_bytes())
    }

    #[test]
    fn a_request_has_one_key_wherever_its_client_puts_it() {
        let (send, header) = ("/holdfast/v1/wallet/transactions", |key| ("idempotency-key", key));
        let expected = v1::SendCoinsRequest { idempotency_key: "a".into(), ..Default::default() }.encode_to_vec();
        for second in ["a", "b"] {
            for (query, headers, body) in [
                (format!("?idempotency_key={second}"), vec![], r#"{"idempotency_key": "a"}"#),
                (format!("?idempotency_key={second}"), vec![], r#"{"idempotencyKey": "a"}"#),
                (format!("?idempotency_key=a&idempotencyKey={second}"), vec![], ""),
                ("?idempotency_key=a".into(), vec![header(second)], ""),
                (String::new(), vec![header("a"), header(second)], ""),
            ] {
                let answer = parsed(&format!("{send}{query}"), &headers, body).map_err(|status| status.code());
                let right = if second == "a" { Ok(expected.clone().into()) } else { Err(Code::InvalidArgument) };
                assert_eq!(answer, right, "{query} {headers:?} {body}");
            }
        }
        parsed("/v1/transactions?_=1", &[], "").unwrap();
        let refusal = parsed("/v1/transactions?idempotency_key=a", &[], "").unwrap_err();
        assert!(refusal.message().starts_with("LND's API has no Idempotency-Key"), "{refusal}");
    }

    #[test]
    fn every_route_leads_to_its_call_and_names_its_fields() {
        for method in table::all() {
            for (verb, path) in method.routes.iter().map(|route| route.split_once(' ').unwrap()) {
                let example = path.replace(['{', '}'], "");
                let found = ROUTES[verb].at(&example).unwrap();
                assert_eq!(found.value.descriptor, method.descriptor, "{path}");
                let mut request = json::Request::new(method.descriptor.input(), b"", true).unwrap();
                found.params.iter().for_each(|(name, text)| request.set(name, text).unwrap());
            }
        }
    }
}
