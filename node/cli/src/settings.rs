//! The replicas' addresses and the operator's certificate. Flags override environment variables, and these override a
//! file.

use std::{
    env,
    path::{Path, PathBuf},
    sync::Arc,
    thread,
    time::Duration,
};

use holdfast_client::{Pins, Replicas};
use holdfast_input::config::{self, Config, ConfigError};
use holdfast_net::HostPort;
use holdfast_ops::exit::Exit;
use holdfast_proto::{
    identity::Role,
    tls::{Credentials, TlsError},
};
use serde::Deserialize;

use crate::{
    approval_key::{OwnKey, Token},
    failure::Failure,
    key_files::KeyFiles,
    lookup::{LookupTable, Lookups},
    values::duration,
};

#[derive(Clone, Debug, Default, clap::Args)]
#[command(next_help_heading = "Connection")]
pub struct Connection {
    /// Address of a replica's API; may be repeated [env: HOLDFAST_ENDPOINTS, separated by commas]
    #[arg(short, long = "endpoint", global = true, value_name = "HOST:PORT")]
    pub endpoints: Vec<HostPort>,
    /// Your certificate, with the role operator [env: HOLDFAST_CERT]
    #[arg(long, global = true, value_name = "FILE")]
    pub cert: Option<PathBuf>,
    /// The certificate's key; the file must be readable only by you [env: HOLDFAST_KEY]
    #[arg(long, global = true, value_name = "FILE")]
    pub key: Option<PathBuf>,
    /// The CA's certificate [env: HOLDFAST_CA]
    #[arg(long, global = true, value_name = "FILE")]
    pub ca: Option<PathBuf>,
    /// Your approval key, if the signers have a policy
    #[arg(long, global = true, value_name = "FILE")]
    pub approval_key: Option<PathBuf>,
    /// File with these settings [env: HOLDFAST_CONFIG] [default: ~/.config/holdfast/cli.toml, if it exists]
    #[arg(long, global = true, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// How long to look for a leader, and to wait for answers that do not depend on a payment, channel or transaction
    #[arg(long, global = true, value_name = "TIME", default_value = "30s", value_parser = duration)]
    pub timeout: Option<Duration>,
    #[arg(skip)]
    pub key_files: KeyFiles,
}

#[derive(Debug)]
pub struct Settings {
    /// At least one, unless the signers are known.
    pub endpoints: Vec<HostPort>,
    /// Empty if only the replicas know them.
    pub signers: Vec<HostPort>,
    pub credentials: Credentials,
    /// How long to look for a leader, and to wait for answers that the command may give up on.
    pub patience: Duration,
    pub lookups: Lookups,
    pub pins: Option<Pins>,
    pub key_files: KeyFiles,
}

const DEFAULT_PATIENCE: Duration = Duration::from_secs(30);

impl Settings {
    pub fn replicas(&self) -> Replicas {
        Replicas { endpoints: self.endpoints.clone(), credentials: self.credentials.clone() }
    }

    /// A file that the user names must exist; the one in the default place need not.
    pub fn load(args: Connection) -> Result<Self, Failure> {
        Self::find(args, None)
    }

    /// Also finds the signers, unless they are `given`. Without a replica, they must be configured.
    pub fn load_for_signers(args: Connection, given: Vec<HostPort>) -> Result<Self, Failure> {
        Self::find(args, Some(given))
    }

    /// Needs no server and no certificate, and so works before the node exists.
    pub fn approval_key(args: Connection) -> Result<Option<OwnKey>, Failure> {
        Ok(File::find(args.config)?.0.take_approval_key(args.approval_key))
    }

    fn find(args: Connection, signers: Option<Vec<HostPort>>) -> Result<Self, Failure> {
        let (mut file, place) = File::find(args.config)?;
        let approval_key = file.take_approval_key(args.approval_key).map(Arc::new);
        let missing = |what: &str, option: &str, variable: &str, key: &str| {
            Failure::new(Exit::Usage, what).hint(format!("pass {option}, set {variable}, or set `{key}` in {place}"))
        };
        let first = |given: Vec<HostPort>, name, file: Vec<HostPort>| {
            let given = if given.is_empty() { addresses(name)? } else { given };
            Ok::<_, Failure>(if given.is_empty() { file } else { given })
        };
        let endpoints = first(args.endpoints, "HOLDFAST_ENDPOINTS", file.endpoints)?;
        // A pause must work even if this file is damaged, and signers name no invoice or address.
        let pins = file.pins.as_deref().filter(|_| signers.is_none()).map(Pins::load).transpose();
        let pins = pins.map_err(|why| Failure::new(Exit::Config, why))?;
        let signers = match signers {
            Some(given) => first(given, "HOLDFAST_SIGNERS", file.signers)?,
            None => vec![],
        };
        if endpoints.is_empty() && signers.is_empty() {
            return Err(missing("no replica is configured", "--endpoint HOST:PORT", "HOLDFAST_ENDPOINTS", "endpoints"));
        }
        let need = |flag: Option<PathBuf>, name, file: Option<PathBuf>, what, option, key| {
            flag.or_else(|| variable(name)).or(file).ok_or_else(|| missing(what, option, name, key))
        };
        let certificate =
            need(args.cert, "HOLDFAST_CERT", file.certificate, "no certificate", "--cert FILE", "certificate")?;
        let key = need(args.key, "HOLDFAST_KEY", file.key, "no key", "--key FILE", "key")?;
        let ca = need(args.ca, "HOLDFAST_CA", file.ca, "no CA certificate", "--ca FILE", "ca")?;
        let credentials = load_credentials(&certificate, &key, &ca, thread::sleep)
            .map_err(|e| Failure::new(Exit::Config, e.to_string()))?;
        let identity = credentials.identity();
        if identity.role != Role::Operator {
            let message = format!("{} belongs to {identity}, which is not an operator", certificate.display());
            return Err(Failure::new(Exit::NoPermission, message)
                .hint("`holdfast pki issue --dir DIR operator NAME` creates an operator's certificate"));
        }
        let credentials = credentials.with_approval_key(approval_key.map(|key| key as _));
        let patience = args.timeout.unwrap_or(DEFAULT_PATIENCE);
        Ok(Self {
            endpoints,
            signers,
            credentials,
            patience,
            lookups: file.lookup.into(),
            pins,
            key_files: args.key_files,
        })
    }
}

/// A renewal replaces the key and the certificate one after the other, which must not fail a command that starts in between.
fn load_credentials(
    certificate: &Path,
    key: &Path,
    ca: &Path,
    wait: impl Fn(Duration),
) -> Result<Credentials, TlsError> {
    for _ in 0..30 {
        match Credentials::load(certificate, key, ca) {
            Err(TlsError::KeyMismatch { .. }) => wait(Duration::from_millis(100)),
            loaded => return loaded,
        }
    }
    Credentials::load(certificate, key, ca)
}

/// `cli.toml`. Relative paths start at its directory.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct File {
    #[serde(default)]
    endpoints: Vec<HostPort>,
    #[serde(default)]
    signers: Vec<HostPort>,
    certificate: Option<PathBuf>,
    key: Option<PathBuf>,
    ca: Option<PathBuf>,
    pins: Option<PathBuf>,
    approval_key: Option<PathBuf>,
    approval_token: Option<Token>,
    #[serde(default)]
    lookup: LookupTable,
}

impl File {
    /// Also returns its place, for messages.
    fn find(named: Option<PathBuf>) -> Result<(Self, String), Failure> {
        let named = named.or_else(|| variable("HOLDFAST_CONFIG"));
        let place = named.clone().or_else(default_place);
        let file = match &place {
            Some(path) if named.is_some() || path.exists() => Self::load(path)?,
            _ => Self::without_file()?,
        };
        Ok((file, place.map_or("the file given with --config".to_owned(), |path| path.display().to_string())))
    }

    fn take_approval_key(&mut self, flag: Option<PathBuf>) -> Option<OwnKey> {
        flag.or(self.approval_key.take()).map(OwnKey::File).or(self.approval_token.take().map(OwnKey::Token))
    }

    fn load(path: &Path) -> Result<Self, Failure> {
        config::load(path).map_err(|error| match error {
            ConfigError::Read { error, .. } => Failure::new(Exit::NoInput, format!("{}: {error}", path.display())),
            ConfigError::Parse { why, .. } => Failure::new(Exit::Config, format!("{}: {why}", path.display())),
        })
    }

    fn without_file() -> Result<Self, Failure> {
        config::parse("", Path::new(""), &config::variables::<Self>()).map_err(|why| Failure::new(Exit::Config, why))
    }
}

impl Config for File {
    const PREFIX: &str = "HOLDFAST_CLI";
    const DEFAULT_FILE: &str = "~/.config/holdfast/cli.toml";

    fn paths_mut(&mut self) -> Vec<&mut PathBuf> {
        let mut paths = Vec::new();
        for path in [&mut self.certificate, &mut self.key, &mut self.ca, &mut self.approval_key] {
            // An empty value counts as unset, as an empty variable does.
            path.take_if(|path| path.as_os_str().is_empty());
            paths.extend(path);
        }
        // An empty one stays an error, because without this key the command would trust every public CA.
        paths.extend(&mut self.lookup.ca_file);
        paths.extend(&mut self.pins);
        if let Some(token) = &mut self.approval_token {
            paths.push(&mut token.module);
            paths.extend(&mut token.pin_file);
        }
        paths
    }
}

fn addresses(name: &str) -> Result<Vec<HostPort>, Failure> {
    let Some(all) = variable(name) else { return Ok(Vec::new()) };
    let all = all.to_string_lossy();
    let parse = |endpoint: &str| {
        let parsed: Result<HostPort, String> = endpoint.trim().parse();
        parsed.map_err(|why| Failure::new(Exit::Usage, format!("{name}: {why}")))
    };
    all.split(',').map(parse).collect()
}

/// An empty variable counts as unset.
fn variable(name: &str) -> Option<PathBuf> {
    env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from)
}

/// The user's folder for the state of programs.
pub fn state_folder() -> Option<PathBuf> {
    variable("XDG_STATE_HOME").or_else(|| Some(variable("HOME")?.join(".local").join("state")))
}

fn default_place() -> Option<PathBuf> {
    let config = variable("XDG_CONFIG_HOME").or_else(|| Some(variable("HOME")?.join(".config")))?;
    Some(config.join("holdfast").join("cli.toml"))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::testing::Trust;

    #[test]
    fn a_command_waits_for_the_second_file_of_a_renewal() {
        let trust = Trust::new();
        trust.replica("old");
        let [certificate, new, key, ca] = ["replica-old.pem", "operator-alice.pem", "operator-alice.key", "ca.pem"]
            .map(|name| trust.path().join(name));
        assert!(matches!(load_credentials(&certificate, &key, &ca, |_| ()), Err(TlsError::KeyMismatch { .. })));
        assert!(load_credentials(&certificate, &key, &ca, |_| fs::rename(&new, &certificate).unwrap()).is_ok());
    }
}
