//! A bitcoind for tests, whose answers come from a script.
//!
//! It runs alone, or as a proxy that passes the remaining calls to a real bitcoind. It accepts any login.

use std::{io, net::SocketAddr, sync::Arc};

use anyhow::{Context, Result, ensure};
use bitcoin::{Block, BlockHash, Network, consensus::encode::serialize_hex};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::{
    io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader},
    net::{TcpListener, TcpStream},
    task::JoinSet,
};
use tokio_rustls::TlsAcceptor;

/// Listens on the loopback interface until it is dropped.
pub struct FakeBitcoind {
    pub address: SocketAddr,
    script: Arc<Mutex<Script>>,
    /// Each open connection has a clone.
    open: Arc<()>,
    _task: JoinSet<()>,
}

impl FakeBitcoind {
    /// It knows only the methods that its script answers.
    pub async fn start() -> io::Result<Self> {
        Self::listen(None, None).await
    }

    /// It passes the calls that its script leaves unanswered to the bitcoind at `real`, which is `host:port`.
    pub async fn proxy(real: String, tls: Option<TlsAcceptor>) -> io::Result<Self> {
        Self::listen(Some(real), tls).await
    }

    async fn listen(real: Option<String>, tls: Option<TlsAcceptor>) -> io::Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let address = listener.local_addr()?;
        let script = Arc::new(Mutex::new(Arc::new(|_: &str, _: &Value| None) as Script));
        let (mut task, shared) = (JoinSet::new(), script.clone());
        let open = Arc::new(());
        let counter = Arc::downgrade(&open);
        task.spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let (tls, real, script) = (tls.clone(), real.clone(), shared.clone());
                let open = counter.upgrade();
                // After an error, the client sees a broken connection.
                tokio::spawn(async move {
                    let _open = open;
                    match tls {
                        Some(tls) => serve(tls.accept(stream).await?, real.as_deref(), &script).await,
                        None => serve(stream, real.as_deref(), &script).await,
                    }
                });
            }
        });
        Ok(Self { address, script, open, _task: task })
    }

    /// Replaces the script. It gets each call's method and parameters.
    pub fn answer(&self, script: impl Fn(&str, &Value) -> Option<Answer> + Send + Sync + 'static) {
        *self.script.lock() = Arc::new(script);
    }

    pub fn connections(&self) -> usize {
        Arc::strong_count(&self.open) - 1
    }
}

type Script = Arc<dyn Fn(&str, &Value) -> Option<Answer> + Send + Sync>;

pub enum Answer {
    Result(Value),
    Error(i64, &'static str),
    /// An HTTP status without a body.
    Status(u16),
}

/// A chain about which a script can answer.
pub struct Blocks<'a> {
    pub network: Network,
    /// The best chain, beginning with the genesis block.
    pub best: &'a [BlockHash],
    /// Finds any block, also a stale one.
    pub find: &'a dyn Fn(BlockHash) -> Option<&'a Block>,
}

impl Blocks<'_> {
    /// `None` for a call that is not about blocks.
    pub fn answer(&self, method: &str, params: &Value) -> Option<Answer> {
        let about_block = |encode: fn(&Block) -> String| {
            let block = params[0].as_str().and_then(|hash| (self.find)(hash.parse().ok()?));
            block.map_or(Answer::Error(-5, "Block not found"), |block| Answer::Result(encode(block).into()))
        };
        Some(match method {
            "getblockchaininfo" => {
                let height = self.best.len().checked_sub(1)?;
                let chain = self.network.to_core_arg();
                let tip = self.best.last();
                Answer::Result(json!({ "chain": chain, "blocks": height, "headers": height, "bestblockhash": tip }))
            }
            "getblockhash" => {
                let hash = params[0].as_u64().and_then(|height| self.best.get(usize::try_from(height).ok()?));
                hash.map_or(Answer::Error(-8, "Block height out of range"), |hash| Answer::Result(json!(hash)))
            }
            "getblockheader" => about_block(|block| serialize_hex(&block.header)),
            "getblock" => about_block(serialize_hex),
            _ => return None,
        })
    }
}

async fn serve(stream: impl AsyncRead + AsyncWrite + Unpin, real: Option<&str>, script: &Mutex<Script>) -> Result<()> {
    let mut stream = BufReader::new(stream);
    loop {
        let (head, body) = read(&mut stream).await?;
        let login = header(&head, "authorization").context("no login")?;
        let script = script.lock().clone();
        let (status, body) = respond(serde_json::from_slice(&body)?, &script, real, login).await?;
        let head = format!("HTTP/1.1 {status} X\r\nContent-Length: {}\r\n\r\n", body.len());
        stream.write_all(&[head.as_bytes(), &body].concat()).await?;
        stream.flush().await?;
    }
}

async fn respond(request: Value, script: &Script, real: Option<&str>, login: &str) -> Result<(u16, Vec<u8>)> {
    let (mut replies, mut passed) = (Vec::new(), Vec::new());
    for call in request.as_array().map_or(std::slice::from_ref(&request), Vec::as_slice) {
        let answer = script(call["method"].as_str().context("no method")?, &call["params"]);
        match answer.or_else(|| real.is_none().then_some(Answer::Error(-32601, "Method not found"))) {
            Some(Answer::Result(result)) => replies.push(json!({ "id": call["id"], "result": result })),
            Some(Answer::Error(code, message)) => {
                replies.push(json!({ "id": call["id"], "error": { "code": code, "message": message } }));
            }
            Some(Answer::Status(status)) => return Ok((status, Vec::new())),
            None => passed.push(call.clone()),
        }
    }
    if let Some(real) = real
        && !passed.is_empty()
    {
        if replies.is_empty() {
            return pass(&request, real, login).await;
        }
        replies.extend(serde_json::from_slice::<Vec<Value>>(&pass(&passed.into(), real, login).await?.1)?);
    }
    Ok((200, if request.is_array() { serde_json::to_vec(&replies)? } else { serde_json::to_vec(&replies[0])? }))
}

async fn pass(request: &Value, real: &str, login: &str) -> Result<(u16, Vec<u8>)> {
    let (mut stream, body) = (BufReader::new(TcpStream::connect(real).await?), request.to_string());
    let head = format!("POST / HTTP/1.1\r\nHost: {real}\r\nAuthorization: {login}\r\nContent-Length: {}", body.len());
    stream.write_all(format!("{head}\r\n\r\n{body}").as_bytes()).await?;
    let (head, body) = read(&mut stream).await?;
    Ok((head.split(' ').nth(1).context("no status")?.parse()?, body))
}

async fn read(stream: &mut BufReader<impl AsyncRead + Unpin>) -> Result<(String, Vec<u8>)> {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        ensure!(stream.read_line(&mut head).await? > 0, "the connection is closed");
    }
    let mut body = vec![0; header(&head, "content-length").map_or(Ok(0), str::parse)?];
    stream.read_exact(&mut body).await?;
    Ok((head, body))
}

fn header<'a>(head: &'a str, name: &str) -> Option<&'a str> {
    let mut headers = head.lines().filter_map(|line| line.split_once(": "));
    headers.find(|(key, _)| key.eq_ignore_ascii_case(name)).map(|(_, value)| value)
}
