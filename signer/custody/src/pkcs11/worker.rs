//! Threads that own the sessions with the token.
//!
//! A call into a PKCS#11 library may hang for minutes. So callers hand a job to a worker, and wait no longer than their
//! deadline. If a job fails, the worker tries it again with a new session, and then with a restarted library. If it
//! still fails, the token is unavailable. The next job starts over, so a token that comes back is used again without an
//! operator.
//!
//! Nothing can cancel a call. If every worker is stuck in one, as on connections that a firewall has forgotten, a new
//! worker with a new session replaces one of them. A stuck call also keeps the library from restarting. If it needs
//! that, and the token still shows its keys, the signer asks for a new process at once.

use std::{
    sync::{Arc, mpsc},
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use bitcoin::secp256k1::PublicKey;
use cryptoki::{object::ObjectHandle, session::Session};
use holdfast_signer_keys::error::CustodyError;
use parking_lot::{Mutex, MutexGuard};
use tracing::{info, warn};

use super::{
    TokenUri,
    error::{CallError, Cure},
    login::{Pin, find_token},
    module::{Entered, Module},
    objects::Keys,
    queue::{Job, Membership, Outcome, Queue},
};
use crate::seed::sealed::TokenKeys;

/// What a worker needs to reach the keys, as often as necessary.
pub struct Access {
    pub module: Arc<Module>,
    pub uri: TokenUri,
    pub pin: Pin,
    pub label: String,
    pub ids: TokenKeys,
    pub node_id: PublicKey,
    /// Each connection has a clone, so that a worker can tell whether there are others.
    pub connected: Arc<()>,
    /// When the last restart of the library began, if it failed although a new session had just found the keys.
    pub blocked_restart: Mutex<Option<Instant>>,
}

impl Access {
    fn somebody_is_connected(&self) -> bool {
        Arc::strong_count(&self.connected) > 1
    }
}

/// A logged-in session and the keys found and checked in it.
pub struct Connection {
    pub session: Session,
    pub keys: Keys,
    pub node_id: PublicKey,
    generation: u64,
    _connected: Arc<()>,
}

/// The threads. Dropping this ends them and waits, because a library may crash if the process exits during a call. A
/// thread that hangs is left behind.
pub struct Workers {
    access: Arc<Access>,
    queue: Arc<Queue<Worker>>,
    timeout: Duration,
    threads: Mutex<Vec<Thread>>,
    /// The most threads that may exist, including those that are stuck. Each holds a session.
    limit: usize,
    /// When the first self-test failed after the last one that passed.
    failing_since: Mutex<Option<Instant>>,
}

struct Thread {
    handle: JoinHandle<()>,
    activity: Arc<Mutex<Activity>>,
}

#[derive(Default)]
struct Activity {
    busy_since: Option<Instant>,
    /// A worker that was replaced ends when its call returns.
    is_replaced: bool,
}

impl Thread {
    fn is_busy_for(&self, time: Duration) -> bool {
        lock(&self.activity).busy_since.is_some_and(|since| since.elapsed() >= time)
    }
}

/// How many timeouts pass before the signer gives up on a library that hangs and shows no token: by default 20 minutes,
/// which is longer than Linux takes to end a dead connection. It waits so long because a running signer still defends
/// the channels, whereas a new one cannot start without the token.
const TIMEOUTS_UNTIL_RESTART: u32 = 240;
/// How long a shutdown waits for calls in progress.
const FAREWELL: Duration = Duration::from_secs(2);
/// How long a worker without a session leaves the work to the others.
const ASIDE: Duration = Duration::from_millis(500);

pub type Answer<T> = mpsc::Receiver<Result<T, CallError>>;

impl Workers {
    pub fn start(access: Access, timeout: Duration) -> Result<Self, CustodyError> {
        let workers = Self {
            access: Arc::new(access),
            queue: Arc::default(),
            timeout,
            threads: Mutex::default(),
            limit: 1,
            failing_since: Mutex::default(),
        };
        lock(&workers.threads).push(workers.spawn(Worker::run)?);
        Ok(workers)
    }

    /// Allows replacing stuck workers, with up to `sessions` sessions in all.
    pub fn with_limit(mut self, sessions: usize) -> Self {
        self.limit = sessions;
        self
    }

    /// Only a self-test shows that the token works. One that hangs in each signature may still decrypt the seed.
    pub fn note_self_test(&self, has_passed: bool) {
        let mut failing_since = lock(&self.failing_since);
        *failing_since = (!has_passed).then(|| failing_since.unwrap_or_else(Instant::now));
    }

    /// Whether self-tests keep failing, and a stuck call leaves this process no way to mend that.
    pub fn need_new_process(&self) -> bool {
        let Some(failing_since) = *lock(&self.failing_since) else { return false };
        let is_stuck_for = |time| lock(&self.threads).iter().any(|thread| thread.is_busy_for(time));
        let blocked_restart = *lock(&self.access.blocked_restart);
        let would_help =
            blocked_restart.is_some_and(|at| at > failing_since && is_stuck_for(at.elapsed() + self.timeout));
        let long = self.timeout * TIMEOUTS_UNTIL_RESTART;
        would_help || (failing_since.elapsed() >= long && is_stuck_for(long))
    }

    pub fn has_refused_pin(&self) -> bool {
        self.access.pin.is_refused()
    }

    /// Adds threads, each with its own session. A thread without one ends: a token may allow fewer sessions than it
    /// says.
    pub fn add(&self, count: usize) -> Result<(), CustodyError> {
        let timeout = self.timeout;
        (0..count).try_for_each(|_| {
            let thread = self.spawn(move |mut worker, queue| {
                match worker.busy(|worker| worker.attempt(Rung::Kept, Instant::now() + timeout, &|_, _| Ok(()))) {
                    Ok(()) => worker.run(queue),
                    Err(failure) => {
                        warn!(token = %worker.access.uri, why = %failure.error, "running with one session fewer")
                    }
                }
            })?;
            lock(&self.threads).push(thread);
            Ok(())
        })
    }

    /// Replaces only one worker, so that a long outage costs one session for each timeout, and no more.
    fn replace_one_if_all_are_stuck(&self) {
        let mut threads = lock(&self.threads);
        threads.retain(|thread| !thread.handle.is_finished());
        let serving = || threads.iter().filter(|thread| !lock(&thread.activity).is_replaced);
        if threads.len() >= self.limit || !serving().all(|thread| thread.is_busy_for(self.timeout)) {
            return;
        }
        warn!(token = %self.access.uri, stuck = threads.len(), "all sessions are stuck in calls: opening another");
        match self.spawn(Worker::run) {
            Ok(thread) => {
                if let Some(oldest) = serving().next() {
                    lock(&oldest.activity).is_replaced = true;
                }
                threads.push(thread);
            }
            Err(error) => warn!(%error, "cannot open another session"),
        }
    }

    fn spawn(&self, run: impl FnOnce(Worker, &Queue<Worker>) + Send + 'static) -> Result<Thread, CustodyError> {
        let worker = Worker {
            access: self.access.clone(),
            activity: Arc::default(),
            connection: None,
            generation: 0,
            away: false,
        };
        let activity = Arc::clone(&worker.activity);
        let place = Membership::take(&self.queue);
        let handle = thread::Builder::new()
            .name("token".into())
            .spawn(move || run(worker, &place.0))
            .map_err(|e| CustodyError::Unavailable(format!("no thread for the PKCS#11 token: {e}")))?;
        Ok(Thread { handle, activity })
    }

    /// Runs `work` on a connection and waits for the answer. It may run several times, each on a new connection.
    pub fn call<T: Send + 'static>(
        &self,
        work: impl Fn(&Connection, &Entered<'_>) -> Result<T, CallError> + Send + 'static,
    ) -> Result<T, CustodyError> {
        let deadline = self.deadline();
        let answer = self.submit(deadline, work);
        self.wait(deadline, &answer)
    }

    /// Like [`call`](Self::call), for two pieces of work. They run in parallel if two sessions are free.
    pub fn call_both<T: Send + 'static>(
        &self,
        one: impl Fn(&Connection, &Entered<'_>) -> Result<T, CallError> + Send + 'static,
        other: impl Fn(&Connection, &Entered<'_>) -> Result<T, CallError> + Send + 'static,
    ) -> Result<(T, T), CustodyError> {
        let deadline = self.deadline();
        let (one, other) = (self.submit(deadline, one), self.submit(deadline, other));
        Ok((self.wait(deadline, &one)?, self.wait(deadline, &other)?))
    }

    /// The deadline of a call that begins now.
    pub fn deadline(&self) -> Instant {
        Instant::now() + self.timeout
    }

    /// Like [`call`](Self::call), but does not wait. [`wait`](Self::wait) gets the answer.
    pub fn submit<T: Send + 'static>(
        &self,
        deadline: Instant,
        work: impl Fn(&Connection, &Entered<'_>) -> Result<T, CallError> + Send + 'static,
    ) -> Answer<T> {
        let (answer, answered) = mpsc::sync_channel(1);
        let run = Box::new(move |worker: &mut Worker| match worker.climb(deadline, &work) {
            Err(failure) if failure.cure == Cure::AnotherWorker && worker.access.somebody_is_connected() => {
                Outcome::ForAnother
            }
            result => {
                // The caller may have stopped waiting; then nobody wants the answer.
                let _ = answer.send(result);
                Outcome::Answered
            }
        });
        self.replace_one_if_all_are_stuck();
        self.queue.push(Job { deadline, run });
        answered
    }

    pub fn wait<T>(&self, deadline: Instant, answer: &Answer<T>) -> Result<T, CustodyError> {
        let named = |error| match error {
            CustodyError::Unavailable(what) => CustodyError::Unavailable(format!("{}: {what}", self.access.uri)),
            wrong => wrong,
        };
        match answer.recv_timeout(deadline.saturating_duration_since(Instant::now())) {
            Ok(result) => result.map_err(|failure| named(failure.error)),
            Err(_) => {
                let why = format!("no answer within {} ms", self.timeout.as_millis());
                Err(named(CustodyError::Unavailable(why)))
            }
        }
    }
}

impl Drop for Workers {
    fn drop(&mut self) {
        let ended = self.queue.close(FAREWELL);
        // A thread that has finished its work still notifies the library when it exits, and the process must not end
        // before that.
        let threads = self.threads.get_mut();
        let us = thread::current().id();
        let handles = threads.drain(..).map(|thread| thread.handle);
        for thread in handles.filter(|t| t.thread().id() != us && (ended || t.is_finished())) {
            // A panic was reported already.
            let _ = thread.join();
        }
    }
}

pub struct Worker {
    access: Arc<Access>,
    activity: Arc<Mutex<Activity>>,
    connection: Option<Connection>,
    /// The library's generation when it was last entered.
    generation: u64,
    /// The token was unavailable for the last job. The log only reports changes.
    away: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Rung {
    /// The existing session.
    Kept,
    NewSession,
    RestartedLibrary,
}

impl Worker {
    fn run(mut self, queue: &Queue<Worker>) {
        while let Some(mut job) = queue.pop() {
            match holdfast_signer_keys::memory::on_clean_stack(|| self.busy(&mut job.run)) {
                Outcome::Answered => {}
                Outcome::ForAnother => queue.stand_aside(job, ASIDE),
            }
            if lock(&self.activity).is_replaced {
                break;
            }
        }
        if let Ok(entered) = self.access.module.clone().enter(Instant::now()) {
            self.disconnect(&entered);
        }
    }

    fn busy<T>(&mut self, work: impl FnOnce(&mut Self) -> T) -> T {
        lock(&self.activity).busy_since = Some(Instant::now());
        let result = work(self);
        lock(&self.activity).busy_since = None;
        result
    }

    fn climb<T>(
        &mut self,
        deadline: Instant,
        work: &impl Fn(&Connection, &Entered<'_>) -> Result<T, CallError>,
    ) -> Result<T, CallError> {
        let mut result = self.attempt(Rung::Kept, deadline, work);
        for rung in [Rung::NewSession, Rung::RestartedLibrary] {
            let cure = result.as_ref().err().map_or(Cure::None, |failure| failure.cure);
            // If this process has no connection at all, restarting the library costs nothing and frees leaked sessions.
            let lonely = cure == Cure::AnotherWorker && !self.access.somebody_is_connected();
            if Instant::now() >= deadline || !(cure == Cure::Reconnect || lonely) {
                break;
            }
            result = self.attempt(rung, deadline, work);
        }
        self.tell(result.as_ref().err());
        result
    }

    fn tell(&mut self, failure: Option<&CallError>) {
        let token = &self.access.uri;
        match (self.away, failure) {
            (false, Some(failure)) if failure.cure == Cure::Reconnect => {
                warn!(%token, why = %failure.error, "the PKCS#11 token is unavailable");
                self.away = true;
            }
            (true, None) => {
                info!(%token, "the PKCS#11 token is available again");
                self.away = false;
            }
            _ => {}
        }
    }

    fn attempt<T>(
        &mut self,
        rung: Rung,
        deadline: Instant,
        work: &impl Fn(&Connection, &Entered<'_>) -> Result<T, CallError>,
    ) -> Result<T, CallError> {
        let module = self.access.module.clone();
        if rung == Rung::RestartedLibrary {
            let began = Instant::now();
            let restarted = module.restart(self.generation, deadline);
            // The rung before this one has left a connection only if the token is there.
            *lock(&self.access.blocked_restart) = (restarted.is_err() && self.connection.is_some()).then_some(began);
            restarted?;
        }
        let mut entered = module.enter(deadline)?;
        self.generation = entered.generation;
        let kept = self.connection.as_ref().is_some_and(|c| c.generation == entered.generation);
        if rung != Rung::Kept || !kept {
            entered = entered.exclusive(deadline)?;
            self.disconnect(&entered);
        }
        let connection = match self.connection.take() {
            Some(connection) => connection,
            None => Connection::open(&self.access, &entered)?,
        };
        entered.admit_others();
        work(self.connection.insert(connection), &entered)
    }

    /// Does not close a session from before a restart, because its number may belong to another session by now.
    fn disconnect(&mut self, entered: &Entered<'_>) {
        match self.connection.take() {
            Some(connection) if connection.generation == entered.generation => {
                // If closing fails, the session is gone anyway.
                let _ = connection.session.close();
            }
            _ => {}
        }
    }
}

impl Connection {
    /// The handle of the node's key.
    pub fn identity(&self) -> Result<ObjectHandle, CallError> {
        self.keys.identity.ok_or_else(|| CallError::refused("this PKCS#11 token does not hold the node key"))
    }

    fn open(access: &Access, entered: &Entered<'_>) -> Result<Self, CallError> {
        let (slot, _) = find_token(entered, &access.uri)?;
        // CloudHSM has no read-only sessions, and says so only with a general error.
        let session = (entered.library.open_ro_session_no_drop(slot))
            .or_else(|_| entered.library.open_rw_session_no_drop(slot))?;
        let keys = access.pin.log_in(&entered.library, slot, &session).and_then(|()| {
            Keys::find(&session, &access.label, &access.ids, &access.node_id).map_err(|failure| {
                let is_missing = matches!(failure.error, CustodyError::Unavailable(_));
                match is_missing.then(|| entered.denied_file()).flatten() {
                    Some(denied) => CallError::away(format!("{}; {denied}", failure.what())),
                    None => failure,
                }
            })
        });
        match keys {
            Ok(keys) => Ok(Self {
                session,
                keys,
                node_id: access.node_id,
                generation: entered.generation,
                _connected: access.connected.clone(),
            }),
            Err(failure) => {
                // Report the first failure, not this one.
                let _ = session.close();
                Err(failure)
            }
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock()
}
