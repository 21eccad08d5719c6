//! Bounds the payments and invoices that wait to begin, so that a node beyond its capacity refuses new ones at once.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use holdfast_proto::error::Error;
use lightning::ln::channel_state::ChannelDetails;
use parking_lot::Mutex;
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit},
    task::block_in_place,
    time::sleep,
};

/// The work of a few seconds.
const PLACES: usize = 2000;
/// Each of them blocks a thread, and each thread keeps megabytes for itself.
const AT_WORK: usize = 8;

pub struct Backlog {
    pub payments: Lane,
    /// Payments that wait for a full channel. One peer can cause them, so other payments do not queue behind them.
    pub stalled: Lane,
    at_signer: Semaphore,
}

/// Anybody who visits a shop can cause invoices, so payments do not queue behind them.
pub struct InvoiceBacklog {
    pub invoices: Lane,
    pub bursts: Bursts,
    pub channels: Listing,
}

impl Default for InvoiceBacklog {
    fn default() -> Self {
        Self { invoices: Lane::new("invoices"), bursts: Bursts::default(), channels: Listing::default() }
    }
}

/// Lets a few requests begin at once, and queues the rest of a burst. So a later request overtakes the burst.
pub struct Bursts {
    prompt: Semaphore,
    queued: Semaphore,
    pacing: tokio::sync::Mutex<()>,
}

impl Bursts {
    const PROMPT: usize = 16;
    const QUEUED: usize = 16;
    /// An invoice takes a few milliseconds of the leader, the signer and Postgres.
    const PAUSE: Duration = Duration::from_millis(10);

    /// Keep the result until the request is answered.
    pub async fn admit(&self, payments_run: impl FnOnce() -> bool) -> Option<SemaphorePermit<'_>> {
        if let Ok(turn) = self.prompt.try_acquire() {
            return Some(turn);
        }
        let _first = self.pacing.lock().await;
        if payments_run() {
            sleep(Self::PAUSE).await;
        }
        self.queued.acquire().await.ok()
    }
}

impl Default for Bursts {
    fn default() -> Self {
        Self { prompt: Semaphore::new(Self::PROMPT), queued: Semaphore::new(Self::QUEUED), pacing: Default::default() }
    }
}

/// One list of the channels for all requests that wait. LDK takes milliseconds for a thousand, and locks them meanwhile.
#[derive(Default)]
pub struct Listing(Mutex<Option<(Instant, Arc<Vec<ChannelDetails>>)>>);

impl Listing {
    /// A list that was begun after `asked`.
    pub fn since(&self, asked: Instant, list: impl FnOnce() -> Vec<ChannelDetails>) -> Arc<Vec<ChannelDetails>> {
        let mut last = self.0.lock();
        last.take_if(|(begun, _)| *begun <= asked);
        last.get_or_insert_with(|| (Instant::now(), Arc::new(list()))).1.clone()
    }
}

pub struct Lane {
    of: &'static str,
    places: Arc<Semaphore>,
    at_work: Arc<Semaphore>,
}

impl Default for Backlog {
    fn default() -> Self {
        Self {
            payments: Lane::new("payments"),
            stalled: Lane::new("stalled payments"),
            at_signer: Semaphore::new(AT_WORK),
        }
    }
}

/// Drop it when the request is durable. A payment's caller then waits for the outcome at no cost.
pub struct BacklogPermit {
    pub entered: Instant,
    _place: OwnedSemaphorePermit,
    at_work: Arc<Semaphore>,
}

impl Backlog {
    /// Approvals have turns of their own, so that payments are accepted while the signers are unavailable.
    pub async fn turn_at_signer(&self) -> Option<SemaphorePermit<'_>> {
        self.at_signer.acquire().await.ok()
    }
}

impl Lane {
    fn new(of: &'static str) -> Self {
        Self { of, places: Arc::new(Semaphore::new(PLACES)), at_work: Arc::new(Semaphore::new(AT_WORK)) }
    }

    pub fn enter(&self) -> Result<BacklogPermit, Error> {
        let full = |_| Error::unavailable(format!("the node is busy: {PLACES} {} wait to begin", self.of));
        Ok(BacklogPermit {
            entered: Instant::now(),
            _place: self.places.clone().try_acquire_owned().map_err(full)?,
            at_work: self.at_work.clone(),
        })
    }

    /// Moves a request here, and frees its place in another lane. False if this lane is full.
    pub fn take_over(&self, place: &mut Arc<BacklogPermit>) -> bool {
        Arc::ptr_eq(&place.at_work, &self.at_work) || self.enter().map(|new| *place = Arc::new(new)).is_ok()
    }
}

impl BacklogPermit {
    /// Runs a step that blocks a thread, when it is the request's turn. Wait for the commit outside, so that one commit
    /// serves all requests.
    pub async fn run<T>(&self, work: impl Future<Output = T>) -> T {
        // Nobody closes the semaphore.
        let _turn = self.at_work.acquire().await;
        work.await
    }

    pub async fn block<T>(&self, work: impl FnOnce() -> T) -> T {
        self.run(async { block_in_place(work) }).await
    }
}

#[cfg(test)]
mod tests {
    use std::{cell::Cell, future::pending};

    use futures::FutureExt;

    use super::*;

    #[test]
    fn a_list_serves_only_the_requests_from_before_it() {
        let (listing, early) = (Listing::default(), Instant::now() - Duration::from_millis(1));
        let first = listing.since(early, Vec::new);
        assert!(Arc::ptr_eq(&first, &listing.since(early, Vec::new)));
        assert!(!Arc::ptr_eq(&first, &listing.since(Instant::now(), Vec::new)));
    }

    #[tokio::test(start_paused = true)]
    async fn a_burst_is_paced_only_beside_payments_and_a_later_request_overtakes_it() {
        let work = Duration::from_millis(2);
        for payments_run in [false, true] {
            let (bursts, began) = (Bursts::default(), tokio::time::Instant::now());
            let request = async || {
                let _turn = bursts.admit(|| payments_run).await;
                sleep(work).await;
                began.elapsed()
            };
            let later = async {
                sleep(2 * work).await;
                request().await
            };
            let burst = futures::future::join_all((0..Bursts::PROMPT + 100).map(|_| request()));
            let (burst, later) = tokio::join!(burst, later);
            assert_eq!(later, 3 * work);
            assert_eq!(burst.into_iter().max(), Some(if payments_run { 100 * Bursts::PAUSE + work } else { 7 * work }));
        }
    }

    #[test]
    fn stalled_payments_are_bounded_and_leave_their_places_to_others() {
        let Backlog { payments, stalled, .. } = Backlog::default();
        let mut places: Vec<_> = (0..PLACES).map(|_| Arc::new(payments.enter().unwrap())).collect();
        assert!(payments.enter().is_err());
        for step in ["the first", "a later one"] {
            assert!(places.iter_mut().all(|place| stalled.take_over(place)), "{step}");
        }
        let mut next = Arc::new(payments.enter().unwrap());
        assert!(!stalled.take_over(&mut next));
        places.pop();
        assert!(stalled.take_over(&mut next));
    }

    #[test]
    fn few_requests_work_more_wait_and_the_rest_is_refused() {
        let backlog = InvoiceBacklog::default().invoices;
        let payments = Backlog::default().payments;
        let begun = Cell::new(0);
        let work = async || {
            begun.set(begun.get() + 1);
            pending::<()>().await;
        };
        let request = async |place: BacklogPermit| place.run(work()).await;
        let mut requests: Vec<_> = (0..PLACES).map(|_| Box::pin(request(backlog.enter().unwrap()))).collect();
        assert!(requests.iter_mut().all(|request| request.now_or_never().is_none()));
        assert!(matches!(backlog.enter(), Err(Error::Unavailable { .. })));
        assert_eq!(begun.get(), AT_WORK);
        assert!(payments.enter().unwrap().run(async {}).now_or_never().is_some(), "a payment waits for invoices");

        drop(requests.remove(0));
        assert!(requests.iter_mut().all(|request| request.now_or_never().is_none()));
        assert_eq!((begun.get(), backlog.enter().is_ok()), (AT_WORK + 1, true));
    }
}
