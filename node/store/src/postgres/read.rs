//! Queries. They need no term, so any replica can run them.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::FutureExt;
use holdfast_model::{ChannelRow, ChannelState, Opening, Page, PeerRow, ReadError};
use holdfast_postgres::{Deadline, Durability, Failure, PgConfig, Purpose, Session, answered};
use tokio::runtime::Handle;
use tokio::sync::{Mutex, OnceCell, Semaphore, SemaphorePermit};
use tokio_postgres::Row;
use tokio_postgres::error::SqlState;
use tokio_postgres::types::{Json, ToSql, Type};

use super::connector::Connector;
use super::from_bigint;
use super::lookups::Lookups;
use super::purpose;
use super::sequences;
use super::sharing::Sharing;
use super::text::given;

/// Postgres runs the statements of a connection one after another, and a list can take seconds. So lists have a connection
/// of their own, and delay no payment, lookup or health check.
pub struct PgReader {
    pub(super) config: PgConfig,
    main: Link,
    lists: Link,
    list_turns: Semaphore,
    /// Whether the schema exists. Once created, it stays.
    has_tables: AtomicBool,
    /// Where the connection's tasks run. By default, on the runtime of the first query.
    runtime: Option<Handle>,
}

/// A connection that is opened when first needed, and again if it breaks.
struct Link {
    connector: Connector,
    current: Mutex<Option<Arc<Connection>>>,
}

impl Link {
    fn new(purpose: Purpose) -> Self {
        Self { connector: Connector::new(purpose), current: Mutex::new(None) }
    }
}

struct Connection {
    session: Session,
    lookups: Lookups,
    sharing: Sharing<Option<RowsByKey>>,
    sequences_checked: OnceCell<()>,
    listens: OnceCell<()>,
}

/// The rows that a shared statement has found, in the order of its keys.
type RowsByKey = Arc<Vec<Vec<Row>>>;

impl Connection {
    fn is_to_standby(&self) -> bool {
        self.session.timeline.is_none()
    }

    async fn check_sequences(&self) -> Result<(), tokio_postgres::Error> {
        self.sequences_checked.get_or_try_init(|| sequences::catch_up(&self.session.client)).await.copied()
    }

    async fn shared_lookup(self: Arc<Self>, sql: &'static str, key: &str) -> Result<Vec<Row>, tokio_postgres::Error> {
        let on = self.clone();
        let (index, answer) = self.sharing.join(sql, key, move |keys| on.rows_by_key(sql, keys).boxed());
        if let Some(rows) = answer.await.and_then(|all| all.get(index).cloned()) {
            return Ok(rows);
        }
        // Another caller's key may have failed the statement, for example with a NUL.
        let alone = vec![key.to_owned()];
        self.lookups.query(&self.session.client, sql, &[&alone]).await
    }

    /// Returns `None` if the statement fails.
    async fn rows_by_key(self: Arc<Self>, sql: &'static str, keys: Vec<String>) -> Option<RowsByKey> {
        let rows = self.lookups.query(&self.session.client, sql, &[&keys]).await.ok()?;
        let mut all: Vec<Vec<Row>> = vec![Vec::new(); keys.len()];
        for row in rows {
            let index: i64 = row.try_get(row.len() - 1).ok()?;
            all.get_mut(usize::try_from(index).ok()?)?.push(row);
        }
        Some(Arc::new(all))
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeadershipView {
    /// The newest term; 0 before the first leader.
    pub term: u64,
    /// Absent after a handover, until the next replica leads.
    pub leader: Option<LeaderRow>,
    /// Newest first.
    pub history: Vec<TakeoverRow>,
}

/// How much is stored about the old states of a channel.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ChannelHistory {
    pub channel_id: [u8; 32],
    /// The size of its monitor, which every replica loads.
    pub bytes: u64,
    /// About how many HTLCs have moved out of the monitor.
    pub moved_htlcs: u64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeaderRow {
    pub replica: String,
    pub api_address: String,
    pub peer_address: String,
    pub since_ms: u64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TakeoverRow {
    pub term: u64,
    pub replica: String,
    pub at_ms: u64,
    pub phases_us: BTreeMap<String, u64>,
}

impl PgReader {
    pub fn new(config: PgConfig) -> Self {
        Self::for_purposes(config, purpose::READ, purpose::LIST)
    }

    /// For the leader: never reads from a standby, which may lag behind its commits.
    pub fn of_primary(config: PgConfig) -> Self {
        Self::for_purposes(config, purpose::READ_OWN, purpose::LIST_OWN)
    }

    fn for_purposes(config: PgConfig, main: Purpose, lists: Purpose) -> Self {
        Self {
            config,
            main: Link::new(main),
            lists: Link::new(lists),
            list_turns: Semaphore::new(LISTS_AT_ONCE),
            has_tables: AtomicBool::new(false),
            runtime: None,
        }
    }

    /// Runs the connection's tasks on another runtime, which may go on while this one's threads are blocked.
    pub fn on(self, runtime: Handle) -> Self {
        Self { runtime: Some(runtime), ..self }
    }

    /// A page of the closed channels, by id. With `among`, only of those.
    pub async fn closed_channels(
        &self,
        among: Option<&[[u8; 32]]>,
        page: &Page<[u8; 32]>,
    ) -> Result<Vec<ChannelRow>, ReadError> {
        let sql = format!(
            "{CHANNEL} WHERE state = 'closed' AND channel_id > $1 AND ($2::bytea[] IS NULL OR channel_id = ANY ($2))
            ORDER BY channel_id LIMIT $3"
        );
        let after = page.after.as_ref().map_or(&[][..], |id| &id[..]);
        let among = among.map(|ids| Vec::from_iter(ids.iter().map(|id| &id[..])));
        self.list(&sql, &[&after, &among, &i64::try_from(page.limit).unwrap_or(i64::MAX)], channel).await
    }

    /// The channel with this id or user id. If opening it took several attempts, returns the last one.
    pub async fn channel(&self, id: &[u8]) -> Result<Option<ChannelRow>, ReadError> {
        let sql = format!(
            "SELECT * FROM ({CHANNEL}) AS c WHERE channel_id = $1 OR user_channel_id = $1
            ORDER BY state = 'closed', closed_ms DESC LIMIT 1"
        );
        Ok(self.rows(&sql, &[&id], channel).await?.pop())
    }

    /// The outcome of the request for the channel with this user id; none while it is undecided.
    pub async fn opening(&self, user_channel_id: u128) -> Result<Option<Opening>, ReadError> {
        let decode = |row: &Row| {
            Ok(match row.try_get(0)? {
                Some(funding_outpoint) => Opening::Funded { funding_outpoint },
                None => Opening::Ended { reason: given(row, 1)?.unwrap_or_default() },
            })
        };
        Ok(self.rows(OPENING, &[&&user_channel_id.to_be_bytes()[..]], decode).await?.pop())
    }

    /// The peers that the node stays connected to.
    pub async fn peers(&self) -> Result<Vec<PeerRow>, ReadError> {
        self.rows("SELECT node_id, address FROM holdfast.peers ORDER BY added_at, node_id", &[], |row| {
            Ok(PeerRow { node_id: array(row.try_get(0)?)?, address: given(row, 1)?.unwrap_or_default() })
        })
        .await
    }

    /// All small records of one namespace, by key.
    pub async fn records(&self, primary: &str) -> Result<Vec<(String, Vec<u8>)>, ReadError> {
        let sql = "SELECT key, value FROM holdfast.kv WHERE primary_namespace = $1 ORDER BY key";
        self.lookup(sql, &[&primary], |row| Ok((row.try_get(0)?, row.try_get(1)?))).await
    }

    /// The id and network of the node that the database belongs to; none before the first replica led.
    pub async fn node(&self) -> Result<Option<([u8; 33], String)>, ReadError> {
        let there =
            self.lookup("SELECT to_regclass('holdfast.node') IS NOT NULL", &[], |row| Ok(row.try_get(0)?)).await?;
        if there.first() != Some(&true) {
            return Ok(None);
        }
        let whose = |row: &Row| Ok((array(row.try_get(0)?)?, row.try_get(1)?));
        Ok(self.lookup("SELECT node_id, network FROM holdfast.node", &[], whose).await?.pop())
    }

    /// The newest term, the leader, and the last `history` takeovers.
    pub async fn leadership(&self, history: u32) -> Result<LeadershipView, ReadError> {
        // The query would fail without tables, and Postgres would log an error at every first start.
        if !self.has_tables.load(Ordering::Relaxed) {
            let there = "SELECT to_regclass('holdfast.leadership') IS NOT NULL";
            if self.rows(there, &[], |row| Ok(row.try_get(0)?)).await?.first() != Some(&true) {
                return Err(ReadError::Unavailable("the database is empty: no replica has led yet".into()));
            }
            self.has_tables.store(true, Ordering::Relaxed);
        }
        // One statement, so that leader and history match.
        let limit = i64::from(history);
        let rows = self.lookup(LEADERSHIP, &[&limit], leadership_row).await?;
        let Some((term, leader, _)) = rows.first().cloned() else {
            return Err(ReadError::Broken("the leadership row is missing".into()));
        };
        let history = rows.into_iter().filter_map(|(.., takeover)| takeover).collect();
        Ok(LeadershipView { term, leader, history })
    }

    /// Shows the leader what this standby reaches. Each height is the key of a shared lock, which writes nothing and ends
    /// with the connection.
    pub async fn show_reach(&self, reach: Reach) -> Result<(), ReadError> {
        let heights = (HEIGHTS..).zip([reach.chain, reach.and_signer, reach.and_front]);
        let locks = heights.filter_map(|(class, height)| Some((class, i32::try_from(height?).ok()?)));
        self.hold_shared_locks(HEIGHTS..=HEIGHTS + 2, locks.collect()).await
    }

    /// Of the advisory locks whose first key is in `classes`, makes this session hold exactly these. It takes the new ones
    /// first, so that other sessions never see a gap.
    pub(super) async fn hold_shared_locks(
        &self,
        classes: RangeInclusive<i32>,
        locks: Vec<(i32, i32)>,
    ) -> Result<(), ReadError> {
        let sql = "WITH held AS MATERIALIZED (
                SELECT classid::int AS class, objid::int AS key FROM pg_locks
                WHERE pid = pg_backend_pid() AND locktype = 'advisory' AND objsubid = 2 AND classid::int BETWEEN $1 AND $2
            ), wanted AS (SELECT * FROM unnest($3::int[], $4::int[]) AS wanted (class, key))
            SELECT (SELECT count(pg_try_advisory_lock_shared(class, key)) FROM (TABLE wanted EXCEPT TABLE held) AS fresh),
                (SELECT count(pg_advisory_unlock_shared(class, key)) FROM (TABLE held EXCEPT TABLE wanted) AS stale)";
        let (firsts, seconds): (Vec<i32>, Vec<i32>) = locks.into_iter().unzip();
        self.lookup(sql, &[classes.start(), classes.end(), &firsts, &seconds], |_| Ok(())).await.map(drop)
    }

    /// If a standby waits for the leader's lock, the greatest heights that the standbys show. Only the primary knows.
    pub async fn candidates(&self) -> Result<Option<Reach>, ReadError> {
        let sql = "WITH locks AS (
                SELECT granted, classid::bigint - $1::int AS class, objid::bigint AS height, objsubid, application_name
                FROM pg_locks JOIN pg_stat_activity USING (pid)
                WHERE locktype = 'advisory' AND datname = current_database()
            ) SELECT max(height) FILTER (WHERE class = 0), max(height) FILTER (WHERE class = 1),
                max(height) FILTER (WHERE class = 2)
            FROM locks WHERE objsubid = 2
            HAVING EXISTS (SELECT FROM locks WHERE NOT granted AND application_name = $2)";
        let name = format!("holdfast-{}", purpose::LOCK.name);
        let decode = |row: &Row| {
            let height = |index: usize| row.try_get::<_, Option<i64>>(index).map(|key| u32::try_from(key?).ok());
            Ok(Reach { chain: height(0)?, and_signer: height(1)?, and_front: height(2)? })
        };
        Ok(self.lookup(sql, &[&HEIGHTS, &name], decode).await?.pop())
    }

    /// How the primary keeps its commits. Fails if only standbys answer. If this reader had turned to a standby, its next
    /// query goes to the primary again.
    pub async fn durability(&self) -> Result<Durability, ReadError> {
        if let Some(durability) = self.lookup(Durability::QUERY, &[], Durability::of).await?.pop() {
            return Ok(durability);
        }
        // On a connection of its own, so that the search for a primary holds up no other query.
        let primary = Self::of_primary(self.config.clone());
        let durability = primary.rows_typed(Durability::QUERY, &[], Durability::of).await?.pop();
        self.main.current.lock().await.take();
        durability.ok_or_else(|| ReadError::Unavailable("only standbys answer".into()))
    }

    /// Whether commits wait for a standby, and none is connected. Only the primary knows.
    ///
    /// The statement is not prepared, so that each call measures exactly one round trip.
    pub async fn misses_standbys(&self) -> Result<bool, ReadError> {
        // This may run every second. The view `pg_stat_replication` would add two joins to plan, and a copy of all sessions.
        let sql = "SELECT WHERE current_setting('synchronous_standby_names') <> '' AND NOT pg_is_in_recovery()
            AND NOT EXISTS (SELECT FROM pg_stat_get_wal_senders())";
        Ok(!self.rows_typed(sql, &[], |_| Ok(())).await?.is_empty())
    }

    /// The size of the whole database on disk.
    pub async fn database_bytes(&self) -> Result<u64, ReadError> {
        let sizes = self.rows("SELECT pg_database_size(current_database())", &[], |row| Ok(row.try_get(0)?)).await?;
        sizes
            .first()
            .copied()
            .map(from_bigint)
            .ok_or_else(|| ReadError::Broken("Postgres gave no database size".into()))
    }

    /// The channels that have not closed, and whose history has reached one of these sizes. Largest monitor first.
    pub async fn large_histories(&self, bytes: u64, moved_htlcs: u64) -> Result<Vec<ChannelHistory>, ReadError> {
        // Postgres knows the length without reading the value.
        let sql = "SELECT channel_id, octet_length(bytes)::bigint, moved_htlcs FROM holdfast.monitors m
            WHERE archived_at IS NULL AND (octet_length(bytes) >= $1::bigint OR moved_htlcs >= $2)
                AND NOT EXISTS (SELECT FROM holdfast.channels c WHERE c.channel_id = m.channel_id AND state = 'closed')
            ORDER BY 2 DESC, 1";
        let decode = |row: &Row| {
            Ok(ChannelHistory {
                channel_id: array(row.try_get(0)?)?,
                bytes: from_bigint(row.try_get(1)?),
                moved_htlcs: from_bigint(row.try_get(2)?),
            })
        };
        let [bytes, moved_htlcs] = [bytes, moved_htlcs].map(|least| i64::try_from(least).unwrap_or(i64::MAX));
        self.rows(sql, &[&bytes, &moved_htlcs], decode).await
    }

    /// Runs a query. If the connection broke, tries once more on a new one.
    pub(super) async fn rows<T>(
        &self,
        sql: &str,
        params: &[&(dyn ToSql + Sync)],
        decode: impl Fn(&Row) -> Result<T, Failure>,
    ) -> Result<Vec<T>, ReadError> {
        let rows = self.ask(&self.main, |on| async move { on.session.client.query(sql, params).await }).await?;
        rows.iter().map(decode).collect::<Result<_, _>>().map_err(read_error)
    }

    /// Like [`Self::rows`], for a query that may read many rows.
    pub(super) async fn list<T>(
        &self,
        sql: &str,
        params: &[&(dyn ToSql + Sync)],
        decode: impl Fn(&Row) -> Result<T, Failure>,
    ) -> Result<Vec<T>, ReadError> {
        let _turn = self.list_turn().await?;
        let rows = self.ask(&self.lists, |on| async move { on.session.client.query(sql, params).await }).await?;
        rows.iter().map(decode).collect::<Result<_, _>>().map_err(read_error)
    }

    /// Like [`Self::list`], in the single round trip of [`Self::rows_typed`].
    pub(super) async fn list_typed<T>(
        &self,
        sql: &str,
        params: &[(&(dyn ToSql + Sync), Type)],
        decode: impl Fn(&Row) -> Result<T, Failure>,
    ) -> Result<Vec<T>, ReadError> {
        let _turn = self.list_turn().await?;
        let rows = self.ask(&self.lists, |on| async move { on.session.client.query_typed(sql, params).await }).await?;
        rows.iter().map(decode).collect::<Result<_, _>>().map_err(read_error)
    }

    /// Waits until one more query may use the connection for lists.
    async fn list_turn(&self) -> Result<SemaphorePermit<'_>, ReadError> {
        let Ok(Ok(turn)) = tokio::time::timeout(QUERY.limit, self.list_turns.acquire()).await else {
            return Err(ReadError::Unavailable("it is busy with other lists: ask for fewer at once".into()));
        };
        // A standby may lag, so lists leave it together with the other queries.
        let uses_standby = self.main.current.lock().await.as_ref().is_some_and(|open| open.is_to_standby());
        if !uses_standby {
            self.lists.current.lock().await.take_if(|open| open.is_to_standby());
        }
        Ok(turn)
    }

    /// Like [`Self::rows`], in one round trip instead of two: Postgres need not be asked for the parameters' types.
    pub(super) async fn rows_typed<T>(
        &self,
        sql: &str,
        params: &[(&(dyn ToSql + Sync), Type)],
        decode: impl Fn(&Row) -> Result<T, Failure>,
    ) -> Result<Vec<T>, ReadError> {
        let rows = self.ask(&self.main, |on| async move { on.session.client.query_typed(sql, params).await }).await?;
        rows.iter().map(decode).collect::<Result<_, _>>().map_err(read_error)
    }

    /// Like [`Self::rows`], for a frequent query that reads few rows. It stays prepared. `sql` must not contain values.
    pub(super) async fn lookup<T>(
        &self,
        sql: &str,
        params: &[&(dyn ToSql + Sync)],
        decode: impl Fn(&Row) -> Result<T, Failure>,
    ) -> Result<Vec<T>, ReadError> {
        let rows =
            self.ask(&self.main, |on| async move { on.lookups.query(&on.session.client, sql, params).await }).await?;
        rows.iter().map(decode).collect::<Result<_, _>>().map_err(read_error)
    }

    /// Like [`Self::lookup`], but concurrent callers [share](super::sharing) a statement. `sql` must come from
    /// [`for_each_key`](super::sharing::for_each_key).
    pub(super) async fn shared_lookup<T>(
        &self,
        sql: &'static str,
        key: &str,
        decode: impl Fn(&Row) -> Result<T, Failure>,
    ) -> Result<Vec<T>, ReadError> {
        let rows = self.ask(&self.main, |on| async move { on.shared_lookup(sql, key).await }).await?;
        rows.iter().map(decode).collect::<Result<_, _>>().map_err(read_error)
    }

    /// Like [`Self::rows`], for a statement that takes numbers from [`sequences`].
    pub(super) async fn write<T>(
        &self,
        sql: &str,
        params: &[&(dyn ToSql + Sync)],
        decode: impl Fn(&Row) -> Result<T, Failure>,
    ) -> Result<Vec<T>, ReadError> {
        let write = |on: Arc<Connection>| async move {
            on.check_sequences().await?;
            on.session.client.query(sql, params).await
        };
        self.ask(&self.main, write).await?.iter().map(decode).collect::<Result<_, _>>().map_err(read_error)
    }

    /// The payloads that `channel` has carried since the last call. A reader listens to only one channel, from the first
    /// call on each connection to a primary.
    pub(super) async fn notifications(&self, channel: &str) -> Result<Vec<String>, ReadError> {
        let on = self.session(&self.main, false).await?;
        if !on.is_to_standby() {
            let sql = format!("LISTEN {channel}");
            let listen = async { Ok(on.listens.get_or_try_init(|| on.session.client.batch_execute(&sql)).await?) };
            answered(&self.config, QUERY, listen).await.map_err(read_error)?;
        }
        Ok(on.session.take_notifications())
    }

    /// Tries once more with a new connection if the query fails.
    async fn ask<A>(&self, link: &Link, query: impl Fn(Arc<Connection>) -> A) -> Result<Vec<Row>, ReadError>
    where
        A: Future<Output = Result<Vec<Row>, tokio_postgres::Error>>,
    {
        let mut fresh = false;
        loop {
            let session = self.session(link, fresh).await?;
            let rows = query(session.clone());
            match answered(&self.config, QUERY, async { Ok(rows.await.map_err(query_error)) }).await {
                Ok(Err(ReadError::Unavailable(_))) if !fresh => fresh = true,
                Ok(done) => return done,
                Err(late) => {
                    link.current.lock().await.take_if(|current| Arc::ptr_eq(current, &session));
                    return Err(read_error(late));
                }
            }
        }
    }

    async fn session(&self, link: &Link, fresh: bool) -> Result<Arc<Connection>, ReadError> {
        let mut current = link.current.lock().await;
        match &*current {
            Some(open) if !fresh && !open.session.is_doubtful() => Ok(open.clone()),
            _ => {
                let runtime = self.runtime.clone().unwrap_or_else(Handle::current);
                let connected = link.connector.connect(&self.config, &runtime).await.map_err(read_error)?;
                let connection = Connection {
                    session: connected,
                    lookups: Lookups::default(),
                    sharing: Sharing::default(),
                    sequences_checked: OnceCell::new(),
                    listens: OnceCell::new(),
                };
                Ok(current.insert(Arc::new(connection)).clone())
            }
        }
    }
}

/// The first key of the locks by which standbys show their heights. Each further field of [`Reach`] has the next one.
pub(super) const HEIGHTS: i32 = 0x686f_6c64;

/// What a replica reaches. Each field is the height of its chain, if it also reaches all that the fields before name.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Reach {
    pub chain: Option<u32>,
    pub and_signer: Option<u32>,
    pub and_front: Option<u32>,
}

/// A little longer than the server's own `statement_timeout`, whose error says more.
const QUERY: Deadline = Deadline { usual: Duration::from_secs(2), limit: Duration::from_secs(12) };

/// Further lists wait in the replica. There they cost nothing if their caller gives up, whereas each late query opens a
/// connection to look for a new primary.
const LISTS_AT_ONCE: usize = 2;

fn read_error(failure: Failure) -> ReadError {
    match failure {
        Failure::Away(why) => ReadError::Unavailable(why),
        Failure::Wrong(why) => ReadError::Broken(why),
    }
}

fn query_error(error: tokio_postgres::Error) -> ReadError {
    match error.code() {
        // The first leader creates the schema.
        Some(code) if [SqlState::UNDEFINED_TABLE, SqlState::INVALID_SCHEMA_NAME].contains(code) => {
            ReadError::Unavailable("the database is empty: no replica has led yet".into())
        }
        // A replica answers calls while it migrates.
        Some(code) if [SqlState::UNDEFINED_COLUMN, SqlState::UNDEFINED_FUNCTION].contains(code) => {
            ReadError::Unavailable(format!("the schema is not up to date yet ({}): repeat the call", code.code()))
        }
        _ => read_error(error.into()),
    }
}

const CHANNEL: &str = "SELECT channel_id, user_channel_id, counterparty, funding, state,
    (extract(epoch FROM pending_at) * 1000)::bigint AS pending_ms,
    (extract(epoch FROM ready_at) * 1000)::bigint AS ready_ms,
    (extract(epoch FROM closed_at) * 1000)::bigint AS closed_ms, close_reason
    FROM holdfast.channels";

/// A request may have been tried several times, but was funded once at most.
const OPENING: &str = "SELECT CASE WHEN b.txid IS NOT NULL THEN c.funding END, c.close_reason
    FROM holdfast.channels c LEFT JOIN holdfast.onchain_broadcasts b ON b.txid = split_part(c.funding, ':', 1)
    WHERE c.user_channel_id = $1 AND (b.txid IS NOT NULL OR c.state = 'closed')
    ORDER BY b.txid IS NULL, c.closed_at DESC LIMIT 1";

fn channel(row: &Row) -> Result<ChannelRow, Failure> {
    let states = [ChannelState::Pending, ChannelState::Ready, ChannelState::Closed];
    Ok(ChannelRow {
        channel_id: array(row.try_get(0)?)?,
        user_channel_id: u128::from_be_bytes(array(row.try_get(1)?)?),
        counterparty: row.try_get::<_, Option<&[u8]>>(2)?.map(array).transpose()?,
        funding: row.try_get(3)?,
        state: named(row.try_get(4)?, states, |state| match state {
            ChannelState::Pending => "pending",
            ChannelState::Ready => "ready",
            ChannelState::Closed => "closed",
        })?,
        pending_ms: unsigned(row, 5)?,
        ready_ms: unsigned(row, 6)?,
        closed_ms: unsigned(row, 7)?,
        close_reason: given(row, 8)?,
    })
}

const LEADERSHIP: &str = "SELECT l.term, l.released_at IS NULL, l.replica, l.api_address, l.peer_address,
    (extract(epoch FROM l.since) * 1000)::bigint, h.term, h.replica, (extract(epoch FROM h.at) * 1000)::bigint,
    h.phases_us
    FROM holdfast.leadership l
    LEFT JOIN (SELECT * FROM holdfast.leadership_history ORDER BY term DESC LIMIT (SELECT $1::bigint)) h ON true
    ORDER BY h.term DESC";

type LeadershipRow = (u64, Option<LeaderRow>, Option<TakeoverRow>);

fn leadership_row(row: &Row) -> Result<LeadershipRow, Failure> {
    let leads: bool = row.try_get(1)?;
    let leader = match (leads, row.try_get(2)?, row.try_get(3)?, row.try_get(4)?, unsigned(row, 5)?) {
        (true, Some(replica), Some(api_address), Some(peer_address), Some(since_ms)) => {
            Some(LeaderRow { replica, api_address, peer_address, since_ms })
        }
        _ => None,
    };
    let takeover = match (unsigned(row, 6)?, row.try_get(7)?, unsigned(row, 8)?, row.try_get(9)?) {
        (Some(term), Some(replica), Some(at_ms), Some(Json(phases_us))) => {
            Some(TakeoverRow { term, replica, at_ms, phases_us })
        }
        _ => None,
    };
    Ok((from_bigint(row.try_get(0)?), leader, takeover))
}

pub(super) fn unsigned(row: &Row, column: usize) -> Result<Option<u64>, Failure> {
    Ok(row.try_get::<_, Option<i64>>(column)?.map(from_bigint))
}

/// The bounds of a period for `to_timestamp`: exact for any time that matters. Rows are shown with their time rounded to
/// milliseconds, and a period from the time of the last row that somebody saw must begin with that row.
pub(super) fn period(since_ms: Option<u64>, until_ms: Option<u64>) -> (f64, f64) {
    let seconds = |ms: u64| (ms as f64 - 0.5) / 1000.0;
    (since_ms.map_or(f64::NEG_INFINITY, seconds), until_ms.map_or(f64::INFINITY, seconds))
}

pub(super) fn array<const N: usize>(bytes: &[u8]) -> Result<[u8; N], Failure> {
    bytes.try_into().map_err(|_| Failure::Wrong(format!("expected {N} bytes, found {}", bytes.len())))
}

pub(super) fn named<T: Copy, const N: usize>(
    name: &str,
    all: [T; N],
    name_of: impl Fn(T) -> &'static str,
) -> Result<T, Failure> {
    all.into_iter()
        .find(|value| name_of(*value) == name)
        .ok_or_else(|| Failure::Wrong(format!("unknown value in a column: {name}")))
}
