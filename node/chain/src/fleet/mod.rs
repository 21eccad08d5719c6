//! All bitcoinds of a replica, and the ways to ask them.
//!
//! - [`members`] starts the tasks of each bitcoind, and notices when a host name gets other addresses.
//! - [`watch`] checks each bitcoind twice a second, and has the others check its new blocks.
//! - [`fetch`] gets headers and blocks from any of them, and verifies them.
//! - [`send`] gives transactions to all of them.
//! - [`audit`] checks their rights and versions, and [`proxy`] the limits of a proxy before them.

mod audit;
mod fetch;
mod members;
mod proxy;
mod send;
mod watch;

use std::{
    collections::{BTreeMap, VecDeque},
    io,
    sync::Arc,
    time::{Duration, Instant},
};

use bitcoin::{Block, BlockHash, Network};
use futures::{StreamExt, stream::FuturesUnordered};
use holdfast_bitcoind::{Failure, Rpc};
use lightning_block_sync::BlockHeaderData;
use parking_lot::{Mutex, MutexGuard};
use tokio::{
    sync::{self, mpsc},
    time::{self, timeout, timeout_at},
};

pub use audit::Audit;
pub use members::start;
pub use proxy::SCAN;
pub use send::Sent;
pub use watch::MOST_UNCHECKED_LAG;

use crate::view::{Id, SLOW, View};

/// How long a question waits for a bitcoind to become fit, and for the other answers after the first.
const GRACE: Duration = Duration::from_secs(2);
/// JSON-RPC's code for an unknown method. Proxies also refuse a call with it.
const NO_SUCH_METHOD: i64 = -32601;

pub struct Fleet {
    view: Mutex<View>,
    members: Mutex<BTreeMap<Id, Member>>,
    /// Signals each change of the view.
    changed: sync::watch::Sender<()>,
    /// Signals only the changes of the tip. Each check changes the view, and would wake those who wait for a block.
    moved: sync::watch::Sender<()>,
    /// Makes all checks run now.
    poked: sync::watch::Sender<()>,
    /// The signer, LDK and the other bitcoinds all need a new block.
    recent: Mutex<VecDeque<(BlockHash, Arc<Block>)>>,
}

/// One bitcoind.
#[derive(Clone)]
pub struct Member {
    pub id: Id,
    pub name: String,
    pub rpc: Rpc,
    outbox: mpsc::Sender<send::Job>,
    /// bitcoind itself has no TLS, so this means that a proxy is in front of it.
    is_tls: bool,
    rehearsed: Arc<Mutex<proxy::Rehearsed>>,
    /// Held while an audit runs.
    auditing: Arc<sync::Mutex<()>>,
}

impl Fleet {
    fn new(network: Network) -> Self {
        let (members, changed, moved, poked, recent) = Default::default();
        Self { view: Mutex::new(View::new(network)), members, changed, moved, poked, recent }
    }

    pub fn view(&self) -> MutexGuard<'_, View> {
        self.view.lock()
    }

    /// Changes the view, and chooses the tip again.
    pub fn update<T>(&self, change: impl FnOnce(&mut View) -> T) -> T {
        let mut view = self.view();
        let old_tip = view.tip().map(|tip| tip.header);
        let result = change(&mut view);
        view.choose();
        if view.tip().map(|tip| tip.header) != old_tip {
            self.moved.send_replace(());
        }
        self.changed.send_replace(());
        result
    }

    /// Waits until `find` returns something.
    pub async fn until<T>(&self, find: impl Fn(&View) -> Option<T>) -> T {
        let mut changed = self.changed.subscribe();
        loop {
            if let Some(found) = find(&self.view()) {
                return found;
            }
            // A bitcoind's silence is no change, but may be what the caller waits for.
            let _ = timeout(SLOW, changed.changed()).await;
        }
    }

    /// Waits until there is a tip that `is_awaited` accepts.
    pub async fn until_tip(&self, is_awaited: impl Fn(&BlockHeaderData) -> bool) {
        let mut moved = self.moved.subscribe();
        while !self.view().tip().is_some_and(&is_awaited) {
            // Cannot fail: we have the sender.
            let _ = moved.changed().await;
        }
    }

    /// Like [`Self::until`], but checks all bitcoinds at once if necessary, and soon gives up with the reasons.
    pub async fn soon<T>(&self, find: impl Fn(&View) -> Option<T>) -> io::Result<T> {
        if let Some(found) = find(&self.view()) {
            return Ok(found);
        }
        self.poked.send_replace(());
        timeout(GRACE, self.until(find)).await.map_err(|_| {
            let trouble = self.view().trouble(Instant::now());
            io::Error::other(trouble.unwrap_or_else(|| "the bitcoinds have not agreed on a tip yet".into()))
        })
    }

    /// The bitcoinds whose chain and mempool are up to date.
    pub async fn synced(&self) -> io::Result<Vec<Member>> {
        Ok(self.members(&self.soon(|view| some(view.synced(Instant::now()))).await?))
    }

    /// The bitcoinds that may have the block at this height, the most promising first.
    pub async fn sources(&self, height: Option<u32>) -> io::Result<Vec<Member>> {
        Ok(self.members(&self.soon(|view| some(view.sources(height, Instant::now()))).await?))
    }

    /// Returns the first result. Asks the next bitcoind as soon as one fails or is slow.
    pub async fn first<T, A>(&self, members: Vec<Member>, ask: impl Fn(Rpc) -> A) -> io::Result<T>
    where
        A: Future<Output = Result<T, Failure>>,
    {
        let (mut members, mut asked, mut failures) = (members.into_iter(), FuturesUnordered::new(), Vec::new());
        loop {
            asked.extend(members.next().map(|member| from(ask(member.rpc.clone()), member)));
            match timeout(SLOW, asked.next()).await {
                Ok(Some((_, Ok(result)))) => return Ok(result),
                Ok(Some((member, Err(failure)))) => failures.push(self.failed(&member, failure)),
                Ok(None) => return Err(io::Error::other(failures.join("; "))),
                Err(_) => {}
            }
        }
    }

    /// Returns at least one result, in the order of the configuration. Does not wait long for more.
    pub async fn each<T, A>(&self, members: Vec<Member>, ask: impl Fn(Rpc) -> A) -> io::Result<Vec<T>>
    where
        A: Future<Output = Result<T, Failure>>,
    {
        self.each_until(members, ask, |_| false).await
    }

    /// Like [`Self::each`], but stops at a result that makes the others irrelevant.
    pub async fn each_until<T, A>(
        &self,
        members: Vec<Member>,
        ask: impl Fn(Rpc) -> A,
        is_enough: fn(&T) -> bool,
    ) -> io::Result<Vec<T>>
    where
        A: Future<Output = Result<T, Failure>>,
    {
        let deadline = time::Instant::now() + GRACE;
        let mut asked: FuturesUnordered<_> =
            members.into_iter().map(|member| from(ask(member.rpc.clone()), member)).collect();
        let (mut results, mut failures) = (BTreeMap::new(), Vec::new());
        loop {
            let next = match results.is_empty() {
                true => asked.next().await,
                false => timeout_at(deadline, asked.next()).await.ok().flatten(),
            };
            match next {
                Some((_, Ok(result))) if is_enough(&result) => return Ok(vec![result]),
                Some((member, Ok(result))) => drop(results.insert(member.id, result)),
                Some((member, Err(failure))) => failures.push(self.failed(&member, failure)),
                None if results.is_empty() => return Err(io::Error::other(failures.join("; "))),
                None => return Ok(results.into_values().collect()),
            }
        }
    }

    fn members(&self, ids: &[Id]) -> Vec<Member> {
        let members = self.members.lock();
        ids.iter().filter_map(|id| members.get(id).cloned()).collect()
    }

    /// Remembers a lie, and describes the failure.
    fn failed(&self, member: &Member, failure: Failure) -> String {
        if let Failure::Lie(why) = &failure
            && let Some(report) = self.view().reports.get_mut(&member.id)
        {
            report.lie = Some((Instant::now(), why.clone()));
        }
        format!("{}: {failure}", member.name)
    }
}

async fn from<T>(answer: impl Future<Output = T>, member: Member) -> (Member, T) {
    (member, answer.await)
}

fn some<T>(all: Vec<T>) -> Option<Vec<T>> {
    (!all.is_empty()).then_some(all)
}
