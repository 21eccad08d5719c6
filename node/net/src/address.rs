//! Addresses of the form `host:port`.

use std::{
    fmt, io,
    net::{IpAddr, Ipv6Addr, SocketAddr},
    str::FromStr,
};

use holdfast_input::secret::hidden;
use holdfast_ops::connect;
use serde::Deserialize;

/// A host name or IP address with a port. The name is resolved anew for each connection.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Deserialize)]
#[serde(try_from = "String")]
pub struct HostPort(String);

impl HostPort {
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// All addresses that the name has now or, while DNS fails, had last.
    pub async fn addresses(&self) -> io::Result<Vec<SocketAddr>> {
        connect::lookup(self.as_str()).await
    }
}

impl From<SocketAddr> for HostPort {
    fn from(address: SocketAddr) -> Self {
        Self(address.to_string())
    }
}

impl fmt::Display for HostPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl FromStr for HostPort {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        split(text).map(|_| Self(text.to_owned()))
    }
}

impl TryFrom<String> for HostPort {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

/// The host of an address, by how it is reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Host<'a> {
    Ip(IpAddr),
    Name(&'a str),
    Onion(&'a str),
}

pub(crate) fn split(address: &str) -> Result<(Host<'_>, u16), String> {
    let bad = || format!("`{}` is not of the form host:port", hidden(address));
    let (host, port) = address.rsplit_once(':').ok_or_else(bad)?;
    let port: u16 = port.parse().ok().filter(|port| *port != 0).ok_or_else(bad)?;
    if let Some(inside) = host.strip_prefix('[').and_then(|host| host.strip_suffix(']')) {
        return inside.parse::<Ipv6Addr>().map(|ip| (Host::Ip(ip.into()), port)).map_err(|_| bad());
    }
    let odd = |c: char| c.is_whitespace() || c.is_control() || matches!(c, ':' | '/' | '@' | '?' | '#');
    // A SOCKS request has room for 255 bytes.
    if host.is_empty() || host.len() > 255 || host.contains(odd) {
        return Err(bad());
    }
    if let Ok(ip) = host.parse() {
        return Ok((Host::Ip(ip), port));
    }
    let name = host.strip_suffix('.').unwrap_or(host);
    let is_onion = name.rsplit('.').next().is_some_and(|last| last.eq_ignore_ascii_case("onion"));
    Ok((if is_onion { Host::Onion(name) } else { Host::Name(host) }, port))
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    pub(crate) const ONION: &str = "vww6ybal4bd7szmgncyruucpgfkqahzddi37ktceo3ah7ngmcopnpyyd.onion";

    #[test]
    fn an_onion_address_is_recognised_in_every_spelling() {
        for host in [ONION.to_owned(), ONION.to_uppercase(), format!("{ONION}."), format!("www.{ONION}")] {
            let address = format!("{host}:9735");
            assert!(matches!(split(&address), Ok((Host::Onion(_), 9735))), "{address}");
        }
        assert_eq!(split("onion.example:1"), Ok((Host::Name("onion.example"), 1)));
        assert!(matches!(split("[::1]:1"), Ok((Host::Ip(IpAddr::V6(_)), 1))));
        assert!(matches!(split("10.0.0.1:1"), Ok((Host::Ip(IpAddr::V4(_)), 1))));
    }

    #[test]
    fn an_address_is_a_host_and_a_port_and_nothing_else() {
        for good in ["127.0.0.1:1", "[::1]:9911", "signer-1.example:65535", "localhost:9911"] {
            assert_eq!(good.parse::<HostPort>().unwrap().to_string(), good);
        }
        for bad in ["", ":1", "a", "a:", "a:0", "a:x", "a:65536", "::1:9911", "[a]:1", "a b:1", "a\n:1"] {
            assert!(bad.parse::<HostPort>().is_err(), "{bad:?}");
        }
        for bad in ["http://a:1", "a/b:1", "u@a:1", "a?b:1", "a#b:1"] {
            assert!(bad.parse::<HostPort>().is_err(), "{bad:?}");
        }
        assert!(format!("{}:1", "a".repeat(256)).parse::<HostPort>().is_err());
    }
}
