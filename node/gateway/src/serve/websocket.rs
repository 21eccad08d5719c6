//! LND's REST calls over a WebSocket. The parameter `method` names the HTTP method, the client's first message is the body
//! of a POST, and each answer is one message.

use std::time::Duration;

use aws_lc_rs::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};
use axum::body::Body;
use base64::{Engine, prelude::BASE64_STANDARD};
use futures::{SinkExt, StreamExt, stream};
use hyper::{
    HeaderMap, Request, Response, StatusCode,
    body::{Bytes, Incoming},
    header::{CONNECTION, HeaderValue, SEC_WEBSOCKET_ACCEPT, SEC_WEBSOCKET_KEY, SEC_WEBSOCKET_PROTOCOL, UPGRADE},
    http::request::Parts,
    upgrade::{self, OnUpgrade, Upgraded},
};
use hyper_util::rt::TokioIo;
use tokio::{
    sync::mpsc,
    time::{sleep, timeout},
};
use tokio_websockets::{Limits, Message, ServerBuilder, WebSocketStream};
use tonic::Status;

use super::{Connection, READ_WITHIN, drain::Counted, json, rest};
use crate::methods::{Api, LARGEST_REQUEST, Method};

/// From RFC 6455.
const GUID: &[u8] = b"258EAFA5-E914-47DA-95CA-C5AB0DC85B11";
/// A browser can set no header, so it sends its token as a protocol that begins like this.
const TOKEN_PROTOCOL: &[u8] = b"Grpc-Metadata-Macaroon+";
/// Proxies end a connection that is silent for long.
const PING: Duration = Duration::from_secs(30);
const UNREAD_REPLIES: usize = 256;

type Socket = WebSocketStream<TokioIo<Upgraded>>;

pub fn is_wanted(headers: &HeaderMap) -> bool {
    headers.get(UPGRADE).is_some_and(|to| to.as_bytes().eq_ignore_ascii_case(b"websocket"))
        && headers.contains_key(SEC_WEBSOCKET_KEY)
}

/// Answers the handshake, and leaves the call to the connection's task.
pub async fn answer(client: &Connection, mut request: Request<Incoming>) -> Response<Body> {
    let upgrade = upgrade::on(&mut request);
    let (mut head, _) = request.into_parts();
    let verb =
        form_urlencoded::parse(head.uri.query().unwrap_or_default().as_bytes()).find(|(name, _)| name == "method");
    head.method = verb.and_then(|(_, verb)| verb.to_ascii_uppercase().parse().ok()).unwrap_or_default();
    let found = rest::route(head.method.as_str(), head.uri.path())
        .filter(|(method, _)| method.api == Api::Lnd && !method.is_graph());
    let Some((method, parameters)) = found else { return rest::unknown(&head) };

    let mut headers = HeaderMap::new();
    if let Some(protocol) = head.headers.remove(SEC_WEBSOCKET_PROTOCOL)
        && let Some(Ok(token)) = protocol.as_bytes().strip_prefix(TOKEN_PROTOCOL).map(HeaderValue::from_bytes)
    {
        head.headers.insert("macaroon", token);
        headers.insert(SEC_WEBSOCKET_PROTOCOL, protocol);
    }
    let admitted = match client.admit(method, &head.headers).await {
        Ok(admitted) => admitted,
        Err(status) => return rest::failure(method, &status),
    };
    let key = head.headers.get(SEC_WEBSOCKET_KEY).map(HeaderValue::as_bytes).unwrap_or_default();
    let proof = BASE64_STANDARD.encode(digest(&SHA1_FOR_LEGACY_USE_ONLY, &[key, GUID].concat()));
    headers.extend(HeaderValue::from_str(&proof).ok().map(|proof| (SEC_WEBSOCKET_ACCEPT, proof)));
    headers.insert(CONNECTION, HeaderValue::from_static("Upgrade"));
    headers.insert(UPGRADE, HeaderValue::from_static("websocket"));
    *client.session.lock().await = Some(Session { upgrade, method, admitted, head, parameters });

    let mut response = Response::new(Body::empty());
    *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
    *response.headers_mut() = headers;
    response
}

pub struct Session {
    upgrade: OnUpgrade,
    method: &'static Method,
    admitted: Counted,
    head: Parts,
    parameters: Vec<(String, String)>,
}

impl Session {
    /// `None` if the client has gone, which drops the call as on any other connection.
    pub async fn run(self) -> Option<()> {
        let Self { upgrade, method, admitted, head, parameters } = self;
        let stream = TokioIo::new(timeout(READ_WITHIN, upgrade).await.ok()?.ok()?);
        let mut socket =
            ServerBuilder::new().limits(Limits::default().max_payload_len(Some(LARGEST_REQUEST))).serve(stream);
        let has_body = head.method == "POST" && !method.descriptor.is_client_streaming();
        let body = if has_body { timeout(READ_WITHIN, receive(&mut socket)).await.ok()?? } else { vec![] };
        let (replies, mut unread) = mpsc::channel(UNREAD_REPLIES);
        let mut answers = match rest::parse(method, &head, &parameters, &body) {
            Ok(request) => admitted.with_replies(stream::poll_fn(move |it| unread.poll_recv(it)).boxed()).run(request),
            Err(status) => {
                drop(admitted);
                stream::iter([Err(status)]).boxed()
            }
        };
        loop {
            let message = tokio::select! {
                answer = answers.next() => match answer {
                    Some(answer) => message(method, answer),
                    None => break,
                },
                reply = receive(&mut socket) => {
                    let reply = reply?;
                    if method.descriptor.is_client_streaming() {
                        replies.try_send(rest::parse(method, &head, &parameters, &reply)).ok()?;
                    }
                    continue;
                }
                () = sleep(PING) => Message::ping(Bytes::new()),
            };
            socket.send(message).await.ok()?;
        }
        timeout(READ_WITHIN, socket.close()).await.ok()?.ok()
    }
}

/// The next message with data. The socket answers pings and the client's close by itself.
async fn receive(socket: &mut Socket) -> Option<Vec<u8>> {
    loop {
        let message = socket.next().await?.ok()?;
        // Its answers to pings would pile up if the client did not read them.
        if message.is_ping() {
            socket.flush().await.ok()?;
        }
        if message.is_text() || message.is_binary() {
            return Some(message.as_payload().to_vec());
        }
    }
}

fn message(method: &Method, answer: Result<Bytes, Status>) -> Message {
    let mut text = Vec::new();
    let Ok(text) = match answer {
        Ok(answer) if !method.descriptor.is_server_streaming() => {
            match json::write(method.descriptor.output(), answer, &mut text) {
                Ok(()) => Ok(text),
                Err(status) => rest::line(method, Err(status)),
            }
        }
        answer => rest::line(method, answer),
    };
    Message::text(String::from_utf8_lossy(text.trim_ascii_end()).into_owned())
}
