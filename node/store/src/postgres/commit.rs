//! Commits each batch in one statement that checks the leader's term, and retries until it is durable.

use std::mem;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{OnceLock, mpsc::Sender};

use bitcoin::Network;
use holdfast_model::{Batch, CommitError, Loaded, MonitorKey, PaymentRow, Snapshot, Store, Versions, to_bigint};
use holdfast_postgres::{Deadline, Failure, Patience, PgConfig, Session, answered, committed};
use tokio::sync::{Mutex, watch};
use tokio::time::timeout;
use tokio_postgres::error::SqlState;
use tokio_postgres::types::ToSql;
use tokio_postgres::{Client, Statement};

use super::chunks::{self, Difference, Hashes, Tree};
use super::lookups::Lookups;
use super::migrate::{self, SchemaState};
use super::payments::{PAYMENT, payment};
use super::purpose;
use super::revoked::MovedBytes;
use super::rows::Rows;
use super::snapshots::{self, Replacement};
use super::{NEWEST_BATCH, StoreError, from_bigint, load, saw_batch, sequences};
use crate::leader::sessions;

/// The node that the database belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NodeIdentity {
    pub node_id: [u8; 33],
    pub network: Network,
}

/// The store of one term. It commits one batch at a time.
pub struct PgStore {
    config: PgConfig,
    term: i64,
    writer: Mutex<Writer>,
    newest_batch: AtomicU64,
    stats: StoreStats,
    snapshots: OnceLock<Sender<Replacement>>,
    moved: watch::Sender<MovedBytes>,
}

/// Counts since the store was opened.
#[derive(Debug, Default)]
pub struct StoreStats {
    pub commits: AtomicU64,
    /// Attempts that failed and were repeated.
    pub retries: AtomicU64,
    /// Bytes of all managers given to `commit`, and of the chunks written for them.
    pub manager_bytes: AtomicU64,
    pub chunk_bytes: AtomicU64,
}

struct Writer {
    session: Option<WriteSession>,
    /// The number of the last batch of this term that is known to be committed.
    sequence: i64,
    /// The chunks that the database holds.
    stored: Hashes,
    /// The manager of the last batch that had one. It is empty if that batch has failed.
    manager: Tree,
    /// Set during a commit. If its future is dropped, nobody knows whether the batch arrived.
    in_doubt: bool,
}

struct WriteSession {
    session: Session,
    /// [`COMMIT`], prepared.
    statement: Statement,
    lookups: Lookups,
}

impl WriteSession {
    fn new(session: Session, statement: Statement) -> Self {
        Self { session, statement, lookups: Lookups::default() }
    }

    /// Returns no rows after a failure, which the caller's own query will then report.
    async fn payments(&self, ids: &[[u8; 32]]) -> Vec<PaymentRow> {
        if ids.is_empty() {
            return Vec::new();
        }
        let sql = format!("{PAYMENT} FROM holdfast.payments WHERE payment_id = ANY ($1)");
        let ids: Vec<&[u8]> = ids.iter().map(<[u8; 32]>::as_slice).collect();
        let rows = self.lookups.query(&self.session.client, &sql, &[&ids]).await.unwrap_or_default();
        rows.iter().map(payment).collect::<Result<Vec<_>, _>>().unwrap_or_default()
    }
}

enum Verdict {
    /// Has the payments that were read after the commit.
    Committed(Vec<PaymentRow>),
    Fenced {
        newest: u64,
    },
    Gap {
        newest_batch: i64,
    },
    Refused(String),
}

/// A session's two buffers stay as large as its largest statement. So one that has written this many bytes at once is replaced.
const LARGE: usize = 8 << 20;

const COMMIT: &str = "SELECT verdict, newest_term, last_sequence FROM holdfast.commit_batch(
    $1, $2, $3, $4, $5, $6, $7, $8, $9, $10, $11, $12, $13, $14, $15, $16, $17, $18,
    holdfast.text_of($19)::jsonb)";

impl PgStore {
    /// Opens the store of `term`, which must be the newest. An empty database is assigned to `node`. Waits while the
    /// server is down.
    pub async fn open(config: &PgConfig, term: u64, node: NodeIdentity) -> Result<Self, StoreError> {
        let term = to_bigint("term", term).map_err(StoreError::Broken)?;
        let mut patience = Patience::new("open the store");
        loop {
            match committed(config, Self::try_open(config, term, node)).await {
                Ok(result) => return result,
                Err(Failure::Away(why)) => patience.wait(&why).await,
                Err(Failure::Wrong(why)) => return Err(StoreError::Broken(why)),
            }
        }
    }

    /// Loads everything that the node needs to start. Waits while the server is down.
    pub async fn load(&self) -> Result<Loaded, StoreError> {
        self.load_since(&Versions::default()).await
    }

    /// Like [`Self::load`], without the `known` monitors and records.
    pub async fn load_since(&self, known: &Versions) -> Result<Loaded, StoreError> {
        Self::load_from(&self.config, known).await
    }

    /// [`Self::open`] and [`Self::load_since`] side by side. No older term commits once `term` is raised.
    pub async fn take_over(
        config: &PgConfig,
        term: u64,
        node: NodeIdentity,
        known: &Versions,
    ) -> Result<(Self, Loaded), StoreError> {
        let (open, load) = (Self::open(config, term, node), Self::load_from(config, known));
        // A database without channels may belong to no node until it is opened.
        if known.monitors.is_empty() { Ok((open.await?, load.await?)) } else { futures::try_join!(open, load) }
    }

    async fn load_from(config: &PgConfig, known: &Versions) -> Result<Loaded, StoreError> {
        let mut patience = Patience::new("load the node");
        loop {
            match answered(config, Deadline::BULK, load::load(config, known)).await {
                Ok(loaded) => return loaded,
                Err(Failure::Away(why)) => patience.wait(&why).await,
                Err(Failure::Wrong(why)) => return Err(StoreError::Broken(why)),
            }
        }
    }

    pub fn stats(&self) -> &StoreStats {
        &self.stats
    }

    /// The number, within this term, of the last batch that is known to be durable.
    pub fn newest_batch(&self) -> u64 {
        self.newest_batch.load(Ordering::Relaxed)
    }

    /// Completes once this many bytes of revoked commitments have left the stored monitors in this term.
    pub async fn until_moved(&self, bytes: usize) {
        // Cannot fail, because `self` has the sender.
        let _ = self.moved.subscribe().wait_for(|moved| moved.total >= bytes).await;
    }

    pub fn term(&self) -> u64 {
        from_bigint(self.term)
    }

    async fn try_open(config: &PgConfig, term: i64, node: NodeIdentity) -> Result<Result<Self, StoreError>, Failure> {
        let session = Session::connect(config, purpose::WRITE).await?;
        let client = &session.client;
        match migrate::state(client).await? {
            SchemaState::Same => {}
            SchemaState::Older => return Err(Failure::Wrong("the schema is older than this program's".into())),
            SchemaState::Newer { database } => {
                return Ok(Err(StoreError::SchemaTooNew { database, program: migrate::newest() }));
            }
        }
        if let Err(newest) = prepare_session(client, term).await? {
            return Ok(Err(StoreError::Fenced { ours: from_bigint(term), newest }));
        }
        let (node_id, network) = (&node.node_id[..], node.network.to_string());
        let row = client
            .query_one(
                "WITH claimed AS (
                     INSERT INTO holdfast.node (node_id, network)
                     SELECT $2, $3 FROM holdfast.leadership WHERE term = $1
                     ON CONFLICT DO NOTHING RETURNING node_id, network)
                 SELECT node_id, network FROM claimed UNION ALL SELECT node_id, network FROM holdfast.node LIMIT 1",
                &[&term, &node_id, &network],
            )
            .await?;
        let (found, found_network): (Vec<u8>, String) = (row.try_get(0)?, row.try_get(1)?);
        if found != node_id || found_network != network {
            return Ok(Err(StoreError::OtherNode {
                found: hex::encode(found),
                found_network,
                expected: hex::encode(node_id),
                expected_network: network,
            }));
        }
        // If the standby has these commits, it also has the earlier one that raised the term.
        if session.warned() {
            return Err(Failure::Away("the server sent a warning during the commit".into()));
        }
        let mut stored = Hashes::default();
        for row in client.query("SELECT hash FROM holdfast.manager_chunk", &[]).await? {
            let hash: &[u8] = row.try_get(0)?;
            match hash.try_into() {
                Ok(hash) => stored.insert(hash),
                Err(_) => return Ok(Err(StoreError::Damaged("a chunk has a malformed hash".into()))),
            };
        }
        // Not 0 if the store was opened before in this term.
        let row = client.query_one(NEWEST_BATCH, &[]).await?;
        let (batch_term, sequence): (i64, i64) = (row.try_get(0)?, row.try_get(1)?);
        if batch_term != term {
            return Ok(Err(StoreError::Damaged(format!("the last batch has term {batch_term}, expected {term}"))));
        }
        saw_batch(config, term, sequence);
        let (statement, ()) = futures::try_join!(client.prepare(COMMIT), sequences::catch_up(client))?;
        let session = Some(WriteSession::new(session, statement));
        let writer = Writer { session, sequence, stored, manager: Tree::default(), in_doubt: false };
        Ok(Ok(Self {
            config: config.clone(),
            term,
            writer: Mutex::new(writer),
            newest_batch: AtomicU64::new(from_bigint(sequence)),
            stats: StoreStats::default(),
            snapshots: OnceLock::new(),
            moved: watch::Sender::default(),
        }))
    }

    /// The inner error is the newest term, if it is not ours.
    async fn connect(&self) -> Result<Result<WriteSession, u64>, Failure> {
        let session = Session::connect(&self.config, purpose::WRITE).await?;
        if let Some(copies) = self.config.copies {
            session.must_keep(copies, self.config.table).await?;
        }
        if let Err(newest) = prepare_session(&session.client, self.term).await? {
            return Ok(Err(newest));
        }
        let (statement, ()) = futures::try_join!(session.client.prepare(COMMIT), sequences::catch_up(&session.client))?;
        if session.warned() {
            return Err(Failure::Away("the server sent a warning on a new session".into()));
        }
        Ok(Ok(WriteSession::new(session, statement)))
    }

    /// `None` if the monitor is gone, or our term is over.
    async fn version(&self, session: &mut Option<WriteSession>, key: MonitorKey) -> Result<Option<String>, Failure> {
        if session.is_none() {
            *session = self.connect().await?.ok();
        }
        let Some(WriteSession { session, .. }) = session else { return Ok(None) };
        snapshots::version(&session.client, key).await
    }

    async fn attempt(
        &self,
        session: &mut Option<WriteSession>,
        sequence: i64,
        rows: &Rows<'_>,
        manager: Option<&ManagerRows<'_>>,
        payment_ids: &[[u8; 32]],
    ) -> Result<Verdict, Failure> {
        let writing: &WriteSession = match session {
            Some(ready) => ready,
            None => match self.connect().await? {
                Ok(connected) => session.insert(connected),
                Err(newest) => return Ok(Verdict::Fenced { newest }),
            },
        };
        let WriteSession { session, statement, .. } = writing;
        let none = ManagerRows::default();
        let chunks = manager.unwrap_or(&none);
        let effects = rows.effects.as_ref().map(|effects| effects.to_string().into_bytes());
        let values: &[&(dyn ToSql + Sync)] = &[
            &self.term,
            &sequence,
            &chunks.root,
            &chunks.depth,
            &chunks.hashes,
            &chunks.bytes,
            &chunks.gone,
            &rows.full_channels,
            &rows.full_update_ids,
            &rows.full_bytes,
            &rows.update_channels,
            &rows.update_ids,
            &rows.update_bytes,
            &rows.archived_channels,
            &rows.kv_primaries,
            &rows.kv_secondaries,
            &rows.kv_keys,
            &rows.kv_values,
            &effects,
        ];
        // A batch that may not have reached the standby is sent once more. The new session's first write then waits for it.
        let commit = async {
            match session.client.query_one(statement, values).await {
                Err(error) if error.code().is_some_and(blames_content) => Ok(Err(error)),
                answer => answer.map(Ok),
            }
        };
        // The read is sent right behind the commit, so it sees the batch and shares its round trip.
        let durable = session.durably(self.config.copies, self.config.table, commit);
        let (answer, payments) = tokio::join!(biased; durable, writing.payments(payment_ids));
        let row = match answer? {
            Ok(row) => row,
            Err(refusal) => {
                // A server that is out of transaction ids answers every write with class 54. That is an outage.
                session.client.batch_execute("SELECT pg_current_xact_id()").await?;
                return Ok(Verdict::Refused(Failure::from(refusal).to_string()));
            }
        };
        match row.try_get(0)? {
            "committed" => Ok(Verdict::Committed(payments)),
            "fenced" => Ok(Verdict::Fenced { newest: from_bigint(row.try_get(1)?) }),
            "gap" => Ok(Verdict::Gap { newest_batch: row.try_get(2)? }),
            other => Err(Failure::Wrong(format!("unknown verdict: {other}"))),
        }
    }
}

#[async_trait::async_trait]
impl Store for PgStore {
    async fn commit_and_read(&self, batch: &Batch, payment_ids: &[[u8; 32]]) -> Result<Vec<PaymentRow>, CommitError> {
        let rows = Rows::of(batch).map_err(CommitError::Refused)?;
        let mut guard = self.writer.lock().await;
        let writer = &mut *guard;
        if writer.in_doubt {
            return Err(CommitError::Broken("the previous commit was cancelled halfway".into()));
        }
        writer.in_doubt = true;
        let tree = batch.manager.as_deref().map(|manager| chunks::cut(manager, mem::take(&mut writer.manager)));
        let difference = tree.as_ref().map(|tree| tree.difference(&writer.stored)).unwrap_or_default();
        let manager = tree.as_ref().map(|tree| ManagerRows::of(tree, &difference));
        let sequence = writer.sequence + 1;
        let mut patience = Patience::new("commit");
        let verdict = loop {
            let attempt = self.attempt(&mut writer.session, sequence, &rows, manager.as_ref(), payment_ids);
            match committed(&self.config, attempt).await {
                Ok(verdict) => break Ok(verdict),
                Err(Failure::Wrong(why)) => break Err(CommitError::Broken(why)),
                Err(Failure::Away(why)) => {
                    // The batch's number keeps the old session from committing it a second time.
                    writer.session = None;
                    self.stats.retries.fetch_add(1, Ordering::Relaxed);
                    patience.wait(&why).await;
                }
            }
        };
        patience.over();
        writer.in_doubt = false;
        let ours = from_bigint(self.term);
        let payments = match verdict? {
            Verdict::Committed(payments) => payments,
            Verdict::Refused(why) => return Err(CommitError::Refused(why)),
            Verdict::Fenced { newest } if newest > ours => return Err(CommitError::Fenced { ours, newest }),
            Verdict::Fenced { newest } => {
                return Err(CommitError::Broken(format!(
                    "the database went back in time: its newest term is {newest}, and this replica leads in {ours}"
                )));
            }
            Verdict::Gap { newest_batch } => {
                return Err(CommitError::Broken(format!(
                    "the database went back in time: its newest batch is {newest_batch}, and it had confirmed {}",
                    writer.sequence
                )));
            }
        };
        self.stats.commits.fetch_add(1, Ordering::Relaxed);
        if let Some(manager) = manager {
            let sent = manager.bytes.iter().map(|bytes| bytes.len() as u64).sum();
            self.stats.chunk_bytes.fetch_add(sent, Ordering::Relaxed);
        }
        self.stats.manager_bytes.fetch_add(batch.manager.as_ref().map_or(0, |m| m.len() as u64), Ordering::Relaxed);
        writer.sequence = sequence;
        saw_batch(&self.config, self.term, sequence);
        self.newest_batch.store(from_bigint(sequence), Ordering::Relaxed);
        if let Some(tree) = tree {
            difference.lost.iter().for_each(|hash| {
                writer.stored.remove(hash);
            });
            writer.stored.extend(difference.gained.keys());
            writer.manager = tree;
        }
        // The old session stays if there is no new one, so that a server without free connections stops no payment.
        if rows.full_bytes.iter().map(|bytes| bytes.len()).sum::<usize>() >= LARGE
            && let Ok(Ok(Ok(session))) = timeout(Deadline::COMMIT.usual, self.connect()).await
        {
            writer.session = Some(session);
        }
        Ok(payments)
    }

    async fn compact(&self, snapshot: Snapshot) {
        let mut writer = self.writer.lock().await;
        // The next batch would have to wait for a session too.
        let mut patience = Patience::new("find a monitor's row");
        let version = loop {
            match committed(&self.config, self.version(&mut writer.session, snapshot.key)).await {
                Ok(version) => break version,
                Err(Failure::Away(why)) => {
                    writer.session = None;
                    patience.wait(&why).await;
                }
                Err(error) => return snapshots::lost(&error),
            }
        };
        patience.over();
        let Some(version) = version else { return };
        let replacements =
            self.snapshots.get_or_init(|| snapshots::writer(self.config.clone(), self.term, self.moved.clone()));
        // Fails only after a panic, which ends the process.
        _ = replacements.send(Replacement { snapshot, batch: writer.sequence, version });
    }
}

#[derive(Default)]
struct ManagerRows<'a> {
    root: Option<&'a [u8]>,
    depth: i16,
    hashes: Vec<&'a [u8]>,
    bytes: Vec<&'a [u8]>,
    gone: Vec<&'a [u8]>,
}

impl<'a> ManagerRows<'a> {
    fn of(tree: &'a Tree, difference: &'a Difference) -> Self {
        let (hashes, bytes) = difference.gained.iter().map(|(hash, bytes)| (&hash[..], &bytes[..])).unzip();
        let gone = difference.lost.iter().map(|hash| &hash[..]).collect();
        Self { root: Some(&tree.root), depth: tree.depth, hashes, bytes, gone }
    }
}

/// Data exception, integrity violation, exceeded limit, or an exception that our own functions raise.
fn blames_content(code: &SqlState) -> bool {
    matches!(code.code().get(..2), Some("22" | "23" | "54" | "P0"))
}

/// Registers the session as the leader's, so that the next leader can end it. The inner error is the newest term, if it
/// is not `term`.
pub(super) async fn prepare_session(client: &Client, term: i64) -> Result<Result<(), u64>, Failure> {
    if sessions::register(client, term, purpose::WRITE.name).await? {
        return Ok(Ok(()));
    }
    let row = client.query_one("SELECT term FROM holdfast.leadership", &[]).await?;
    Ok(Err(from_bigint(row.try_get(0)?)))
}
