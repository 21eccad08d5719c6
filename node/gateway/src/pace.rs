//! Limits how much of the leader's time a `read` token takes. Most reads hold a lock that payments need.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use holdfast_proto::roles::OperatorRole;
use tokio::{
    sync::{self, OwnedMutexGuard, OwnedSemaphorePermit, Semaphore},
    time::{Instant, sleep, timeout},
};
use tonic::Status;

use crate::token::Token;

/// A token's calls may run for one part in this many of the time.
const SHARE: u32 = 10;
/// A token that was idle for this long may use its share of that time at once.
const SAVED: Duration = Duration::from_secs(20);
/// A longer call has most likely waited for a leader.
const LONGEST: Duration = Duration::from_secs(1);
const PATIENCE: Duration = Duration::from_secs(30);
/// These find rows by their keys, and streams make them for each event. So they have a share of their own.
const CHEAP: [&str; 3] = ["GetPayment", "GetInvoice", "FilterOwned"];
const CHEAP_SHARE: u32 = 5;
/// For all streams of a token together. The leader paces the fences themselves, but reads a payment for each.
const FENCES_AT_ONCE: u32 = 64;

/// By token id. Strangers cannot make ids.
#[derive(Default)]
pub struct Pace {
    /// Also by cheapness: when it will have paid for its calls so far.
    paid: Mutex<HashMap<(String, bool), Paid>>,
    fences: Mutex<HashMap<String, Arc<Semaphore>>>,
}

type Paid = Arc<sync::Mutex<Instant>>;

impl Pace {
    /// Waits until the token may make this call. `None` if it needs no turn.
    pub async fn turn(&self, token: &Token, method: &str) -> Result<Option<Turn>, Status> {
        if token.role != OperatorRole::Read {
            return Ok(None);
        }
        let is_cheap = CHEAP.contains(&method);
        // A stream must not end because it has waited for a leader.
        let (share, patience) = if is_cheap { (CHEAP_SHARE, Duration::MAX) } else { (SHARE, PATIENCE) };
        let busy = |_| Status::resource_exhausted("this token's calls keep the node busy: make fewer at a time");
        let paid = timeout(patience, self.of(&token.id, is_cheap).lock_owned()).await.map_err(busy)?;
        if let Some(debt) = paid.checked_duration_since(Instant::now() + SAVED) {
            sleep(debt).await;
        }
        Ok(Some(Turn { paid, share, began: Instant::now() }))
    }

    /// Waits until a stream of the token may ask for this many fences. `None` if it needs no room.
    pub async fn room(&self, token: &Token, fences: u32) -> Option<OwnedSemaphorePermit> {
        if token.role != OperatorRole::Read || fences == 0 {
            return None;
        }
        self.fences_of(&token.id).acquire_many_owned(fences.min(FENCES_AT_ONCE)).await.ok()
    }

    fn fences_of(&self, id: &str) -> Arc<Semaphore> {
        // Each change is a single insert.
        let mut all = self.fences.lock().unwrap_or_else(PoisonError::into_inner);
        all.entry(id.to_owned()).or_insert_with(|| Arc::new(Semaphore::new(FENCES_AT_ONCE as usize))).clone()
    }

    fn of(&self, id: &str, is_cheap: bool) -> Paid {
        // Each change is a single insert.
        let mut all = self.paid.lock().unwrap_or_else(PoisonError::into_inner);
        all.entry((id.to_owned(), is_cheap)).or_insert_with(|| Arc::new(Instant::now().into())).clone()
    }
}

pub struct Turn {
    paid: OwnedMutexGuard<Instant>,
    share: u32,
    began: Instant,
}

impl Turn {
    /// The leader does not stop when a client hangs up, so the call keeps its turn until it is answered.
    pub async fn see_through<T: Send + 'static>(
        self,
        call: impl Future<Output = Result<T, Status>> + Send + 'static,
    ) -> Result<T, Status> {
        let Self { mut paid, share, began } = self;
        let counted = tokio::spawn(async move {
            let answer = call.await;
            *paid = began.max(*paid) + began.elapsed().min(LONGEST) * share;
            answer
        });
        counted.await.map_err(|error| Status::internal(error.to_string()))?
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_streams_of_a_reader_share_its_fences() {
        let (pace, reader) = (Pace::default(), Token { role: OperatorRole::Read, ..Token::nobody() });
        let all = pace.room(&reader, FENCES_AT_ONCE).await;
        assert!(timeout(PATIENCE, pace.room(&reader, 1)).await.is_err());
        assert!(pace.room(&reader, 0).await.is_none());
        assert!(pace.room(&Token { id: "other".into(), ..reader.clone() }, 1).await.is_some());
        drop(all);
        assert!(pace.room(&reader, 1).await.is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn a_reader_gets_a_tenth_of_the_time_even_if_it_hangs_up() {
        let (pace, began) = (Pace::default(), Instant::now());
        let token = |id: &str, role| Token { id: id.into(), role, ..Token::nobody() };
        for _ in 0..121 {
            let turn = pace.turn(&token("a", OperatorRole::Read), "ListChannels").await.unwrap().unwrap();
            let call = turn.see_through(async {
                sleep(Duration::from_millis(100)).await;
                Ok(())
            });
            assert!(timeout(Duration::from_millis(1), call).await.is_err());
        }
        let took = began.elapsed();
        assert!((100..103).contains(&took.as_secs()), "{took:?}");
        assert!(pace.turn(&token("b", OperatorRole::Read), "ListChannels").await.unwrap().is_some());
        assert!(pace.turn(&token("a", OperatorRole::Spend), "ListChannels").await.unwrap().is_none());
        assert_eq!(began.elapsed(), took);
    }
}
