//! The commands of `holdfast-gateway`, one file for each.

pub mod import;
pub mod init;
pub mod run;
pub mod token;

use std::{path::PathBuf, sync::Arc};

use holdfast_client::{Credentials, Replicas};
use holdfast_input::config::{self, Config, ConfigError};
use holdfast_ops::{exit::Exit, progress::new_runtime};
use holdfast_proto::{identity::Role, quorum::FileKey, tls::TlsError};

use crate::config::GatewayConfig;

/// The exit code, and why.
pub type Failure = (Exit, String);

#[derive(clap::Args)]
pub struct ConfigFile {
    /// The default file may be missing if environment variables set all keys
    #[arg(long, value_name = "FILE", default_value = GatewayConfig::DEFAULT_FILE)]
    pub config: PathBuf,
}

impl ConfigFile {
    pub fn load(&self) -> Result<GatewayConfig, Failure> {
        config::load(&self.config).map_err(|error| match error {
            ConfigError::Read { .. } => (Exit::NoInput, format!("{error}: `holdfast-gateway config` prints one")),
            ConfigError::Parse { .. } => (Exit::Config, format!("{error}: compare with `holdfast-gateway config`")),
        })
    }
}

fn replicas(config: &GatewayConfig) -> Result<Replicas, Failure> {
    replicas_or_exit(config, |_| Exit::Config)
}

/// `exit` chooses the exit code if the gateway's credentials are unusable.
fn replicas_or_exit(config: &GatewayConfig, exit: fn(&TlsError) -> Exit) -> Result<Replicas, Failure> {
    let credentials = Credentials::load(&config.tls.certificate, &config.tls.key, &config.tls.ca)
        .map_err(|error| (exit(&error), format!("[tls]: {error}")))?;
    let identity = credentials.identity();
    if identity.role != Role::Operator {
        return Err((
            Exit::Config,
            format!("tls.certificate is for {identity}, but a gateway needs one with the role operator"),
        ));
    }
    let key = config.approval_key.as_deref().map(FileKey::load).transpose();
    let key = key.map_err(|why| (Exit::Config, format!("approval_key: {why}")))?;
    let credentials = credentials.with_approval_key(key.map(|key| Arc::new(key) as _));
    Ok(Replicas { endpoints: config.replicas.endpoints.clone(), credentials })
}

fn block_on<T>(work: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
    let runtime = new_runtime().map_err(|error| (Exit::Software, format!("cannot start the runtime: {error}")))?;
    let result = runtime.block_on(work);
    // Does not wait for the lookup of a host name.
    runtime.shutdown_background();
    result
}

fn wrong_config(why: String) -> Failure {
    (Exit::Config, why)
}
