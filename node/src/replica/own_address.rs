//! Finds the address under which others reach a replica that listens on all of its addresses.

use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};

use holdfast_config::NodeConfig;
use holdfast_net::HostPort;

/// The configured address, or else the one on which the API is [`listening`].
pub(super) async fn api_address(config: &NodeConfig) -> HostPort {
    match &config.api.advertise {
        Some(configured) => configured.clone(),
        None => listening(config).await.into(),
    }
}

/// The API's only address, or else ours towards Postgres. If that runs on this machine, ours towards a signer.
pub(super) async fn listening(config: &NodeConfig) -> SocketAddr {
    if !config.api.listen.ip().is_unspecified() {
        return SocketAddr::new(config.api.listen.ip().to_canonical(), config.api.listen.port());
    }
    let databases = config.postgres.servers.iter().filter_map(|server| match server.host.parse() {
        Ok(ip) => Some(SocketAddr::new(ip, server.port).into()),
        Err(_) => format!("{}:{}", server.host, server.port).parse().ok(),
    });
    let others: Vec<HostPort> = databases.chain(config.signer.endpoints.iter().cloned()).collect();
    let (listen, mut local) = (config.api.listen, IpAddr::from(Ipv4Addr::LOCALHOST));
    for other in others {
        for address in other.addresses().await.unwrap_or_default() {
            match towards(address).filter(|ip| ip.is_ipv4() || listen.is_ipv6()) {
                Some(ip) if ip.is_loopback() && (ip == address.ip() || ip == Ipv4Addr::LOCALHOST) => local = ip,
                Some(ip) => return SocketAddr::new(ip, listen.port()),
                None => {}
            }
        }
    }
    SocketAddr::new(local, listen.port())
}

/// Asks the kernel for a route. This sends nothing.
fn towards(other: SocketAddr) -> Option<IpAddr> {
    let socket = UdpSocket::bind(if other.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" }).ok()?;
    socket.connect(other).ok()?;
    Some(socket.local_addr().ok()?.ip())
}
