//! Sends a call to one of several signers, and to the next one if the first cannot decide it or stays silent.

use std::{
    fmt::Display,
    future::{Future, poll_fn},
    pin::Pin,
    sync::{
        Arc, LazyLock, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    task::Poll,
    time::{Duration, Instant},
};

use holdfast_ops::{outage::Outage, trace};
use holdfast_proto::{
    Message,
    error::Error,
    rule::Rule,
    signer::v1,
    signers::LARGEST_REQUEST,
    tls::{ConnectError, Credentials},
};
use parking_lot::{Mutex, MutexGuard};
use tonic::{Status, client::Grpc};

use super::{
    call::{Call, Shared},
    choice::Choice,
    connection::Connection,
};

pub(super) struct Signers {
    all: Vec<Signer>,
    choice: Mutex<Choice>,
    /// As reported by the first signer that answered.
    node_id: OnceLock<Vec<u8>>,
}

struct Signer {
    endpoint: String,
    connection: Arc<Connection>,
    outage: Outage,
    /// It belongs to the same node and guard as the others.
    is_ours: AtomicBool,
}

/// How long to wait for one signer's answer. It is long, because HSMs can be slow.
const ATTEMPT: Duration = Duration::from_secs(10);
/// A request gets one more second for so many bytes, which may have to come back as well.
const BYTES_A_SECOND: usize = 1 << 20;
/// A signed PSBT is as large as the request, and its signatures.
const LARGEST_ANSWER: usize = LARGEST_REQUEST + (1 << 20);
/// How long one of several signers may take to say whether it is ready.
const READY_TIMEOUT: Duration = Duration::from_secs(2);

impl Signers {
    /// Connects at the first call. Must be called inside a runtime.
    pub(super) fn new(endpoints: &[String], credentials: &Credentials) -> Self {
        let signer = |endpoint: &String| Signer {
            endpoint: endpoint.clone(),
            connection: Connection::new(endpoint, credentials),
            outage: Outage::default(),
            is_ours: AtomicBool::new(false),
        };
        Self {
            all: endpoints.iter().map(signer).collect(),
            choice: Mutex::new(Choice::new(endpoints.len())),
            node_id: OnceLock::new(),
        }
    }

    pub(super) fn count(&self) -> usize {
        self.all.len()
    }

    pub(super) fn endpoint(&self, signer: usize) -> &str {
        &self.all[signer].endpoint
    }

    pub(super) fn slowness(&self, signer: usize) -> Option<Duration> {
        self.choice().slowness(signer)
    }

    /// Asks until a signer has decided the call. Fails if none does.
    pub(super) async fn ask<Q, A>(
        self: &Arc<Self>,
        call: &Call,
        request: Q,
        traceparent: Option<&str>,
    ) -> Result<A, Error>
    where
        Q: Message + 'static,
        A: Message + Default + 'static,
    {
        match &self.all[..] {
            [only] => only.send(call, Arc::new(request), traceparent).await.map_err(|error| only.named(error)),
            _ => self.ask_several(call, Arc::new(request), traceparent).await,
        }
    }

    /// The first decision counts, and no other can differ from it. Each signer compares its records with the shared
    /// store before it permits or refuses anything, and a repeated request gets the same answer.
    async fn ask_several<Q, A>(
        self: &Arc<Self>,
        call: &Call,
        request: Arc<Q>,
        traceparent: Option<&str>,
    ) -> Result<A, Error>
    where
        Q: Message + 'static,
        A: Message + Default + 'static,
    {
        self.look_at_silent();
        let work = expected_work(&*request);
        let (order, patience) = {
            let mut choice = self.choice();
            (choice.order(call.needs), choice.patience(call.patience, Instant::now()) + work)
        };
        let mut left = order.into_iter();
        let mut next = left.next();
        let mut asked = Vec::new();
        let mut undecided = Undecided::default();
        loop {
            if let Some(signer) = next.take() {
                let answer = Box::pin(self.send(signer, call, request.clone(), traceparent));
                asked.push(Attempt { signer, since: Instant::now(), answer });
            }
            let (signer, since, answer) = tokio::select! {
                answered = first(&mut asked) => answered,
                () = tokio::time::sleep(patience), if left.len() > 0 => {
                    self.choice().hedged(Instant::now());
                    next = left.next();
                    continue;
                }
            };
            match answer {
                Err(error) if may_be_decided_elsewhere(&error) => {
                    self.failed(signer, &error);
                    undecided.add(self.endpoint(signer), error);
                    next = left.next();
                    if next.is_none() && asked.is_empty() {
                        return Err(undecided.into());
                    }
                }
                decided => {
                    let earlier = asked.iter().filter(|other| other.since < since).map(|other| other.signer);
                    let was_away = {
                        let mut choice = self.choice();
                        earlier.for_each(|signer| choice.overtaken(signer));
                        choice.decided(signer, since.elapsed().saturating_sub(work))
                    };
                    self.report_back(signer, was_away);
                    return decided;
                }
            }
        }
    }

    /// Sends a call to one signer.
    pub(super) async fn ask_one<Q, A>(&self, signer: usize, call: &Call, request: Q) -> Result<A, Error>
    where
        Q: Message + 'static,
        A: Message + Default + 'static,
    {
        self.send(signer, call, Arc::new(request), None).await
    }

    async fn send<Q, A>(
        &self,
        signer: usize,
        call: &Call,
        request: Arc<Q>,
        traceparent: Option<&str>,
    ) -> Result<A, Error>
    where
        Q: Message + 'static,
        A: Message + Default + 'static,
    {
        if self.count() > 1 && !self.all[signer].is_ours.load(Ordering::Relaxed) {
            self.look(signer).await?;
        }
        self.all[signer].send(call, request, traceparent).await
    }

    /// Asks a signer whether it is ready. If not, it gets calls only after the others.
    pub(super) async fn look(&self, signer: usize) -> Result<v1::GetNodeInfoResponse, Error> {
        static CALL: LazyLock<Call> = LazyLock::new(|| Call::new("get_node_info"));
        let asked = Instant::now();
        self.choice().looks_at(signer, asked);
        let ask = || self.all[signer].send(&CALL, Arc::new(v1::GetNodeInfoRequest {}), None);
        let answer = async {
            match ask().await {
                // If a call is given up while it connects, tonic hands that attempt's failure to the next call, however
                // much later it comes.
                Err(Error::Unavailable { .. }) if asked.elapsed() < READY_TIMEOUT => ask().await,
                answer => answer,
            }
        };
        if self.count() == 1 {
            let info: v1::GetNodeInfoResponse = answer.await?;
            if !info.not_ready_reason.is_empty() {
                self.all[signer].connection.renew();
            }
            return Ok(info);
        }
        let answer = match tokio::time::timeout(READY_TIMEOUT, answer).await {
            Ok(answer) => answer.and_then(|info| self.must_be_ours(info)),
            Err(_) => Err(Error::unavailable(format!("no answer within {READY_TIMEOUT:?}"))),
        };
        self.all[signer].is_ours.fetch_or(answer.is_ok(), Ordering::Relaxed);
        match &answer {
            Ok(info) if info.not_ready_reason.is_empty() => {
                self.choice().probed(signer, asked.elapsed());
                let was_away = self.choice().answers(signer);
                self.report_back(signer, was_away);
            }
            Ok(info) => self.failed(signer, &info.not_ready_reason),
            Err(error) => self.failed(signer, error),
        }
        answer
    }

    /// Signers with separate guards would together sign what none of them would sign alone.
    fn must_be_ours(&self, info: v1::GetNodeInfoResponse) -> Result<v1::GetNodeInfoResponse, Error> {
        if !info.shared_guard {
            return Err(Error::unavailable(
                "its guard is its own, so it cannot be used together with others: give all signers the same [guard]",
            ));
        }
        match self.node_id.get_or_init(|| info.node_id.clone()) == &info.node_id {
            true => Ok(info),
            false => Err(Error::unavailable("it belongs to another node than the other signers")),
        }
    }

    /// Finds out in the background whether silent signers answer again, so that no call has to wait for them.
    fn look_at_silent(self: &Arc<Self>) {
        let due = self.choice().due(Instant::now());
        for signer in due {
            let this = self.clone();
            tokio::spawn(async move { drop(this.look(signer).await) });
        }
    }

    fn failed(&self, signer: usize, why: &dyn Display) {
        let is_new = self.choice().failed(signer);
        let Signer { endpoint, outage, connection, .. } = &self.all[signer];
        connection.renew();
        if is_new && outage.failed() {
            tracing::warn!(signer = endpoint, %why, "a signer is unavailable");
        }
    }

    fn report_back(&self, signer: usize, was_away: bool) {
        let Signer { endpoint, outage, .. } = &self.all[signer];
        if was_away && let Some(away) = outage.over() {
            tracing::info!(signer = endpoint, away_ms = away.as_millis() as u64, "a signer is back");
        }
    }

    fn choice(&self) -> MutexGuard<'_, Choice> {
        self.choice.lock()
    }
}

impl Signer {
    async fn send<Q, A>(&self, call: &Call, request: Arc<Q>, traceparent: Option<&str>) -> Result<A, Error>
    where
        Q: Message + 'static,
        A: Message + Default + 'static,
    {
        let mut client = Grpc::new(self.connection.channel()).max_decoding_message_size(LARGEST_ANSWER);
        let patience = ATTEMPT + Duration::from_secs((request.encoded_len() / BYTES_A_SECOND) as u64);
        let answer = async {
            client.ready().await.map_err(|error| Status::from_error(Box::new(error)))?;
            client.unary(trace::request(request, traceparent), call.path.clone(), Shared::default()).await
        };
        let answer = match tokio::time::timeout(patience, answer).await {
            Ok(Ok(response)) => Ok(response.into_inner()),
            Ok(Err(status)) => Err(explain(status)),
            Err(_) => Err(Error::unavailable(format!("no answer within {patience:?}"))),
        };
        if answer.as_ref().is_err_and(may_be_decided_elsewhere) {
            self.connection.renew();
        }
        answer
    }

    /// Adds the signer's address to the reason of an outage.
    fn named(&self, error: Error) -> Error {
        match error {
            Error::Unavailable { what, retry_after_ms } => {
                Error::Unavailable { what: named(&self.endpoint, &what), retry_after_ms }
            }
            other => other,
        }
    }
}

/// A call that a signer has not answered yet.
struct Attempt<'a, A> {
    signer: usize,
    since: Instant,
    answer: Pin<Box<dyn Future<Output = Result<A, Error>> + Send + 'a>>,
}

/// Waits for the first answer, and removes its attempt.
async fn first<A>(asked: &mut Vec<Attempt<'_, A>>) -> (usize, Instant, Result<A, Error>) {
    poll_fn(|context| {
        for i in 0..asked.len() {
            if let Poll::Ready(answer) = asked[i].answer.as_mut().poll(context) {
                let Attempt { signer, since, .. } = asked.swap_remove(i);
                return Poll::Ready((signer, since, answer));
            }
        }
        Poll::Pending
    })
    .await
}

/// Large requests ask for many signatures. Asking a second signer would double that work, so they get more time.
fn expected_work(request: &impl Message) -> Duration {
    // An HTLC has about 50 bytes, and a busy machine signs it in a quarter of a millisecond.
    Duration::from_micros(5) * u32::try_from(request.encoded_len()).unwrap_or(u32::MAX)
}

fn may_be_decided_elsewhere(error: &Error) -> bool {
    match error {
        // Signers never return `NotFound` or `AlreadyExists`, so neither is a decision.
        Error::Unavailable { .. }
        | Error::MayBeDone { .. }
        | Error::Internal(_)
        | Error::NotFound(_)
        | Error::AlreadyExists(_) => true,
        // This signer may be connected to an old copy of the guard, and the others to the right one.
        Error::Refused { rule, .. } => *rule == Rule::GuardBehind,
        Error::StaleTerm { .. } | Error::Misuse { .. } => false,
    }
}

/// Why no signer has decided a call.
#[derive(Default)]
struct Undecided {
    behind: Option<Error>,
    away: Vec<String>,
    retry_after_ms: Option<u32>,
}

impl Undecided {
    fn add(&mut self, endpoint: &str, error: Error) {
        match error {
            Error::Refused { .. } => self.behind = Some(error),
            Error::Unavailable { what, retry_after_ms } => {
                self.away.push(named(endpoint, &what));
                self.retry_after_ms = Some(self.retry_after_ms.map_or(retry_after_ms, |ms| ms.min(retry_after_ms)));
            }
            other => self.away.push(named(endpoint, &other.to_string())),
        }
    }
}

impl From<Undecided> for Error {
    fn from(undecided: Undecided) -> Self {
        let Undecided { behind, away, retry_after_ms } = undecided;
        behind.unwrap_or_else(|| Self::Unavailable {
            what: away.join("; "),
            retry_after_ms: retry_after_ms.unwrap_or(100),
        })
    }
}

/// Names the signer that failed. Connection errors already start with its address.
fn named(endpoint: &str, what: &str) -> String {
    match what.strip_prefix(endpoint) {
        Some(rest) if rest.starts_with(':') => format!("signer {what}"),
        _ => format!("signer {endpoint}: {what}"),
    }
}

/// Finds the reason of a failed connection among the status's sources: the status itself says only "transport error".
fn explain(status: Status) -> Error {
    match ConnectError::in_chain(&status) {
        Some(failed) => Error::unavailable(failed.to_string()),
        None => Error::from(status),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_signers_address_appears_once() {
        assert_eq!(named("a:1", "a:1: refused"), "signer a:1: refused");
        assert_eq!(named("a:1", "a:12: refused"), "signer a:1: a:12: refused");
        assert_eq!(named("a:1", "no answer within 10s"), "signer a:1: no answer within 10s");
    }

    #[test]
    fn a_signer_that_is_behind_says_more_than_one_that_is_away() {
        let refused = |retry_after_ms| Error::Unavailable { what: "refused".into(), retry_after_ms };
        let mut undecided = Undecided::default();
        undecided.add("a:1", refused(500));
        undecided.add("b:1", refused(100));
        let away = Error::Unavailable { what: "signer a:1: refused; signer b:1: refused".into(), retry_after_ms: 100 };
        assert_eq!(Error::from(undecided), away);
        let behind = Error::refused("guard-behind", "there was a commit 7");
        let mut undecided = Undecided::default();
        undecided.add("a:1", behind.clone());
        undecided.add("b:1", refused(100));
        assert_eq!(Error::from(undecided), behind);
    }
}
