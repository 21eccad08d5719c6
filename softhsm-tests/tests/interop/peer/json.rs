//! Calls that answer with JSON, and access to the answers' fields.

use std::{
    io::{BufRead, BufReader, Read, Write},
    net::TcpStream,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use holdfast_local::{ports::Port, wait::unanswered};
use serde_json::{Deserializer, Value};

/// The longest that a test holds a payment.
pub const PATIENCE: Duration = Duration::from_secs(900);

/// `request` is a method and a path. Each of `headers` ends with CRLF.
///
/// A peer refuses calls while it starts or follows the chain, so each error counts as no answer.
pub fn http(port: &Port, request: &str, headers: &str, body: &str) -> Result<Value> {
    exchange(port, request, headers, body).map_err(unanswered)
}

fn exchange(port: &Port, request: &str, headers: &str, body: &str) -> Result<Value> {
    let mut stream = TcpStream::connect(port.address())?;
    stream.set_read_timeout(Some(PATIENCE))?;
    // HTTP/1.0 has no chunks.
    let head = format!("{request} HTTP/1.0\r\nHost: 127.0.0.1\r\n{headers}Content-Length: {}\r\n\r\n", body.len());
    stream.write_all((head + body).as_bytes())?;
    let mut answer = BufReader::new(stream);
    let head = answer.by_ref().lines().take_while(|line| !line.as_ref().is_ok_and(String::is_empty));
    let head = head.collect::<Result<Vec<_>, _>>()?;
    let status = head.first().with_context(|| format!("{request}: no answer"))?;
    let value = first(answer).with_context(|| format!("{request}: {status}"))?;
    ensure!(status.split(' ').nth(1) == Some("200"), "{request}: {status}: {value}");
    Ok(value)
}

/// The first value of a stream, which may stay open.
pub fn first(stream: impl BufRead) -> Result<Value> {
    Ok(Deserializer::from_reader(stream).into_iter().next().context("the answer is empty")??)
}

pub fn text(value: &Value) -> Result<String> {
    value.as_str().map(str::to_owned).with_context(|| format!("{value} is not a text"))
}

/// LND puts large numbers in quotes.
pub fn number(value: &Value) -> Result<u64> {
    value.as_u64().or_else(|| value.as_str()?.parse().ok()).with_context(|| format!("{value} is not a number"))
}

/// Empty if the field is absent.
pub fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}
