//! `[custody.vault]`.

use std::{fmt, path::PathBuf, time::Duration};

use hyper::Uri;
use serde::{Deserialize, Deserializer, de::Error};

use crate::timeout::milliseconds;

#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct VaultCustody {
    /// The servers, in the order in which a start tries them. There is at least one.
    #[serde(deserialize_with = "addresses")]
    pub addresses: Vec<Address>,
    /// The name of the Transit key.
    #[serde(deserialize_with = "key")]
    pub key: String,
    /// Where the Transit engine is mounted.
    #[serde(default = "default_mount", deserialize_with = "path")]
    pub mount: String,
    #[serde(default, deserialize_with = "optional_path")]
    pub namespace: Option<String>,
    /// The CAs that may vouch for the servers. Without a file, those of the operating system.
    pub ca_file: Option<PathBuf>,
    pub login: VaultLogin,
    /// How long a start waits for each address.
    #[serde(rename = "timeout_ms", default = "default_timeout", deserialize_with = "milliseconds")]
    pub timeout: Duration,
}

impl VaultCustody {
    /// The files that a start reads to reach Vault.
    pub fn files(&self) -> Vec<&PathBuf> {
        let certificate = match &self.login {
            VaultLogin::Certificate { certificate_file, .. } => Some(certificate_file),
            VaultLogin::Token { .. } | VaultLogin::AppRole { .. } => None,
        };
        self.ca_file.iter().chain(certificate).chain([self.login.secret_file()]).collect()
    }

    pub(crate) fn paths_mut(&mut self) -> Vec<&mut PathBuf> {
        let login = match &mut self.login {
            VaultLogin::Token { token_file } => vec![token_file],
            VaultLogin::AppRole { secret_id_file, .. } => vec![secret_id_file],
            VaultLogin::Certificate { certificate_file, key_file, .. } => vec![certificate_file, key_file],
        };
        self.ca_file.iter_mut().chain(login).collect()
    }
}

/// `[custody.vault.login]`. `mount` is where the auth method is mounted, below `auth/`.
#[derive(Clone, Debug, Deserialize)]
#[serde(try_from = "LoginTable")]
pub enum VaultLogin {
    Token { token_file: PathBuf },
    AppRole { role_id: String, secret_id_file: PathBuf, mount: String },
    Certificate { certificate_file: PathBuf, key_file: PathBuf, role: Option<String>, mount: String },
}

impl VaultLogin {
    /// The file with the token, the secret id or the certificate's key.
    pub fn secret_file(&self) -> &PathBuf {
        match self {
            Self::Token { token_file } => token_file,
            Self::AppRole { secret_id_file, .. } => secret_id_file,
            Self::Certificate { key_file, .. } => key_file,
        }
    }
}

/// `https://host` or `https://host:port`.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub struct Address {
    host: String,
    port: u16,
}

impl Address {
    pub fn host(&self) -> &str {
        &self.host
    }

    pub fn port(&self) -> u16 {
        self.port
    }

    fn parse(text: &str) -> Option<Self> {
        let uri: Uri = text.parse().ok()?;
        let host = uri.host().filter(|host| !host.is_empty())?;
        let port = match uri.authority()?.as_str().strip_prefix(host)? {
            "" => 443,
            rest => rest.strip_prefix(':')?.parse().ok().filter(|port| *port != 0)?,
        };
        let is_plain = uri.scheme_str() == Some("https") && uri.path() == "/" && !text.contains(['?', '#', '@']);
        is_plain.then(|| Self { host: host.to_owned(), port })
    }
}

impl TryFrom<String> for Address {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        Self::parse(&text).ok_or("each address must be of the form https://host:port, without a path or a login")
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "https://{}:{}", self.host, self.port)
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "lowercase")]
enum Method {
    Token,
    AppRole,
    Certificate,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct LoginTable {
    method: Method,
    token_file: Option<PathBuf>,
    role_id: Option<String>,
    secret_id_file: Option<PathBuf>,
    certificate_file: Option<PathBuf>,
    key_file: Option<PathBuf>,
    role: Option<String>,
    #[serde(default, deserialize_with = "optional_path")]
    mount: Option<String>,
}

impl TryFrom<LoginTable> for VaultLogin {
    type Error = String;

    fn try_from(mut table: LoginTable) -> Result<Self, String> {
        fn need<T>(value: &mut Option<T>, key: &str) -> Result<T, String> {
            value.take().ok_or_else(|| format!("this login method needs `{key}`"))
        }

        let login = match table.method {
            Method::Token => Self::Token { token_file: need(&mut table.token_file, "token_file")? },
            Method::AppRole => Self::AppRole {
                role_id: need(&mut table.role_id, "role_id")?,
                secret_id_file: need(&mut table.secret_id_file, "secret_id_file")?,
                mount: table.mount.take().unwrap_or_else(|| "approle".into()),
            },
            Method::Certificate => Self::Certificate {
                certificate_file: need(&mut table.certificate_file, "certificate_file")?,
                key_file: need(&mut table.key_file, "key_file")?,
                role: table.role.take(),
                mount: table.mount.take().unwrap_or_else(|| "cert".into()),
            },
        };
        let left = [
            ("token_file", table.token_file.is_some()),
            ("role_id", table.role_id.is_some()),
            ("secret_id_file", table.secret_id_file.is_some()),
            ("certificate_file", table.certificate_file.is_some()),
            ("key_file", table.key_file.is_some()),
            ("role", table.role.is_some()),
            ("mount", table.mount.is_some()),
        ];
        match left.into_iter().find(|(_, is_given)| *is_given) {
            Some((idle, _)) => Err(format!("`{idle}` does nothing with this login method: remove it")),
            None => Ok(login),
        }
    }
}

fn addresses<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<Address>, D::Error> {
    let addresses = Vec::deserialize(deserializer)?;
    if addresses.is_empty() { Err(D::Error::custom("name at least one address")) } else { Ok(addresses) }
}

fn key<'de, D: Deserializer<'de>>(deserializer: D) -> Result<String, D::Error> {
    let name = String::deserialize(deserializer)?;
    match is_name(&name) {
        true => Ok(name),
        false => {
            Err(D::Error::custom("a key's name has only letters, digits, `-`, `_` and `.`: its folder is `mount`"))
        }
    }
}

/// Vault prints mounts and namespaces with a slash at the end, so that is accepted.
fn path<'de, D: Deserializer<'de>>(deserializer: D) -> Result<String, D::Error> {
    let path = String::deserialize(deserializer)?;
    let path = path.trim_matches('/');
    match path.split('/').all(is_name) {
        true => Ok(path.to_owned()),
        false => Err(D::Error::custom("must be names of letters, digits, `-`, `_` and `.`, with `/` between them")),
    }
}

fn optional_path<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<String>, D::Error> {
    path(deserializer).map(Some)
}

/// Whether it is one segment of a URL's path, as it stands.
fn is_name(text: &str) -> bool {
    !matches!(text, "" | "." | "..") && text.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c))
}

fn default_mount() -> String {
    "transit".into()
}

fn default_timeout() -> Duration {
    Duration::from_secs(10)
}

#[cfg(test)]
mod tests {
    use super::*;

    const VALID: &str = "addresses = ['https://a']\nkey = 'k'\nmount = '/b/c/'\n\
                         login = { method = 'approle', role_id = 'r', secret_id_file = 's' }";

    #[test]
    fn an_address_is_a_host_and_a_port_behind_tls() {
        for (text, shown) in [("https://a", "https://a:443"), ("https://[::1]:8200/", "https://[::1]:8200")] {
            assert_eq!(Address::parse(text).unwrap().to_string(), shown);
        }
        for text in
            ["http://a", "a:8200", "https://a/v1", "https://a:b@a", "https://a:0", "https://a:70000", "https://a?b"]
        {
            assert_eq!(Address::parse(text), None, "{text}");
        }
    }

    #[test]
    fn each_mistake_is_named() {
        assert_eq!(toml::from_str::<VaultCustody>(VALID).unwrap().mount, "b/c");
        for (good, bad, says) in [
            ("['https://a']", "[]", "at least one"),
            ("'k'", "'transit/k'", "its folder is `mount`"),
            ("/b/c/", "b/../sys", "must be names"),
            ("role_id", "role", "needs `role_id`"),
            ("role_id = 'r'", "role_id = 'r', token_file = 't'", "`token_file` does nothing"),
            ("secret_id_file", "secret_id", "unknown field"),
        ] {
            let error = toml::from_str::<VaultCustody>(&VALID.replace(good, bad)).unwrap_err();
            assert!(error.message().contains(says), "{error}");
        }
    }
}
