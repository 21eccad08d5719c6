//! Connections to peers and gossip servers: direct, or through Tor's SOCKS5 proxy.

use std::{io, net::IpAddr, time::Duration};

use holdfast_ops::connect::{self, LOOKUP_TIMEOUT, Resolver};
use serde::Deserialize;
use tokio::net::TcpStream;
use tokio_socks::tcp::Socks5Stream;

use crate::{
    address::{Host, HostPort, split},
    public::is_public,
};

/// How long a connection may take to come up.
const DIRECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Tor may have to build a circuit first.
const PROXY_TIMEOUT: Duration = Duration::from_secs(60);

/// The `[tor]` table.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(try_from = "TorTable")]
pub struct TorConfig {
    /// Tor's SOCKS5 port. Without one, nothing goes through Tor.
    pub socks: Option<HostPort>,
    pub mode: TorMode,
}

/// The connections that go through the proxy.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum TorMode {
    /// Only onion addresses.
    #[default]
    Onion,
    /// Every connection to a peer or gossip server.
    All,
}

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct TorTable {
    socks: Option<HostPort>,
    mode: TorMode,
}

impl TryFrom<TorTable> for TorConfig {
    type Error = &'static str;

    fn try_from(TorTable { socks, mode }: TorTable) -> Result<Self, Self::Error> {
        match (&socks, mode) {
            (None, TorMode::All) => Err("[tor] mode = \"all\" needs socks, the address of Tor's SOCKS5 port"),
            _ => Ok(Self { socks, mode }),
        }
    }
}

/// Opens connections, directly or through Tor, as configured.
#[derive(Clone, Debug, Default)]
pub struct Outbound {
    tor: TorConfig,
    /// If there is a list, it has the only private addresses to connect to.
    private: Option<Vec<IpAddr>>,
}

impl Outbound {
    pub fn new(tor: TorConfig) -> Self {
        Self { tor, private: None }
    }

    /// For hosts that a stranger has named. It checks the address that it connects to, so no name or redirect can hide one.
    pub fn to_public_and(private: Vec<IpAddr>) -> Self {
        Self { tor: TorConfig::default(), private: Some(private) }
    }

    fn may_reach(&self, ip: IpAddr) -> bool {
        self.private.as_ref().is_none_or(|allowed| is_public(ip) || allowed.contains(&ip.to_canonical()))
    }

    /// Connects to `host:port`. Tor uses a separate circuit for each value of `isolation`. The error does not repeat the
    /// address.
    pub async fn connect(&self, address: &str, isolation: &str) -> Result<TcpStream, String> {
        let (host, port) = split(address)?;
        match self.proxy_for(host)? {
            Some(proxy) => within(PROXY_TIMEOUT, through(proxy, host, port, isolation)).await,
            None => direct(self, address).await,
        }
    }

    pub fn is_only_tor(&self) -> bool {
        self.tor.mode == TorMode::All
    }

    /// How long a connection to `address` may take to come up.
    pub fn patience(&self, address: &str) -> Duration {
        match split(address) {
            Ok((host, _)) if matches!(self.proxy_for(host), Ok(Some(_))) => PROXY_TIMEOUT,
            Ok((Host::Name(_), _)) => LOOKUP_TIMEOUT + DIRECT_TIMEOUT,
            _ => DIRECT_TIMEOUT,
        }
    }

    fn proxy_for(&self, host: Host<'_>) -> Result<Option<&HostPort>, String> {
        match (host, &self.tor.socks, self.tor.mode) {
            (Host::Onion(_), None, _) => Err("only Tor reaches an onion address: set [tor] socks".into()),
            (Host::Onion(_), Some(proxy), _) | (_, Some(proxy), TorMode::All) => Ok(Some(proxy)),
            _ => Ok(None),
        }
    }
}

/// Resolves a name, and tries those of its addresses that are allowed.
async fn direct(outbound: &Outbound, address: &str) -> Result<TcpStream, String> {
    // Peers and payees choose these names, so they are kept apart from those of the configuration.
    static OUTSIDE: Resolver = Resolver::system();
    let mut addresses = OUTSIDE.lookup(address).await.map_err(|error| error.to_string())?;
    addresses.retain(|address| outbound.may_reach(address.ip()));
    if addresses.is_empty() {
        return Err("its address is private".into());
    }
    within(DIRECT_TIMEOUT, async { connect::any(&addresses).await.map_err(|error| error.to_string()) }).await
}

/// The proxy resolves names, so that no DNS server here learns them.
async fn through(proxy: &HostPort, host: Host<'_>, port: u16, isolation: &str) -> Result<TcpStream, String> {
    let away = |error: io::Error| format!("the proxy {proxy} is unavailable: {error}");
    let socket = connect::tcp(proxy.as_str()).await.map_err(away)?;
    // Tor accepts any credentials and keeps streams with different ones on different circuits.
    let connected = match host {
        Host::Ip(ip) => Socks5Stream::connect_with_password_and_socket(socket, (ip, port), isolation, isolation).await,
        Host::Name(name) | Host::Onion(name) => {
            Socks5Stream::connect_with_password_and_socket(socket, (name, port), isolation, isolation).await
        }
    };
    connected.map(Socks5Stream::into_inner).map_err(|error| format!("through the proxy {proxy}: {error}"))
}

async fn within<T>(limit: Duration, work: impl Future<Output = Result<T, String>>) -> Result<T, String> {
    tokio::time::timeout(limit, work).await.unwrap_or_else(|_| Err(format!("no answer within {limit:?}")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::address::tests::ONION;

    fn tor(mode: TorMode) -> Outbound {
        Outbound::new(TorConfig { socks: Some("127.0.0.1:9".parse().unwrap()), mode })
    }

    #[test]
    fn the_mode_decides_what_goes_through_tor() {
        let onion = Host::Onion(ONION);
        let (none, some, all) = (Outbound::default(), tor(TorMode::Onion), tor(TorMode::All));
        assert!(none.proxy_for(onion).unwrap_err().contains("[tor] socks"));
        assert!(some.proxy_for(onion).unwrap().is_some() && all.proxy_for(onion).unwrap().is_some());
        for host in [Host::Name("peer.example"), Host::Ip([10, 0, 0, 1].into())] {
            assert!(none.proxy_for(host).unwrap().is_none());
            assert!(some.proxy_for(host).unwrap().is_none());
            assert!(all.proxy_for(host).unwrap().is_some());
        }
    }

    #[test]
    fn a_mode_without_a_proxy_is_refused() {
        let parse = |text: &str| toml::from_str::<TorConfig>(text).map_err(|error| error.to_string());
        assert!(parse("mode = \"all\"").unwrap_err().contains("needs socks"));
        assert!(parse("proxy = \"127.0.0.1:9050\"").is_err());
        assert_eq!(parse("").unwrap().mode, TorMode::Onion);
        assert_eq!(parse("mode = \"all\"\nsocks = \"127.0.0.1:9050\"").unwrap().mode, TorMode::All);
    }
}
