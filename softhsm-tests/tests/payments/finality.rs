//! Random calls, repeated calls and takeovers. A final state that a client has seen never changes, and in the end the
//! API, the events, the SQL views, the peers and the channels' balances agree.
//!
//! `HOLDFAST_SEED` chooses the calls, but not their timing. `HOLDFAST_ROUNDS` makes the run longer.

use std::{
    collections::{BTreeMap, BTreeSet},
    env,
    time::Duration,
};

use fastrand::Rng;
use holdfast_local::{Client, Outcome, Probe};
use holdfast_proto::node::{
    Word, duration,
    v1::{self, InvoiceState, PaymentDirection, PaymentStatus},
};
use holdfast_softhsm_tests::{PROMPT, Scene};
use ldk_node::lightning_invoice::{Bolt11InvoiceDescription, Description};
use ldk_node::lightning_types::payment::{PaymentHash, PaymentPreimage};
use tokio::time::{sleep, timeout};

const AMOUNT_MSAT: i64 = 1_000_000;
/// More than the channels hold, so that an attempt fails.
const TOO_MUCH_MSAT: i64 = 3_000_000_000;

pub async fn random_calls_never_change_a_final_state(scene: &Scene) {
    let number = |name, default| env::var(name).map_or(default, |text| text.parse::<u64>().expect(name));
    let (seed, rounds) = (number("HOLDFAST_SEED", 1), number("HOLDFAST_ROUNDS", 120));
    println!("HOLDFAST_SEED={seed}");
    let before_msat = scene.balances().await.unwrap().totals["ours"];
    let earlier = scene.payments().await.unwrap().first().map_or(0, |payment| payment.sequence);
    let (node_id, rng) = (scene.node_id().await.unwrap(), Rng::with_seed(seed));
    let mut run = Run { scene, node_id, rng, bills: vec![], keyed: vec![], finals: BTreeMap::new() };
    for round in 0..rounds {
        run.round(round % 30 == 20).await;
    }
    run.end_everything().await;
    for call in run.keyed.clone() {
        let seen = call.make(scene, scene.leader().await.unwrap().1).await;
        let is_known = call.subject().is_some_and(|subject| run.finals.contains_key(&subject));
        assert!(!is_known || !seen.is_empty(), "a key has lost its result: {call:?}");
        run.note(seen);
    }
    // A call that was lost the first time may have begun only now.
    run.end_everything().await;
    let payments = scene.payments().await.unwrap();
    let payments: Vec<_> = payments.into_iter().filter(|payment| payment.sequence > earlier).collect();
    run.note(payments.iter().map(Seen::payment).collect());
    run.everybody_agrees(&payments, before_msat).await;
    run.keys_agree().await;
    let mut ends = BTreeMap::<_, usize>::new();
    for (subject, state) in &run.finals {
        *ends.entry((subject.split(' ').next(), state.split(' ').next())).or_default() += 1;
    }
    println!("{ends:?}");
}

struct Run<'a> {
    scene: &'a Scene,
    node_id: bitcoin::secp256k1::PublicKey,
    rng: Rng,
    bills: Vec<Bill>,
    /// The calls with an idempotency key, whether they were answered or not.
    keyed: Vec<Call>,
    /// The final state of each subject that a client has seen in one.
    finals: BTreeMap<String, String>,
}

/// An invoice of ours or of alice.
#[derive(Clone, Debug)]
struct Bill {
    invoice: String,
    hash: String,
    is_ours: bool,
    /// Set if alice holds the payments.
    preimage: Option<PaymentPreimage>,
}

#[derive(Clone, Debug)]
enum Call {
    Create(v1::CreateInvoiceRequest),
    Pay(v1::PayInvoiceRequest),
    Settle(String),
    Cancel(String),
    /// Asks a replica, and the SQL view.
    Look(String, usize),
    BobPays(String),
    AliceClaims(PaymentPreimage),
    AliceFails(PaymentHash),
}

/// What an answer says about a key, an invoice or a payment.
#[derive(Debug)]
struct Seen {
    subject: String,
    state: String,
    is_final: bool,
}

impl Run<'_> {
    /// Makes three calls at once, and may kill the leader meanwhile.
    async fn round(&mut self, kills: bool) {
        if self.bills.is_empty() || self.rng.u8(..4) == 0 {
            self.add_bill().await;
        }
        let [a, b, c] = [(); 3].map(|()| self.choose());
        let (scene, delay) = (self.scene, Duration::from_millis(self.rng.u64(..40)));
        let (leader, client) = scene.leader().await.unwrap();
        let kill = async {
            if kills {
                sleep(delay).await;
                leader.kill().unwrap();
            }
        };
        let (a, b, c, ()) =
            tokio::join!(a.make(scene, client.clone()), b.make(scene, client.clone()), c.make(scene, client), kill);
        self.note([a, b, c].into_iter().flatten().collect());
        if kills {
            scene.leader().await.unwrap();
            scene.explain(leader.start().await).unwrap();
        }
    }

    async fn add_bill(&mut self) {
        let (scene, alice) = (self.scene, self.scene.alice());
        let (invoice, is_ours, preimage) = match self.rng.u8(..6) {
            0 => {
                let nothing = Bolt11InvoiceDescription::Direct(Description::empty());
                (
                    alice.node().bolt11_payment().receive_variable_amount(&nothing, 3600).unwrap().to_string(),
                    false,
                    None,
                )
            }
            1 => {
                let preimage = PaymentPreimage(std::array::from_fn(|_| self.rng.u8(..)));
                (alice.hold_invoice(AMOUNT_MSAT.unsigned_abs(), preimage.into()).await.unwrap(), false, Some(preimage))
            }
            kind => {
                let request = v1::CreateInvoiceRequest {
                    amount_msat: Some(AMOUNT_MSAT),
                    hold: kind % 2 == 0,
                    expiry: Some(duration(Duration::from_secs(if kind < 4 { 1 } else { 3600 }))),
                    idempotency_key: self.new_key(),
                    ..Default::default()
                };
                let ask = async |mut client: Client| client.create_invoice(request.clone()).await;
                let created = scene.explain(scene.operator().ask("an invoice", PROMPT, ask).await).unwrap();
                self.note(vec![Seen::created(&request, &created)]);
                self.keyed.push(Call::Create(request));
                (created.invoice, true, None)
            }
        };
        let hash = invoice.parse::<ldk_node::lightning_invoice::Bolt11Invoice>().unwrap().payment_hash().to_string();
        self.bills.push(Bill { invoice, hash, is_ours, preimage });
    }

    fn choose(&mut self) -> Call {
        // Mostly one of the newest, so that calls meet.
        let oldest = if self.rng.u8(..5) == 0 { 0 } else { self.bills.len().saturating_sub(3) };
        let Bill { invoice, hash, is_ours, preimage } = self.bills[self.rng.usize(oldest..self.bills.len())].clone();
        match (self.rng.u8(..12), is_ours, preimage) {
            (0..2, ..) if !self.keyed.is_empty() => self.keyed[self.rng.usize(..self.keyed.len())].clone(),
            (2..5, ..) => Call::Look(hash, self.rng.usize(..self.scene.replicas().len())),
            (5..8, true, _) => Call::BobPays(invoice),
            (8..10, true, _) => Call::Settle(hash),
            (10, true, _) => Call::Cancel(hash),
            (5, _, Some(preimage)) => Call::AliceClaims(preimage),
            (6..8, _, Some(preimage)) => Call::AliceFails(preimage.into()),
            _ => {
                let amount_msat = if self.rng.u8(..3) == 0 { AMOUNT_MSAT } else { TOO_MUCH_MSAT };
                let amount_msat = (!is_ours && preimage.is_none()).then_some(amount_msat);
                let order = self.scene.operator().order(self.node_id, &invoice, amount_msat.map(i64::unsigned_abs));
                let call = Call::Pay(v1::PayInvoiceRequest {
                    order: order.unwrap(),
                    invoice,
                    amount_msat,
                    wait: Some(duration(Duration::from_millis(self.rng.u64(..60)))),
                    idempotency_key: self.new_key(),
                    allow_internal: true,
                    ..Default::default()
                });
                self.keyed.push(call.clone());
                call
            }
        }
    }

    fn new_key(&self) -> String {
        format!("random-{}", self.keyed.len())
    }

    /// Checks answers that were given at the same time, so an open state among them may be older than a final one.
    fn note(&mut self, mut answers: Vec<Seen>) {
        answers.sort_by_key(|seen| seen.is_final);
        for Seen { subject, state, is_final } in answers {
            match self.finals.get(&subject) {
                Some(known) => assert_eq!(&state, known, "{subject} has changed after it was final"),
                None if is_final => drop(self.finals.insert(subject, state)),
                None => {}
            }
        }
    }

    /// Cancels our invoices, and has alice return what she holds.
    async fn end_everything(&mut self) {
        let scene = self.scene;
        scene.channels_usable(2).await.unwrap();
        for bill in self.bills.clone().into_iter().filter(|bill| bill.is_ours) {
            let seen = Call::Cancel(bill.hash).make(scene, scene.leader().await.unwrap().1).await;
            self.note(seen);
        }
        let all_ended = async || {
            let hashes: BTreeSet<_> = self.bills.iter().map(|bill| &bill.hash).collect();
            let mut open = scene.payments().await?;
            open.retain(|it| {
                hashes.contains(&it.payment_hash) && matches!(it.status(), PaymentStatus::Pending | PaymentStatus::Held)
            });
            for preimage in self.bills.iter().filter_map(|bill| bill.preimage) {
                if open.iter().any(|it| it.payment_hash == PaymentHash::from(preimage).to_string()) {
                    scene.alice().fail(preimage.into()).await?;
                }
            }
            Ok(Probe::when(open.is_empty(), (), || format!("{open:?}")))
        };
        scene.wait_for("all payments to end", PROMPT, all_ended).await.unwrap();
    }

    async fn everybody_agrees(&mut self, payments: &[v1::Payment], before_msat: u64) {
        let scene = self.scene;
        let events = self.last_events(payments).await;
        let mut moved_msat = 0;
        for payment in payments {
            let Seen { subject, state, .. } = Seen::payment(payment);
            assert_eq!(events.get(&subject), Some(&state), "the last event of {subject}");
            let rows = view(scene, &payment.payment_hash).await;
            assert!(rows.iter().any(|row| row.subject == subject && row.state == state), "{subject} {state}: {rows:?}");
            if payment.status() == PaymentStatus::Succeeded {
                let sign = if payment.direction() == PaymentDirection::Inbound { 1 } else { -1 };
                moved_msat += sign * payment.amount_msat() - payment.fee_msat();
            }
        }
        let after_msat = scene.balances().await.unwrap().totals["ours"];
        assert_eq!(
            Some(after_msat),
            before_msat.checked_add_signed(moved_msat),
            "the channels and the payments differ"
        );

        for Bill { invoice, hash, is_ours, .. } in self.bills.clone() {
            let seen = Call::Look(hash.clone(), 0).make(scene, scene.operator().replica(0)).await;
            self.note(seen);
            let succeeded = |subject: String| self.finals.get(&subject).is_some_and(|it| it.starts_with("succeeded"));
            let is_this = |call: &&Call| matches!(call, Call::Pay(request) if request.invoice == invoice);
            let paid = self.keyed.iter().filter(is_this).filter_map(Call::subject).filter(|key| succeeded(key.clone()));
            let by_us = usize::from(succeeded(format!("outbound {hash}")));
            assert_eq!(paid.count(), by_us, "keys that report a payment of {hash}");

            let id = PaymentHash(hex::decode(&hash).unwrap().try_into().unwrap());
            let is_paid = is_ours && self.finals[&format!("invoice {hash}")] == "paid";
            assert_eq!(is_paid, succeeded(format!("inbound {hash}")), "invoice {hash} and its payment");
            let peers_agree = async || {
                let by_bob = scene.bob().outcomes(id).iter().any(|it| matches!(it, Outcome::Succeeded { .. }));
                let agrees = match is_ours {
                    true => usize::from(by_bob) + by_us == usize::from(is_paid),
                    false => scene.alice().received_msat(id).len() == by_us,
                };
                Ok(Probe::when(agrees, (), || format!("paid by us: {by_us}, by bob: {by_bob}, our invoice: {is_paid}")))
            };
            scene.wait_for(&format!("the peers to agree about {hash}"), PROMPT, peers_agree).await.unwrap();
        }
    }

    /// The API and the SQL view show for each key what its caller was told, and nothing for other keys.
    async fn keys_agree(&self) {
        let (scene, database) = (self.scene, self.scene.postgres().client().await.unwrap());
        let sql = "SELECT 'outbound', status, coalesce(failure, ''), coalesce(preimage, ''), coalesce(amount_msat, 0),
            coalesce(fee_msat, 0) FROM holdfast_public.payment_attempts WHERE idempotency_key = $1";
        for call in &self.keyed {
            let subject = call.subject().unwrap();
            let key = subject.strip_prefix("key ").unwrap();
            let request = v1::GetPaymentRequest { idempotency_key: key.into(), ..Default::default() };
            let answer = scene.leader().await.unwrap().1.get_payment(request).await;
            let shown = answer.ok().map(|payment| Seen::payment(payment.get_ref()).state);
            let row = database.query_opt(sql, &[&key]).await.unwrap();
            let row = row.map(|row| Seen::row(key, [0_usize, 1, 2, 3].map(|at| row.get(at)), row.get(4), row.get(5)));
            assert_eq!(row.map(|row| row.state), shown, "the view and the API about {subject}");
            match (call, self.finals.get(&subject)) {
                (Call::Pay(_), None) => {}
                (Call::Pay(_), told) => assert_eq!(shown.as_ref(), told, "{subject}"),
                _ => assert_eq!(shown, None, "{subject} has created an invoice"),
            }
        }
    }

    /// The state in the newest event of each payment. No event may follow a final one.
    async fn last_events(&self, payments: &[v1::Payment]) -> BTreeMap<String, String> {
        let mut client = self.scene.leader().await.unwrap().1;
        // The event of this invoice is the last one.
        let end = self.scene.invoice(1000, "the end").await.unwrap().payment_hash;
        let topics = vec![v1::EventTopic::Payment.into()];
        let request = v1::WatchEventsRequest { from_oldest: true, topics, ..Default::default() };
        let mut stream = client.watch_events(request).await.unwrap().into_inner();
        let mut last = BTreeMap::<String, Seen>::new();
        loop {
            let answer = timeout(PROMPT, stream.message()).await.unwrap().unwrap().unwrap();
            let event = answer.event.unwrap_or_default();
            let is_first = event.kind() == v1::EventKind::PaymentCreated;
            let Some(v1::event::Subject::Payment(payment)) = event.subject else { continue };
            if payment.payment_hash == end {
                return last.into_iter().map(|(subject, seen)| (subject, seen.state)).collect();
            }
            if payments.iter().any(|it| it.payment_id == payment.payment_id) {
                // A payment that ends at once has two events with the same content.
                let mut seen = Seen::payment(&payment);
                seen.is_final &= !is_first;
                let before = last.insert(seen.subject.clone(), seen);
                assert!(!before.as_ref().is_some_and(|it| it.is_final), "{payment:?} follows {before:?}");
            }
        }
    }
}

impl Call {
    /// Makes the call once. A refusal or a lost answer tells nothing.
    async fn make(&self, scene: &Scene, mut client: Client) -> Vec<Seen> {
        let mut seen = Vec::new();
        match self.clone() {
            Self::Create(request) => {
                if let Ok(invoice) = client.create_invoice(request.clone()).await {
                    seen.extend([Seen::created(&request, invoice.get_ref()), Seen::invoice(invoice.get_ref())]);
                }
            }
            Self::Pay(request) => {
                let subject = format!("key {}", request.idempotency_key);
                if let Ok(payment) = client.pay_invoice(request).await {
                    let is_final = payment.get_ref().status() != PaymentStatus::Pending;
                    seen.push(Seen { subject, is_final, ..Seen::payment(payment.get_ref()) });
                }
            }
            Self::Settle(payment_hash) => {
                let answer =
                    client.settle_invoice(v1::SettleInvoiceRequest { payment_hash, ..Default::default() }).await;
                seen.extend(answer.map(|payment| Seen::payment(payment.get_ref())));
            }
            Self::Cancel(payment_hash) => {
                let answer = client.cancel_invoice(v1::CancelInvoiceRequest { payment_hash }).await;
                seen.extend(answer.map(|payment| Seen::payment(payment.get_ref())));
            }
            Self::Look(hash, replica) => {
                let mut client = scene.operator().replica(replica);
                let invoice = client.get_invoice(v1::GetInvoiceRequest { payment_hash: hash.clone() }).await;
                seen.extend(invoice.map(|invoice| Seen::invoice(invoice.get_ref())));
                let request = v1::GetPaymentRequest { payment_id: hash.clone(), ..Default::default() };
                seen.extend(client.get_payment(request).await.map(|payment| Seen::payment(payment.get_ref())));
                seen.extend(view(scene, &hash).await);
            }
            // The peers refuse what makes no sense to them, such as paying twice.
            Self::BobPays(invoice) => drop(scene.bob().pay(&invoice).await),
            Self::AliceClaims(preimage) => drop(scene.alice().claim(preimage, AMOUNT_MSAT.unsigned_abs()).await),
            Self::AliceFails(hash) => drop(scene.alice().fail(hash).await),
        }
        seen
    }

    fn subject(&self) -> Option<String> {
        match self {
            Self::Create(request) => Some(format!("key {}", request.idempotency_key)),
            Self::Pay(request) => Some(format!("key {}", request.idempotency_key)),
            _ => None,
        }
    }
}

impl Seen {
    fn created(request: &v1::CreateInvoiceRequest, invoice: &v1::Invoice) -> Self {
        let subject = format!("key {}", request.idempotency_key);
        Self { subject, state: format!("created {}", invoice.invoice), is_final: true }
    }

    fn invoice(invoice: &v1::Invoice) -> Self {
        let is_final = !matches!(invoice.state(), InvoiceState::Open | InvoiceState::Held);
        Self { subject: format!("invoice {}", invoice.payment_hash), state: invoice.state().word(), is_final }
    }

    fn payment(payment: &v1::Payment) -> Self {
        let has_failed = payment.status() == PaymentStatus::Failed;
        let failure = if has_failed { payment.failure_reason().word() } else { String::new() };
        let row = [payment.direction().word(), payment.status().word(), failure, payment.preimage.clone()];
        Self::row(&payment.payment_id, row, payment.amount_msat(), payment.fee_msat())
    }

    fn row(id: &str, [direction, status, failure, preimage]: [String; 4], amount_msat: i64, fee_msat: i64) -> Self {
        // Another key may pay an invoice whose payment has failed.
        let is_final = status == "succeeded" || (status == "failed" && direction == "inbound");
        let state = format!("{status} {failure} {amount_msat} {fee_msat} {preimage}");
        Self { subject: format!("{direction} {id}"), state, is_final }
    }
}

async fn view(scene: &Scene, hash: &str) -> Vec<Seen> {
    let sql = "SELECT direction, status, coalesce(failure, ''), coalesce(preimage, ''), coalesce(amount_msat, 0),
        coalesce(fee_msat, 0) FROM holdfast_public.payments WHERE payment_id = $1";
    let rows = scene.postgres().client().await.unwrap().query(sql, &[&hash]).await.unwrap();
    rows.iter().map(|row| Seen::row(hash, [0_usize, 1, 2, 3].map(|at| row.get(at)), row.get(4), row.get(5))).collect()
}
