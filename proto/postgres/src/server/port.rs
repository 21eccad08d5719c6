//! Ports for servers that a test starts later, or more than once.

use std::net::{Ipv4Addr, SocketAddr};

use tokio::net::TcpSocket;

/// A loopback address that Linux assigns to no other socket until this process ends. It refuses connections until a server
/// binds it with `SO_REUSEADDR`, as servers usually do.
pub fn reserve_address() -> SocketAddr {
    let socket = TcpSocket::new_v4().unwrap();
    socket.set_reuseaddr(true).unwrap();
    socket.bind((Ipv4Addr::LOCALHOST, 0).into()).unwrap();
    let address = socket.local_addr().unwrap();
    std::mem::forget(socket);
    address
}
