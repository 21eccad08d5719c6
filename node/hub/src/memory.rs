//! Bounds the memory that the holder of one front certificate can make a replica hold.
//!
//! Each call is charged for the most that its buffers can contain, given what it has sent. Buffers never shrink, so the
//! charge lasts as long as the call. Beyond the budget, the costliest call ends. The calls of peers with channels are
//! exempt, because nobody can have more of them than they have channels.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, HashMap},
    sync::Arc,
};

use holdfast_wire::link::CALL_WINDOW;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::sync::CancellationToken;

/// Enough for the 20,000 peers that a front may accept.
const BUDGET: usize = 384 << 20;
/// Calls that were ended keep their memory until LDK has let go of them. Beyond this, new work is refused.
const CEILING: usize = 512 << 20;
const TLS_CONNECTIONS: usize = 256;
/// The memory of an idle call.
const IDLE: usize = 16 << 10;
/// A message can be in gRPC's buffer, in the pump, twice in the queue, and in the hub both before and after decoding.
const COPIES: usize = 6;
/// The memory of a peer's decoded message, besides its content.
const PER_MESSAGE: usize = 256;

/// One account for each certificate.
#[derive(Default)]
pub struct Accounts(Mutex<HashMap<String, Arc<Account>>>);

impl Accounts {
    pub fn of(&self, certificate: &str) -> Arc<Account> {
        let new = || Arc::new(Account { connections: Semaphore::new(TLS_CONNECTIONS).into(), calls: Mutex::default() });
        lock(&self.0).entry(certificate.to_owned()).or_insert_with(new).clone()
    }
}

pub struct Account {
    connections: Arc<Semaphore>,
    calls: Mutex<Calls>,
}

#[derive(Default)]
struct Calls {
    next: u64,
    /// The calls that may be ended, by cost, and the oldest last.
    live: BTreeMap<(usize, Reverse<u64>), CancellationToken>,
    live_bytes: usize,
    /// Also counts the calls that were ended.
    held_bytes: usize,
}

impl Account {
    pub fn connection(&self) -> Option<OwnedSemaphorePermit> {
        self.connections.clone().try_acquire_owned().ok()
    }

    pub fn call(self: Arc<Self>) -> Arc<Charge> {
        let id = {
            let mut calls = lock(&self.calls);
            calls.next += 1;
            calls.next
        };
        let charge = Charge { account: self, id, ended: CancellationToken::new(), usage: Mutex::default() };
        charge.change(|_| ());
        Arc::new(charge)
    }
}

/// What one call costs, until the last of its tasks drops this.
pub struct Charge {
    account: Arc<Account>,
    id: u64,
    /// Cancelled if the call must end.
    pub ended: CancellationToken,
    usage: Mutex<Usage>,
}

#[derive(Default)]
struct Usage {
    total: usize,
    largest: usize,
    /// Bytes of a message that is not complete yet.
    partial: usize,
    has_waited: bool,
    is_exempt: bool,
    charged: usize,
}

impl Charge {
    /// gRPC has read these bytes.
    pub fn read(&self, bytes: usize) {
        self.change(|usage| usage.add(bytes));
    }

    /// gRPC has decoded a message that contains this many messages of peers.
    pub fn decoded(&self, messages: usize) {
        self.change(|usage| {
            usage.add(messages * PER_MESSAGE);
            usage.partial = 0;
        });
    }

    /// Nobody reads from the call for now, so HTTP/2 may buffer its whole window.
    pub fn waits(&self) {
        self.change(|usage| usage.has_waited = true);
    }

    pub fn exempt(&self, is_exempt: bool) {
        self.change(|usage| usage.is_exempt = is_exempt);
    }

    fn change(&self, change: impl FnOnce(&mut Usage)) {
        let mut usage = lock(&self.usage);
        change(&mut usage);
        let cost = usage.cost();
        if cost == usage.charged {
            return;
        }
        let mut calls = lock(&self.account.calls);
        if calls.live.remove(&(usage.charged, Reverse(self.id))).is_some() {
            calls.live_bytes -= usage.charged;
        }
        calls.held_bytes = calls.held_bytes - usage.charged + cost;
        if cost > usage.charged && calls.held_bytes > CEILING {
            self.ended.cancel();
        }
        usage.charged = cost;
        if cost > 0 && !self.ended.is_cancelled() {
            calls.live.insert((cost, Reverse(self.id)), self.ended.clone());
            calls.live_bytes += cost;
        }
        while calls.live_bytes > BUDGET
            && let Some(((cost, _), ended)) = calls.live.pop_last()
        {
            tracing::debug!(cost, "a front has used up its memory: ending its costliest call");
            calls.live_bytes -= cost;
            ended.cancel();
        }
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.exempt(true);
    }
}

impl Usage {
    fn add(&mut self, bytes: usize) {
        self.total = self.total.saturating_add(bytes);
        self.partial += bytes;
        self.largest = self.largest.max(self.partial);
    }

    fn cost(&self) -> usize {
        // A buffer may be twice as large as its content.
        let buffers = self.total.saturating_mul(2).min(COPIES * self.largest);
        let window = if self.has_waited { CALL_WINDOW as usize } else { 0 };
        if self.is_exempt { 0 } else { IDLE + buffers + window }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn idle_calls_make_room_for_new_ones_and_ended_calls_count_until_they_are_dropped() {
        let account = Accounts::default().of("one");
        let mut calls: Vec<_> = (0..=BUDGET / IDLE).map(|_| account.clone().call()).collect();
        let ended = |calls: &[Arc<Charge>]| calls.iter().filter(|call| call.ended.is_cancelled()).count();
        assert!(calls[0].ended.is_cancelled() && ended(&calls) == 1);
        calls.extend((calls.len()..CEILING / IDLE).map(|_| account.clone().call()));
        assert!(!calls[calls.len() - 1].ended.is_cancelled() && account.clone().call().ended.is_cancelled());
        calls.clear();
        let calls = lock(&account.calls);
        assert_eq!((calls.live.len(), calls.live_bytes, calls.held_bytes), (0, 0, 0));
    }
}
