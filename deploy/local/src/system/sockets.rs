//! Watches which processes on this machine connect to certain TCP ports, through `/proc/net/tcp`.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use anyhow::{Context, Result};
use parking_lot::Mutex;
use tokio::task::JoinHandle;

/// Collects the connections to some ports until it is dropped.
#[derive(Debug)]
pub struct Watch {
    seen: Arc<Mutex<Seen>>,
    looking: JoinHandle<()>,
}

/// The connections that were made so far.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Seen {
    /// Connections by processes that may make them: their inodes, by port.
    pub allowed: BTreeMap<u16, BTreeSet<u64>>,
    /// Connections by other processes, and errors of the watch itself.
    pub forbidden: BTreeSet<String>,
}

impl Watch {
    /// This process and those that `allowed` returns may connect to `ports`.
    pub fn start(ports: BTreeSet<u16>, allowed: impl Fn() -> Vec<u32> + Send + 'static) -> Self {
        let seen = Arc::<Mutex<Seen>>::default();
        let written = seen.clone();
        let looking = tokio::spawn(async move {
            loop {
                let looked = look(&ports, &allowed, &mut written.lock());
                if let Err(error) = looked {
                    written.lock().forbidden.insert(format!("{error:#}"));
                }
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        });
        Self { seen, looking }
    }

    pub fn seen(&self) -> Seen {
        self.seen.lock().clone()
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        self.looking.abort();
    }
}

fn look(ports: &BTreeSet<u16>, allowed: &impl Fn() -> Vec<u32>, seen: &mut Seen) -> Result<()> {
    for (port, inode) in connections(ports)? {
        if seen.allowed.get(&port).is_some_and(|known| known.contains(&inode)) {
            continue;
        }
        if owners(&allowed())?.contains(&inode) {
            seen.allowed.entry(port).or_default().insert(inode);
        // If the connection has ended meanwhile, its owner is unknown.
        } else if connections(ports)?.contains(&(port, inode)) && !owners(&allowed())?.contains(&inode) {
            seen.forbidden.insert(format!("a connection to port {port}"));
        }
    }
    Ok(())
}

/// The local ports of a process's established connections.
pub fn ports_of(pid: u32) -> Result<Vec<u16>> {
    let sockets = sockets_of(&[pid])?;
    Ok(established()?.into_iter().filter(|(.., inode)| sockets.contains(inode)).map(|(local, ..)| local).collect())
}

/// The port and the inode of each established connection to these ports.
fn connections(ports: &BTreeSet<u16>) -> Result<BTreeSet<(u16, u64)>> {
    let all = established()?.into_iter().map(|(_, remote, inode)| (remote, inode));
    Ok(all.filter(|(remote, _)| ports.contains(remote)).collect())
}

/// The local port, the remote port and the inode of each.
fn established() -> Result<Vec<(u16, u16, u64)>> {
    const ESTABLISHED: &str = "01";
    let table = fs::read_to_string("/proc/net/tcp")?;
    let rows = table.lines().skip(1).map(|row| {
        let words: Vec<&str> = row.split_whitespace().collect();
        let [_, local, remote, state, _, _, _, _, _, inode, ..] = words[..] else { return Ok(None) };
        let port = |address: &str| address.split(':').nth(1).and_then(|port| u16::from_str_radix(port, 16).ok());
        let (local, remote) =
            port(local).zip(port(remote)).with_context(|| format!("cannot parse this row of /proc/net/tcp: {row}"))?;
        Ok((state == ESTABLISHED).then_some((local, remote, inode.parse()?)))
    });
    rows.filter_map(Result::transpose).collect()
}

/// The inodes of all sockets of this process and of these others.
fn owners(pids: &[u32]) -> Result<BTreeSet<u64>> {
    sockets_of(&[pids, &[std::process::id()]].concat())
}

fn sockets_of(pids: &[u32]) -> Result<BTreeSet<u64>> {
    let folders = pids.iter().map(|pid| PathBuf::from(format!("/proc/{pid}/fd")));
    let mut sockets = BTreeSet::new();
    for folder in folders {
        // A process that has ended has no sockets.
        let Ok(entries) = fs::read_dir(&folder) else { continue };
        for link in entries.flatten().filter_map(|entry| fs::read_link(entry.path()).ok()) {
            let inode = link.to_str().and_then(|link| link.strip_prefix("socket:[")?.strip_suffix(']'));
            sockets.extend(inode.and_then(|inode| inode.parse::<u64>().ok()));
        }
    }
    Ok(sockets)
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use tokio::{io::AsyncReadExt, net::TcpListener};

    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn only_connections_of_this_process_are_allowed() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let watch = Watch::start([port].into(), Vec::new);
        let ours = tokio::net::TcpStream::connect(("127.0.0.1", port)).await.unwrap();
        wait(&watch, |seen| seen.allowed.values().flatten().count() == 1).await;
        assert!(watch.seen().forbidden.is_empty(), "{:?}", watch.seen());

        let (mut first, _) = listener.accept().await.unwrap();
        let script = format!("exec 3<>/dev/tcp/127.0.0.1/{port}; cat <&3");
        let mut other = Command::new("bash").args(["-c", &script]).spawn().unwrap();
        let (second, _) = listener.accept().await.unwrap();
        wait(&watch, |seen| !seen.forbidden.is_empty()).await;
        drop(second);
        other.wait().unwrap();
        drop(ours);
        assert_eq!(first.read(&mut [0]).await.unwrap(), 0);
    }

    async fn wait(watch: &Watch, done: impl Fn(&Seen) -> bool) {
        let end = std::time::Instant::now() + Duration::from_secs(20);
        while !done(&watch.seen()) {
            assert!(std::time::Instant::now() < end, "{:?}", watch.seen());
            tokio::task::yield_now().await;
        }
    }
}
