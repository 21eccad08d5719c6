//! Tests the confined program with the environment variables of the `aws` command. Every start has an endpoint on
//! loopback to fall back on, so a variable that is ignored sends nothing to AWS.

use std::{
    fs,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};

use rustls::{ServerConfig, crypto::aws_lc_rs, pki_types::PrivateKeyDer};
use tokio::{
    io::{self, AsyncBufReadExt, AsyncWriteExt, BufReader},
    net::{TcpListener, TcpStream},
    runtime::Runtime,
};
use tokio_rustls::TlsAcceptor;

use super::{
    moto::{ACCOUNT, REGION},
    world::World,
};
use crate::support::{Site, free_port, stderr};

#[test]
fn the_variables_of_the_aws_command_work() {
    let site = Site::new();
    let world = World::new(&site.path(""), free_port());
    let url = world.proxy.url();
    let private = PrivateEndpoint::start(world.proxy.port);
    let https = format!("AWS_ENDPOINT_URL=https://127.0.0.1:{}", private.port);
    // The signer may read this folder only if a variable names a file in it.
    let home = tempfile::tempdir().unwrap();
    let profile = "[ours]\naws_access_key_id = AKIAPROFILE\naws_secret_access_key = secret\n";
    fs::write(home.path().join("credentials"), profile).unwrap();
    fs::write(home.path().join("config"), format!("[profile ours]\nregion = {REGION}\n")).unwrap();
    fs::write(home.path().join("ca.pem"), &private.certificate).unwrap();
    fs::write(home.path().join("broken.pem"), private.certificate.replacen("MII", "AAA", 1)).unwrap();

    let run = |command: &str, name: &str, variables: &str| {
        let mut command = site.command(&[command, "--config", &format!("{name}.toml")]);
        command.env("HOME", home.path()).env("AWS_ENDPOINT_URL", &url);
        command.envs(variables.split_whitespace().map(|pair| pair.split_once('=').unwrap())).output().unwrap()
    };
    let works = |command: &str, name: &str, variables: &str| {
        let output = run(command, name, variables);
        assert!(output.status.success(), "{name} with {variables}: {}", stderr(&output));
        world.proxy.calls().pop().unwrap().signer.unwrap()
    };
    let configure = |name: &str, backend: &str, table: &str| {
        site.configure(name, backend, "regtest", &format!("backend = '{backend}'\n[custody.{backend}]\n{table}\n"));
    };
    let keys = "AWS_ACCESS_KEY_ID=AKIATEST AWS_SECRET_ACCESS_KEY=secret AWS_SESSION_TOKEN=token";
    let secret = world.moto.block_on(world.moto.secrets_manager().create_secret().name("seed").send()).unwrap();
    configure("KMS", "aws-kms", &format!("key = '{}'", world.moto.key()));
    configure("SECRETS_MANAGER", "aws-secretsmanager", &format!("secret = '{}'", secret.arn.unwrap()));
    for service in ["KMS", "SECRETS_MANAGER"] {
        // The ARN gives the region.
        assert_eq!(works("init", service, keys), "AKIATEST");
        works("check", service, &format!("{keys} AWS_REGION=us-west-2"));
        works("check", service, &format!("{keys} {https} AWS_ENDPOINT_URL_{service}={url}"));
        works("check", service, &format!("{keys} AWS_ENDPOINT_URL_{service}="));
        works("check", service, &format!("{keys} {https} AWS_CA_BUNDLE=~/ca.pem"));
    }

    let proxy = format!("{keys} {https} HTTPS_PROXY=http://127.0.0.1:{}", private.port);
    for (variables, is_tunnelled) in [
        ("AWS_CA_BUNDLE=~/ca.pem", true),
        ("AWS_CA_BUNDLE=~/ca.pem NO_PROXY=127.0.0.1", false),
        (&format!("SSL_CERT_FILE={}/ca.pem", home.path().display()), true),
    ] {
        works("check", "KMS", &format!("{proxy} {variables}"));
        assert_eq!(private.tunnels.swap(0, Ordering::SeqCst) > 0, is_tunnelled, "{variables}");
    }
    for bundle in ["config", "broken.pem", "missing"] {
        let said = stderr(&run("check", "KMS", &format!("{keys} {https} AWS_CA_BUNDLE=~/{bundle}")));
        assert!(said.contains("custody unavailable: AWS_CA_BUNDLE"), "{said}");
    }

    fs::write(home.path().join("token"), "eyJhbGciOiJub25lIn0.eyJzdWIiOiJob2xkZmFzdCJ9.").unwrap();
    let token = format!("AWS_WEB_IDENTITY_TOKEN_FILE={}/token", home.path().display());
    works("check", "KMS", &format!("{token} AWS_ROLE_ARN=arn:aws:iam::{ACCOUNT}:role/signer AWS_ENDPOINT_URL_STS="));

    // This proxy serves only tunnels, so it would fail a request for the container's credentials.
    let proxy = format!("{https} AWS_CA_BUNDLE=~/ca.pem HTTP_PROXY=http://127.0.0.1:{}", private.port);
    let container = format!("AWS_CONTAINER_CREDENTIALS_FULL_URI={}", serve_credentials(&private.runtime));
    assert_eq!(works("check", "KMS", &format!("{proxy} {container}")), "ASIACONTAINER");

    configure("named", "aws-secretsmanager", &format!("secret = 'seed'\naccount = '{ACCOUNT}'"));
    for region in ["AWS_REGION", "AWS_DEFAULT_REGION", "AWS_REGION= AWS_DEFAULT_REGION"] {
        works("check", "named", &format!("{keys} {region}={REGION}"));
    }
    for profile in ["AWS_PROFILE", "AWS_DEFAULT_PROFILE"] {
        let variables = format!("{profile}=ours AWS_CONFIG_FILE=~/config AWS_SHARED_CREDENTIALS_FILE=~/credentials");
        assert_eq!(works("check", "named", &variables), "AKIAPROFILE");
    }

    fs::create_dir(home.path().join(".aws")).unwrap();
    for file in ["config", "credentials"] {
        std::os::unix::fs::symlink(home.path().join(file), home.path().join(".aws").join(file)).unwrap();
    }
    let defaults = || {
        let mut command = site.command(&["check", "--config", "named.toml"]);
        command.env("HOME", home.path()).env("AWS_PROFILE", "ours").env("AWS_ENDPOINT_URL", &url);
        command
    };
    let linked = defaults().output().unwrap();
    assert!(linked.status.success(), "{}", stderr(&linked));

    let bare = url.trim_start_matches("http://");
    configure("bare", "aws-secretsmanager", &format!("secret = 'seed'\nendpoint = '{bare}'"));
    for (name, variables, exit, says) in [
        ("bare", keys.to_owned(), 78, "endpoint must begin with https://"),
        ("KMS", format!("{keys} AWS_ENDPOINT_URL={bare}"), 69, "must begin with https://"),
        ("KMS", format!("{keys} AWS_ENDPOINT_URL_KMS={bare}"), 69, "must begin with https://"),
        ("KMS", "AWS_ACCESS_KEY_ID=AKIATEST".to_owned(), 69, "without AWS_SECRET_ACCESS_KEY"),
    ] {
        let output = run("check", name, &variables);
        assert!(output.status.code() == Some(exit) && stderr(&output).contains(says), "{output:?}");
        assert!(!stderr(&output).contains("SdkBody"), "{output:?}");
    }

    // The region is in the same file as the endpoint, so the signer cannot call anything without that endpoint.
    fs::write(home.path().join("config"), format!("[profile ours]\nregion = {REGION}\nendpoint_url = {url}\n"))
        .unwrap();
    configure("named", "aws-secretsmanager", "secret = 'seed'\ntimeout_ms = 4000");
    let said = stderr(&defaults().env_remove("AWS_ENDPOINT_URL").output().unwrap());
    assert!(said.contains("sandbox") && said.contains("connect_ports"), "{said}");
}

/// Acts as a container's agent, and returns its URL.
fn serve_credentials(runtime: &Runtime) -> String {
    const CREDENTIALS: &str =
        r#"{"AccessKeyId":"ASIACONTAINER","SecretAccessKey":"s","Token":"t","Expiration":"2099-01-01T00:00:00Z"}"#;
    let listener = runtime.block_on(TcpListener::bind("127.0.0.1:0")).unwrap();
    let url = format!("http://{}/v1/credentials", listener.local_addr().unwrap());
    runtime.spawn(axum::serve(listener, axum::Router::new().fallback(|| async { CREDENTIALS })).into_future());
    url
}

/// Serves another port over TLS, with a certificate that no public CA has issued. It also acts as its own HTTP proxy.
struct PrivateEndpoint {
    port: u16,
    certificate: String,
    tunnels: Arc<AtomicUsize>,
    runtime: Runtime,
}

impl PrivateEndpoint {
    fn start(behind: u16) -> Self {
        let issued = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
        let key = PrivateKeyDer::Pkcs8(issued.signing_key.serialize_der().into());
        let config = ServerConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()))
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(vec![issued.cert.der().clone()], key);
        let acceptor = TlsAcceptor::from(Arc::new(config.unwrap()));
        let runtime = Runtime::new().unwrap();
        let listener = runtime.block_on(TcpListener::bind("127.0.0.1:0")).unwrap();
        let port = listener.local_addr().unwrap().port();
        let tunnels = Arc::<AtomicUsize>::default();
        let counted = Arc::clone(&tunnels);
        runtime.spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                tokio::spawn(relay(client, acceptor.clone(), behind, Arc::clone(&counted)));
            }
        });
        Self { port, certificate: issued.cert.pem(), tunnels, runtime }
    }
}

async fn relay(client: TcpStream, acceptor: TlsAcceptor, behind: u16, tunnels: Arc<AtomicUsize>) -> io::Result<()> {
    let mut client = BufReader::new(client);
    if client.fill_buf().await?.starts_with(b"CONNECT") {
        while client.read_line(&mut String::new()).await? > "\r\n".len() {}
        tunnels.fetch_add(1, Ordering::SeqCst);
        client.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await?;
    }
    let mut server = TcpStream::connect(("127.0.0.1", behind)).await?;
    io::copy_bidirectional(&mut acceptor.accept(client).await?, &mut server).await.map(drop)
}
