//! Follows the node's event log with one stream, and shares it among all subscribers.
//!
//! Each subscriber has a cursor and reads at its own pace. The newest events are in memory. One that falls further behind
//! reads from a replica until it has caught up, so it misses nothing and holds up nobody.

mod waiters;

use std::{collections::VecDeque, sync::Arc, time::Duration};

use holdfast_client::{Cause, Failure, Node, Replicas, Watch, v1};
use tokio::{
    sync::{OnceCell, Semaphore, watch},
    time::{sleep, timeout},
};
use tonic::Status;

use self::waiters::{PaymentEvents, Waiters};

const KEPT: usize = 4096;
/// The most events that a subscriber holds at a time.
const BATCH: usize = 256;
/// A replica serves 32 streams to one operator, and all gateways may be the same one.
const CATCHING_UP: usize = 2;

pub struct Feed {
    replicas: Replicas,
    patience: Duration,
    recent: watch::Sender<Option<Recent>>,
    catching_up: Semaphore,
    waiters: Waiters,
}

/// All events after `after`, through `newest`.
struct Recent {
    /// Changes if the log is another one, because the database was restored.
    generation: u64,
    after: i64,
    newest: i64,
    entries: VecDeque<Arc<Entry>>,
}

pub struct Entry {
    pub event: v1::Event,
    /// The whole payment, if the event is about one. The first subscriber that needs it asks for it.
    pub payment: OnceCell<v1::Payment>,
}

impl Entry {
    pub fn new(event: v1::Event) -> Arc<Self> {
        Arc::new(Self { event, payment: OnceCell::new() })
    }
}

impl Feed {
    pub fn new(replicas: Replicas, patience: Duration) -> Self {
        Self {
            replicas,
            patience,
            recent: watch::Sender::default(),
            catching_up: Semaphore::new(CATCHING_UP),
            waiters: Waiters::default(),
        }
    }

    /// Runs until dropped.
    pub async fn follow(&self, node: &Node) {
        for generation in 0..=u64::MAX {
            let mut watch = Watch::new(self.replicas.clone(), v1::WatchEventsRequest::default());
            let error = loop {
                match watch.next().await {
                    Ok(message) => {
                        message.event.iter().for_each(|event| self.waiters.wake(event));
                        self.recent.send_modify(|recent| add(recent, generation, message));
                    }
                    Err(error) => break error,
                }
                if let Some(leader) = node.last_leader() {
                    watch.prefer(&leader).await;
                }
            };
            tracing::error!(%error, "cannot follow the node's events; ending all subscriptions");
            self.recent.send_replace(None);
            self.waiters.fail_all();
            sleep(Duration::from_secs(5)).await;
        }
    }

    /// The cursor of the newest event, if it is known.
    pub fn newest(&self) -> Option<i64> {
        self.recent.borrow().as_ref().map(|recent| recent.newest)
    }

    /// Begins with the events that come from now on, or with a few earlier ones.
    pub async fn subscribe(&self) -> Result<Subscription<'_>, Status> {
        let mut recent = self.recent.subscribe();
        let known = timeout(self.patience, recent.wait_for(Option::is_some)).await.ok().and_then(Result::ok);
        let start = known.and_then(|known| known.as_ref().map(|known| (known.generation, known.newest)));
        let (generation, cursor) = start.ok_or_else(no_events)?;
        Ok(Subscription { feed: self, recent, generation, cursor })
    }

    /// Follows the events of the payment with this id or hash from now on.
    pub async fn follow_payment(&self, id: &str, direction: v1::PaymentDirection) -> Result<PaymentEvents<'_>, Status> {
        // In this order, so that the call fails if the feed ends at any moment after it was known to run.
        let events = self.waiters.add(id, direction);
        self.subscribe().await?;
        Ok(events)
    }

    /// Begins where the request says. A replica checks a cursor that is not among the newest, so that only clients who are
    /// far behind wait for each other.
    pub async fn subscribe_at(&self, after: Option<i64>, from_oldest: bool) -> Result<Subscription<'_>, Status> {
        let subscription = self.subscribe().await?;
        if after.is_none() && !from_oldest {
            return Ok(subscription);
        }
        let is_recent = |after: &i64| {
            let recent = self.recent.borrow();
            let recent = recent.as_ref().filter(|recent| !from_oldest && recent.generation == subscription.generation);
            recent.is_some_and(|recent| (recent.after..=recent.newest).contains(after))
        };
        if let Some(cursor) = after.filter(is_recent) {
            return Ok(Subscription { cursor, ..subscription });
        }
        let (_, cursor) = self.read(v1::WatchEventsRequest { after, from_oldest, topics: vec![] }, i64::MIN).await?;
        Ok(Subscription { cursor, ..subscription })
    }

    /// Reads from a replica until the cursor is at `end`, or a batch is full.
    async fn read(&self, request: v1::WatchEventsRequest, end: i64) -> Result<(Vec<Arc<Entry>>, i64), Status> {
        let _turn = self.catching_up.acquire().await;
        let (mut watch, mut entries) = (Watch::new(self.replicas.clone(), request), Vec::new());
        loop {
            let message = timeout(self.patience, watch.next()).await.map_err(|_| no_events())?;
            let v1::WatchEventsResponse { cursor, event } =
                message.map_err(|cause: Cause| Failure::from(cause).status())?;
            entries.extend(event.map(Entry::new));
            if cursor >= end || entries.len() >= BATCH {
                return Ok((entries, cursor));
            }
        }
    }
}

fn add(
    recent: &mut Option<Recent>,
    generation: u64,
    v1::WatchEventsResponse { cursor, event }: v1::WatchEventsResponse,
) {
    let recent = recent.get_or_insert(Recent { generation, after: cursor, newest: cursor, entries: VecDeque::new() });
    recent.newest = cursor;
    recent.entries.extend(event.map(Entry::new));
    if recent.entries.len() > KEPT
        && let Some(oldest) = recent.entries.pop_front()
    {
        recent.after = oldest.event.sequence;
    }
}

fn no_events() -> Status {
    Status::unavailable("no replica serves the node's events: try again")
}

pub struct Subscription<'a> {
    feed: &'a Feed,
    recent: watch::Receiver<Option<Recent>>,
    generation: u64,
    cursor: i64,
}

impl Subscription<'_> {
    /// The last event that [`Self::next`] has returned, or where it begins.
    pub fn cursor(&self) -> i64 {
        self.cursor
    }

    /// The next events, as soon as there are any. Dropping the future loses none.
    pub async fn next(&mut self) -> Result<Vec<Arc<Entry>>, Status> {
        let (generation, cursor) = (self.generation, self.cursor);
        let kept = {
            let has_news = |recent: &Option<Recent>| {
                recent.as_ref().is_none_or(|recent| recent.generation != generation || recent.newest > cursor)
            };
            let recent = self.recent.wait_for(has_news).await.map_err(|_| no_events())?;
            let recent = recent.as_ref().filter(|recent| recent.generation == generation).ok_or_else(no_events)?;
            let first = recent.entries.partition_point(|entry| entry.event.sequence <= cursor);
            let entries: Vec<_> = recent.entries.range(first..).take(BATCH).cloned().collect();
            let last = entries.last().map_or(recent.newest, |entry| entry.event.sequence);
            if cursor >= recent.after { Ok((entries, last)) } else { Err(recent.after) }
        };
        let (entries, last) = match kept {
            Ok(kept) => kept,
            Err(end) => {
                self.feed.read(v1::WatchEventsRequest { after: Some(cursor), ..Default::default() }, end).await?
            }
        };
        self.cursor = last;
        Ok(entries)
    }
}
