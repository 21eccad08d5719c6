//! Commits the decisions that wait, one group after another, and reads what other signers have committed.

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    sync::Arc,
    time::{Duration, Instant},
};

use holdfast_signer_rules::{
    channel::Point,
    node::NodeState,
    notes::{CURRENT, Raised},
    precautions,
};
use zeroize::Zeroizing;

use super::{
    fingerprint::{Change, Fingerprint},
    journal::{Entry, NO_RECORDS, PageContent},
    loss::accepted,
    memory::{Memory, Work},
    metrics::GuardMetrics,
    records::{Record, Records},
    seal::{Kind, Mac, Mark, Sealer, mac_of},
    store::{Changes, Commit, GuardStore, Name, StoreError},
};
use crate::clock::now_ms;

/// How often to look for changes of other signers while there is nothing to commit. A stale leader can use the node key
/// for gossip and key agreement for that long.
const IDLE: Duration = Duration::from_millis(500);
/// How long to wait after a failure, unless a request comes first.
const PAUSE: Duration = Duration::from_millis(500);

pub(super) struct Writer {
    store: Arc<dyn GuardStore>,
    sealer: Arc<Sealer>,
    memory: Arc<Memory>,
    /// The newest commit that this signer has compared. Zeros if it has to compare all records next.
    head: Mark,
    fingerprint: Fingerprint,
    pub(super) metrics: GuardMetrics,
}

/// The changes found in the store.
pub(super) enum News {
    Nothing,
    Changed {
        head: Mark,
        records: Vec<Record>,
    },
    /// The records are inconsistent, or commits are missing.
    Damaged(String),
}

const NOTHING: Mark = (0, [0; 32]);

impl Writer {
    /// Loads all records. If there are none, `founder` becomes the first.
    pub(super) fn open(
        store: Arc<dyn GuardStore>,
        sealer: Arc<Sealer>,
        founder: NodeState,
    ) -> Result<(Self, Arc<Memory>), StoreError> {
        let mut changes = store.read(0)?;
        if changes.newest.is_none() {
            // Another signer may be faster.
            store.append(&first(&sealer, &founder)?)?;
            changes = store.read(0)?;
        }
        let mut fingerprint = Fingerprint::default();
        let (head, opened, damage) = match compare(&sealer, &NOTHING, &mut fingerprint, changes)? {
            News::Changed { head, records } => (head, records, None),
            News::Nothing => return Err(StoreError::Damaged("journal: is empty".into())),
            // Each record is authentic, but some are old or missing. They still serve for claims.
            News::Damaged(why) => (NOTHING, authentic(&sealer, store.read(0)?)?, Some(why)),
        };
        let mut records = Records::new(founder.clone());
        let has_node = opened.iter().any(|record| matches!(record, Record::Node(_)));
        opened.into_iter().for_each(|record| drop(records.set(record)));
        let node = &records.node;
        if !has_node {
            return Err(StoreError::Damaged("node: is missing, although there are commits".into()));
        }
        if (&node.node_id, &node.network) != (&founder.node_id, &founder.network) {
            let (found, network) = (hex::encode(node.node_id.0), &node.network);
            return Err(StoreError::Damaged(format!("node: belongs to node {found} on {network}")));
        }
        if let Some(why) = node.gone() {
            return Err(StoreError::Damaged(format!("node: {why}, and this copy is out of date")));
        }
        let memory = Arc::new(Memory::new(records, head, store.is_shared()));
        if let Some(why) = damage {
            memory.damaged(why);
        }
        let metrics = GuardMetrics::default();
        Ok((Self { store, sealer, memory: Arc::clone(&memory), head, fingerprint, metrics }, memory))
    }

    /// Ends when the guard is dropped.
    pub(super) fn run(mut self) {
        let idle = self.store.is_shared().then_some(IDLE);
        while let Some(work) = self.memory.take(idle) {
            let done = match work {
                Work::Commit { records, entries, omitted } => self.commit(&records, entries, omitted),
                Work::Read => self.read(false),
            };
            if done.is_none() {
                return;
            }
        }
    }

    /// Returns `None` if the guard was dropped meanwhile.
    fn commit(&mut self, records: &[Record], entries: Vec<Entry>, omitted: u64) -> Option<()> {
        // A busy signer commits all the time and never reads, so it has to look here too.
        if let Some(why) = self.repeat(|writer| writer.look_for_shown())? {
            self.damaged(why);
            return Some(());
        }
        let (after, mac) = self.head;
        let number = after + 1;
        let sealed = seal(&self.sealer, number, mac, records, &mut self.fingerprint, entries, omitted);
        let Sealed { page, records, before } = match sealed {
            Ok(sealed) => sealed,
            Err(error) => {
                // Cannot happen for the types stored here.
                self.memory.damaged(error.to_string());
                return Some(());
            }
        };
        let commit = Commit { after, number, page, records };
        let started = Instant::now();
        if self.repeat(|writer| writer.store.append(&commit))? {
            self.metrics.commit_seconds.observe(started.elapsed().as_secs_f64());
            self.metrics.journal_bytes.inc_by(commit.page.len() as u64);
            self.head = (number, mac_of(&commit.page).copied().unwrap_or_default());
            self.memory.committed(self.head);
            return Some(());
        }
        self.metrics.overtaken.inc();
        self.fingerprint.replace(before);
        self.read(true)
    }

    /// Loads other signers' changes. `refused` if the store has just refused the commit of the group that waits.
    /// Returns `None` if the guard was dropped meanwhile.
    fn read(&mut self, refused: bool) -> Option<()> {
        let news = self.repeat(|writer| match writer.news() {
            Err(StoreError::Damaged(why)) => Ok((News::Damaged(why), true)),
            news => news,
        })?;
        match news {
            (News::Nothing, _) if !refused => self.memory.confirmed(),
            // The conflicting commit is gone.
            (News::Nothing, _) => self.memory.overtaken(self.head, vec![], false),
            (News::Changed { head, records }, all) => match records.iter().find_map(Record::gone) {
                Some(why) => self.damaged(why),
                None => {
                    self.head = head;
                    self.memory.overtaken(head, records, all);
                }
            },
            (News::Damaged(why), _) => self.damaged(why),
        }
        Some(())
    }

    fn damaged(&mut self, why: String) {
        (self.head, self.fingerprint) = (NOTHING, Fingerprint::default());
        self.memory.damaged(why);
    }

    /// Reads the changes, and returns whether they include all records. Looks for the commits that the store must have.
    fn news(&mut self) -> Result<(News, bool), StoreError> {
        if let Some(why) = self.look_for_shown()? {
            return Ok((News::Damaged(why), true));
        }
        let all = self.head == NOTHING;
        let known = self.memory.head();
        if all && !self.has(known)? {
            return Ok((News::Damaged(lost(known)), true));
        }
        let changes = self.store.read(self.head.0)?;
        Ok((compare(&self.sealer, &self.head, &mut self.fingerprint, changes)?, all))
    }

    /// Looks for the commit of a mark that was shown. Returns why the store cannot be trusted, if it lacks that commit.
    fn look_for_shown(&self) -> Result<Option<String>, StoreError> {
        let Some(shown) = self.memory.shown() else { return Ok(None) };
        match self.has(shown) {
            Ok(true) => {
                self.memory.found(shown);
                Ok(None)
            }
            Ok(false) => Ok(Some(lost(shown))),
            Err(StoreError::Damaged(why)) => Ok(Some(why)),
            Err(error) => Err(error),
        }
    }

    /// Whether the store's history has this commit, or had it: old pages are deleted.
    fn has(&self, (number, mac): Mark) -> Result<bool, StoreError> {
        Ok(match self.store.journal(number.saturating_sub(1), 1)?.pop() {
            None => false,
            Some((found, page)) if found > number || mac_of(&page) == Some(&mac) => true,
            // An operator may have accepted its loss.
            Some(_) => {
                self.store.read(NO_RECORDS)?.newest.is_some_and(|(newest, _)| accepted(number) < accepted(newest))
            }
        })
    }

    /// Repeats a call until the store answers. Returns `None` if the guard was dropped meanwhile.
    fn repeat<T>(&mut self, mut call: impl FnMut(&mut Self) -> Result<T, StoreError>) -> Option<T> {
        loop {
            // If the writer ended with a panic, nobody would ever get an answer again.
            let result = catch_unwind(AssertUnwindSafe(|| call(self)))
                .unwrap_or_else(|_| Err(StoreError::Unavailable("panicked".into())));
            match result {
                Ok(answer) => return Some(answer),
                Err(error) => {
                    if !self.memory.failed(&error.to_string(), PAUSE) {
                        return None;
                    }
                }
            }
        }
    }
}

fn lost((number, _): Mark) -> String {
    format!("the guard's store has lost commit {number}, and perhaps others")
}

pub(super) struct Sealed {
    pub(super) page: Vec<u8>,
    pub(super) records: Vec<(Name, Vec<u8>)>,
    /// Restores the fingerprint.
    before: Vec<Change>,
}

/// Seals a page and its records.
pub(super) fn seal(
    sealer: &Sealer,
    number: u64,
    after: Mac,
    records: &[Record],
    fingerprint: &mut Fingerprint,
    entries: Vec<Entry>,
    omitted: u64,
) -> Result<Sealed, StoreError> {
    let sealed: Vec<_> = records
        .iter()
        .map(|record| Ok((record.name(), record.seal(sealer, number)?)))
        .collect::<Result<_, StoreError>>()?;
    let before = fingerprint.replace(sealed.iter().map(|(name, sealed)| (*name, mac_of(sealed).copied())));
    let channels = records.iter().filter_map(|record| match record {
        Record::Channel(keys_id, _) => Some(*keys_id),
        _ => None,
    });
    let at_ms = now_ms();
    let page =
        PageContent { after, fingerprint: fingerprint.hash(), at_ms, channels: channels.collect(), entries, omitted };
    Ok(Sealed { page: sealer.seal(Kind::Page, number, &page)?, records: sealed, before })
}

/// A commit of these records alone, after `after`.
pub(super) fn begin(
    sealer: &Sealer,
    after: u64,
    number: u64,
    page_before: Mac,
    records: &[Record],
    entries: Vec<Entry>,
) -> Result<Commit, StoreError> {
    let mut fingerprint = Fingerprint::default();
    let Sealed { page, records, .. } = seal(sealer, number, page_before, records, &mut fingerprint, entries, 0)?;
    Ok(Commit { after, number, page, records })
}

/// Makes an empty store the guard of a node. Fails if another node was faster.
pub fn found(
    store: &dyn GuardStore,
    key: &Zeroizing<[u8; 32]>,
    node_id: Point,
    network: &str,
) -> Result<(), StoreError> {
    found_for(SeedOrigin::Existing, store, key, node_id, network)
}

/// Where the seed of a new guard's node comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SeedOrigin {
    /// It has just been created, so it has no backup.
    Created,
    /// The operator has brought it, or it was in use before.
    Existing,
}

/// Like [`found`], and notes if the seed lacks a backup.
pub fn found_for(
    origin: SeedOrigin,
    store: &dyn GuardStore,
    key: &Zeroizing<[u8; 32]>,
    node_id: Point,
    network: &str,
) -> Result<(), StoreError> {
    let mut records = vec![Record::Node(Arc::new(NodeState::new(node_id, network.to_owned())))];
    if origin == SeedOrigin::Created {
        let (bucket, notes) = precautions::seed_lacks_backup().alone(Raised(true), CURRENT);
        records.push(Record::Orders(bucket, Arc::new(notes)));
    }
    match store.append(&begin(&Sealer::new(key)?, 0, 1, Mac::default(), &records, vec![])?)? {
        true => Ok(()),
        false => Err(StoreError::Unavailable("another node has just claimed it".into())),
    }
}

fn first(sealer: &Sealer, founder: &NodeState) -> Result<Commit, StoreError> {
    begin(sealer, 0, 1, Mac::default(), &[Record::Node(Arc::new(founder.clone()))], vec![])
}

/// All records, each authentic on its own.
fn authentic(sealer: &Sealer, changes: Changes) -> Result<Vec<Record>, StoreError> {
    changes.records.into_iter().map(|(name, sealed)| Ok(Record::open(sealer, name, &sealed)?.0)).collect()
}

/// Compares the store with what this signer knows: the commit `head`, and the fingerprint of its records.
pub(super) fn compare(
    sealer: &Sealer,
    head: &Mark,
    fingerprint: &mut Fingerprint,
    changes: Changes,
) -> Result<News, StoreError> {
    let Some((number, page)) = changes.newest else {
        return Ok(News::Damaged("the guard's store is empty".into()));
    };
    let page = sealer.open::<PageContent>(Kind::Page, &page)?;
    if page.number != number {
        return Err(StoreError::Damaged(format!("journal: page {number} was moved")));
    }
    if (number, page.mac) == *head {
        return Ok(News::Nothing);
    }
    if number <= head.0 || *head != NOTHING && changes.since.as_deref().and_then(mac_of) != Some(&head.1) {
        return Ok(News::Damaged(lost(*head)));
    }
    let open = |(name, sealed): (Name, Vec<u8>)| Record::open(sealer, name, &sealed);
    let (records, macs): (Vec<_>, Vec<_>) =
        changes.records.into_iter().map(open).collect::<Result<Vec<_>, _>>()?.into_iter().unzip();
    let macs = records.iter().zip(macs).map(|(record, mac)| (record.name(), Some(mac)));
    let before = fingerprint.replace(macs);
    if fingerprint.hash() != page.content.fingerprint {
        fingerprint.replace(before);
        return Ok(News::Damaged("a record in the guard's store is old or missing".into()));
    }
    Ok(News::Changed { head: (number, page.mac), records })
}
