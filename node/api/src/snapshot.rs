//! The state of a replica at one moment. `/metrics` and the status page both show it.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, SystemTime},
};

use holdfast_model::Page;
use holdfast_proto::{
    error::Error,
    node::v1,
    signer::v1::{GetNodeInfoResponse, Limit, Loss},
};
use parking_lot::Mutex;
use tokio::{
    runtime::Handle,
    sync,
    task::spawn_blocking,
    time::{timeout, timeout_at},
};

use crate::{Backend, Custody, Member, Rows};

/// Figures that did not arrive in time are absent, never zero.
#[derive(Clone, Debug)]
pub struct Snapshot {
    pub at: SystemTime,
    /// Whether this replica leads, with its node running.
    pub leading: bool,
    /// One line for each part that is unavailable. Empty if the replica is ready.
    pub away: Vec<String>,
    pub info: Option<v1::GetInfoResponse>,
    /// The leader according to the database, and the latest takeovers, newest first.
    pub leader: Result<v1::GetLeaderResponse, String>,
    /// The newest payments, from the database.
    pub payments: Result<Vec<v1::Payment>, String>,
    pub watched: Watched,
    /// HTLCs in flight. Only the leader has them.
    pub htlcs: Option<Htlcs>,
    /// Only the leader has channels, peers and a balance.
    pub channels: Option<Vec<v1::Channel>>,
    /// The closed ones whose money is not back yet.
    pub closing: Vec<v1::Channel>,
    pub peers: Option<Vec<v1::Peer>>,
    pub balance: Option<v1::GetBalanceResponse>,
    /// The withdrawals that wait for approval.
    pub waiting: Vec<v1::Withdrawal>,
    /// Only on a standby, which has no balance.
    pub books: Option<Books>,
}

/// The money according to the ledger.
#[derive(Clone, Copy, Debug, Default)]
pub struct Books {
    pub wallet_msat: i64,
    /// Also of closed ones, until the wallet has it.
    pub channels_msat: i64,
}

/// What the replica knows without asking its node.
#[derive(Clone, Debug, Default)]
pub struct Watched {
    /// Postgres, signer, bitcoind.
    pub parts: Vec<Part>,
    /// Each signer, by its address.
    pub signers: Vec<Part>,
    /// Where each signer keeps its keys, by its address. A signer that has never answered is absent.
    pub custody: BTreeMap<String, Custody>,
    pub other_replicas: Vec<Member>,
    /// Only the leader knows the fronts.
    pub fronts: Vec<Member>,
    /// The servers of the node's database, and then those of the guard's.
    pub databases: Vec<Member>,
    /// The operator who has paused signing.
    pub paused_by: Option<String>,
    /// Absent while no signer reports them.
    pub limits: Option<SignerLimits>,
    /// Each bitcoind, by its address.
    pub bitcoinds: Vec<BitcoindPart>,
    /// Height of the best chain that the bitcoinds have.
    pub bitcoind_height: Option<u32>,
    pub database_bytes: Option<u64>,
    /// The leader's newest comparison of the ledger with the money. It has no accounts before the first.
    pub ledger: Option<v1::CheckLedgerResponse>,
    /// When this replica's certificate, or its authority's, expires.
    pub certificates_expire: Option<SystemTime>,
    /// What the doctor found last. Absent before its first examination.
    pub findings: Option<Vec<v1::Finding>>,
    /// From the same examination.
    pub rehearsals: Vec<v1::Rehearsal>,
    /// All limits on amounts, according to one signer.
    pub each_limit: Vec<Limit>,
    /// What the worst day leaves out, in the words of a signer. It is empty if every operator has a cap.
    pub on_top_of_worst_day: String,
}

/// What the signers let a replica cost.
#[derive(Clone, Copy, Debug, Default)]
pub struct SignerLimits {
    pub loss: Loss,
    pub daily_allowance_sat: u64,
    pub spent_today_sat: u64,
}

impl SignerLimits {
    /// A hijacked replica asks the signer that allows most.
    pub fn loosest<'a>(signers: impl Iterator<Item = &'a GetNodeInfoResponse>) -> Option<Self> {
        let all = signers.filter_map(|info| {
            let (daily_allowance_sat, spent_today_sat) = (info.daily_allowance_sat, info.spent_today_sat);
            Some(Self { loss: info.loss?, daily_allowance_sat, spent_today_sat })
        });
        all.max_by_key(|limits| (limits.loss.bound_sat.unwrap_or(u64::MAX), limits.loss.worst_day_sat))
    }

    pub fn used_sat(&self) -> u64 {
        self.loss.lost_today_sat.saturating_add(self.loss.at_risk_sat)
    }

    /// Whether more than four fifths are in use of what the bound leaves for forwards and the allowance.
    pub fn is_nearly_used(&self) -> bool {
        self.loss.risk_budget().is_some_and(|(sat, used_sat)| used_sat > sat / 5 * 4)
    }
}

pub(crate) fn total_sat(balance: &v1::GetBalanceResponse) -> i64 {
    balance.onchain_confirmed_sat + balance.onchain_pending_sat + balance.lightning_sat + balance.closing_sat
}

/// A part that the replica depends on, and how it answered the last check.
#[derive(Clone, Debug)]
pub struct Part {
    pub name: String,
    /// Why it did not answer. `None` if it did.
    pub away: Option<String>,
    /// How long its answer took.
    pub took: Option<Duration>,
}

/// One of the replica's bitcoinds.
#[derive(Clone, Debug)]
pub struct BitcoindPart {
    /// It is also away if it is behind, on another network, or lying.
    pub part: Part,
    /// The height that it reports.
    pub height: Option<u32>,
    /// The oldest block that it has, if it is pruned.
    pub pruned_below: Option<u32>,
}

/// HTLCs that are not settled yet.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Htlcs {
    pub inbound: u64,
    pub inbound_msat: u64,
    pub outbound: u64,
    pub outbound_msat: u64,
    /// Blocks until the first of them expires. Negative if it has expired.
    pub nearest_deadline_blocks: Option<i64>,
}

/// Takes snapshots, one at a time.
pub(super) struct Observer {
    backend: Arc<dyn Backend>,
    taking: Arc<sync::Mutex<()>>,
    latest: Arc<Mutex<Arc<Snapshot>>>,
}

impl Observer {
    pub fn new(backend: Arc<dyn Backend>) -> Self {
        let nothing = Snapshot {
            at: SystemTime::now(),
            leading: false,
            away: vec!["no check has finished yet".into()],
            info: None,
            leader: Err("not asked yet".into()),
            payments: Err("not asked yet".into()),
            watched: Watched::default(),
            htlcs: None,
            channels: None,
            closing: vec![],
            peers: None,
            balance: None,
            waiting: vec![],
            books: None,
        };
        Self { backend, taking: Arc::default(), latest: Arc::new(Mutex::new(Arc::new(nothing))) }
    }

    /// Takes a new snapshot. If the node is stuck because the signer is unavailable, returns the last one with the
    /// replica's own current figures, because monitoring must work at such a time.
    pub async fn look(&self) -> Arc<Snapshot> {
        let deadline = tokio::time::Instant::now() + PATIENCE;
        let mut fresh = false;
        // Wait while another caller takes a snapshot, and then take a new one. Do not wait for a caller that is stuck.
        if let Ok(turn) = timeout(TURN, self.taking.clone().lock_owned()).await {
            let (backend, latest) = (self.backend.clone(), self.latest.clone());
            // Runs on a thread that may block, because a thread that waits for the signer may hold the node's locks.
            let taken = spawn_blocking(move || {
                let _turn = turn;
                let snapshot = Handle::current().block_on(take(&*backend));
                *latest.lock() = Arc::new(snapshot);
            });
            // After the deadline, or when the runtime ends, the last snapshot has to do.
            fresh = matches!(timeout_at(deadline, taken).await, Ok(Ok(())));
        }
        let latest = self.latest.lock().clone();
        match fresh {
            true => latest,
            false => Arc::new(Snapshot {
                away: self.backend.readiness().err().unwrap_or_default(),
                watched: self.backend.watched(),
                ..Snapshot::clone(&latest)
            }),
        }
    }
}

/// How long `/metrics` and the status page may take to answer, even during an outage.
const PATIENCE: Duration = Duration::from_millis(1500);
/// How long to wait for another caller. A snapshot normally takes milliseconds.
const TURN: Duration = Duration::from_millis(300);
/// How much of that time a query to the database may take.
const DATABASE: Duration = Duration::from_millis(700);
const PAYMENTS: Rows = Rows { limit: 12, before: None };

async fn take(backend: &dyn Backend) -> Snapshot {
    let books = async { if backend.leading().is_none() { Some(ask(backend.books()).await) } else { None } };
    let (books, info, leader, payments) = tokio::join!(
        books,
        ask(backend.info()),
        ask(backend.leader()),
        ask(backend.payments(PAYMENTS, v1::ListPaymentsRequest::default()))
    );
    let mut snapshot = Snapshot {
        at: SystemTime::now(),
        leading: false,
        away: backend.readiness().err().unwrap_or_default(),
        info: info.ok(),
        leader,
        payments,
        watched: backend.watched(),
        htlcs: None,
        channels: None,
        closing: vec![],
        peers: None,
        balance: None,
        waiting: vec![],
        books: books.and_then(Result::ok),
    };
    if let Some(node) = backend.leading() {
        snapshot.leading = true;
        snapshot.htlcs = backend.htlcs();
        snapshot.channels = node.list_channels().await.ok();
        snapshot.peers = node.list_peers().await.ok();
        snapshot.balance = node.get_balance(v1::GetBalanceRequest {}).await.ok();
        if snapshot.payments.is_ok() {
            snapshot.waiting = ask(node.list_withdrawals(true)).await.unwrap_or_default();
        }
        if snapshot.balance.as_ref().is_some_and(|balance| balance.closing_sat > 0) {
            let watched = v1::ListChannelsRequest { only_watched: true, ..Default::default() };
            let all = Page { after: None, limit: usize::MAX };
            snapshot.closing = ask(node.list_closed_channels(&watched, all)).await.unwrap_or_default();
            snapshot.closing.retain(|channel| channel.closing_sat > 0);
        }
    }
    snapshot
}

async fn ask<T>(question: impl Future<Output = Result<T, Error>>) -> Result<T, String> {
    match timeout(DATABASE, question).await {
        Ok(answer) => answer.map_err(|error| error.to_string()),
        Err(_) => Err("no answer yet".into()),
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::{super::testing::Fake, *};

    /// A snapshot of the fake leader.
    pub(in super::super) fn leading() -> Snapshot {
        tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(take(&Fake::leading()))
    }

    #[tokio::test]
    #[allow(clippy::await_holding_lock)] // The test is about a lock that is held.
    async fn a_stuck_node_is_shown_with_its_last_figures() {
        let fake = Fake::leading();
        let stuck = fake.stuck.clone();
        let observer = Observer::new(Arc::new(fake));
        let before = observer.look().await;
        assert!(before.leading && before.channels.as_ref().is_some_and(|channels| !channels.is_empty()));
        let held = stuck.lock().unwrap();
        let during = observer.look().await;
        assert_eq!((during.at, during.htlcs), (before.at, before.htlcs));
        assert_eq!(observer.look().await.at, before.at);
        // The replica's own figures are current: they show that the signer is unavailable.
        let away = |s: &Snapshot| s.watched.parts.iter().filter(|part| part.away.is_some()).count();
        assert_eq!((away(&before), before.away.len()), (0, 0));
        assert_eq!((away(&during), during.away.len()), (1, 1));
        drop(held);
        let deadline = tokio::time::Instant::now() + Duration::from_secs(20);
        while observer.look().await.at == before.at {
            assert!(tokio::time::Instant::now() < deadline, "no new snapshot was taken");
        }
    }
}
