//! moto, which emulates AWS KMS and Secrets Manager on a loopback port.

use std::{path::Path, time::Duration};

use anyhow::{Context, Result};
use serde_json::{Value, json};
use tokio::net::TcpStream;

use crate::{
    ports::Port,
    process::{Launch, Process},
    wait::Probe,
    web,
};

const REGION: &str = "eu-central-1";
/// moto loads much Python when it starts, and more at its first call.
const START: Duration = Duration::from_secs(120);

/// An AWS account with one key or one secret. It is only in memory, so freeze the process to simulate an outage.
#[derive(Debug)]
pub struct Moto {
    process: Process,
    port: Port,
    arn: String,
}

impl Moto {
    /// Starts moto, and creates a symmetric KMS key.
    pub(crate) async fn with_key(logs: &Path) -> Result<Self> {
        Self::start(logs, "kms", "TrentService.CreateKey", json!({}), "/KeyMetadata/Arn").await
    }

    /// Starts moto, and creates an empty secret.
    pub(crate) async fn with_secret(logs: &Path) -> Result<Self> {
        Self::start(logs, "secretsmanager", "secretsmanager.CreateSecret", json!({"Name": "holdfast/seed"}), "/ARN")
            .await
    }

    pub fn process(&self) -> &Process {
        &self.process
    }

    /// Returns a signer's `[custody]` for `backend`, with the ARN as the value of `setting`.
    pub(crate) fn custody_table(&self, backend: &str, setting: &str) -> String {
        format!(
            "[custody]\nbackend = \"{backend}\"\n[custody.{backend}]\n{setting} = \"{}\"\nregion = \"{REGION}\"\n\
             endpoint = \"{}\"\n",
            self.arn,
            self.url()
        )
    }

    /// These variables keep a signer away from real AWS, from instance metadata, and from the user's credentials.
    pub(crate) fn environment(&self) -> Vec<(String, String)> {
        let url = self.url();
        let variables = [
            ("AWS_ENDPOINT_URL", url.as_str()),
            ("AWS_EC2_METADATA_DISABLED", "true"),
            ("AWS_ACCESS_KEY_ID", "moto"),
            ("AWS_SECRET_ACCESS_KEY", "moto"),
            ("AWS_SESSION_TOKEN", "moto"),
            ("NO_PROXY", "127.0.0.1"),
        ];
        variables.map(|(name, value)| (name.to_owned(), value.to_owned())).into()
    }

    /// Starts moto, and makes the call `target`, whose answer has the new ARN at the JSON pointer `arn_at`.
    async fn start(logs: &Path, service: &str, target: &str, body: Value, arn_at: &str) -> Result<Self> {
        let script = concat!(env!("CARGO_MANIFEST_DIR"), "/scripts/moto.sh");
        let program = Launch::new(script, [""; 0]).run().context("moto is missing: run 'make moto'")?;
        let port = Port::lease()?;
        let launch = Launch::new(program.trim(), ["-H", "127.0.0.1", "-p", &port.number().to_string()]);
        let process = Process::new("moto", launch.env("AWS_EC2_METADATA_DISABLED", "true"), logs);
        process.start()?;
        let address = port.address().to_string();
        process.ready(START, async || Ok(TcpStream::connect(&address).await.map(|_| Probe::Ready(()))?)).await?;

        // moto reads the service and the region from the signature's scope, and does not verify the signature.
        let body = body.to_string();
        let request = format!(
            "POST / HTTP/1.0\r\nHost: {address}\r\nX-Amz-Target: {target}\r\nAuthorization: AWS4-HMAC-SHA256 \
             Credential=moto/20260101/{REGION}/{service}/aws4_request, SignedHeaders=host, Signature=00\r\n\
             Content-Type: application/x-amz-json-1.1\r\nContent-Length: {}\r\n\r\n{body}",
            body.len()
        );
        let answer = web::send(&address, &request, START).await?;
        let unexpected = || format!("moto answered {target} with {answer:?}");
        let created: Value = serde_json::from_str(&answer.body).with_context(unexpected)?;
        let arn = created.pointer(arn_at).and_then(Value::as_str).with_context(unexpected)?.to_owned();
        Ok(Self { process, port, arn })
    }

    fn url(&self) -> String {
        format!("http://{}", self.port.address())
    }
}
