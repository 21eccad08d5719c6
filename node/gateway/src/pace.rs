//! Gives all `read` tokens together a small share of the time, because reads take locks and cores that payments need.
//!
//! Work comes in short pieces, which run one at a time. Tokens take turns, so one that floods mostly delays itself.

use std::{collections::HashMap, pin::pin, sync::Arc, time::Duration};

use holdfast_proto::roles::OperatorRole;
use tokio::{
    sync::{Mutex, OwnedMutexGuard},
    time::{Instant, sleep, timeout},
};
use tonic::Status;

use crate::token::Token;

/// Applies while readers use the time that they have saved.
const PEAK: Rate = Rate { parts: 4, saved: Duration::from_millis(40), longest: Duration::from_millis(250) };
/// A longer piece most likely waits for a leader. It costs no more, and the next token's turn begins.
const LONGEST: Duration = Duration::from_secs(1);
const PATIENCE: Duration = Duration::from_secs(30);
/// These find rows by their keys.
const LOOKUPS: [&str; 4] = ["GetPayment", "GetInvoice", "FilterOwned", "FindImported"];

/// Tracking a payment needs only lookups and messages, so it never waits for bulk reads.
pub struct Pace {
    /// Lists, the graph, and replays of the event log.
    pub bulk: Share,
    /// Requests, and the messages of subscriptions.
    pub messages: Share,
    lookups: Share,
}

impl Pace {
    /// Makes a call to the leader, which does not stop when a client hangs up. So the call keeps its turn in a task.
    pub async fn call<T: Send + 'static>(
        &self,
        token: &Token,
        method: &str,
        is_subscription: bool,
        call: impl Future<Output = Result<T, Status>> + Send + 'static,
    ) -> Result<T, Status> {
        let is_lookup = LOOKUPS.contains(&method);
        let share = if is_lookup { &self.lookups } else { &self.bulk };
        // Most of LND's subscriptions cannot be resumed, so one that ended would lose events.
        let patience = if is_lookup || is_subscription { Duration::MAX } else { PATIENCE };
        let Some(line) = share.of(token).0 else { return call.await };
        let busy = |_| Status::resource_exhausted("read macaroons keep the node busy: make fewer calls at a time");
        let turn = timeout(patience, line.turn()).await.map_err(busy)?;
        tokio::spawn(turn.run(call)).await.map_err(|error| Status::internal(error.to_string()))?
    }
}

impl Default for Pace {
    fn default() -> Self {
        let share = |parts, saved_s| Share::new(Rate { parts, saved: Duration::from_secs(saved_s), longest: LONGEST });
        Self { bulk: share(10, 20), messages: share(10, 2), lookups: share(5, 20) }
    }
}

#[derive(Clone, Copy)]
struct Rate {
    /// Work may run for one part in this many of the time.
    parts: u32,
    /// Readers that were idle for this long may catch up on their part of it.
    saved: Duration,
    /// A piece counts as at most this long.
    longest: Duration,
}

/// For each rate, when the work so far is paid for.
type Account = [(Rate, Instant); 2];

pub struct Share {
    account: Arc<Mutex<Account>>,
    /// By token id. Strangers cannot make ids.
    queues: parking_lot::Mutex<HashMap<String, Queue>>,
}

impl Share {
    fn new(rate: Rate) -> Self {
        let account = Arc::new(Mutex::new([rate, PEAK].map(|rate| (rate, Instant::now()))));
        Self { account, queues: Default::default() }
    }

    pub fn of(&self, token: &Token) -> Queue {
        if token.role != OperatorRole::Read {
            return Queue::default();
        }
        let mut queues = self.queues.lock();
        queues.entry(token.id.clone()).or_insert_with(|| self.new_queue()).clone()
    }

    /// It takes turns like another token.
    pub fn new_queue(&self) -> Queue {
        Queue(Some(Line { head: Arc::default(), account: self.account.clone() }))
    }
}

/// Where a token's work waits. In the default one, nothing does.
#[derive(Clone, Default)]
pub struct Queue(Option<Line>);

impl Queue {
    /// `work` must not wait for a client, or for the same share.
    pub async fn run<T>(&self, work: impl Future<Output = T>) -> T {
        match &self.0 {
            Some(line) => line.turn().await.run(work).await,
            None => work.await,
        }
    }

    /// Call it before work that cannot be timed, with an estimate.
    pub async fn pay(&self, price: Duration) {
        if let Some(line) = self.0.as_ref().filter(|_| !price.is_zero()) {
            let mut turn = line.turn().await;
            turn.meter.charge(price);
        }
    }

    /// For work that should not wait behind the token's other calls.
    pub fn apart(self) -> Self {
        Self(self.0.map(|line| Line { head: Arc::default(), ..line }))
    }
}

#[derive(Clone)]
struct Line {
    /// Only its holder waits for the account. Both mutexes are fair.
    head: Arc<Mutex<()>>,
    account: Arc<Mutex<Account>>,
}

impl Line {
    async fn turn(&self) -> Turn {
        let head = self.head.clone().lock_owned().await;
        let account = self.account.clone().lock_owned().await;
        let debts = (*account).map(|(rate, paid)| paid.checked_duration_since(Instant::now() + rate.saved));
        if let Some(debt) = debts[0].max(debts[1]) {
            sleep(debt).await;
        }
        Turn { meter: Meter { account, began: Instant::now() }, _head: head }
    }
}

struct Turn {
    meter: Meter,
    _head: OwnedMutexGuard<()>,
}

impl Turn {
    async fn run<T>(self, work: impl Future<Output = T>) -> T {
        let mut work = pin!(work);
        if let Ok(done) = timeout(LONGEST, &mut work).await {
            return done;
        }
        drop(self.meter);
        work.await
    }
}

/// Charges for its own lifetime, so that cancelled work counts too.
struct Meter {
    account: OwnedMutexGuard<Account>,
    began: Instant,
}

impl Meter {
    fn charge(&mut self, time: Duration) {
        for (rate, paid) in self.account.iter_mut() {
            *paid = self.began.max(*paid) + time.min(rate.longest) * rate.parts;
        }
    }
}

impl Drop for Meter {
    fn drop(&mut self) {
        self.charge(self.began.elapsed());
    }
}

#[cfg(test)]
mod tests {
    use futures::{FutureExt, future::join_all};

    use super::*;

    const PIECE: Duration = Duration::from_millis(100);

    fn reader(id: usize) -> Token {
        Token { id: id.to_string(), role: OperatorRole::Read, ..Token::nobody() }
    }

    async fn work(time: Duration) -> Result<(), Status> {
        sleep(time).await;
        Ok(())
    }

    async fn wait_of(pace: &Pace, token: &Token, method: &str) -> Duration {
        let began = Instant::now();
        pace.call(token, method, false, async move { Ok(began.elapsed()) }).await.unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn all_readers_together_get_a_tenth_of_the_time() {
        let (pace, began) = (&Pace::default(), Instant::now());
        let read = |id| async move {
            for _ in 0..10 {
                pace.call(&reader(id), "ListChannels", false, work(PIECE)).await.unwrap();
                pace.bulk.of(&reader(id)).run(work(PIECE)).await.unwrap();
                pace.bulk.of(&reader(id)).apart().pay(PIECE).await;
            }
        };
        join_all((0..4).map(read)).await;
        // 120 pieces, of which 20 were saved.
        assert!((98..103).contains(&began.elapsed().as_secs()), "{:?}", began.elapsed());
    }

    #[tokio::test(start_paused = true)]
    async fn a_reader_that_hangs_up_pays_too() {
        let (pace, token) = (Pace::default(), reader(0));
        assert!(pace.call(&token, "ListChannels", false, work(PIECE)).now_or_never().is_none());
        assert!(wait_of(&pace, &reader(1), "ListChannels").await >= PEAK.parts * PIECE - PEAK.saved);
        assert!(timeout(PIECE, pace.bulk.of(&token).run(work(PATIENCE))).await.is_err());
        assert!(wait_of(&pace, &reader(1), "ListChannels").await >= PIECE / 2);
    }

    #[tokio::test(start_paused = true)]
    async fn a_flood_delays_no_payer_and_no_tracking_and_another_reader_by_one_turn() {
        let (pace, payer) = (Pace::default(), Token { role: OperatorRole::Spend, ..reader(2) });
        for _ in 0..200 {
            let queue = pace.bulk.of(&reader(0));
            tokio::spawn(async move { queue.run(work(PIECE)).await });
        }
        sleep(PATIENCE).await;
        assert_eq!(wait_of(&pace, &payer, "ListPayments").await, Duration::ZERO);
        assert_eq!(wait_of(&pace, &reader(0), "GetPayment").await, Duration::ZERO);
        assert!(pace.messages.of(&reader(0)).pay(PIECE).now_or_never().is_some());
        assert!(wait_of(&pace, &reader(1), "ListPayments").await <= 21 * PIECE);
        assert!(pace.call(&reader(0), "ListPayments", false, work(PIECE)).await.is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn other_readers_cannot_end_a_subscription() {
        let (pace, token) = (Pace::default(), reader(0));
        for id in 1..20 {
            let queue = pace.bulk.of(&reader(id));
            tokio::spawn(async move { queue.pay(LONGEST).await });
        }
        sleep(PIECE).await;
        assert!(pace.call(&token, "ListTransactions", false, work(PIECE)).await.is_err());
        let began = Instant::now();
        pace.call(&token, "ListTransactions", true, work(PIECE)).await.unwrap();
        assert!(began.elapsed() > 2 * PATIENCE);
    }

    #[tokio::test(start_paused = true)]
    async fn a_call_that_hangs_holds_up_only_its_own_token() {
        let (pace, token) = (Pace::default(), reader(0));
        assert!(pace.call(&token, "GetPayment", false, work(PATIENCE)).now_or_never().is_none());
        assert!(wait_of(&pace, &reader(1), "GetPayment").await <= 2 * LONGEST);
        assert!(wait_of(&pace, &token, "GetPayment").await > PATIENCE / 2);
    }
}
