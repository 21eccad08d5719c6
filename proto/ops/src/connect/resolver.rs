//! Looks up names with the system's resolver, and remembers the last good answer for each.
//!
//! If the first name server is silent, the C library waits five seconds before it asks the second, and it does so for
//! every lookup. So a lookup runs on a thread of its own, which callers share, and which keeps its answer for the next
//! caller even if all have given up.

use std::{
    collections::{BTreeMap, HashSet},
    io,
    net::{SocketAddr, ToSocketAddrs},
    thread,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use tokio::{sync::watch, time::timeout};

/// The longest wait for a name without a last good answer. It leaves a resolver the time to ask its third server.
pub const LOOKUP_TIMEOUT: Duration = Duration::from_secs(12);
/// Once a lookup has run for this long, callers get the last good answer.
const FALL_BACK_AFTER: Duration = Duration::from_millis(500);
/// A name whose lookups keep failing may have been removed, and its addresses given to other machines.
const FORGET_AFTER: Duration = Duration::from_secs(600);
/// This bounds both the memory and the threads.
const MAX_NAMES: usize = 512;

type Query = fn(&str) -> io::Result<Vec<SocketAddr>>;

/// The last good answers for a group of names. Each lookup asks anew, so a changed address counts at once.
pub struct Resolver {
    query: Query,
    names: Mutex<BTreeMap<String, watch::Sender<Name>>>,
}

impl Resolver {
    pub const fn system() -> Self {
        Self::with(ask_system)
    }

    const fn with(query: Query) -> Self {
        Self { query, names: Mutex::new(BTreeMap::new()) }
    }

    /// Returns the addresses of `host:port`, each once, in the system's order.
    pub async fn lookup(&self, address: &str) -> io::Result<Vec<SocketAddr>> {
        if let Ok(address) = address.parse() {
            return Ok(vec![address]);
        }
        let mut name = self.start_or_join(address)?;
        let (is_running, patience) = {
            let name = name.borrow_and_update();
            (name.is_running, name.patience())
        };
        if is_running {
            // The name has the best answer that there is, however the wait ends.
            let _ = timeout(patience, name.changed()).await;
        }
        name.borrow().answer.clone().map_err(io::Error::other)
    }

    fn start_or_join(&self, address: &str) -> io::Result<watch::Receiver<Name>> {
        let mut names = self.names.lock();
        if names.len() >= MAX_NAMES && !names.contains_key(address) {
            let idle = names.iter().filter(|(_, name)| !name.borrow().is_running);
            let oldest = idle.min_by_key(|(_, name)| name.borrow().asked_at).map(|(address, _)| address.clone());
            names.remove(&oldest.ok_or_else(|| io::Error::other("too many lookups wait for DNS"))?);
        }
        let name = names.entry(address.to_owned()).or_insert_with(|| watch::Sender::new(Name::new()));
        if !name.borrow().is_running {
            name.send_modify(Name::begin);
            let run = {
                let (query, name, address) = (self.query, name.clone(), address.to_owned());
                move || {
                    let found = query(&address);
                    name.send_modify(|name| name.end(&address, found, Instant::now()));
                }
            };
            if let Err(error) = thread::Builder::new().name("lookup".into()).spawn(run) {
                name.send_modify(|name| name.end(address, Err(error), Instant::now()));
            }
        }
        Ok(name.subscribe())
    }
}

fn ask_system(address: &str) -> io::Result<Vec<SocketAddr>> {
    // Only the C library reads an interface's name, as in `[fe80::1%eth0]:8332`, and it takes no brackets.
    let found = match address.strip_prefix('[').and_then(|rest| rest.split_once("]:")) {
        Some((host, port)) => (host, port.parse::<u16>().map_err(io::Error::other)?).to_socket_addrs()?,
        None => address.to_socket_addrs()?,
    };
    Ok(found.collect())
}

struct Name {
    /// The last good answer, or why there is none.
    answer: Result<Vec<SocketAddr>, String>,
    asked_at: Instant,
    is_running: bool,
    failing_since: Option<Instant>,
}

impl Name {
    fn new() -> Self {
        Self {
            answer: Err("DNS does not answer".into()),
            asked_at: Instant::now(),
            is_running: false,
            failing_since: None,
        }
    }

    fn begin(&mut self) {
        self.asked_at = Instant::now();
        self.is_running = true;
    }

    fn patience(&self) -> Duration {
        match self.answer {
            Ok(_) => FALL_BACK_AFTER.saturating_sub(self.asked_at.elapsed()),
            Err(_) => LOOKUP_TIMEOUT,
        }
    }

    fn end(&mut self, name: &str, found: io::Result<Vec<SocketAddr>>, now: Instant) {
        self.is_running = false;
        match (found, self.failing_since) {
            (Ok(mut addresses), _) => {
                let mut seen = HashSet::new();
                addresses.retain(|address| seen.insert(*address));
                self.answer = Ok(addresses);
                self.failing_since = None;
            }
            (Err(error), None) if self.answer.is_ok() => {
                tracing::warn!(name, %error, "cannot look up a name: using its last addresses for now");
                self.failing_since = Some(now);
            }
            (Err(_), Some(since)) if now.duration_since(since) < FORGET_AFTER => {}
            (Err(error), _) => self.answer = Err(error.to_string()),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{
        Barrier,
        atomic::{AtomicU16, Ordering},
    };

    use futures::FutureExt;

    use super::*;

    fn at(port: u16) -> Vec<SocketAddr> {
        vec![([127, 0, 0, 1], port).into()]
    }

    #[tokio::test]
    async fn while_dns_is_slow_callers_share_one_lookup_and_get_the_last_answer() {
        static ANSWER: Barrier = Barrier::new(2);
        static QUERIES: AtomicU16 = AtomicU16::new(0);
        let resolver = Resolver::with(|_| {
            let number = QUERIES.fetch_add(1, Ordering::SeqCst) + 1;
            ANSWER.wait();
            Ok(at(number))
        });
        assert!(resolver.lookup("db:1").now_or_never().is_none(), "the first caller gives up");
        let mut name = resolver.start_or_join("db:1").unwrap();
        for number in 1..=2 {
            ANSWER.wait();
            name.wait_for(|name| !name.is_running).await.unwrap();
            assert_eq!(QUERIES.load(Ordering::SeqCst), number);
            let began = Instant::now();
            for _ in 0..30 {
                assert_eq!(resolver.lookup("db:1").await.unwrap(), at(number));
                assert!(began.elapsed() < LOOKUP_TIMEOUT, "each caller waits anew");
            }
        }
    }

    #[tokio::test]
    async fn a_new_name_waits_for_a_slow_answer() {
        let resolver = Resolver::with(|_| {
            thread::sleep(FALL_BACK_AFTER * 2);
            Ok([at(1), at(2), at(1)].concat())
        });
        assert_eq!(resolver.lookup("db:1").await.unwrap(), [at(1), at(2)].concat());
    }

    #[test]
    fn the_last_answer_outlasts_failures_but_not_for_ever() {
        let mut name = Name::new();
        let start = Instant::now();
        let mut after = |found: Option<u16>, time| {
            name.end("db:1", found.map(at).ok_or_else(|| io::Error::other("unknown")), start + time);
            name.answer.clone()
        };
        assert_eq!(after(None, Duration::ZERO), Err("unknown".into()));
        assert_eq!(after(Some(1), Duration::ZERO), Ok(at(1)));
        assert_eq!(after(None, FORGET_AFTER * 2), Ok(at(1)));
        assert_eq!(after(None, FORGET_AFTER * 5 / 2), Ok(at(1)));
        assert_eq!(after(None, FORGET_AFTER * 3), Err("unknown".into()));
        assert_eq!(after(Some(2), FORGET_AFTER * 4), Ok(at(2)));
        assert_eq!(after(None, FORGET_AFTER * 5), Ok(at(2)));
    }

    #[cfg(target_os = "linux")]
    #[tokio::test]
    async fn an_ipv6_address_may_name_its_interface() {
        let found = Resolver::system().lookup("[fe80::1%lo]:8332").await.unwrap();
        assert!(matches!(found[..], [SocketAddr::V6(address)] if address.scope_id() != 0 && address.port() == 8332));
    }

    #[tokio::test]
    async fn the_oldest_name_makes_room() {
        let resolver = Resolver::with(|_| Ok(at(1)));
        for port in 0..=MAX_NAMES {
            resolver.lookup(&format!("peer:{port}")).await.unwrap();
        }
        let names = resolver.names.lock();
        assert!(names.len() == MAX_NAMES && !names.contains_key("peer:0"));
    }
}
