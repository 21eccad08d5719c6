//! An emulated AWS for one test, and a process that gets its credentials from the test alone.
//!
//! The SDK reads the environment of its process, so each test runs itself again in a child process that has the test's
//! AWS settings, and none of this machine's.

use std::{
    env,
    path::{Path, PathBuf},
    process::Command,
    sync::Arc,
    time::Duration,
};

use holdfast_signer::config::{AwsKmsCustody, AwsSecretsManagerCustody};

use super::{
    moto::{self, ACCOUNT, Moto, REGION},
    proxy::Proxy,
};
use crate::support::{free_port, isolate, run_again};

const DIRECTORY: &str = "HOLDFAST_TEST_AWS";
const PORT: &str = "HOLDFAST_TEST_AWS_PORT";

/// Runs `body` in a child process, with a folder and a free port of its own, in the environment that `variables` makes of
/// both.
pub fn in_its_own_process(
    variables: impl FnOnce(&Path, u16) -> Vec<(&'static str, String)>,
    body: impl FnOnce(&Path, u16),
) {
    if let (Some(directory), Ok(port)) = (env::var_os(DIRECTORY), env::var(PORT)) {
        return body(Path::new(&directory), port.parse().unwrap());
    }
    let directory = tempfile::tempdir().unwrap();
    let port = free_port();
    let mut child = Command::new(env::current_exe().unwrap());
    isolate(&mut child, directory.path());
    child.env(DIRECTORY, directory.path()).env(PORT, port.to_string());
    // The child has another home directory, in which moto is not installed.
    child.env("HOLDFAST_MOTO", moto::program());
    run_again(child.envs(variables(directory.path(), port)));
}

/// Like [`in_its_own_process`], with access keys in the environment, and with moto behind a proxy at the port.
pub fn with_aws(body: impl FnOnce(&World)) {
    in_its_own_process(|_, _| keys(), |directory, port| body(&World::new(directory, port)));
}

pub fn keys() -> Vec<(&'static str, String)> {
    let keys = [("AWS_ACCESS_KEY_ID", "AKIATEST"), ("AWS_SECRET_ACCESS_KEY", "secret"), ("AWS_REGION", REGION)];
    keys.map(|(name, value)| (name, value.to_owned())).into()
}

pub struct World {
    pub moto: Arc<Moto>,
    pub proxy: Arc<Proxy>,
    directory: PathBuf,
}

impl World {
    pub fn new(directory: &Path, port: u16) -> Self {
        Self::before(directory, Moto::start(), port)
    }

    /// Starts the proxy at `port`, in front of a running moto.
    pub fn before(directory: &Path, moto: Moto, port: u16) -> Self {
        let proxy = Proxy::start(port, moto.port);
        Self { moto: Arc::new(moto), proxy: Arc::new(proxy), directory: directory.to_owned() }
    }

    pub fn directory(&self, name: &str) -> PathBuf {
        let directory = self.directory.join(name);
        std::fs::create_dir_all(&directory).unwrap();
        directory
    }

    pub fn kms(&self, key: &str) -> AwsKmsCustody {
        AwsKmsCustody {
            key: key.to_owned().try_into().unwrap(),
            account: Some(ACCOUNT.to_owned().try_into().unwrap()),
            region: None,
            profile: None,
            endpoint: Some(self.proxy.url()),
            timeout: Duration::from_secs(60),
        }
    }

    pub fn secret(&self, name: &str) -> AwsSecretsManagerCustody {
        AwsSecretsManagerCustody {
            secret: name.to_owned().try_into().unwrap(),
            account: Some(ACCOUNT.to_owned().try_into().unwrap()),
            kms_key: None,
            region: None,
            profile: None,
            endpoint: Some(self.proxy.url()),
            timeout: Duration::from_secs(60),
        }
    }
}
