//! A client that closes no connection, or reads no answer, holds up only itself.

use anyhow::Result;
use futures::{StreamExt, TryStreamExt, stream};
use holdfast_local::{Deployment, Gateway, Probe};
use holdfast_proto::node::v1;
use holdfast_softhsm_tests::{PROMPT, Scene, rest::Rest};
use serde_json::json;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpSocket, TcpStream},
    time::timeout,
};
use tokio_rustls::client::TlsStream;

#[tokio::test(flavor = "multi_thread")]
async fn idle_connections_and_unread_answers_of_one_token_hold_up_no_other() -> Result<()> {
    let scene = Scene::start(Deployment::builder().replicas(1).durable(false)).await?;
    let gateway = scene.start_gateway("gateway", "[limits]\nconnections = 8\nopen_calls = 2\n").await?;
    let shop = Rest::with_role(&gateway, "invoice", &[])?;
    let dashboard = gateway.token("invoice", &[])?;

    let mut kept = Vec::new();
    for _ in 0..20 {
        let (status, connection) = begin(&gateway, &dashboard, "/v2/versioner/version").await?;
        assert_eq!(status, 200);
        kept.push(connection);
    }
    timeout(PROMPT, shop.ok("POST /v1/invoices", json!({ "value": 1 }))).await??;

    // Their list is larger than the kernel's buffers.
    let (_, leader) = scene.leader().await?;
    let invoice = async |_| {
        let request = v1::CreateInvoiceRequest { description: "m".repeat(600), ..Default::default() };
        leader.clone().create_invoice(request).await.map(drop)
    };
    stream::iter(0..1000).map(invoice).buffer_unordered(16).try_collect::<()>().await?;
    let list = "/v1/invoices?num_max_invoices=1000";
    let unread = [begin(&gateway, &dashboard, list).await?, begin(&gateway, &dashboard, list).await?];
    assert_eq!(unread.each_ref().map(|(status, _)| *status), [200, 200]);
    assert_eq!(begin(&gateway, &dashboard, list).await?.0, 429);
    shop.ok("POST /v1/invoices", json!({ "value": 1 })).await?;

    drop(unread);
    let is_served = async || {
        let (status, _) = begin(&gateway, &dashboard, "/v1/getinfo").await?;
        Ok(Probe::when(status == 200, (), || status.to_string()))
    };
    scene.wait_for("the calls to end with their connections", PROMPT, is_served).await
}

/// Makes a call on a new connection with a small buffer, and reads only the status of the answer.
async fn begin(gateway: &Gateway, token: &str, path: &str) -> Result<(u16, TlsStream<TcpStream>)> {
    let call = async {
        let socket = TcpSocket::new_v4()?;
        socket.set_recv_buffer_size(2048)?;
        let tcp = socket.connect(gateway.address().parse()?).await?;
        let mut tls = gateway.tls("http/1.1")?.connect("localhost".try_into()?, tcp).await?;
        let request = format!("GET {path} HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer {token}\r\n\r\n");
        tls.write_all(request.as_bytes()).await?;
        let mut start = *b"HTTP/1.1 000";
        tls.read_exact(&mut start).await?;
        Ok((str::from_utf8(&start[9..])?.parse()?, tls))
    };
    timeout(PROMPT, call).await?
}
