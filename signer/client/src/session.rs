//! Makes the calls of one leader. Repeats them until the signer answers, and ends the process when the term or the
//! deadline is over.

use std::{
    fmt,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use holdfast_ops::{progress, trace::TARGET};
use holdfast_proto::{
    error::{Error, is_guard_behind},
    rule::Rule,
    signer::v1,
    tls::Credentials,
};
use tokio::{
    runtime::{Handle, RuntimeFlavor},
    sync::watch,
};
use tracing::Span;

use crate::{grpc::Grpc, metrics::Metrics, signed::Signed, transport::Transport};

/// The signers' addresses, and how long to wait for them.
#[derive(Clone)]
pub struct ClientConfig {
    /// `host:port` of each signer. Several signers must share one guard store.
    pub endpoints: Vec<String>,
    /// How long to repeat a call while no signer answers. LDK's locks are held meanwhile, so the node makes no
    /// progress. It cannot work without the signer anyway, so set this to minutes.
    pub deadline: Duration,
    /// Must end the process (or panic, in a test), because an error returned to LDK would close channels. The thread of
    /// the failed call runs it. If it returns, that thread sleeps forever.
    pub on_fatal: Arc<dyn Fn(Fatal) + Send + Sync>,
}

impl ClientConfig {
    /// Returns the settings that do not concern the network.
    pub fn options(&self) -> Options {
        Options { deadline: self.deadline, on_fatal: self.on_fatal.clone() }
    }
}

/// [`ClientConfig`] without the network, for any [`Transport`].
#[derive(Clone)]
pub struct Options {
    pub deadline: Duration,
    pub on_fatal: Arc<dyn Fn(Fatal) + Send + Sync>,
}

/// Why the process must end. Any answer to LDK would be wrong.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Fatal {
    /// Another replica leads.
    StaleTerm { newest: u64 },
    /// No signer answered `call` in time.
    Deadline { call: &'static str, why: String },
    /// A rule refused a call that cannot fail in LDK, or refuses all calls of this replica.
    Refused { call: &'static str, why: String },
}

impl fmt::Display for Fatal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::StaleTerm { newest } => write!(f, "the signer knows of term {newest}: another replica leads"),
            Self::Deadline { call, why } => write!(f, "no signer answered {call} before the deadline: {why}"),
            Self::Refused { call, why } => write!(f, "the signer refused {call}, which cannot be refused: {why}"),
        }
    }
}

/// Raises the signers' term. Call this before [`crate::RemoteKeys::connect`]. Blocks and repeats until the config's
/// deadline. Returns the signers' newest term, which is `term`.
pub fn announce_term(config: &ClientConfig, credentials: &Credentials, term: u64) -> Result<u64, Error> {
    let session = Session::new(Arc::new(Grpc::new(&config.endpoints, credentials)?), config.options(), term);
    let request = v1::AnnounceTermRequest { term };
    session.attempt("announce_term", |signer| signer.announce_term(request)).map(|answer| answer.newest_term)
}

/// An invalid value in an answer is the signer's fault, not a misuse.
pub(crate) fn not_ours(error: Error) -> Error {
    Error::Internal(format!("the signer's answer: {error}"))
}

/// A refusal, the only error that reaches LDK.
#[derive(Debug)]
pub(crate) struct Refused;

pub(crate) struct Session {
    transport: Arc<dyn Transport>,
    options: Options,
    pub(crate) term: u64,
    pub(crate) metrics: Metrics,
    pub(crate) signed: Signed,
    /// LDK got an `Err` for a call that may succeed later.
    pub(crate) deferred: watch::Sender<bool>,
    pub(crate) blocks_pending: AtomicBool,
    pub(crate) awaits_peers: AtomicBool,
}

impl Session {
    pub(crate) fn new(transport: Arc<dyn Transport>, options: Options, term: u64) -> Self {
        let (metrics, signed) = (Metrics::default(), Signed::default());
        let (deferred, blocks_pending, awaits_peers) = Default::default();
        Self { transport, options, term, metrics, signed, deferred, blocks_pending, awaits_peers }
    }

    pub(crate) fn transport(&self) -> &dyn Transport {
        &*self.transport
    }

    /// Makes a call that LDK lets fail.
    pub(crate) fn ask<T>(
        &self,
        call: &'static str,
        attempt: impl Fn(&dyn Transport) -> Result<T, Error>,
    ) -> Result<T, Refused> {
        self.decide(call, attempt).map_err(|error| self.refusal(call, error, || false))
    }

    /// Repeats a call until it is decided, or until LDK may get an `Err`; see [`Self::refusal`].
    pub(crate) fn decide<T>(
        &self,
        call: &'static str,
        attempt: impl Fn(&dyn Transport) -> Result<T, Error>,
    ) -> Result<T, Error> {
        self.repeat_while(call, |error| must_wait(call, error), attempt)
    }

    /// Whether LDK has seen blocks that the signer has not.
    pub(crate) fn lacks_blocks(&self) -> bool {
        self.blocks_pending.load(Ordering::Relaxed)
    }

    /// Turns an error into the refusal that LDK gets. Ends the process if LDK must not get one. `was_reported` tells whether
    /// the log has the refusal already, for a call that LDK repeats.
    pub(crate) fn refusal(&self, call: &'static str, error: Error, was_reported: impl FnOnce() -> bool) -> Refused {
        match error {
            Error::StaleTerm { newest } => self.end(Fatal::StaleTerm { newest }),
            Error::Refused { rule: Rule::Identity, why } => {
                self.end(Fatal::Refused { call, why: format!("rule identity: {why}") })
            }
            // The signer does not know our term, because it has another guard or an older copy. That says nothing about
            // the channel, and an `Err` could close it.
            Error::Misuse { field, why, .. } if field == "term" => {
                self.end(Fatal::Refused { call, why: format!("term: {why}") })
            }
            error if must_wait(call, &error) => self.end(Fatal::Deadline { call, why: error.to_string() }),
            // LDK must not wait for the end of a pause under its locks, because it has to claim money meanwhile. It
            // repeats the call in `signer_unblocked`.
            error if is_paused(&error) || is_guard_behind(&error) => self.defer(call, error),
            // The signers' watchtower punishes first, or they wait for the peers. LDK asks again.
            Error::Refused { rule: Rule::PenaltyDeferred | Rule::Listening, why } => self.defer(call, why),
            // An operator may still give it a pass. LDK asks again until then.
            error if call == "sign_counterparty_commitment" || exceeds_limit(&error) => {
                if !was_reported() {
                    tracing::error!(call, %error, "the signer refused");
                }
                self.defer(call, error)
            }
            error => {
                tracing::error!(call, %error, "the signer refused");
                Refused
            }
        }
    }

    /// Lets LDK repeat a call in `signer_unblocked`.
    pub(crate) fn defer(&self, call: &'static str, why: impl fmt::Display) -> Refused {
        tracing::debug!(call, %why, "deferred");
        self.deferred.send_replace(true);
        Refused
    }

    /// Makes a call that cannot fail in LDK, so it also waits for the end of a pause. The signer never pauses key
    /// agreement, gossip or keys.
    pub(crate) fn demand<T>(&self, call: &'static str, attempt: impl Fn(&dyn Transport) -> Result<T, Error>) -> T {
        let passes = |error: &Error| is_undecided(error) || is_paused(error) || is_guard_behind(error);
        match self.repeat_while(call, passes, attempt).map_err(|error| self.refusal(call, error, || false)) {
            Ok(answer) => answer,
            Err(Refused) => self.end(Fatal::Refused { call, why: "see the log".into() }),
        }
    }

    /// Repeats a call until it is decided or the deadline passes.
    pub(crate) fn attempt<T>(
        &self,
        call: &'static str,
        attempt: impl Fn(&dyn Transport) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let is_early = |error: &Error| matches!(error, Error::Refused { rule: Rule::Listening, .. });
        self.repeat_while(call, |error| is_undecided(error) || is_early(error), attempt)
    }

    fn repeat_while<T>(
        &self,
        call: &'static str,
        passes: impl Fn(&Error) -> bool,
        attempt: impl Fn(&dyn Transport) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let started = Instant::now();
        // Only calls within a trace get a span.
        let span = match Span::current().is_none() {
            true => Span::none(),
            false => tracing::info_span!(target: TARGET, "signer call", otel.name = call, otel.kind = "client"),
        };
        let _traced = span.enter();
        let result = off_the_workers(|| {
            let mut pause = FIRST_PAUSE;
            loop {
                let error = match attempt(&*self.transport) {
                    Err(error) if passes(&error) => error,
                    decided => {
                        if pause != FIRST_PAUSE {
                            tracing::info!(call, waited = ?started.elapsed(), "the signer answers again");
                        }
                        return decided;
                    }
                };
                if started.elapsed() + pause > self.options.deadline {
                    return Err(error);
                }
                if pause == FIRST_PAUSE {
                    tracing::warn!(call, %error, "waiting for the signer");
                }
                self.metrics.repeated(call);
                // With a margin, because a loaded machine wakes this thread late.
                progress::excuse(2 * pause);
                thread::sleep(pause);
                pause = (pause * 2).min(LONGEST_PAUSE);
            }
        });
        self.metrics.answered(call, started.elapsed());
        if let Err(Error::Refused { rule, .. }) = &result
            && !matches!(rule, Rule::ApprovalPending | Rule::PenaltyDeferred | Rule::Listening)
        {
            self.metrics.refused(call, rule.name());
        }
        result
    }

    pub(crate) fn end(&self, fatal: Fatal) -> ! {
        tracing::error!(%fatal, "stopping");
        (self.options.on_fatal)(fatal);
        loop {
            thread::park();
        }
    }
}

const FIRST_PAUSE: Duration = Duration::from_millis(10);
/// Short, so that payments continue soon after the signer is back.
const LONGEST_PAUSE: Duration = Duration::from_millis(500);

/// Whether to repeat a call until the deadline, because LDK must not get an `Err`.
pub(crate) fn must_wait(call: &str, error: &Error) -> bool {
    // LDK closes a channel if it cannot validate a state. An operator may still repair the guard.
    is_undecided(error) || is_guard_behind(error) && call.starts_with("validate_")
}

/// Whether no signer has decided the call.
fn is_undecided(error: &Error) -> bool {
    match error {
        // Signers never return `NotFound` or `AlreadyExists`, so neither is a decision.
        Error::Unavailable { .. }
        | Error::MayBeDone { .. }
        | Error::Internal(_)
        | Error::NotFound(_)
        | Error::AlreadyExists(_) => true,
        Error::Refused { .. } | Error::StaleTerm { .. } | Error::Misuse { .. } => false,
    }
}

/// Whether a rule with a limit has refused the request. If the request is malformed too, no pass helps, and the channel
/// waits as it does when the operator gives none.
pub(crate) fn exceeds_limit(error: &Error) -> bool {
    matches!(error, Error::Refused { rule, .. } if rule.has_limit())
}

/// An operator has paused signing.
pub(crate) fn is_paused(error: &Error) -> bool {
    matches!(error, Error::Refused { rule: Rule::Paused, .. })
}

/// Whether a refusal concerns all channels, so that closing one is no remedy.
pub(crate) fn stops_node(error: &Error) -> bool {
    is_paused(error) || is_guard_behind(error)
}

/// Blocks, and lets the other tasks of a multi-threaded tokio runtime continue.
pub(crate) fn off_the_workers<T>(block: impl FnOnce() -> T) -> T {
    match Handle::try_current() {
        Ok(runtime) if runtime.runtime_flavor() == RuntimeFlavor::MultiThread => tokio::task::block_in_place(block),
        _ => block(),
    }
}
