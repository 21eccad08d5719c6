//! The client against servers that give one answer.

use std::{
    fs,
    io::{Read, Write},
    net::TcpListener,
    sync::Arc,
    thread,
};

use base64::{Engine, prelude::BASE64_STANDARD};
use bitcoin::constants::genesis_block;
use rustls::{ServerConfig, ServerConnection, StreamOwned, pki_types::PrivatePkcs8KeyDer};
use tempfile::TempDir;

use super::*;

fn client(url: &str, network: Network, ca: Option<String>) -> (Bitcoind, TempDir) {
    let folder = tempfile::tempdir().unwrap();
    let write = |name: &str, content: &str| {
        fs::write(folder.path().join(name), content).unwrap();
        folder.path().join(name)
    };
    let (login_file, ca_file) = (write("login", "__cookie__:secret\n"), ca.map(|pem| write("ca.pem", &pem)));
    let config = BitcoindConfig { url: url.parse().unwrap(), login_file, ca_file };
    (Bitcoind::new(config, network).unwrap(), folder)
}

/// Answers one request, and returns it.
fn answer(mut stream: impl Read + Write, status: &str, body: &str) -> std::io::Result<String> {
    let mut request = vec![];
    // The request ends with its JSON.
    let count = |request: &[u8], brace| request.iter().filter(|byte| **byte == brace).count();
    while !request.ends_with(b"}") || count(&request, b'{') > count(&request, b'}') {
        let mut byte = [0];
        stream.read_exact(&mut byte)?;
        request.extend(byte);
    }
    write!(stream, "HTTP/1.1 {status}\r\nContent-Length: {}\r\n\r\n{body}", body.len())?;
    stream.flush()?;
    Ok(String::from_utf8(request).unwrap())
}

/// Returns what `call` returns, and its request.
fn ask<T>(status: &'static str, body: String, call: impl FnOnce(&Bitcoind) -> T) -> (T, String) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let (bitcoind, _folder) = client(&listener.local_addr().unwrap().to_string(), Network::Bitcoin, None);
    let server = thread::spawn(move || answer(listener.accept().unwrap().0, status, &body).unwrap());
    (call(&bitcoind), server.join().unwrap())
}

fn info(chain: &str, headers: u32, is_starting: bool) -> String {
    let info = json!({
        "chain": chain, "blocks": 812, "headers": headers, "bestblockhash": "11".repeat(32),
        "initialblockdownload": is_starting, "pruneheight": 500,
    });
    json!({ "result": info, "error": null }).to_string()
}

#[test]
fn a_call_logs_in_and_returns_the_result() {
    let (tip, request) = ask("200 OK", info("main", 813, false), Bitcoind::tip);
    assert_eq!(tip.map(|tip| (tip.height, tip.oldest)), Ok((812, 500)));
    let login = BASE64_STANDARD.encode("__cookie__:secret");
    assert!(request.contains(&format!("authorization: Basic {login}\r\n")), "{request}");
}

#[test]
fn the_estimate_comes_from_blocks_also_with_a_bitcoind_that_takes_no_options() {
    const ESTIMATE: &str = r#"{"result":{"feerate":0.0002},"error":null}"#;
    const USAGE: &str = r#"{"result":null,"error":{"code":-1,"message":"estimatesmartfee conf_target"}}"#;
    let expected = Ok(bitcoin::FeeRate::from_sat_per_vb(20));
    let (rate, request) = ask("200 OK", ESTIMATE.into(), Bitcoind::feerate);
    assert_eq!(rate, expected);
    assert!(request.contains(r#""fee_rate_estimator":"block_policy""#), "{request}");

    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let (older, _folder) = client(&listener.local_addr().unwrap().to_string(), Network::Bitcoin, None);
    let server = thread::spawn(move || {
        answer(listener.accept().unwrap().0, "500 Internal Server Error\r\nConnection: close", USAGE).unwrap();
        answer(listener.accept().unwrap().0, "200 OK", ESTIMATE).unwrap()
    });
    assert_eq!(older.feerate(), expected);
    assert!(!server.join().unwrap().contains("fee_rate_estimator"));
}

#[test]
fn a_bitcoind_that_is_of_no_use_says_why() {
    let starting = r#"{"result":null,"error":{"code":-28,"message":"Loading block index"}}"#;
    for (status, body, why) in [
        ("200 OK", info("signet", 812, false), "follows the network `signet`"),
        ("200 OK", info("main", 900, false), "is at block 812 of 900"),
        ("200 OK", info("main", 812, true), "wait until it is synced"),
        ("200 OK", "{}".into(), "its answer has no result"),
        ("200 OK", r#"{"result":null}"#.into(), "is not as expected"),
        ("403 Forbidden", String::new(), "rpcwhitelist"),
        ("401 Unauthorized", String::new(), "refuses the user or the password in /"),
        ("500 Internal Server Error", starting.into(), "Loading block index"),
        ("503 Service Unavailable", "Work queue depth exceeded".into(), "503 Service Unavailable"),
    ] {
        let error = ask(status, body, Bitcoind::tip).0.unwrap_err();
        assert!(matches!(&error, Error::Unavailable { what, .. } if what.contains(why)), "{error}");
    }
}

#[test]
fn a_refused_transaction_is_no_outage() {
    let refusal = r#"{"result":null,"error":{"code":-26,"message":"min relay fee not met"}}"#;
    let transaction = genesis_block(Network::Regtest).txdata.remove(0);
    let (sent, _) = ask("500 Internal Server Error", refusal.into(), |bitcoind| bitcoind.send(&transaction));
    assert_eq!(sent, Ok(Sent::Rejected("min relay fee not met".into())));
}

#[test]
fn a_frozen_bitcoind_is_given_up() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let (bitcoind, _folder) = client(&listener.local_addr().unwrap().to_string(), Network::Bitcoin, None);
    let error = bitcoind.call_within(Method::GetBlockchainInfo, json!([]), Duration::from_millis(50)).unwrap_err();
    assert!(error.to_string().contains("no answer in 0.05 s"), "{error}");
}

#[test]
fn https_needs_a_certificate_of_the_configured_ca() {
    let [ours, other] = [(); 2].map(|()| rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap());
    for (trusted, is_accepted) in [(&ours, true), (&other, false)] {
        let key = PrivatePkcs8KeyDer::from(ours.signing_key.serialize_der());
        let tls = ServerConfig::builder_with_provider(Arc::new(rustls::crypto::aws_lc_rs::default_provider()));
        let tls = tls.with_safe_default_protocol_versions().unwrap().with_no_client_auth();
        let tls = Arc::new(tls.with_single_cert(vec![ours.cert.der().clone()], key.into()).unwrap());
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("https://{}", listener.local_addr().unwrap());
        let server = thread::spawn(move || {
            let stream = StreamOwned::new(ServerConnection::new(tls).unwrap(), listener.accept().unwrap().0);
            answer(stream, "200 OK", &info("main", 812, false))
        });
        let (bitcoind, _folder) = client(&url, Network::Bitcoin, Some(trusted.cert.pem()));
        match bitcoind.tip() {
            Ok(tip) => assert!(is_accepted && tip.height == 812),
            Err(error) => assert!(!is_accepted && error.to_string().contains("certificate"), "{error}"),
        }
        drop(bitcoind);
        assert_eq!(server.join().unwrap().is_ok(), is_accepted, "only a trusted server may get the login");
    }
}
