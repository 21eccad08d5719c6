//! Plain HTTP, for health checks, metrics and moto.

use std::time::Duration;

use anyhow::{Context, Result};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    time::timeout,
};

use crate::wait::{Probe, unanswered};

/// An HTTP response.
#[derive(Debug)]
pub struct Answer {
    pub status: u16,
    pub body: String,
}

/// Gets `path` from `host:port`, without TLS. The deadline is long enough for a busy machine.
pub async fn get(address: &str, path: &str) -> Result<Answer> {
    get_within(address, path, Duration::from_secs(15)).await
}

/// Like [`get`], for a program that may be frozen or cut off. Gives up after two seconds, as a load balancer would.
pub async fn check(address: &str, path: &str) -> Result<Answer> {
    get_within(address, path, Duration::from_secs(2)).await
}

async fn get_within(address: &str, path: &str, deadline: Duration) -> Result<Answer> {
    let request = format!("GET {path} HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n");
    send(address, &request, deadline).await
}

/// Sends a whole request, after which the server must close the connection.
pub(crate) async fn send(address: &str, request: &str, deadline: Duration) -> Result<Answer> {
    let exchange = async {
        let mut stream = TcpStream::connect(address).await?;
        stream.write_all(request.as_bytes()).await?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer).await?;
        anyhow::Ok(answer)
    };
    let answer = timeout(deadline, exchange).await.with_context(|| format!("no answer within {deadline:?}"))??;
    let (head, body) = answer.split_once("\r\n\r\n").context("no whole HTTP answer").map_err(unanswered)?;
    let status = head.split(' ').nth(1).and_then(|code| code.parse().ok()).context("no HTTP status")?;
    Ok(Answer { status, body: body.to_owned() })
}

/// Whether `/readyz` of the program at `host:port` answers 200.
pub async fn ready(address: &str) -> Result<Probe<()>> {
    let Answer { status, body } = check(address, "/readyz").await?;
    Ok(Probe::when(status == 200, (), || format!("/readyz says {status} {body}")))
}

/// A metric's value in Prometheus' text format. Values with different labels are added up.
pub fn metric(body: &str, name: &str) -> Option<f64> {
    let values: Vec<f64> = body
        .lines()
        .filter(|line| line.strip_prefix(name).is_some_and(|rest| rest.starts_with([' ', '{'])))
        .filter_map(|line| line.rsplit(' ').next()?.parse().ok())
        .collect();
    (!values.is_empty()).then(|| values.iter().sum())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metrics_are_summed_over_their_labels() {
        let body = "# TYPE a counter\na_total{x=\"1\"} 2\na_total{x=\"2\"} 3\na_total_other 7\nb 1.5\n";
        assert_eq!(metric(body, "a_total"), Some(5.0));
        assert_eq!(metric(body, "b"), Some(1.5));
        assert_eq!(metric(body, "c"), None);
    }
}
