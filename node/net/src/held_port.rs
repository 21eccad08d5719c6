//! Reserves a port before anybody can connect to it.

use std::{io, net::SocketAddr};

use tokio::net::{TcpListener, TcpSocket};

/// A bound port that refuses connections until [`HeldPort::listen`], so that load balancers do not mistake a standby
/// for the leader.
pub struct HeldPort(TcpSocket);

impl HeldPort {
    pub fn bind(address: SocketAddr) -> io::Result<Self> {
        let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
        // Old connections of an earlier start may be in the way. We allow reuse only then, because Linux remembers it, and
        // may let a second replica bind the port too.
        if socket.bind(address).is_err() {
            socket.set_reuseaddr(true)?;
            socket.bind(address)?;
            socket.set_reuseaddr(false)?;
        }
        Ok(Self(socket))
    }

    pub fn listen(self) -> io::Result<TcpListener> {
        self.0.set_reuseaddr(true)?;
        self.0.listen(1024)
    }
}

#[cfg(test)]
mod tests {
    use std::io::{ErrorKind, Read};
    use std::net::{TcpListener as StdListener, TcpStream};

    use super::*;

    #[tokio::test]
    async fn a_held_port_excludes_others_and_refuses_connections_until_it_listens() {
        let free = StdListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
        let port = HeldPort::bind(free).unwrap();
        assert_eq!(TcpStream::connect(free).unwrap_err().kind(), ErrorKind::ConnectionRefused);
        assert_eq!(StdListener::bind(free).unwrap_err().kind(), ErrorKind::AddrInUse);
        assert_eq!(HeldPort::bind(free).err().unwrap().kind(), ErrorKind::AddrInUse);
        let listener = port.listen().unwrap();
        TcpStream::connect(free).unwrap();
        drop(listener);
    }

    #[tokio::test]
    async fn connections_of_an_earlier_start_do_not_block_the_port() {
        let listener = StdListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let mut theirs = TcpStream::connect(address).unwrap();
        // The side that closes first keeps the connection in TIME_WAIT.
        drop(listener.accept().unwrap());
        assert_eq!(theirs.read(&mut [0; 1]).unwrap(), 0);
        drop((theirs, listener));
        HeldPort::bind(address).unwrap().listen().unwrap();
    }
}
