//! LND's REST calls over a WebSocket. The parameter `method` names the HTTP method, the client's first message is the body
//! of a POST, and each answer is one message.

use aws_lc_rs::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};
use axum::body::Body;
use base64::{Engine, prelude::BASE64_STANDARD};
use futures::{
    SinkExt, StreamExt,
    stream::{self, BoxStream},
};
use hyper::{
    HeaderMap, Request, Response, StatusCode,
    body::{Bytes, Incoming},
    header::{CONNECTION, HeaderValue, SEC_WEBSOCKET_ACCEPT, SEC_WEBSOCKET_KEY, SEC_WEBSOCKET_PROTOCOL, UPGRADE},
    http::request::Parts,
    upgrade::{self, OnUpgrade, Upgraded},
};
use hyper_util::rt::TokioIo;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    sync::mpsc,
    time::{Instant, sleep_until, timeout},
};
use tokio_websockets::{Limits, Message, ServerBuilder, WebSocketStream};
use tonic::Status;

use super::{Exchange, PING_AFTER, PONG_WITHIN, READ_WITHIN, drain::Counted, json, rest};
use crate::methods::{Api, LARGEST_REQUEST, Method};

/// From RFC 6455.
const GUID: &[u8] = b"258EAFA5-E914-47DA-95CA-C5AB0DC85B11";
/// A browser can set no header, so it sends its token as a protocol that begins like this.
const TOKEN_PROTOCOL: &[u8] = b"Grpc-Metadata-Macaroon+";
const UNREAD_REPLIES: usize = 256;

type Socket = WebSocketStream<TokioIo<Upgraded>>;

pub fn is_wanted(headers: &HeaderMap) -> bool {
    headers.get(UPGRADE).is_some_and(|to| to.as_bytes().eq_ignore_ascii_case(b"websocket"))
        && headers.contains_key(SEC_WEBSOCKET_KEY)
}

/// Answers the handshake, and leaves the call to the connection's task.
pub async fn answer(client: &Exchange, mut request: Request<Incoming>) -> Response<Body> {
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
    *client.connection.session.lock().await = Some(Session { upgrade, method, admitted, head, parameters });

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
        let answers = match rest::parse(method, &head, &parameters, &body) {
            Ok(request) => admitted.with_replies(stream::poll_fn(move |it| unread.poll_recv(it)).boxed()).run(request),
            Err(status) => {
                drop(admitted);
                stream::iter([Err(status)]).boxed()
            }
        };
        let on_reply = |reply: &[u8]| match method.descriptor.is_client_streaming() {
            true => replies.try_send(rest::parse(method, &head, &parameters, reply)).ok(),
            false => Some(()),
        };
        relay(socket, answers.map(move |answer| message(method, answer)).boxed(), on_reply).await
    }
}

/// Sends the answers, and passes on the client's messages. `None` if the client has gone or is frozen.
async fn relay(
    mut socket: WebSocketStream<impl AsyncRead + AsyncWrite + Unpin>,
    mut answers: BoxStream<'static, Message>,
    on_reply: impl Fn(&[u8]) -> Option<()>,
) -> Option<()> {
    let mut due = Instant::now() + PING_AFTER;
    let mut awaits_pong = false;
    loop {
        let message = tokio::select! {
            // A pong that has arrived counts, even if we come to it late.
            biased;
            received = socket.next() => {
                let received = received?.ok()?;
                due = Instant::now() + PING_AFTER;
                awaits_pong = false;
                if received.is_ping() {
                    timeout(PONG_WITHIN, socket.flush()).await.ok()?.ok()?;
                } else if received.is_text() || received.is_binary() {
                    on_reply(received.as_payload())?;
                }
                continue;
            }
            () = sleep_until(due) => {
                if awaits_pong {
                    return None;
                }
                due = Instant::now() + PONG_WITHIN;
                awaits_pong = true;
                Message::ping(Bytes::new())
            }
            answer = answers.next() => match answer {
                Some(answer) => answer,
                None => break,
            },
        };
        timeout(PING_AFTER + PONG_WITHIN, socket.send(message)).await.ok()?.ok()?;
    }
    timeout(READ_WITHIN, socket.close()).await.ok()?.ok()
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

#[cfg(test)]
mod tests {
    use tokio::{
        io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex},
        task::JoinHandle,
        time::sleep,
    };

    use super::*;

    fn serve(answers: BoxStream<'static, Message>) -> (DuplexStream, JoinHandle<Option<()>>) {
        let (client, server) = duplex(4096);
        (client, tokio::spawn(relay(ServerBuilder::new().serve(server), answers, |_| Some(()))))
    }

    #[tokio::test(start_paused = true)]
    async fn a_frozen_client_is_dropped_however_much_it_is_sent() {
        let flood = || stream::repeat(Message::text("a channel"));
        let trickle = flood().then(|message| async {
            sleep(PING_AFTER / 3).await;
            message
        });
        for answers in [stream::pending().boxed(), trickle.boxed(), flood().boxed()] {
            let (_frozen, relay) = serve(answers);
            assert_eq!(timeout(2 * PING_AFTER, relay).await.unwrap().unwrap(), None);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_that_answers_pings_stays() {
        const PING: u16 = 0x8900;
        const MASKED_PONG: [u8; 6] = [0x8a, 0x80, 1, 2, 3, 4];
        let (mut client, relay) = serve(stream::pending().boxed());
        for _ in 0..5 {
            assert_eq!(client.read_u16().await.unwrap(), PING);
            sleep(PONG_WITHIN / 2).await;
            client.write_all(&MASKED_PONG).await.unwrap();
        }
        assert!(!relay.is_finished());
    }
}
