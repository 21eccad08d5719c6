//! What each caller hears, for each result of a request's work and each state of the node.
//!
//! Released clients decide on a refund from these answers, so no cell may change.
//!
//! | cell | the caller hears |
//! |---|---|
//! | `same` | the work's own result |
//! | `refusal` | the work's refusal, in the field `refusal` of a gateway's answer |
//! | `lost`, `guard`, `aside` | "may be done", under the rule `database-behind`, `guard-behind` or `quarantine` |
//! | `behind` | a refusal under the rule `database-behind` |
//! | `retry` | `UNAVAILABLE` |

use std::{cell::Cell, sync::Arc};

use holdfast_commit::kv::BufferedKv;
use holdfast_hub::Relation;
use holdfast_proto::{error::Error, node::v1, rule::Rule, signer::v1::OldCopies};
use holdfast_requests::{
    metrics::NodeMetrics,
    quarantine::{Quarantine, Suspect},
    restore::Restore,
    spend::Requests,
};
use lightning::ln::types::ChannelId;

use self::{Caller::*, State::*};

const OPERATOR: &str = "
                                   Sound   Undecided SignersAway HeldBySigners HeldInCall Held Listening SetAside
    paid,failed,failed-part        same    same      same        same          same       lost retry     aside
    order,late                     same    same      same        same          lost       lost retry     aside
    misuse,not-found,exists        same    same      same        same          lost       lost retry     aside
    database-behind                lost    lost      lost        lost          lost       lost retry     aside
    guard-behind                   guard   guard     guard       guard         guard      lost retry     aside
    quarantine                     aside   aside     aside       aside         aside      lost retry     aside
    stale,unavailable,bug,doubt    same    same      same        same          same       lost retry     aside";

const GATEWAY: &str = "
                                   Sound   Undecided SignersAway HeldBySigners HeldInCall Held Listening SetAside
    paid                           same    same      same        same          same       lost retry     aside
    failed,failed-part             same    same      retry       lost          lost       lost retry     aside
    order                          refusal refusal   retry       lost          lost       lost retry     aside
    late                           refusal refusal   refusal     refusal       lost       lost retry     aside
    misuse,not-found,exists        same    same      retry       lost          lost       lost retry     aside
    database-behind                lost    lost      lost        lost          lost       lost retry     aside
    guard-behind                   guard   guard     guard       guard         guard      lost retry     aside
    quarantine                     aside   aside     aside       aside         aside      lost retry     aside
    stale,unavailable,bug,doubt    same    same      same        same          same       lost retry     aside";

const LOOKUP: &str = "
                                   Sound   Undecided SignersAway HeldBySigners HeldInCall Held Listening SetAside
    paid,failed                    same    same      same        same          same       lost retry     same
    order,misuse,not-found,exists  same    same      same        same          lost       lost retry     same
    database-behind                lost    lost      lost        lost          lost       lost retry     lost
    guard-behind                   guard   guard     guard       guard         guard      lost retry     guard
    stale,unavailable,bug,doubt    same    same      same        same          same       lost retry     same";

/// The failures that are confirmed outside a spending call. Their work is the search of the mempool.
const FAILURES: &str = "
                                   Sound   Undecided SignersAway HeldBySigners HeldInCall Held   Listening SetAside
    fence                          same    same      retry       behind        behind     behind retry     same
    withdrawal                     same    same      retry       lost          lost       lost   retry     same";

const REQUEST: Suspect = Suspect::Request([1; 32]);
const CHANNEL: ChannelId = ChannelId([2; 32]);
const STATES: [State; 8] = [Sound, Undecided, SignersAway, HeldBySigners, HeldInCall, Held, Listening, SetAside];

type Answer = Result<v1::SubmitResponse, Error>;

#[derive(Clone, Copy, Debug, PartialEq)]
enum State {
    Sound,
    /// An operator has accepted a loss, but has not decided on its requests.
    Undecided,
    SignersAway,
    /// The signers' next answer tells that the node is an old image.
    HeldBySigners,
    /// The node becomes held while the work runs.
    HeldInCall,
    Held,
    /// The node waits for its peers after a long absence.
    Listening,
    /// The request has crashed earlier leaders.
    SetAside,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Caller {
    Operator,
    Gateway,
    Lookup,
}

#[tokio::test(start_paused = true)]
async fn p6_no_caller_is_refused_a_request_that_may_be_paid() {
    for (caller, table) in [(Operator, OPERATOR), (Gateway, GATEWAY), (Lookup, LOOKUP)] {
        for (name, state, expected) in cells(table) {
            let node = Node::new(state);
            let answer = node.beside_signers(node.call(caller, result(name))).await;
            assert_eq!(describe(&answer, &result(name)), expected, "{caller:?}, {name}, {state:?}: {answer:?}");

            let is_stopped = matches!(state, Held | Listening) || state == SetAside && caller != Lookup;
            assert_eq!(node.has_worked.get(), !is_stopped, "{caller:?}, {name}, {state:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn p6_a_failure_is_final_only_if_the_signers_have_recorded_it_and_the_node_is_not_held() {
    for (name, state, expected) in cells(FAILURES) {
        let node = Node::new(state);
        let answer = node.beside_signers(node.confirm_failure(name)).await.map(|()| Default::default());
        assert_eq!(describe(&answer, &Ok(Default::default())), expected, "{name}, {state:?}: {answer:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn p6_the_signers_hear_of_each_spending_call_that_has_an_answer() {
    for (caller, name, is_reported) in [
        (Operator, "paid", true),
        (Operator, "order", false),
        (Gateway, "paid", true),
        (Gateway, "late", true),
        (Gateway, "unavailable", false),
        (Lookup, "paid", false),
    ] {
        let node = Node::new(Sound);
        let _ = node.call(caller, result(name)).await;
        assert_eq!(node.restore.advance([0, 0]).is_some(), is_reported, "{caller:?}, {name}");
    }
}

struct Node {
    state: State,
    restore: Arc<Restore>,
    requests: Requests,
    has_worked: Cell<bool>,
}

impl Node {
    fn new(state: State) -> Self {
        let kv = Arc::new(BufferedKv::new(Arc::default(), []));
        let restore = Arc::new(Restore::load(kv.clone(), Default::default()));
        match state {
            Undecided => restore.note_undecided(),
            Held => restore.note_stale(CHANNEL),
            Listening => restore.listen_for([CHANNEL].into()),
            SetAside => kv.put("quarantine", &REQUEST.to_string(), br#"{"crash":"","since_s":0,"until_s":0}"#.to_vec()),
            Sound | SignersAway | HeldBySigners | HeldInCall => {}
        }
        let quarantine = Arc::new(Quarantine::load(kv, 1, NodeMetrics::default(), |_| Relation::Channel));
        let requests = Requests::new(Arc::default(), restore.clone(), quarantine);
        Self { state, restore, requests, has_worked: Cell::new(false) }
    }

    async fn call(&self, caller: Caller, result: Answer) -> Answer {
        match caller {
            Operator => self.requests.spend(REQUEST, |_| self.work(result)).await,
            Gateway => self.requests.spend_for_gateway(REQUEST, |_| self.work(result)).await,
            Lookup => self.requests.look_up(self.work(result)).await,
        }
    }

    async fn confirm_failure(&self, name: &str) -> Result<(), Error> {
        let search = self.work(Ok(()));
        if name == "fence" {
            self.restore.confirm_failures(search).await
        } else {
            self.restore.final_failure(search).await
        }
    }

    async fn work<T>(&self, result: T) -> T {
        self.has_worked.set(true);
        if self.state == HeldInCall {
            self.restore.note_stale(CHANNEL);
        }
        result
    }

    /// Runs `call` while the signers record each report of the node.
    async fn beside_signers<T>(&self, call: impl Future<Output = T>) -> T {
        tokio::pin!(call);
        loop {
            tokio::select! {
                biased;
                answer = &mut call => return answer,
                () = self.restore.due(), if self.state != SignersAway => {}
            }
            if let Some(progress) = self.restore.advance([0, 0]) {
                if self.state == HeldBySigners {
                    self.restore.saw_old_copies(OldCopies { serial: 1, held: false });
                }
                self.restore.reported(progress);
            }
        }
    }
}

/// Returns the name of the row, the state and the expected answer of each cell.
fn cells(table: &str) -> Vec<(&str, State, &str)> {
    let mut lines = table.trim().lines().map(|line| line.split_whitespace().collect::<Vec<_>>());
    assert_eq!(lines.next().unwrap(), STATES.map(|state| format!("{state:?}")));
    let mut cells = Vec::new();
    for line in lines {
        assert_eq!(line.len(), 1 + STATES.len(), "{line:?}");
        for name in line[0].split(',') {
            cells.extend(STATES.into_iter().zip(&line[1..]).map(|(state, expected)| (name, state, *expected)));
        }
    }
    cells
}

fn result(name: &str) -> Answer {
    let payment = |status: v1::PaymentStatus| v1::SubmitResponse {
        payment: Some(v1::Payment { status: status.into(), ..Default::default() }),
        ..Default::default()
    };
    let why = "the work's reason";
    match name {
        "paid" => Ok(payment(v1::PaymentStatus::Succeeded)),
        "failed" => Ok(payment(v1::PaymentStatus::Failed)),
        "failed-part" => {
            Ok(v1::SubmitResponse { failed_part: Some(Default::default()), ..payment(v1::PaymentStatus::Pending) })
        }
        "order" | "late" | "database-behind" | "guard-behind" | "quarantine" => Err(Error::refused(name, why)),
        "misuse" => Err(Error::misuse("amount_sat", why)),
        "not-found" => Err(Error::NotFound(why.into())),
        "exists" => Err(Error::AlreadyExists(why.into())),
        "stale" => Err(Error::StaleTerm { newest: 2 }),
        "unavailable" => Err(Error::unavailable(why)),
        "bug" => Err(Error::Internal(why.into())),
        "doubt" => Err(Error::may_be_done(Rule::KeyInUse, why)),
        _ => panic!("no result is named {name}"),
    }
}

fn describe(answer: &Answer, result: &Answer) -> &'static str {
    match (answer, result) {
        _ if answer == result => "same",
        (Ok(answer), Err(Error::Refused { rule, why })) if *answer == refusal(*rule, why) => "refusal",
        (Err(Error::MayBeDone { rule: Rule::DatabaseBehind, .. }), _) => "lost",
        (Err(Error::MayBeDone { rule: Rule::GuardBehind, .. }), _) => "guard",
        (Err(Error::MayBeDone { rule: Rule::Quarantine, .. }), _) => "aside",
        (Err(Error::Refused { rule: Rule::DatabaseBehind, .. }), _) => "behind",
        (Err(Error::Unavailable { .. }), _) => "retry",
        _ => "something else",
    }
}

fn refusal(rule: Rule, reason: &str) -> v1::SubmitResponse {
    v1::SubmitResponse { refusal: Some(v1::SubmitRefusal::new(rule, reason)), ..Default::default() }
}
