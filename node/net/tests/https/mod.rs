//! Fetches files from an HTTPS server that misbehaves in many ways.

mod server;

use std::{net::SocketAddr, path::PathBuf, time::Duration};

use holdfast_net::{
    Outbound,
    fetch::{Source, fetch, page, tls},
};
use rcgen::{ExtendedKeyUsagePurpose, KeyPair, SanType, date_time_ymd};
use rustls::pki_types::PrivateKeyDer;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpListener,
};

use server::{Answer, Authority, Identity, leaf_params, ok, serve, status, trusting};

const LIMIT: usize = 1 << 20;
const PATIENT: Duration = Duration::from_secs(60);
const IMPATIENT: Duration = Duration::from_millis(500);

async fn get(host: &str, server: SocketAddr, ca_file: Option<PathBuf>, patience: Duration) -> Result<Vec<u8>, String> {
    let source = Source { url: format!("https://{host}:{}/x", server.port()).parse().unwrap(), ca_file };
    let body = fetch(&Outbound::default(), &source.tls()?, &source.url, LIMIT, patience).await?;
    Ok(body.to_vec())
}

#[tokio::test]
async fn a_chain_to_a_trusted_ca_is_accepted() {
    let root = Authority::new("a root");
    let intermediate = root.below("an intermediate");
    let other = Authority::new("another");
    let (_folder, ca_file) = trusting(&[&other.certificate, &root.certificate]);
    for host in ["localhost", "127.0.0.1"] {
        let mut identity = intermediate.issue(|_| ());
        identity.chain.push(intermediate.certificate.der().clone());
        let server = serve(identity, ok(b"hello")).await;
        assert_eq!(get(host, server, Some(ca_file.clone()), PATIENT).await.unwrap(), b"hello");
        // The system does not know this CA, if it knows any.
        let error = get(host, server, None, PATIENT).await.unwrap_err();
        assert!(error.contains("CA"), "{error}");
    }
}

#[tokio::test]
async fn an_invalid_certificate_is_refused_with_the_reason() {
    let root = Authority::new("a root");
    let (_folder, ca_file) = trusting(&[&root.certificate]);
    let own_key = KeyPair::generate().unwrap();
    let own = leaf_params().self_signed(&own_key).unwrap();
    let self_signed =
        Identity { chain: vec![own.into()], key: PrivateKeyDer::try_from(own_key.serialize_der()).unwrap() };
    let unknown = "issued by a CA that is not trusted here";
    for (identity, says) in [
        (self_signed, unknown),
        (Authority::new("a root").issue(|_| ()), "invalid peer certificate"),
        (Authority::new("another").issue(|_| ()), unknown),
        // The server does not send the intermediate certificate.
        (root.below("an intermediate").issue(|_| ()), unknown),
        (root.issue(|leaf| leaf.not_after = date_time_ymd(2020, 1, 1)), "certificate expired"),
        (root.issue(|leaf| leaf.not_before = date_time_ymd(2999, 1, 1)), "not valid yet"),
        (root.issue(|leaf| leaf.subject_alt_names = name("elsewhere.example")), "not valid for name"),
        (root.issue(|leaf| leaf.subject_alt_names.clear()), "not valid for name"),
        (
            root.issue(|leaf| leaf.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth]),
            "invalid peer certificate",
        ),
    ] {
        let server = serve(identity, ok(b"hello")).await;
        let error = get("localhost", server, Some(ca_file.clone()), PATIENT).await.unwrap_err();
        assert!(error.contains(says), "{says}: {error}");
        assert!(error.starts_with(&format!("https://localhost:{}/x: ", server.port())), "{error}");
    }
}

fn name(name: &str) -> Vec<SanType> {
    vec![SanType::DnsName(name.try_into().unwrap())]
}

#[tokio::test]
async fn a_bad_answer_is_refused() {
    let root = Authority::new("a root");
    let (_folder, ca_file) = trusting(&[&root.certificate]);
    let too_long = vec![7; LIMIT + 1];
    for (answer, patience, says) in [
        (status("302 Found\r\nlocation: https://localhost/elsewhere"), PATIENT, "the server answered 302"),
        (status("301 Moved Permanently\r\nlocation: http://localhost/"), PATIENT, "the server answered 301"),
        (status("503 Service Unavailable"), PATIENT, "the server answered 503"),
        (ok(&too_long), PATIENT, "length limit"),
        (Answer::Bytes([b"HTTP/1.1 200 OK\r\n\r\n", &too_long[..]].concat()), PATIENT, "length limit"),
        (Answer::CutOff, PATIENT, "close_notify"),
        (Answer::Drip, IMPATIENT, "timed out after 500ms"),
        (Answer::Mute, IMPATIENT, "timed out after 500ms"),
    ] {
        let server = serve(root.issue(|_| ()), answer).await;
        let error = get("localhost", server, Some(ca_file.clone()), patience).await.unwrap_err();
        assert!(error.contains(says), "{says}: {error}");
    }
}

#[tokio::test]
async fn a_page_follows_three_redirects_and_only_to_https() {
    let root = Authority::new("a root");
    let (_folder, ca_file) = trusting(&[&root.certificate]);
    let tls = tls(true, Some(&ca_file)).unwrap();
    let redirect = async |to: &str| serve(root.issue(|_| ()), status(&format!("302 Found\r\nlocation: {to}"))).await;
    let get = async |server| page(&Outbound::default(), &tls, &format!("https://{server}/a/b"), LIMIT, PATIENT).await;

    let mut server = serve(root.issue(|_| ()), ok(b"hello")).await;
    for scheme in ["https:", "", "https:"] {
        server = redirect(&format!("{scheme}//{server}/x")).await;
        assert_eq!(get(server).await.unwrap(), (200, "hello".into()));
    }
    // The relative address leads back to the same server.
    for (to, says) in [
        (format!("https://{server}/"), "too many redirects"),
        ("next".into(), "too many redirects"),
        (format!("http://{server}/"), "not https"),
    ] {
        let error = get(redirect(&to).await).await.unwrap_err();
        assert!(error.contains(says), "{to}: {error}");
    }
}

#[tokio::test]
async fn a_file_without_ca_certificates_is_named() {
    let folder = tempfile::tempdir().unwrap();
    let server = SocketAddr::from(([127, 0, 0, 1], 9));
    let file = folder.path().join("ca.pem");
    let error = async || get("localhost", server, Some(file.clone()), PATIENT).await.unwrap_err();
    assert!(error().await.contains("ca.pem: No such file"), "{}", error().await);
    for (content, says) in [
        ("", "contains no certificate"),
        ("not PEM", "contains no certificate"),
        ("-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n", "ca.pem: "),
    ] {
        std::fs::write(&file, content).unwrap();
        assert!(error().await.contains(says), "{says}: {}", error().await);
    }
}

/// hyper drives a connection in a task of its own, which must not outlive the download.
#[tokio::test]
async fn a_download_that_times_out_closes_its_connection() {
    for answer in ["", "HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\nhalf"] {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let source =
            Source { url: format!("http://{}/x", listener.local_addr().unwrap()).parse().unwrap(), ca_file: None };
        let server = tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            stream.read_u8().await.unwrap();
            stream.write_all(answer.as_bytes()).await.unwrap();
            stream.read_to_end(&mut Vec::new()).await.ok();
        });
        let error =
            fetch(&Outbound::default(), &source.tls().unwrap(), &source.url, LIMIT, IMPATIENT).await.unwrap_err();
        assert!(error.contains("timed out"), "{error}");
        tokio::time::timeout(PATIENT, server).await.expect("the connection is still open").unwrap();
    }
}
