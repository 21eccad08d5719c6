//! The PROXY protocol, version 2, with which a load balancer tells us the address of a peer.

use std::{
    io,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use holdfast_ops::outage::Outage;
use ipnet::IpNet;
use ppp::v2::{Addresses, Command, Header, ParseError};
use serde::Deserialize;
use tokio::{io::AsyncReadExt, net::TcpStream, time::timeout};

/// A balancer sends its header at once.
const PATIENCE: Duration = Duration::from_secs(2);
/// The part of the header that says how long the rest is.
const START: usize = 16;

/// The addresses of our load balancers. They must send a PROXY header, and nobody else may.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(try_from = "Vec<String>")]
pub struct Balancers {
    networks: Arc<[IpNet]>,
    bad_headers: Arc<Outage>,
}

impl Balancers {
    /// The address of the peer behind the connection that comes from `from`. `None` if there is no peer.
    pub(crate) async fn peer_address(&self, socket: &mut TcpStream, from: SocketAddr) -> Option<SocketAddr> {
        let canonical = |address: SocketAddr| SocketAddr::new(address.ip().to_canonical(), address.port());
        if !self.networks.iter().any(|network| network.contains(&canonical(from).ip())) {
            return Some(canonical(from));
        }
        match timeout(PATIENCE, read_header(socket)).await.ok()? {
            Ok(source) => Some(canonical(source.unwrap_or(from))),
            Err(error) => {
                if error.kind() == io::ErrorKind::InvalidData && self.bad_headers.failed() {
                    let what = "a balancer sent no PROXY v2 header: turn that on there, or change [peers] balancers";
                    tracing::warn!(balancer = %from.ip(), "{what}");
                }
                None
            }
        }
    }
}

impl TryFrom<Vec<String>> for Balancers {
    type Error = String;

    fn try_from(entries: Vec<String>) -> Result<Self, String> {
        let parse = |entry: &String| {
            let network = entry.parse().or_else(|_| entry.parse::<IpAddr>().map(IpNet::from));
            network.map_err(|_| format!("`{entry}` is neither an IP address nor a network such as 10.0.1.0/24"))
        };
        Ok(Self { networks: entries.iter().map(parse).collect::<Result<_, _>>()?, ..Self::default() })
    }
}

/// Reads no byte beyond the header. Returns `None` for the balancer's own connections, such as health checks.
async fn read_header(socket: &mut TcpStream) -> io::Result<Option<SocketAddr>> {
    let mut bytes = vec![0; START];
    socket.read_exact(&mut bytes).await?;
    if let Err(ParseError::Partial(_, length)) = Header::try_from(&bytes[..]) {
        bytes.resize(START + length, 0);
        socket.read_exact(&mut bytes[START..]).await?;
    }
    let header = Header::try_from(&bytes[..]).map_err(|_| io::ErrorKind::InvalidData)?;
    Ok(match (header.command, header.addresses) {
        (Command::Proxy, Addresses::IPv4(ends)) => Some((ends.source_address, ends.source_port).into()),
        (Command::Proxy, Addresses::IPv6(ends)) => Some((ends.source_address, ends.source_port).into()),
        _ => None,
    })
}
