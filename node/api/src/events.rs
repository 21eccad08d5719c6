//! Streams events to operators, in order, starting at a cursor.

use std::{
    collections::{HashMap, HashSet},
    convert::Infallible,
    pin::Pin,
    sync::Arc,
    time::Duration,
};

use async_trait::async_trait;
use holdfast_proto::{
    error::Error,
    node::{
        self, signed,
        v1::{self, EventTopic},
    },
};
use parking_lot::{Mutex, MutexGuard};
use tokio::{
    sync::{mpsc, watch},
    time::sleep,
};
use tokio_stream::{Stream, wrappers::ReceiverStream};
use tonic::Status;

/// The event log, which every replica can read.
#[async_trait]
pub trait EventSource: Send + Sync + 'static {
    /// The newest event's sequence number, or 0 if there was none yet. Cheap, because the answer may be as old as
    /// [`LOOK`].
    async fn newest(&self) -> Result<u64, Error>;

    /// At most `limit` events after the cursor `after`, in order.
    async fn page(&self, after: u64, limit: u32) -> Result<EventPage, Error>;

    /// Changes when the log has an event that must not wait for [`LOOK`].
    fn urgent(&self) -> &watch::Sender<()>;

    /// Waits until it is time for a stream at `cursor` to ask for the newest event again. A source that knows when the log
    /// changes can wait for that.
    async fn next_look(&self, _cursor: u64) {
        sleep(LOOK).await;
    }
}

/// How long a new event may wait before the streams see it.
pub const LOOK: Duration = Duration::from_millis(100);

/// Some events of the log, and where the whole log begins and ends.
#[derive(Clone, Debug, Default)]
pub struct EventPage {
    /// The newest event that was removed because of its age, or 0 if none was.
    pub pruned_through: u64,
    pub newest: u64,
    pub events: Vec<v1::Event>,
}

pub(super) type EventStream = Pin<Box<dyn Stream<Item = Result<v1::WatchEventsResponse, Status>> + Send>>;

/// The limit for all open streams of a replica.
const WATCHERS: usize = 128;
/// The limit for one operator, so that nobody can lock out the others.
const OF_ONE: usize = 32;
/// How many events are read at once.
const PAGE: u32 = 200;
/// So many new events at once mean load. The stream then rests, so that each read serves many payments.
const MANY: usize = 6;
/// Streams end after this time. The client reconnects, and its certificate and role are checked again.
const LIFE: Duration = Duration::from_secs(3600);

/// Counts each operator's open streams.
#[derive(Clone, Default)]
pub(super) struct Places(Arc<Mutex<HashMap<String, usize>>>);

/// Counts as one open stream until it is dropped.
pub(super) struct OpenStream {
    places: Places,
    name: String,
}

impl Places {
    pub(super) fn take(&self, name: &str) -> Result<OpenStream, Error> {
        let mut taken = self.lock();
        if taken.values().sum::<usize>() >= WATCHERS {
            return Err(Error::unavailable(format!(
                "this replica already serves {WATCHERS} streams: use another replica"
            )));
        }
        let of_one = taken.entry(name.to_owned()).or_default();
        if *of_one >= OF_ONE {
            return Err(Error::unavailable(format!(
                "this replica already serves {OF_ONE} streams of operator {name}: close one"
            )));
        }
        *of_one += 1;
        Ok(OpenStream { places: self.clone(), name: name.to_owned() })
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<String, usize>> {
        self.0.lock()
    }
}

impl Drop for OpenStream {
    fn drop(&mut self) {
        let mut taken = self.places.lock();
        if let Some(of_one) = taken.get_mut(&self.name) {
            *of_one -= 1;
            taken.retain(|_, of_one| *of_one > 0);
        }
    }
}

/// Opens a stream. It ends when `stopping` changes, or after [`LIFE`]. The client can then continue from its cursor at
/// any replica.
pub(super) async fn watch(
    source: Arc<dyn EventSource>,
    request: v1::WatchEventsRequest,
    stopping: watch::Receiver<()>,
    place: OpenStream,
) -> Result<EventStream, Error> {
    let topics = topics(&request)?;
    let cursor = begin(&request, &source.page(0, 0).await?)?;
    let (sender, receiver) = mpsc::channel(64);
    tokio::spawn(serve(Watcher { source, topics, sender, _place: place }, cursor, stopping));
    Ok(Box::pin(ReceiverStream::new(receiver)))
}

fn topics(request: &v1::WatchEventsRequest) -> Result<Option<HashSet<EventTopic>>, Error> {
    let topic = |topic: EventTopic| match topic {
        EventTopic::Unspecified => Err(Error::misuse("topics", "contains a topic that this replica does not know")),
        topic => Ok(topic),
    };
    let topics: HashSet<_> = request.topics().map(topic).collect::<Result<_, _>>()?;
    Ok((!topics.is_empty()).then_some(topics))
}

/// The cursor to begin at.
fn begin(request: &v1::WatchEventsRequest, log: &EventPage) -> Result<u64, Error> {
    let after = request.after.map(u64::try_from).transpose();
    match (after.map_err(|_| Error::misuse("after", "must not be negative"))?, request.from_oldest) {
        (Some(_), true) => Err(Error::misuse("after", "must be absent with from_oldest")),
        (None, true) => Ok(log.pruned_through),
        (None, false) => Ok(log.newest),
        (Some(after), false) if after < log.pruned_through => Err(expired(after, log.pruned_through)),
        (Some(after), false) if after > log.newest => Err(Error::misuse(
            "after",
            format!(
                "{after} is beyond the newest event, {}: the cursor is from another node, or the database was restored",
                log.newest
            ),
        )),
        (Some(after), false) => Ok(after),
    }
}

fn expired(after: u64, pruned_through: u64) -> Error {
    let why = format!(
        "events through {pruned_through} were removed for their age, but you have seen only those through {after}: \
         list payments and channels to see what you missed, and continue from {pruned_through}"
    );
    Error::misuse("after", why)
}

struct Watcher {
    source: Arc<dyn EventSource>,
    /// All topics if absent.
    topics: Option<HashSet<EventTopic>>,
    sender: mpsc::Sender<Result<v1::WatchEventsResponse, Status>>,
    _place: OpenStream,
}

async fn serve(watcher: Watcher, cursor: u64, mut stopping: watch::Receiver<()>) {
    let over = tokio::select! {
        () = watcher.sender.closed() => return,
        // Ends as well when the sender is dropped.
        _ = stopping.changed() => Error::unavailable("this replica is shutting down: continue from your cursor at another one"),
        () = sleep(LIFE) => Error::unavailable("the stream has reached its time limit: continue from your cursor"),
        Err(error) = watcher.tell(cursor) => error,
    };
    // If the client does not read, its stream ends without this message.
    let _ = watcher.sender.try_send(Err(node::status(over)));
}

impl Watcher {
    async fn tell(&self, mut cursor: u64) -> Result<Infallible, Error> {
        // Send the cursor first, so that a client that loses its connection before the first event knows where to
        // continue.
        self.send(cursor, None).await;
        let mut urgent = self.source.urgent().subscribe();
        loop {
            // Before the read, so that a commit during it wakes us again.
            urgent.mark_unchanged();
            let page = self.source.page(cursor, PAGE).await?;
            if cursor < page.pruned_through {
                return Err(expired(cursor, page.pruned_through));
            }
            let (mut told, is_busy) = (cursor, page.events.len() >= MANY);
            for event in page.events {
                cursor = u64::try_from(event.sequence).unwrap_or(cursor);
                if self.topics.as_ref().is_none_or(|topics| topics.contains(&event.topic())) {
                    told = cursor;
                    self.send(cursor, Some(event)).await;
                }
            }
            if told < cursor {
                self.send(cursor, None).await;
            }
            if cursor < page.newest {
                continue;
            }
            if is_busy {
                sleep(LOOK).await;
                continue;
            }
            loop {
                tokio::select! {
                    biased;
                    _ = urgent.changed() => break,
                    () = self.source.next_look(cursor) => {}
                }
                if self.source.newest().await? > cursor {
                    break;
                }
            }
        }
    }

    /// Ignores errors, because [`serve`] notices when the client disconnects.
    async fn send(&self, cursor: u64, event: Option<v1::Event>) {
        let message = v1::WatchEventsResponse { cursor: signed(cursor), event };
        let _ = self.sender.send(Ok(crate::limits::abridged("WatchEvents", message))).await;
    }
}

#[cfg(test)]
mod tests {
    use holdfast_proto::{identity::Role, node::v1::node_client::NodeClient, tls};
    use tokio::time::timeout;
    use tokio_stream::StreamExt;
    use tonic::transport::Channel;

    use super::{
        super::{
            Metrics,
            testing::{Fake, FakeLog, Trust},
        },
        *,
    };

    #[test]
    fn a_stream_begins_at_the_requested_cursor_or_says_why_not() {
        let log = EventPage { pruned_through: 5, newest: 9, events: Vec::new() };
        let from = |after, from_oldest| {
            begin(&v1::WatchEventsRequest { after, from_oldest, ..Default::default() }, &log).map_err(|e| e.to_string())
        };
        assert_eq!(from(None, false), Ok(9));
        assert_eq!(from(None, true), Ok(5));
        for cursor in [5, 7, 9] {
            assert_eq!(from(Some(signed(cursor)), false), Ok(cursor));
        }
        assert!(from(Some(4), false).unwrap_err().contains("continue from 5"));
        assert!(from(Some(0), false).unwrap_err().contains("removed for their age"));
        assert!(from(Some(10), false).unwrap_err().contains("beyond the newest event, 9"));
        assert!(from(Some(7), true).unwrap_err().contains("must be absent"));
        assert!(from(Some(-1), false).unwrap_err().contains("negative"));
    }

    #[tokio::test(start_paused = true)]
    async fn an_urgent_event_waits_for_no_timer_unless_there_are_many() {
        let (log, (_running, stopping)) = (Arc::new(FakeLog::default()), watch::channel(()));
        let place = Places::default().take("a").unwrap();
        let mut stream = watch(log.clone(), Default::default(), stopping, place).await.unwrap();
        let mut cursor = stream.next().await.unwrap().unwrap().cursor;
        let at_once = Duration::ZERO;
        for (through, is_urgent, delay) in [
            (1, true, at_once),
            (2, true, at_once),
            (3, false, LOOK),
            (500, true, at_once),
            (501, true, LOOK),
            (502, true, at_once),
        ] {
            (cursor + 1..=through).for_each(|sequence| log.push(sequence, v1::EventKind::PaymentSucceeded));
            log.urgent().send_if_modified(|()| is_urgent);
            let began = tokio::time::Instant::now();
            while cursor < through {
                cursor += 1;
                assert_eq!(stream.next().await.unwrap().unwrap().cursor, cursor);
            }
            assert_eq!(began.elapsed(), delay, "through {through}");
        }
    }

    async fn refused(client: &mut NodeClient<Channel>) -> Error {
        client.watch_events(v1::WatchEventsRequest::default()).await.map(drop).unwrap_err().into()
    }

    #[tokio::test]
    async fn streams_have_a_limit_and_end_with_their_replica() {
        let (trust, log) = (Trust::new(), Arc::new(FakeLog::default()));
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let endpoint = listener.local_addr().unwrap().to_string();
        let fake = Fake { log: log.clone(), ..Fake::standing_by("b", "") };
        let stop = trust.serve("a", listener, fake, Arc::new(Metrics::new())).await;
        let patience = Duration::from_secs(20);
        let client = async |name: &str| {
            let credentials = trust.credentials(Role::Operator, name);
            NodeClient::new(tls::connect(&endpoint, &credentials, Role::Replica, patience).await.unwrap())
        };
        let (mut streams, mut last) = (Vec::new(), client("a0").await);
        for n in 0..WATCHERS / OF_ONE {
            last = client(&format!("a{n}")).await;
            for _ in 0..OF_ONE {
                streams.push(last.watch_events(v1::WatchEventsRequest::default()).await.unwrap().into_inner());
            }
            let Error::Unavailable { what, .. } = refused(&mut last).await else { panic!("not unavailable") };
            let in_all = streams.len() == WATCHERS;
            assert!(what.contains(if in_all { "128 streams" } else { "32 streams of operator a" }), "{what}");
        }
        assert!(matches!(refused(&mut client("bob").await).await, Error::Unavailable { .. }));
        // A closed stream makes room for another.
        drop(streams.pop());
        let again = async {
            loop {
                match last.watch_events(v1::WatchEventsRequest::default()).await {
                    Ok(stream) => return stream.into_inner(),
                    Err(_) => sleep(Duration::from_millis(5)).await,
                }
            }
        };
        streams.push(timeout(patience, again).await.unwrap());

        log.push(3, v1::EventKind::LeaderElected);
        let mut stream = streams.swap_remove(0);
        let first = stream.message().await.unwrap().unwrap();
        assert_eq!((first.cursor, first.event), (0, None));
        let second = stream.message().await.unwrap().unwrap();
        assert_eq!((second.cursor, second.event.unwrap().kind()), (3, v1::EventKind::LeaderElected));
        drop(stop);
        let end = timeout(patience, stream.message()).await.unwrap().unwrap_err();
        let Error::Unavailable { what, .. } = Error::from(end) else { panic!("not unavailable") };
        assert!(what.contains("at another one"), "{what}");
    }
}
