//! An operator decides whom the node deals with: the blocklist, screened channels, and the servers that a gateway asks.

use std::net::SocketAddr;

use anyhow::{Context, Result};
use bitcoin::Amount;
use holdfast_local::{Counterparty, Deployment, Gateway, Probe, ports::Port};
use holdfast_proto::encoded::Raw;
use holdfast_softhsm_tests::{PROMPT, Scene, add_to_configuration, rest::Rest, tls::self_signed};
use hyper::{body::Bytes, http::uri::PathAndQuery};
use serde_json::{Value, json};
use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader},
    net::TcpListener,
    sync::mpsc,
    time::timeout,
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Streaming, client::Grpc};

#[tokio::test(flavor = "multi_thread")]
async fn a_blocked_node_gets_no_payment_forward_or_channel_from_any_leader() -> Result<()> {
    let scene = Scene::with_channels().await?;
    let (alice, bob, id) = (scene.alice(), scene.bob(), scene.alice().node_id().to_string());
    let pay = async || Ok::<_, anyhow::Error>(scene.cli(&["pay", &alice.invoice(1_000_000, "from us").await?]));
    let blocked = scene.ok(&["peer", "block", &id, "--reason", "case 7"]);
    assert_eq!(scene.ok(&["peer", "block", &id, "--reason", "again"]), blocked);
    assert!(String::from_utf8(pay().await?.stdout)?.contains("avoided"));
    scene.take_over().await?;
    let are_usable = async || Ok(Probe::when(scene.info().await?.usable_channel_count == 2, (), String::new));
    scene.wait_for("both channels", PROMPT, are_usable).await?;

    assert!(String::from_utf8(pay().await?.stdout)?.contains("avoided"));
    assert!(
        scene.fails(&["channel", "open", &format!("{id}@{}", alice.address()), "100000sat"]).contains("is blocked")
    );
    scene.receive(bob, 1_000_000).await?;
    for (payer, invoice) in [
        (bob, alice.invoice(1_000_000, "to her").await?),
        (alice, bob.invoice(1_000_000, "from her").await?),
        (alice, scene.invoice(1_000_000, "to us").await?.invoice),
    ] {
        assert!(!payer.outcome(payer.pay(&invoice).await?, PROMPT).await?.is_success(), "{invoice}");
    }
    open(&scene, alice).await?;
    is_told(&scene, alice, "known peers only").await?;

    scene.ok(&["peer", "unblock", &id, "--reason", "cleared"]);
    assert!(pay().await?.status.success());
    assert_eq!(scene.ok(&["peer", "blocked"])["nodes"], json!([]));
    let history = scene.ok(&["peer", "blocked", "--history"])["nodes"].as_array().context("no list")?.clone();
    let changes: Vec<_> = history.iter().map(|it| json!([it["blocked"], it["reason"]])).collect();
    assert_eq!(changes, [json!([true, "case 7"]), json!([false, "cleared"])]);
    assert!(history.iter().all(|it| it["operator"].as_str().is_some_and(|name| !name.is_empty())), "{history:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_channel_acceptor_decides_through_a_takeover_and_a_gateway_reaches_no_private_address() -> Result<()> {
    let settings = "operators = ['operator', 'ann']\nsigner.daily_orders_sat.gateway = 'unlimited'\n\
                    node.channels.accept_unscreened = false\n\
                    node.operators = { roles = { gateway = 'invoice', ann = 'spend' }, screeners = ['gateway'] }";
    let builder = Deployment::builder().replicas(2).counterparties(&["alice"]).durable(false);
    let scene = Scene::start(builder.settings(settings)).await?;
    let (alice, gateway) = (scene.alice(), scene.start_gateway("gateway-1", "").await?);
    let report = String::from_utf8(scene.cli(&["doctor"]).stdout)?;
    assert!(report.contains("operator ann") && !report.contains("operator gateway"), "{report}");
    scene.fund_all(3, Amount::from_sat(5_000_000)).await?;
    open(&scene, alice).await?;
    is_told(&scene, alice, "takes no channels now").await?;

    let mut acceptor = Acceptor::connect(&scene, &gateway).await?;
    open(&scene, alice).await?;
    // After a refusal, LDK asks again for a simpler type of channel.
    let refuse_all = async { while acceptor.answer(alice, b"\x1a\x09too small").await.is_ok() {} };
    tokio::select! {
        () = refuse_all => anyhow::bail!("alice has not heard the reason: {:?}", alice.closed()),
        told = is_told(&scene, alice, "too small") => told?,
    }
    scene.take_over().await?;
    open(&scene, alice).await?;
    acceptor.answer(alice, b"\x08\x01").await?;
    let is_open = async || Ok(Probe::when(scene.channels().await?.len() == 1, (), String::new));
    scene.wait_for("the accepted channel", PROMPT, is_open).await?;
    drop(acceptor);
    screeners_are(&scene, 0).await?;

    a_deposit_shows_before_its_block(&scene, &Rest::with_role(&gateway, "invoice", &[])?).await?;
    for replica in scene.replicas() {
        add_to_configuration(replica.configuration(), "operators.roles.gateway = 'spend'")?;
    }
    scene.restart_replicas().await?;
    names_are_resolved(&scene, &gateway).await
}

async fn a_deposit_shows_before_its_block(scene: &Scene, rest: &Rest) -> Result<()> {
    let address = rest.get("/v1/newaddress").await?["address"].clone();
    let payee = address.as_str().context("no address")?.parse::<bitcoin::Address<_>>()?.assume_checked();
    let txid = scene.bitcoind().pay(&[(payee, Amount::from_sat(77_000))]).await?.to_string();
    let is_listed = async || {
        let all = rest.get("/v1/transactions").await?["transactions"].as_array().cloned().unwrap_or_default();
        Ok(all
            .into_iter()
            .find(|it| it["tx_hash"] == txid)
            .map_or(Probe::when(false, json!({}), String::new), Probe::Ready))
    };
    let listed = scene.wait_for("the deposit", PROMPT, is_listed).await?;
    assert_eq!((&listed["amount"], &listed["num_confirmations"]), (&json!("77000"), &json!(0)));
    let coins = rest.get("/v1/utxos?min_confs=0&max_confs=0").await?["utxos"].to_string();
    assert!(coins.contains(&txid), "{coins}");
    Ok(())
}

async fn open(scene: &Scene, opener: &Counterparty) -> Result<()> {
    let address = scene.leader().await?.0.peer_address();
    opener.open_channel(scene.node_id().await?, &address, 500_000, false).await.map(drop)
}

async fn is_told(scene: &Scene, opener: &Counterparty, why: &str) -> Result<()> {
    let has_heard = async || {
        let reasons = opener.closed().join("; ");
        Ok(Probe::when(reasons.contains(why), (), || reasons.clone()))
    };
    scene.wait_for(&format!("the refusal `{why}`"), PROMPT, has_heard).await
}

async fn screeners_are(scene: &Scene, expected: i64) -> Result<()> {
    let sql = "SELECT count(*) FROM holdfast.kv WHERE primary_namespace = 'channel-screeners'";
    let database = scene.postgres().client().await?;
    let are_stored = async || {
        let count: i64 = database.query_one(sql, &[]).await?.get(0);
        Ok(Probe::when(count == expected, (), || count.to_string()))
    };
    scene.wait_for(&format!("{expected} screeners"), PROMPT, are_stored).await
}

/// A client of `ChannelAcceptor`, which writes LND's messages by hand.
struct Acceptor {
    requests: Streaming<Bytes>,
    replies: mpsc::Sender<Bytes>,
}

impl Acceptor {
    async fn connect(scene: &Scene, gateway: &Gateway) -> Result<Self> {
        let (mut grpc, (replies, unsent)) = (Grpc::new(gateway.connect().await?), mpsc::channel(1));
        let mut request = Request::new(ReceiverStream::new(unsent));
        request.metadata_mut().insert("macaroon", gateway.token("invoice", &["--screening"])?.parse()?);
        grpc.ready().await?;
        let path = PathAndQuery::from_static("/lnrpc.Lightning/ChannelAcceptor");
        let requests = grpc.streaming(request, path, Raw).await?.into_inner();
        screeners_are(scene, 1).await?;
        Ok(Self { requests, replies })
    }

    /// A request begins with the fields `node_pubkey`, `chain_hash` and `pending_chan_id`.
    async fn answer(&mut self, opener: &Counterparty, verdict: &[u8]) -> Result<()> {
        let request = timeout(PROMPT, self.requests.message()).await??.context("the stream has ended")?;
        assert_eq!(request[2..35], opener.node_id().serialize());
        Ok(self.replies.send([verdict, b"\x12\x20", &request[71..103]].concat().into()).await?)
    }
}

async fn names_are_resolved(scene: &Scene, without_lookups: &Gateway) -> Result<()> {
    let (ca_file, no_resolver) = (scene.folder().join("web.pem"), Port::lease()?);
    let invoice = scene.alice().invoice(21_000, "tea").await?;
    let port = lnurl_service(&ca_file, invoice.clone()).await?.port();
    let table =
        format!("[lookup]\nenabled = true\nca_file = {ca_file:?}\ndns_server = \"{}\"\n", no_resolver.address());
    let strict = scene.start_gateway("gateway-2", &table).await?;
    let trusting = scene.start_gateway("gateway-3", &format!("{table}private_addresses = [\"127.0.0.1\"]\n")).await?;
    let resolve = async |gateway, user: &str| -> Result<Value> {
        let request = json!({ "text": format!("{user}@localhost:{port}"), "amount_msat": 21_000 });
        Ok(Rest::with_role(gateway, "spend", &[])?.call("POST /holdfast/v1/resolve", request).await?.1)
    };
    let answer = resolve(&trusting, "alice").await?;
    assert_eq!(answer["invoice"], invoice, "{answer}");
    for (gateway, user, says) in [
        (without_lookups, "alice", "looks nothing up"),
        (&strict, "alice", "is private"),
        (&trusting, "moved", "is private"),
    ] {
        let answer = resolve(gateway, user).await?.to_string();
        assert!(answer.contains(says), "{user}: {answer}");
    }
    Ok(())
}

/// Its user `moved` is redirected to a second address of its own.
async fn lnurl_service(ca_file: &std::path::Path, invoice: String) -> Result<SocketAddr> {
    let (tls, listener) = (self_signed(ca_file)?, TcpListener::bind("127.0.0.1:0").await?);
    let (address, other) = (listener.local_addr()?, TcpListener::bind("127.0.0.2:0").await?);
    let callback = format!("https://localhost:{}/pay", address.port());
    let terms =
        json!({ "tag": "payRequest", "callback": callback, "metadata": "[]", "minSendable": 1, "maxSendable": 50_000 });
    let answer = async move || {
        let (mut stream, mut head) = (BufReader::new(tls.accept(listener.accept().await?.0).await?), String::new());
        while !head.ends_with("\r\n\r\n") && stream.read_line(&mut head).await? > 0 {}
        let (status, body) = match head.split(' ').nth(1).unwrap_or_default() {
            path if path.ends_with("moved") => {
                (format!("302 Found\r\nlocation: https://{}/", other.local_addr()?), json!({}))
            }
            path if path.starts_with("/pay") => ("200 OK".into(), json!({ "pr": invoice })),
            _ => ("200 OK".into(), terms.clone()),
        };
        stream.write_all(format!("HTTP/1.1 {status}\r\nconnection: close\r\n\r\n{body}").as_bytes()).await?;
        stream.shutdown().await
    };
    tokio::spawn(async move { while answer().await.is_ok() {} });
    Ok(address)
}
