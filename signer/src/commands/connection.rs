//! The options of commands that call running signers.

use std::path::PathBuf;

use holdfast_proto::{identity::Identity, signers::Signers, tls::Credentials};
use tokio::runtime::{self, Runtime};

use super::failure::{Exit, Failure};

const LOCAL_SIGNER: &str = "127.0.0.1:9911";

#[derive(clap::Args)]
pub struct Connection {
    /// A signer's address; may be repeated [env: HOLDFAST_SIGNERS, separated by commas]
    #[arg(long = "signer", value_name = "HOST:PORT", default_value = LOCAL_SIGNER)]
    #[arg(env = "HOLDFAST_SIGNERS", hide_env = true, value_delimiter = ',')]
    endpoints: Vec<String>,
    /// An operator's certificate [env: HOLDFAST_CERT]
    #[arg(long, value_name = "FILE", env = "HOLDFAST_CERT", hide_env = true)]
    cert: PathBuf,
    /// The certificate's key [env: HOLDFAST_KEY]
    #[arg(long, value_name = "FILE", env = "HOLDFAST_KEY", hide_env = true)]
    key: PathBuf,
    /// The deployment's CA certificate [env: HOLDFAST_CA]
    #[arg(long, value_name = "FILE", env = "HOLDFAST_CA", hide_env = true)]
    ca: PathBuf,
}

/// The caller, and the signers to call.
pub struct Operator {
    pub identity: Identity,
    pub signers: Signers,
    pub runtime: Runtime,
}

impl Connection {
    pub fn open(&self) -> Result<Operator, Failure> {
        let credentials = Credentials::load(&self.cert, &self.key, &self.ca)?;
        let runtime = runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .map_err(|e| Failure::new(Exit::Software, format!("no runtime: {e}")))?;
        let endpoints = match &self.endpoints[..] {
            // As for `holdfast`, an empty variable counts as unset.
            [only] if only.is_empty() => vec![LOCAL_SIGNER.to_owned()],
            all => all.iter().map(|endpoint| endpoint.trim().to_owned()).collect(),
        };
        let identity = credentials.identity().clone();
        Ok(Operator { identity, signers: Signers::new(endpoints, credentials), runtime })
    }
}
