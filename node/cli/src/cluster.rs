//! Makes calls on the replicas, and explains to people what went wrong.

use std::{
    io::{self, IsTerminal, Write},
    pin::pin,
    sync::Arc,
    time::{Duration, Instant},
};

pub use holdfast_client::{Answer, Client, Seen};
use holdfast_client::{Cause, Mismatch, Node, Patience, Pins, Problem};
use holdfast_ops::exit::Exit;
use holdfast_proto::{
    Message,
    error::Error,
    node::v1,
    quorum::{digest, request_id},
    rule::Rule,
    signer::v1::{Order, SignedOrder},
    signers::Signers,
    tls::Credentials,
};
use serde_json::json;
use tokio::{
    sync::OnceCell,
    time::{sleep, timeout},
};
use tonic::{Response, Status};

use crate::{
    commands::policy, failure::Failure, idempotency::Key, key_files::KeyFiles, lookup::Lookups, settings::Settings,
    shown::printable,
};

#[derive(Debug)]
pub struct Cluster {
    settings: Settings,
    info: OnceCell<v1::GetInfoResponse>,
    /// Whether a person reads stderr and may be asked questions.
    pub interactive: bool,
}

/// What to do when the answer to a call is late. Every call may be repeated: those that create something or move money
/// have an idempotency key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Call<'a> {
    /// Normally answered at once. The command gives up after `--timeout`.
    Quick(Option<&'a Key>),
    /// The command never gives up, because the call may take long, or because the operator must learn the outcome.
    Patient(Option<&'a Key>),
}

impl<'a> Call<'a> {
    fn key(self) -> Option<&'a Key> {
        let (Self::Quick(key) | Self::Patient(key)) = self;
        key
    }
}

/// The answer to a call whose order waits for approval.
struct Pending(String);

impl Cluster {
    pub fn new(settings: Settings, interactive: bool) -> Self {
        Self { settings, info: OnceCell::new(), interactive }
    }

    pub fn credentials(&self) -> &Credentials {
        &self.settings.credentials
    }

    pub fn key_files(&self) -> &KeyFiles {
        &self.settings.key_files
    }

    pub fn lookups(&self) -> &Lookups {
        &self.settings.lookups
    }

    /// Asks every configured replica, and the leader that they name. With `only_leader`, stops when it has found the
    /// leader. Asks again if none answers, because a load balancer may have chosen a machine that has just died.
    pub async fn look(&self, only_leader: bool) -> Result<Vec<Seen>, Failure> {
        let (began, mut seen) = (Instant::now(), Vec::new());
        for _ in 0..MOST_LOOKS {
            seen = self.settings.replicas().look(only_leader).await.map_err(|cause| explain(&cause))?;
            let has_answer = seen.iter().any(|seen| seen.answer.as_ref().err().is_none_or(Problem::is_answer));
            if has_answer || began.elapsed() >= BALANCER_NOTICES.min(self.settings.patience) {
                break;
            }
        }
        Ok(seen)
    }

    /// Makes `call` on the leader. Until the timeout, looks for a leader, and for the next one if the answer is lost.
    /// A patient call also waits for its order's approvers.
    pub async fn on_leader<A: 'static>(
        &self,
        kind: Call<'_>,
        call: impl AsyncFn(Client) -> Result<Response<A>, Status>,
    ) -> Result<A, Failure> {
        let (node, mut told) = (Node::new(self.settings.replicas(), self.settings.patience), false);
        loop {
            let began = Instant::now();
            match self.attempt(&node, kind, &call, told).await? {
                Ok(answer) => return Ok(answer),
                Err(Pending(why)) if !std::mem::replace(&mut told, true) => {
                    // If this cannot be written, there is nowhere left to report it.
                    let _ = writeln!(io::stderr(), "{}", waiting(&why, kind.key(), self.interactive));
                }
                Err(_) => {}
            }
            // Each attempt shows the signers all orders of a batch again.
            sleep((4 * began.elapsed()).clamp(Duration::from_secs(1), Duration::from_secs(10))).await;
        }
    }

    /// Makes a call that pays with this signed `order`. The node answers only with an outcome, so this asks the signers
    /// whether a slow payment waits for approvers.
    pub async fn pay(
        &self,
        key: &Key,
        order: &[u8],
        call: impl AsyncFn(Client) -> Result<Response<v1::Payment>, Status>,
    ) -> Result<v1::Payment, Failure> {
        let tell = async || {
            if let Ok(Some(id)) = timeout(TELL_AFTER, self.waiting_id(order)).await {
                let why = format!("the order waits: approvers run `holdfast order approve {id}`");
                // If this cannot be written, there is nowhere left to report it.
                let _ = writeln!(io::stderr(), "{}", waiting(&why, Some(key), self.interactive));
            }
        };
        let mut payment = pin!(self.on_leader(Call::Patient(Some(key)), call));
        let Ok(early) = timeout(TELL_AFTER, &mut payment).await else { return tokio::join!(payment, tell()).0 };
        if early.as_ref().is_ok_and(|payment| payment.status() == v1::PaymentStatus::Pending) {
            tell().await;
        }
        early
    }

    /// The id under which this signed order waits. `None` also if no signer answers.
    async fn waiting_id(&self, order: &[u8]) -> Option<String> {
        let id = |order: &[u8]| Order::decode(order).ok().map(|order| order.id);
        let ours = id(&SignedOrder::decode(order).ok()?.order)?;
        let signers = self.signers().await.ok()?;
        let all = policy::get(&signers).await.ok()?.waiting.into_iter();
        let digests: Vec<_> =
            all.filter(|it| id(&it.order).as_ref() == Some(&ours)).map(|it| digest(&it.order)).collect();
        (!digests.is_empty()).then(|| request_id(digests))
    }

    async fn attempt<A: 'static>(
        &self,
        node: &Node,
        kind: Call<'_>,
        call: &impl AsyncFn(Client) -> Result<Response<A>, Status>,
        has_waited: bool,
    ) -> Result<Result<A, Pending>, Failure> {
        let work = |leader: Arc<Answer>| async move {
            match self.wait_for(kind, &leader.endpoint, call(leader.client())).await {
                Ok(Ok(answer)) => Ok(self.checked(answer).map(Ok)),
                Ok(Err(status)) => match (kind, Error::from(status.clone())) {
                    (Call::Patient(_), Error::Refused { rule: Rule::ApprovalPending, why }) => {
                        Ok(Ok(Err(Pending(why))))
                    }
                    _ => Err(status),
                },
                Err(given_up) => Ok(Err(given_up)),
            }
        };
        let failed = match node.on_leader(Patience::Limited, work).await {
            Ok(outcome) => return outcome,
            Err(failed) => failed,
        };
        let failure = self.explain_with_outages(&failed.cause).await;
        // Repeating the command would not help: its key belongs to another request.
        if failure.rule() == Some(Rule::KeyInUse) {
            return Err(failure);
        }
        // The next leader continues a request that waits for approval.
        let still_waits = has_waited && matches!(failure.exit, Exit::Unavailable | Exit::TryAgain);
        let Some(key) = kind.key().filter(|_| failed.may_be_done || still_waits) else { return Err(failure) };
        let is_answer = failure.exit == Exit::Software || failure.exit == Exit::NoPermission && failure.is_verdict;
        let exit = if is_answer { failure.exit } else { Exit::TryAgain };
        Err(Failure { exit, ..failure }.hint(may_have_been_done(key)))
    }

    /// Makes `call` on the leader if it finds one at once, and otherwise on any replica that answers.
    pub async fn on_any<A: 'static>(
        &self,
        call: impl AsyncFn(Client) -> Result<Response<A>, Status>,
    ) -> Result<A, Failure> {
        let mut seen = self.look(true).await?;
        // The leader, if there is one, was seen last.
        seen.reverse();
        let mut failure = None;
        for Seen { endpoint, answer } in &seen {
            if let Ok(answer) = answer {
                match self.wait_for(Call::Quick(None), endpoint, call(answer.client())).await? {
                    Ok(answer) => return self.checked(answer),
                    Err(status) => failure = failure.or(Some(Failure::of_call(&status, endpoint))),
                }
            }
        }
        seen.reverse();
        Err(failure.unwrap_or_else(|| no_leader(&seen)))
    }

    /// Makes `call` once on one replica, even if that cannot tell who leads.
    pub async fn on_one<A>(
        &self,
        endpoint: &str,
        call: impl AsyncFn(Client) -> Result<Response<A>, Status>,
    ) -> Result<A, Failure> {
        let channel = self.settings.replicas().reach(endpoint).await;
        let channel = channel.map_err(|problem| Failure::new(Exit::Unavailable, problem.to_string()))?;
        let answer = self.wait_for(Call::Quick(None), endpoint, call(Client::new(channel))).await?;
        answer.map(Response::into_inner).map_err(|status| Failure::of_call(&status, endpoint))
    }

    /// Asks the replica that has answered. Behind a load balancer, a new connection could reach another one.
    pub async fn diagnose(&self, Seen { endpoint, answer }: &Seen) -> Result<v1::DiagnoseResponse, Failure> {
        let call = async |mut c: Client| c.diagnose(v1::DiagnoseRequest {}).await;
        let Ok(reached) = answer else { return self.on_one(endpoint, call).await };
        let answer = self.wait_for(Call::Quick(None), endpoint, call(reached.client())).await?;
        answer.map(Response::into_inner).map_err(|status| Failure::of_call(&status, endpoint))
    }

    /// For the node's id and network. Asks only once, because a command may sign many orders.
    pub async fn info(&self) -> Result<&v1::GetInfoResponse, Failure> {
        let call = async |mut c: Client| c.get_info(v1::GetInfoRequest {}).await;
        self.info.get_or_try_init(|| self.on_leader(Call::Quick(None), call)).await
    }

    /// Returns the signers that the leader uses.
    pub async fn signers(&self) -> Result<Signers, Failure> {
        Ok(Signers::new(self.info().await?.signers.clone(), self.credentials().clone()))
    }

    pub fn pins(&self) -> Option<&Pins> {
        self.settings.pins.as_ref()
    }

    /// Runs a check, if pins are configured.
    pub fn with_pins(&self, check: impl FnOnce(&Pins) -> Result<(), Mismatch>) -> Result<(), Failure> {
        let checked = self.settings.pins.as_ref().map_or(Ok(()), check);
        checked.map_err(|mismatch| Failure::new(Exit::NoPermission, mismatch.to_string()))
    }

    fn checked<A: 'static>(&self, answer: Response<A>) -> Result<A, Failure> {
        self.with_pins(|pins| pins.check(answer.get_ref()))?;
        Ok(answer.into_inner())
    }

    /// Waits for an answer, tells the user after a while, and gives up on quick calls.
    async fn wait_for<A>(&self, kind: Call<'_>, endpoint: &str, answer: impl Future<Output = A>) -> Result<A, Failure> {
        let patience = self.settings.patience;
        let gives_up = async {
            if let Call::Patient(_) = kind {
                std::future::pending::<()>().await;
            }
            // The question ends with the timeout, so that it does not delay the command.
            let for_diagnosis = DIAGNOSIS.min(patience / 4 * 3);
            sleep(patience - for_diagnosis).await;
            tokio::join!(self.outages(endpoint, for_diagnosis), sleep(for_diagnosis)).0
        };
        let answer = async {
            let mut answer = pin!(answer);
            tokio::select! {
                answer = &mut answer => answer,
                () = self.tell_of_delay(kind, endpoint), if self.interactive => answer.await,
            }
        };
        tokio::select! {
            answer = answer => Ok(answer),
            outages = gives_up => Err(given_up(kind, endpoint, patience, outages)),
        }
    }

    async fn tell_of_delay(&self, kind: Call<'_>, endpoint: &str) {
        sleep(TELL_AFTER).await;
        let mut text = format!("still waiting for the outcome from replica {endpoint}");
        if let Some(key) = kind.key() {
            text += &format!("; if you stop now, {}", repeat(key));
        }
        // If these cannot be written, there is nowhere left to report it.
        let _ = writeln!(io::stderr(), "{text}");
        // A script with many slow payments must not start an examination for each.
        if io::stderr().is_terminal()
            && let Some(outages) = self.outages(endpoint, DIAGNOSIS).await
        {
            let _ = writeln!(io::stderr(), "{outages}");
        }
    }

    /// Asks a replica which parts do not work. Returns `None` if it knows of none, or does not say so in time.
    async fn outages(&self, endpoint: &str, patience: Duration) -> Option<String> {
        let ask = async {
            let channel = self.settings.replicas().reach(endpoint).await.ok()?;
            Client::new(channel).diagnose(v1::DiagnoseRequest {}).await.ok()
        };
        let findings = timeout(patience, Box::pin(ask)).await.ok()??.into_inner().findings;
        let outages = findings.iter().filter(|found| found.severity() == v1::FindingSeverity::Outage);
        let lines: Vec<_> = outages.map(|found| printable(&format!("{}: {}", found.subject, found.finding))).collect();
        (!lines.is_empty()).then(|| format!("the node has an outage: {}", lines.join("; ")))
    }

    /// Like [`explain`], but if no replica leads, a standby says which part keeps it from taking over.
    async fn explain_with_outages(&self, cause: &Cause) -> Failure {
        let mut failure = explain(cause);
        if let Cause::NoLeader(seen) = cause
            && let Some(standby) = seen.iter().find(|seen| seen.answer.is_ok())
            && let Some(outages) = self.outages(&standby.endpoint, DIAGNOSIS.min(self.settings.patience)).await
        {
            failure.message += &format!("\n  {outages}");
        }
        failure
    }
}

/// All items of a list that comes in pages: `page` takes a page token, and returns the items and the next token.
pub async fn pages<T>(page: impl AsyncFn(String) -> Result<(Vec<T>, String), Failure>) -> Result<Vec<T>, Failure> {
    let (mut all, mut token) = (Vec::new(), String::new());
    loop {
        let (items, next) = page(token).await?;
        all.extend(items);
        if next.is_empty() {
            return Ok(all);
        }
        token = next;
    }
}

/// How long to wait for an answer before telling the user.
const TELL_AFTER: Duration = Duration::from_secs(2);
/// How often to ask replicas that do not answer. A load balancer chooses anew for each connection, so no pause is needed.
const MOST_LOOKS: u32 = 20;
/// How long the stack's load balancer may still use a dead replica: two health checks, and the timeout of the second.
const BALANCER_NOTICES: Duration = Duration::from_secs(13);
/// How long a replica may take to examine its parts.
const DIAGNOSIS: Duration = Duration::from_secs(8);

/// The notice that an order waits. For programs, it is one line of JSON.
fn waiting(why: &str, key: Option<&Key>, interactive: bool) -> String {
    let advice = key.map_or_else(|| "repeat the command after the approval".into(), repeat);
    let (message, hint) = (printable(why), format!("stopping this command cancels nothing: {advice}"));
    if interactive {
        return format!("{message}\n{hint}");
    }
    json!({ "waiting": { "message": message, "hint": hint, "idempotency_key": key.map(Key::to_string) } }).to_string()
}

fn repeat(key: &Key) -> String {
    format!("repeat the command with `--idempotency-key {key}` to learn the outcome; nothing is done twice")
}

fn may_have_been_done(key: &Key) -> String {
    format!("it may have been done: {}", repeat(key))
}

fn given_up(kind: Call<'_>, endpoint: &str, patience: Duration, outages: Option<String>) -> Failure {
    let message = match outages {
        Some(outages) => format!("no answer within {patience:?}, and {outages}"),
        None => format!("replica {endpoint} has not answered within {patience:?}"),
    };
    Failure::new(Exit::TryAgain, message).hint(match kind.key() {
        Some(key) => may_have_been_done(key),
        None => "`holdfast doctor` says what to fix; --timeout sets how long to wait".into(),
    })
}

pub fn explain(cause: &Cause) -> Failure {
    match cause {
        Cause::NoLeader(seen) => no_leader(seen),
        Cause::Replica { endpoint, problem } => explain_problem(endpoint, problem),
    }
}

pub fn explain_problem(endpoint: &str, problem: &Problem) -> Failure {
    let unreached = || Failure::new(Exit::Unavailable, problem.to_string());
    match problem {
        Problem::Unreached(_) => unreached(),
        Problem::Certificate(error) => Failure::of_certificates(error).unwrap_or_else(unreached),
        Problem::Status(status) => Failure::of_call(status, endpoint),
    }
}

/// Explains why none of these replicas leads.
pub fn no_leader(seen: &[Seen]) -> Failure {
    let stands_by = seen.iter().any(|seen| seen.answer.is_ok());
    let mut answers = seen.iter().filter_map(|seen| {
        let problem = seen.answer.as_ref().err().filter(|problem| problem.is_answer())?;
        Some(explain_problem(&seen.endpoint, problem))
    });
    // As a rule, all replicas have the same problem: one report is enough.
    if !stands_by && let Some(first) = answers.next() {
        return first;
    }
    let mut message = if stands_by { "no replica leads" } else { "no replica answers" }.to_owned();
    for Seen { endpoint, answer } in seen {
        let said = match answer {
            Ok(Answer { leader, .. }) if leader.leader.is_empty() => "stands by, and knows of no leader".to_owned(),
            Ok(Answer { leader, .. }) => format!("stands by, and says that {} leads", leader.leader),
            Err(problem) => explain_problem(endpoint, problem).message,
        };
        message += &format!("\n  {endpoint}: {said}");
    }
    Failure::new(Exit::Unavailable, message).hint(if stands_by {
        "a takeover needs Postgres and a signer: `holdfast doctor` says what to fix"
    } else {
        "check that the replicas are running, and that these are their API addresses"
    })
}
