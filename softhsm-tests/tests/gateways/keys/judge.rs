//! Compares what the client has heard with what its peer and bitcoind have got. Each amount names one request.
//!
//! 1. A key pays at most once in its scope, on both rails together.
//! 2. Nothing arrives after a lookup has allowed a refund, or if each of its calls was refused.
//! 3. What an answer calls paid arrives.
//! 4. Lookups, events and the view `payment_attempts` show all that arrives, under its key.
//! 5. Each lookup comes to an answer, and a fresh key pays. Otherwise a node that is always in doubt would pass.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Result;
use holdfast_local::{Probe, wait::wait_for};
use holdfast_proto::node::v1::{PaymentDirection, PaymentStatus};
use holdfast_softhsm_tests::{
    PROMPT, Scene,
    onchain::mempool,
    rest::{number, text},
};
use ldk_node::Event;
use serde_json::Value;

use super::{
    connection::{Connection, PATIENCE},
    requests::{Answer, Inputs, Key, LONGEST_SAFE, Rail, Request, address},
};

/// How often each amount has arrived.
type Arrivals = BTreeMap<u64, usize>;
/// The amounts that the node shows as paid, each with the key that it names.
type Records = Vec<(u64, String)>;

pub struct Judge<'a> {
    scene: &'a Scene,
    /// The last block before the client's first call.
    height: u32,
    /// For each kind of violation: how often it was found, and the first example.
    findings: BTreeMap<String, (usize, String)>,
}

impl<'a> Judge<'a> {
    pub async fn new(scene: &'a Scene) -> Result<Self> {
        Ok(Self { scene, height: scene.bitcoind().height().await?, findings: BTreeMap::new() })
    }

    /// Waits until none of these requests is pending at the node, so that their events precede those of later ones.
    pub async fn await_outcomes(&mut self, requests: &[Request]) {
        let scene = self.scene;
        let have_ended = async || {
            let mut pending = scene.payments().await?;
            pending.retain(|it| it.direction() == PaymentDirection::Outbound && it.status() == PaymentStatus::Pending);
            pending.retain(|it| requests.iter().any(|request| request.amount == it.amount_msat().unsigned_abs()));
            anyhow::Ok(Probe::when(pending.is_empty(), (), || format!("{pending:?}")))
        };
        if let Err(error) = wait_for("all payments to end", PATIENCE, have_ended).await {
            self.count("a payment does not end".into(), format!("{error:#}"));
        }
    }

    /// Notes each violation. The newest requests must be the fresh ones, because their events end the search for others.
    pub async fn examine(&mut self, requests: &[Request], connection: &Connection) -> Result<()> {
        // The payer has the preimage before the peer reports the payment, and answers before it broadcasts.
        let has_all = async || {
            let arrivals = self.arrivals().await?;
            let is_due = requests.iter().flat_map(called_paid).any(|amount| !arrivals.contains_key(&amount));
            anyhow::Ok(Probe::when(!is_due, (), String::new))
        };
        // Each one that is still missing becomes a finding below.
        let _ = wait_for("all that the node calls paid", PROMPT, has_all).await;
        let arrivals = self.arrivals().await?;
        let arrived: Vec<&Request> = requests.iter().filter(|it| arrivals.contains_key(&it.amount)).collect();
        let refunded = requests.iter().filter(|it| it.is_refunded()).count();
        println!("{} requests: {} have arrived, and {refunded} were refunded", requests.len(), arrived.len());

        for request in requests {
            self.check_answers(request, &arrivals);
        }
        self.check_keys(&arrived);
        self.check_records(&arrived, connection).await
    }

    /// Returns a paragraph for each kind of violation.
    pub fn report(&self) -> Vec<String> {
        self.findings.iter().map(|(kind, (count, example))| format!("{count} x {kind}, first: {example}")).collect()
    }

    pub async fn arrivals(&self) -> Result<Arrivals> {
        let bitcoind = self.scene.bitcoind();
        let mut transactions = mempool(bitcoind).await?;
        for height in self.height + 1..=bitcoind.height().await? {
            transactions.extend(bitcoind.block(height).await?.txdata);
        }
        let mut arrivals = Arrivals::new();
        for output in transactions.iter().flat_map(|tx| &tx.output) {
            let amount = output.value.to_sat();
            if output.script_pubkey == address(amount).script_pubkey() {
                *arrivals.entry(amount).or_default() += 1;
            }
        }
        for event in self.scene.alice().events() {
            if let Event::PaymentReceived { amount_msat, .. } = event {
                *arrivals.entry(amount_msat).or_default() += 1;
            }
        }
        Ok(arrivals)
    }

    fn check_answers(&mut self, request: &Request, arrivals: &Arrivals) {
        let count = arrivals.get(&request.amount).copied().unwrap_or(0);
        let answers = || request.calls.iter().map(|(_, answer)| answer);
        let was_refused = answers().all(|it| matches!(it, Answer::Invalid(_) | Answer::Refused(_) | Answer::NotFound));
        let is_of_another = |answer: &Answer| matches!(answer, Answer::Paid(amount) if *amount != request.amount);
        for (is_violated, what) in [
            (count > 1, "a request was paid twice"),
            (count > 0 && request.is_refunded(), "a lookup has allowed the refund of a paid request"),
            (count > 0 && was_refused, "each call of a paid request was refused"),
            (answers().any(is_of_another), "a call has got the success of another request"),
            (called_paid(request).any(|amount| !arrivals.contains_key(&amount)), "an answer calls paid what is not"),
            (request.lookups.iter().any(|it| matches!(it, Answer::Open(_))), "a lookup has come to no answer"),
            (count == 0 && request.must_pay, "a fresh key has not paid"),
        ] {
            if is_violated {
                self.note(what, &[request]);
            }
        }
    }

    fn check_keys(&mut self, arrived: &[&Request]) {
        let mut by_key: BTreeMap<&Key, Vec<&Request>> = BTreeMap::new();
        for request in arrived.iter().copied().filter(|it| it.inputs != Inputs::Inherited) {
            by_key.entry(&request.key).or_default().push(request);
        }
        for paid in by_key.values().filter(|paid| paid.len() > 1) {
            let is_one_rail = paid.iter().all(|it| it.rail() == paid[0].rail());
            self.note(if is_one_rail { "a key has paid two requests" } else { "a key has paid on both rails" }, paid);
        }
    }

    async fn check_records(&mut self, arrived: &[&Request], connection: &Connection) -> Result<()> {
        let fresh = arrived.iter().filter(|it| it.must_pay).map(|it| it.amount).collect();
        let events = events_until(connection, fresh).await?;
        let attempts = self.attempts().await?;
        for &request in arrived {
            // The last release has paid these without a key, so nothing can show them under one.
            if request.inputs == Inputs::Inherited && request.calls[0].0.why_unseen().is_some() {
                continue;
            }
            if !is_found(request, connection).await {
                self.note("no lookup shows a paid request", &[request]);
            }
            if !shows(&events, request) {
                self.note("no event shows a paid request under its key", &[request]);
            }
            if request.rail() == Rail::Lightning && !shows(&attempts, request) {
                self.note("payment_attempts lacks a paid request under its key", &[request]);
            }
        }
        Ok(())
    }

    async fn attempts(&self) -> Result<Records> {
        let sql =
            "SELECT amount_msat, idempotency_key FROM holdfast_public.payment_attempts WHERE status = 'succeeded'";
        let rows = self.scene.postgres().client().await?.query(sql, &[]).await?;
        Ok(rows.iter().map(|row| (row.get::<_, i64>(0).unsigned_abs(), row.get::<_, String>(1))).collect())
    }

    fn note(&mut self, what: &str, requests: &[&Request]) {
        let oddities: BTreeSet<&str> = requests.iter().flat_map(|it| it.oddities()).collect();
        self.count(format!("{what}, with {oddities:?}"), format!("{requests:?}"));
    }

    fn count(&mut self, kind: String, example: String) {
        self.findings.entry(kind).or_insert((0, example)).0 += 1;
    }
}

/// Returns the amounts that answers about this request or its key have called paid.
fn called_paid(request: &Request) -> impl Iterator<Item = u64> {
    let answers = request.calls.iter().map(|(_, answer)| answer).chain(&request.lookups);
    answers.filter_map(|answer| if let Answer::Paid(amount) = answer { Some(*amount) } else { None })
}

async fn is_found(request: &Request, connection: &Connection) -> bool {
    for spelling in request.spellings() {
        let key = Key { scope: request.key.scope, text: spelling };
        if connection.look_up(&key, request.rail()).await == Answer::Paid(request.amount) {
            return true;
        }
    }
    false
}

/// A record has the scope before the key, and may have only the hash of a long key.
fn shows(records: &Records, request: &Request) -> bool {
    let may_be_hashed = request.key.scope.is_some() && request.key.text.len() > LONGEST_SAFE;
    let is_its_key = |key: &str| match may_be_hashed {
        true => !key.is_empty(),
        false => request.spellings().iter().any(|spelling| key.ends_with(spelling.as_str())),
    };
    records.iter().any(|(amount, key)| *amount == request.amount && is_its_key(key))
}

/// Reads the log of events from its start, until it has shown all the `last` amounts as paid.
async fn events_until(connection: &Connection, mut last: BTreeSet<u64>) -> Result<Records> {
    let route = "GET /holdfast/v1/events?from_oldest=true&topics=EVENT_TOPIC_PAYMENT&topics=EVENT_TOPIC_WITHDRAWAL";
    let mut stream = connection.rest(None).open(route, Value::Null).await?;
    let mut records = Records::new();
    while !last.is_empty() {
        let event = stream.data().await?["event"].take();
        let (subject, field) = match event["kind"].as_str() {
            Some("EVENT_KIND_PAYMENT_SUCCEEDED") => (&event["payment"], "amount_msat"),
            Some("EVENT_KIND_WITHDRAWAL_BROADCAST") => (&event["withdrawal"], "amount_sat"),
            _ => continue,
        };
        let amount = number(&subject[field]).unsigned_abs();
        last.remove(&amount);
        records.push((amount, text(&subject["idempotency_key"]).to_owned()));
    }
    Ok(records)
}
