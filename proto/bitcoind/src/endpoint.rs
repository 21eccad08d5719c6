//! Where a bitcoind is, and how to log in.

use std::{fmt, net::SocketAddr, path::PathBuf, str::FromStr};

use holdfast_input::secret::hidden;
use hyper::Uri;
use serde::Deserialize;

/// One bitcoind of the configuration, or several if its host name has several addresses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Endpoint {
    pub url: BitcoindUrl,
    pub auth: BitcoindAuth,
    /// Trusted CA certificates for `https`, in PEM. Without a file, those of the operating system.
    pub ca_file: Option<PathBuf>,
}

/// Where the RPC's user name and password come from. Passwords are always in files, never in the configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BitcoindAuth {
    /// bitcoind's own `.cookie`, which it writes anew at each start.
    Cookie(PathBuf),
    Password {
        user: String,
        file: PathBuf,
    },
}

/// `host:port`, `http://host[:port][/path]` or `https://host[:port][/path]`.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub struct BitcoindUrl {
    address: String,
    port: u16,
    uri: Uri,
}

impl BitcoindUrl {
    /// `host:port`. Logs and metrics show only this, because a provider may put a token into the path.
    pub fn address(&self) -> &str {
        &self.address
    }

    pub fn port(&self) -> u16 {
        self.port
    }

    /// Whether it is reached without looking up a name.
    pub fn has_ip_address(&self) -> bool {
        self.address.parse::<SocketAddr>().is_ok()
    }

    pub fn is_tls(&self) -> bool {
        self.uri.scheme_str() == Some("https")
    }

    pub(crate) fn uri(&self) -> &Uri {
        &self.uri
    }
}

impl FromStr for BitcoindUrl {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if text.contains('@') {
            return Err("url contains a login: move it to user and password_file, or to a signer's login file".into());
        }
        let bad = || format!("`{}` is not of the form host:port, http://host:port or https://host:port", hidden(text));
        let has_scheme = text.contains("://");
        let uri = if has_scheme { text.parse::<Uri>() } else { format!("http://{text}").parse() };
        let uri = uri.map_err(|_| bad())?;
        let host = uri.host().filter(|host| (1..=255).contains(&host.len())).ok_or_else(bad)?;
        let lacks_port = has_scheme && uri.authority().is_some_and(|authority| authority.as_str() == host);
        let port = match (uri.scheme_str(), uri.port_u16()) {
            (Some("http" | "https"), Some(port @ 1..)) => port,
            (Some("http"), None) if lacks_port => 80,
            (Some("https"), None) if lacks_port => 443,
            _ => return Err(bad()),
        };
        let url = Self { address: format!("{host}:{port}"), port, uri };
        // Brackets hold an IPv6 address, perhaps with the name of an interface.
        let is_odd = url.address.starts_with('[') && !url.has_ip_address() && !url.address.contains('%');
        if is_odd { Err(bad()) } else { Ok(url) }
    }
}

impl fmt::Display for BitcoindUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.address)
    }
}

impl TryFrom<String> for BitcoindUrl {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_may_be_a_url() {
        for (text, address, is_tls, path) in [
            ("127.0.0.1:8332", "127.0.0.1:8332", false, "/"),
            ("[::1]:8332", "[::1]:8332", false, "/"),
            ("http://chain.example:8332", "chain.example:8332", false, "/"),
            ("http://chain.example", "chain.example:80", false, "/"),
            ("https://chain.example/token", "chain.example:443", true, "/token"),
            ("https://[::1]:8443/", "[::1]:8443", true, "/"),
        ] {
            let url: BitcoindUrl = text.parse().unwrap();
            assert_eq!((url.address(), url.is_tls(), url.uri().path()), (address, is_tls, path), "{text}");
            assert_eq!(url.has_ip_address(), !text.contains("example"), "{text}");
        }
        for bad in ["", ":1", "a", "a:x", "a:0", "[a]:1", "ftp://a:1", "http://", "http://a:99999", "http://a:0"] {
            assert!(bad.parse::<BitcoindUrl>().unwrap_err().contains("host:port"), "{bad}");
        }
        let error = "http://alice:secret@a:1".parse::<BitcoindUrl>().unwrap_err();
        assert!(error.contains("password_file") && !error.contains("secret"), "{error}");
    }
}
