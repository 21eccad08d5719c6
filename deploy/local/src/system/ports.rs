//! Reserves free TCP ports. They come from a range that the kernel does not assign by itself, and a lock file for each
//! keeps other deployments on this machine from taking it.

use std::{
    fs::{self, File, OpenOptions},
    net::{Ipv4Addr, SocketAddr, TcpListener},
    path::PathBuf,
};

use anyhow::{Context, Result, bail};

/// Above most services, and below the ports that Linux assigns by itself (32768 and up).
const RANGE: std::ops::Range<u16> = 18_000..32_000;

/// A port of the loopback interface. It is free for others again when this is dropped.
#[derive(Debug)]
pub struct Port {
    ip: Ipv4Addr,
    number: u16,
    _lock: File,
}

impl Port {
    /// Reserves a free port.
    pub fn lease() -> Result<Self> {
        let locks = locks()?;
        let mut start = [0; 2];
        getrandom::fill(&mut start).context("no random numbers from the kernel")?;
        let width = RANGE.end - RANGE.start;
        let start = u16::from_le_bytes(start) % width;
        for step in 0..width {
            let number = RANGE.start + (start + step) % width;
            let lock = OpenOptions::new()
                .create(true)
                .truncate(false)
                .write(true)
                .open(locks.join(number.to_string()))
                .with_context(|| format!("opening the lock file of port {number}"))?;
            if lock.try_lock().is_ok() && TcpListener::bind((Ipv4Addr::LOCALHOST, number)).is_ok() {
                return Ok(Self { ip: Ipv4Addr::LOCALHOST, number, _lock: lock });
            }
        }
        bail!("no TCP port from {} to {} is free", RANGE.start, RANGE.end)
    }

    /// The same number on an isolated host.
    pub(crate) fn on(self, ip: Ipv4Addr) -> Self {
        Self { ip, ..self }
    }

    pub fn number(&self) -> u16 {
        self.number
    }

    pub fn address(&self) -> SocketAddr {
        (self.ip, self.number).into()
    }
}

fn locks() -> Result<PathBuf> {
    let user = rustix::process::geteuid().as_raw();
    let folder = std::env::temp_dir().join(format!("holdfast-ports-{user}"));
    fs::create_dir_all(&folder).with_context(|| format!("creating {}", folder.display()))?;
    Ok(folder)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::HashSet;

    #[test]
    fn leased_ports_are_distinct_and_can_be_bound() {
        let ports: Vec<Port> = (0..50).map(|_| Port::lease().unwrap()).collect();
        let numbers: HashSet<u16> = ports.iter().map(Port::number).collect();
        assert_eq!(numbers.len(), ports.len());
        for port in &ports {
            TcpListener::bind(port.address()).unwrap();
        }
    }
}
