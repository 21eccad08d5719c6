//! Pays names and LNURLs, with a resolver, a web server and a fake replica on this machine.

use std::{
    fs,
    sync::{Arc, Mutex},
    time::Duration,
};

use bitcoin::{
    bech32::{self, Bech32, Hrp},
    hashes::{Hash, sha256},
    secp256k1::{Secp256k1, SecretKey},
};
use clap::Parser;
use dnssec_prover::{rr::Txt, ser::write_rr};
use holdfast_proto::{
    Message,
    error::Error,
    node::v1,
    orders::verify,
    rule::Rule,
    signer::v1::{Payment, SignedOrder, order::What},
};
use lightning_invoice::{Currency, InvoiceBuilder, PaymentSecret};
use serde_json::{Value, json};
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    net::TcpListener,
    sync::oneshot,
};
use tokio_rustls::{
    TlsAcceptor,
    rustls::{ServerConfig, crypto::aws_lc_rs, pki_types::PrivateKeyDer},
};

use super::*;
use crate::{
    args::Args,
    output::Output,
    testing::{Asked, Fake, Trust, address, listen},
};

const METADATA: &str = r#"[["text/plain","tea"]]"#;

#[tokio::test]
async fn a_lightning_address_or_lnurl_is_paid_with_an_order_for_its_invoice() {
    let world = World::start(Fake::leading()).await;
    let url = format!("https://{}/.well-known/lnurlp/alice", world.host);
    let invoice = invoice(21_000, METADATA);
    for (payee, label) in [
        (format!("Alice@{}", world.host), "alice@localhost"),
        (format!("lightning:moved@{}", world.host), "moved@localhost"),
        (lnurl(&url), world.host.as_str()),
        (url.replace("https", "lnurlp"), world.host.as_str()),
    ] {
        world.run(&["pay", &payee, "--amount", "21sat", "--max-fee", "1sat", "--note", "a&b c"]).await.unwrap();
        assert_eq!(world.paths.lock().unwrap().last().unwrap(), "/pay/alice?id=7&amount=21000&comment=a%26b%20c");
        let request = world.asked.take::<v1::PayInvoiceRequest>().1;
        assert_eq!((&request.invoice, request.label.as_str()), (&invoice, label));
        let order = verify(&world.trust.replica("a"), &SignedOrder::decode(&request.order[..]).unwrap()).unwrap().1;
        let payment_hash = sha256::Hash::hash(b"tea").to_byte_array().to_vec();
        assert_eq!(order.what, Some(What::Payment(Payment { payment_hash, amount_msat: 22_000 })));
    }
    world.run(&["pay", &format!("fixed@{}", world.host)]).await.unwrap();
    assert_eq!(world.asked.take::<v1::PayInvoiceRequest>().1.invoice, invoice);
}

#[tokio::test]
async fn a_service_that_cheats_or_fails_is_not_paid() {
    let world = World::start(Fake::leading()).await;
    for (user, options, says) in [
        ("greedy", "--amount 21sat", "not for 21000msat"),
        ("swapped", "--amount 21sat", "something other than it has described"),
        ("plain", "--amount 21sat", "must use https"),
        ("downgraded", "--amount 21sat", "not https"),
        ("looping", "--amount 21sat", "too many redirects"),
        ("huge", "--amount 21sat", "length limit"),
        ("withdraw", "--amount 21sat", "request for payment"),
        ("closed", "--amount 21sat", "it refuses: gone"),
        ("nobody", "--amount 21sat", "does not know this payee"),
        ("alice", "--amount 1msat", "takes from 1000msat to 50000msat, not 1msat"),
        ("alice", "", "pass --amount"),
        ("alice", "--amount 21sat --note 12345678901", "at most 10 characters"),
    ] {
        let payee = format!("{user}@{}", world.host);
        let line: Vec<&str> = ["pay", &payee].into_iter().chain(options.split_whitespace()).collect();
        let why = world.run(&line).await.unwrap_err().to_string();
        assert!(why.contains(says) && !why.contains('\u{1b}'), "{user}: {why}");
    }
    fs::copy(world.trust.file("ca.pem"), world.trust.file("web.pem")).unwrap();
    let why = world.run(&["pay", &format!("fixed@{}", world.host)]).await.unwrap_err().to_string();
    assert!(why.contains("not trusted"), "{why}");
    assert_eq!(world.asked.count(), 0);
}

#[tokio::test]
async fn a_record_without_signatures_is_refused_although_the_resolver_vouches_for_it() {
    let world = World::start(Fake::leading()).await;
    let (forged, absent) = (format!("forged@{}", world.host), format!("\u{20bf}alice@{}", world.host));
    for (line, says) in [
        (["pay", &forged, "--amount=21sat"].as_slice(), "signatures are not valid"),
        (&["wallet", "send", &forged, "21sat"], "signatures are not valid"),
        (&["pay", &absent, "--amount=21sat"], "no such name"),
    ] {
        let why = world.run(line).await.unwrap_err().to_string();
        assert!(why.contains(says), "{line:?}: {why}");
    }
    assert_eq!((world.asked.count(), world.paths.lock().unwrap().len()), (0, 0));
}

/// The service makes a new invoice each time, and the node refuses the key for it.
#[tokio::test]
async fn a_repeated_key_does_not_read_as_a_payment_that_was_never_made() {
    let quoted = Error::NotFound("idempotency_key is only a word here".into());
    let in_use = Error::may_be_done(Rule::KeyInUse, "other words");
    for (trouble, is_repeated) in [(in_use, true), (Error::misuse("idempotency_key", "other"), true), (quoted, false)] {
        let world = World::start(Fake { trouble: Some(trouble), ..Fake::leading() }).await;
        let line = ["pay", &format!("fixed@{}", world.host), "--idempotency-key", "k"];
        let why = world.run(&line).await.unwrap_err().to_string();
        assert!(!why.contains("lnbc"), "the user must not be led to the new invoice: {why}");
        assert_eq!(why.contains("may have succeeded") && why.contains("--label fixed@localhost"), is_repeated, "{why}");
    }
}

struct World {
    trust: Trust,
    /// Of the web server, with its port.
    host: String,
    /// What the web server was asked for.
    paths: Arc<Mutex<Vec<String>>>,
    asked: Asked,
    _replica: oneshot::Sender<()>,
}

impl World {
    async fn start(fake: Fake) -> Self {
        let (trust, asked, paths) = (Trust::new(), fake.asked.clone(), Arc::default());
        let (endpoint, _replica) = trust.start(fake).await;
        let (web, dns) = (listen().await, listen().await);
        let host = format!("localhost:{}", web.local_addr().unwrap().port());
        let config = trust.settings(&[&endpoint]);
        let lookup = format!("\n[lookup]\ndns_server = \"{}\"\nca_file = \"web.pem\"", address(&dns));
        fs::write(&config, fs::read_to_string(&config).unwrap() + &lookup).unwrap();

        let identity = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
        fs::write(trust.file("web.pem"), identity.cert.pem()).unwrap();
        let key = PrivateKeyDer::try_from(identity.signing_key.serialize_der()).unwrap();
        let tls = ServerConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()));
        let tls = tls.with_safe_default_protocol_versions().unwrap().with_no_client_auth();
        let tls = tls.with_single_cert(vec![identity.cert.der().clone()], key).unwrap();
        tokio::spawn(serve_web(web, Arc::new(tls).into(), host.clone(), Arc::clone(&paths)));
        tokio::spawn(serve_dns(dns));
        Self { trust, host, paths, asked, _replica }
    }

    async fn run(&self, line: &[&str]) -> Result<Output, Failure> {
        let start = ["holdfast", "--json", "--config", &self.trust.file("cli.toml")];
        crate::run(Args::try_parse_from([&start, line].concat()).unwrap()).await
    }
}

async fn serve_web(listener: TcpListener, tls: TlsAcceptor, host: String, paths: Arc<Mutex<Vec<String>>>) {
    while let Ok((stream, _)) = listener.accept().await {
        let Ok(stream) = tls.accept(stream).await else { continue };
        let (mut stream, mut head) = (BufReader::new(stream), String::new());
        while stream.read_line(&mut head).await.unwrap() > "\r\n".len() {}
        let path = head.split(' ').nth(1).unwrap();
        paths.lock().unwrap().push(path.to_owned());
        let (status, body) = page(&host, path);
        let body = body.to_string();
        let answer = format!("HTTP/1.1 {status}\r\ncontent-length: {}\r\n\r\n{body}", body.len());
        // The client hangs up on an answer that is too large.
        let _ = stream.write_all(answer.as_bytes()).await;
        let _ = stream.shutdown().await;
    }
}

/// The status with its headers, and the body.
fn page(host: &str, path: &str) -> (String, Value) {
    let user = path.split('?').next().unwrap().rsplit('/').next().unwrap();
    let ok = |body| ("200 OK".to_owned(), body);
    let moved = |to: &str| (format!("302 Found\r\nlocation: {to}"), Value::Null);
    if path.starts_with("/pay/") {
        let amount_msat = if user == "greedy" { 21_001 } else { 21_000 };
        return ok(json!({ "pr": invoice(amount_msat, if user == "swapped" { "[]" } else { METADATA }) }));
    }
    let mut terms = json!({
        "tag": "payRequest",
        "callback": format!("https://{host}/pay/{user}?id=7"),
        "metadata": METADATA,
        "minSendable": 1000,
        "maxSendable": "50000",
        "commentAllowed": 10,
    });
    match user {
        "moved" => return moved("/.well-known/lnurlp/alice"),
        "looping" => return moved(&format!("https://{host}{path}")),
        "downgraded" => return moved(&format!("http://{host}/")),
        "nobody" => return ("404 Not Found".into(), Value::Null),
        "closed" => return ("400 Bad Request".into(), json!({ "status": "ERROR", "reason": "gone\u{1b}[2J" })),
        "fixed" => (terms["minSendable"], terms["maxSendable"]) = (21_000.into(), 21_000.into()),
        "plain" => terms["callback"] = format!("http://{host}/pay/alice").into(),
        "huge" => terms["metadata"] = "a".repeat(1 << 20).into(),
        "withdraw" => terms["tag"] = "withdrawRequest".into(),
        _ => {}
    }
    ok(terms)
}

/// Knows only the user `forged`, and claims to have verified that record.
async fn serve_dns(listener: TcpListener) {
    const HEADER: usize = 12;
    const OPTIONS: usize = 11;
    while let Ok((mut stream, _)) = listener.accept().await {
        let mut query = vec![0; stream.read_u16().await.unwrap().into()];
        stream.read_exact(&mut query).await.unwrap();
        let question = &query[HEADER..query.len() - OPTIONS];
        let is_known = question.starts_with(b"\x06forged\x04user\x10_bitcoin-payment\x09localhost\0");
        let (code, count) = if is_known { (0, 1) } else { (3, 0) };
        let mut answer = [&[0, 0, 0x81, 0xa0 | code, 0, 1, 0, count, 0, 0, 0, 0], question].concat();
        if is_known {
            let name = "forged.user._bitcoin-payment.localhost.".try_into().unwrap();
            write_rr(&Txt { name, data: "bitcoin:bcrt1qx?lno=lno1x".try_into().unwrap() }, 60, &mut answer);
        }
        stream.write_u16(answer.len().try_into().unwrap()).await.unwrap();
        stream.write_all(&answer).await.unwrap();
    }
}

fn invoice(amount_msat: u64, metadata: &str) -> String {
    let key = SecretKey::from_slice(&[7; 32]).unwrap();
    let builder = InvoiceBuilder::new(Currency::Regtest)
        .amount_milli_satoshis(amount_msat)
        .description_hash(sha256::Hash::hash(metadata.as_bytes()))
        .payment_hash(sha256::Hash::hash(b"tea"))
        .payment_secret(PaymentSecret([2; 32]))
        .duration_since_epoch(Duration::from_secs(1_700_000_000))
        .min_final_cltv_expiry_delta(42);
    builder.build_signed(|digest| Secp256k1::new().sign_ecdsa_recoverable(digest, &key)).unwrap().to_string()
}

fn lnurl(url: &str) -> String {
    bech32::encode_upper::<Bech32>(Hrp::parse("lnurl").unwrap(), url.as_bytes()).unwrap()
}
