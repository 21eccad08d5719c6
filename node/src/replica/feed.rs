//! Connects the event log in Postgres with the operators' streams: turns rows into messages, polls once for all streams,
//! wakes them when this replica has committed a payment's outcome, and removes old events.
//!
//! Only the leader adds events, so it knows when to look for them. A standby has to keep polling.

use std::time::Duration;

use async_trait::async_trait;
use holdfast_api::{EventPage, EventSource, LOOK};
use holdfast_model::{
    Batch, CommitError, Direction, Effect, PaymentChange, PaymentRow, PaymentStatus, Snapshot, Store,
};
use holdfast_onchain::withdrawals::{events::Report, record::Withdrawal};
use holdfast_ops::tick;
use holdfast_proto::{
    error::Error,
    node::{
        Word, signed, timestamp,
        v1::{self, EventKind, EventTopic, event::Subject},
    },
};
use holdfast_store::postgres::{EventRow, PgConfig, PgReader};
use serde_json::Value;
use tokio::{
    sync::{Mutex, watch},
    time::{Instant, sleep, timeout_at},
};

/// A leader that has written nothing looks only this often, to notice the events of a newer leader.
const QUIET: Duration = Duration::from_secs(1);

/// Reads the log on the primary, so that every replica knows the cursors of the others.
pub struct Feed {
    reader: PgReader,
    /// Has its own connection, because its commits may wait for a standby.
    pruner: PgReader,
    newest: Mutex<Option<Newest>>,
    urgent: watch::Sender<()>,
    deposits: watch::Sender<()>,
    last_write: LastWrite,
}

/// The last answer to the question for the newest event.
#[derive(Clone, Copy)]
struct Newest {
    sequence: u64,
    asked: Instant,
    answered: Instant,
}

impl Feed {
    pub fn new(config: PgConfig) -> Self {
        let pruner = PgReader::of_primary(config.clone());
        Self {
            reader: PgReader::of_primary(config),
            pruner,
            newest: Mutex::default(),
            urgent: watch::Sender::default(),
            deposits: watch::Sender::default(),
            last_write: LastWrite::default(),
        }
    }

    pub fn woken_by<S: Store>(&self, store: S) -> impl Store + use<S> {
        self.last_write.begin_leading();
        Waking {
            store,
            urgent: self.urgent.clone(),
            deposits: self.deposits.clone(),
            last_write: self.last_write.clone(),
        }
    }

    /// Runs statements that may add events outside a commit of the node, and then has the streams look for those.
    pub async fn adding_events<T>(&self, statements: impl Future<Output = T>) -> T {
        self.last_write.note_after(statements).await
    }

    /// The result changes whenever this replica has committed the success of a Lightning payment to us.
    pub fn deposits(&self) -> watch::Receiver<()> {
        self.deposits.subscribe()
    }

    /// Removes events older than `keep`, until it is dropped. Only the leader of `term` runs this.
    pub async fn prune(&self, term: u64, keep: Duration) {
        const OFTEN: Duration = Duration::from_secs(600);
        /// Few enough for a short statement.
        const AT_ONCE: u32 = 10_000;
        let mut tick = tokio::time::interval(OFTEN);
        loop {
            tick.tick().await;
            loop {
                match self.pruner.prune_events(term, keep.as_secs(), AT_ONCE).await {
                    Ok(0) => break,
                    Ok(events) => tracing::info!(events, "removed old events"),
                    Err(error) => {
                        tracing::warn!(%error, "cannot remove old events");
                        break;
                    }
                }
            }
        }
    }
}

#[async_trait]
impl EventSource for Feed {
    async fn newest(&self) -> Result<u64, Error> {
        // Locked during the query, so that all streams share one.
        let mut newest = self.newest.lock().await;
        match *newest {
            Some(newest) if newest.answered.elapsed() < LOOK => Ok(newest.sequence),
            _ => {
                let asked = Instant::now();
                let sequence = self.reader.event_span().await?.newest;
                *newest = Some(Newest { sequence, asked, answered: Instant::now() });
                Ok(sequence)
            }
        }
    }

    async fn page(&self, after: u64, limit: u32) -> Result<EventPage, Error> {
        let (span, rows) = self.reader.events(after, limit).await?;
        let events = rows.into_iter().map(message).collect();
        Ok(EventPage { pruned_through: span.pruned_through, newest: span.newest, events })
    }

    fn urgent(&self) -> &watch::Sender<()> {
        &self.urgent
    }

    async fn next_look(&self, cursor: u64) {
        let newest = *self.newest.lock().await;
        self.last_write.next_look(cursor, newest).await;
    }
}

/// When this replica has last written something that may have added events. `None` unless it leads.
#[derive(Clone, Default)]
struct LastWrite(watch::Sender<Option<Instant>>);

impl LastWrite {
    fn begin_leading(&self) {
        self.0.send_replace(Some(Instant::now()));
    }

    fn stop_leading(&self) {
        self.0.send_replace(None);
    }

    fn note(&self) {
        self.0.send_modify(|at| *at = at.map(|_| Instant::now()));
    }

    /// Notes a write even if the caller gives up, because the statements may have committed by then.
    async fn note_after<T>(&self, statements: impl Future<Output = T>) -> T {
        struct NoteOnDrop<'a>(&'a LastWrite);

        impl Drop for NoteOnDrop<'_> {
            fn drop(&mut self) {
                self.0.note();
            }
        }

        let _note = NoteOnDrop(self);
        statements.await
    }

    /// A stream polls until a question that began after the last write has shown no event beyond its `cursor`.
    async fn next_look(&self, cursor: u64, newest: Option<Newest>) {
        let mut last_write = self.0.subscribe();
        let written = *last_write.borrow();
        let is_quiet = written.zip(newest).is_some_and(|(at, newest)| at < newest.asked && newest.sequence <= cursor);
        if is_quiet {
            // All streams wait for the same tick, so they share one query.
            let _ = timeout_at(tick::after(Instant::now(), QUIET), last_write.changed()).await;
        } else {
            sleep(LOOK).await;
        }
    }
}

/// Postgres's `NOTIFY` would reach standbys too, but it locks out other notifying commits of the whole server.
struct Waking<S> {
    store: S,
    urgent: watch::Sender<()>,
    deposits: watch::Sender<()>,
    last_write: LastWrite,
}

impl<S> Drop for Waking<S> {
    fn drop(&mut self) {
        self.last_write.stop_leading();
    }
}

#[async_trait]
impl<S: Store> Store for Waking<S> {
    async fn commit_and_read(&self, batch: &Batch, payment_ids: &[[u8; 32]]) -> Result<Vec<PaymentRow>, CommitError> {
        let rows = self.store.commit_and_read(batch, payment_ids).await?;
        let has = |fits: fn(&PaymentChange) -> bool| {
            batch.effects.iter().any(|effect| matches!(effect, Effect::Payment(change) if fits(change)))
        };
        let has_receipts = batch.effects.iter().any(|effect| matches!(effect, Effect::Receipts { .. }));
        if has_receipts || has(|change| change.status != PaymentStatus::Pending) {
            self.urgent.send_replace(());
        }
        if has(|change| change.direction == Direction::Inbound && change.status == PaymentStatus::Succeeded) {
            self.deposits.send_replace(());
        }
        self.last_write.note();
        Ok(rows)
    }

    async fn compact(&self, snapshot: Snapshot) {
        self.store.compact(snapshot).await;
    }
}

fn message(row: EventRow) -> v1::Event {
    let subject = Fields(&row.subject);
    let (topic, about) = match row.topic.as_str() {
        "payment" => (EventTopic::Payment, Some(Subject::Payment(payment(&subject)))),
        "channel" => (EventTopic::Channel, Some(Subject::Channel(channel(&subject)))),
        "forward" => (EventTopic::Forward, Some(Subject::Forward(forward(&subject)))),
        "onchain" => (EventTopic::Onchain, Some(Subject::Transaction(transaction(&subject)))),
        "deposit" => (EventTopic::Deposit, Some(Subject::Deposit(deposit(&subject)))),
        "leader" => (EventTopic::Leader, Some(Subject::Leader(leader(&subject)))),
        "withdrawal" => (EventTopic::Withdrawal, withdrawal(&row.subject).map(Subject::Withdrawal)),
        "order" => (EventTopic::Order, Some(Subject::Order(v1::OrderEvent { order_id: subject.text("order_id") }))),
        "import" => (EventTopic::Import, Some(Subject::Imported(import(&subject)))),
        // Written by a newer release. Operators still need its cursor.
        _ => (EventTopic::Unspecified, None),
    };
    let kind = EventKind::from_word(&format!("{}-{}", row.topic, row.event)).unwrap_or_default();
    v1::Event {
        sequence: signed(row.sequence),
        commit_time: Some(timestamp(row.at_ms)),
        topic: topic.into(),
        kind: kind.into(),
        subject: about,
    }
}

fn payment(of: &Fields<'_>) -> v1::Payment {
    let status = match of.get("status") {
        Some("accepted") => v1::PaymentStatus::Held,
        _ => of.word("status"),
    };
    let failure_reason = match of.get("failure") {
        Some(word) => v1::FailureReason::from_word(word).unwrap_or(v1::FailureReason::Other),
        None => v1::FailureReason::Unspecified,
    };
    v1::Payment {
        payment_id: of.text("payment_id"),
        payment_hash: of.text("payment_hash"),
        direction: of.word::<v1::PaymentDirection>("direction").into(),
        kind: of.word::<v1::PaymentKind>("kind").into(),
        status: status.into(),
        failure_reason: failure_reason.into(),
        amount_msat: of.number("amount_msat"),
        fee_msat: of.number("fee_msat"),
        preimage: of.text("preimage"),
        payer_note: of.text("payer_note"),
        label: of.text("label"),
        cancel_height: (status == v1::PaymentStatus::Held).then(|| of.small("cancel_height")),
        create_time: of.time("created_ms"),
        update_time: of.time("updated_ms"),
        sequence: of.number("sequence").unwrap_or(0),
        settle_sequence: of.number("settle_sequence").unwrap_or(0),
        idempotency_key: of.text("idempotency_key"),
        ..Default::default()
    }
}

/// The subject is either a step of the withdrawal's transaction, or the record of its wait for approval.
fn withdrawal(subject: &Value) -> Option<v1::Withdrawal> {
    let step = serde_json::from_value::<Report>(subject.clone()).map(Into::into);
    step.or_else(|_| serde_json::from_value::<Withdrawal>(subject.clone()).map(Into::into)).ok()
}

fn channel(of: &Fields<'_>) -> v1::ChannelEvent {
    v1::ChannelEvent {
        channel_id: of.text("channel_id"),
        user_channel_id: of.text("user_channel_id"),
        counterparty: of.text("counterparty"),
        funding_outpoint: of.text("funding"),
        close_reason: of.text("close_reason"),
    }
}

fn forward(of: &Fields<'_>) -> v1::ForwardEvent {
    v1::ForwardEvent {
        incoming_channel_id: of.text("incoming_channel"),
        outgoing_channel_id: of.text("outgoing_channel"),
        amount_msat: of.number("amount_msat"),
        fee_msat: of.number("fee_msat"),
    }
}

fn transaction(of: &Fields<'_>) -> v1::TransactionEvent {
    v1::TransactionEvent { txid: of.text("txid"), size_bytes: of.number("size_bytes").unwrap_or(0) }
}

fn deposit(of: &Fields<'_>) -> v1::DepositEvent {
    v1::DepositEvent {
        outpoint: of.text("outpoint"),
        address: of.text("address"),
        amount_sat: of.number("amount_sat").unwrap_or(0),
        label: of.text("label"),
        confirmations: of.small("confirmations"),
        block_height: of.small("block_height"),
        block_hash: of.text("block_hash"),
    }
}

fn import(of: &Fields<'_>) -> v1::ImportEvent {
    v1::ImportEvent {
        first_settle_index: of.number("first").unwrap_or(0),
        last_settle_index: of.number("last").unwrap_or(0),
    }
}

fn leader(of: &Fields<'_>) -> v1::LeaderEvent {
    v1::LeaderEvent {
        term: of.number("term").unwrap_or(0),
        replica: of.text("replica"),
        api_address: of.text("api_address"),
    }
}

/// The JSON object that a trigger wrote: hex, words and numbers by name.
struct Fields<'a>(&'a Value);

impl<'a> Fields<'a> {
    fn get(&self, name: &str) -> Option<&'a str> {
        self.0.get(name)?.as_str()
    }

    fn text(&self, name: &str) -> String {
        self.get(name).unwrap_or_default().to_owned()
    }

    fn number(&self, name: &str) -> Option<i64> {
        self.0.get(name)?.as_i64()
    }

    fn small(&self, name: &str) -> i32 {
        self.number(name).and_then(|number| number.try_into().ok()).unwrap_or(0)
    }

    fn time(&self, name: &str) -> Option<prost_types::Timestamp> {
        Some(timestamp(self.0.get(name)?.as_u64()?))
    }

    /// Unspecified if this release does not know the word.
    fn word<T: Word + Default>(&self, name: &str) -> T {
        self.get(name).and_then(T::from_word).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    /// The answer to a question that begins a moment from now.
    async fn answer(sequence: u64) -> Option<Newest> {
        sleep(Duration::from_millis(1)).await;
        Some(Newest { sequence, asked: Instant::now(), answered: Instant::now() })
    }

    /// How many times a stream at cursor 7 looks for events in ten seconds, if it always gets this answer.
    async fn looks(last_write: &LastWrite, newest: Option<Newest>) -> u32 {
        let end = Instant::now() + Duration::from_secs(10);
        let mut count = 0;
        while timeout_at(end, last_write.next_look(7, newest)).await.is_ok() {
            count += 1;
        }
        count
    }

    #[tokio::test(start_paused = true)]
    async fn an_idle_leader_looks_for_events_when_it_has_written_and_a_standby_keeps_polling() {
        let last_write = LastWrite::default();
        last_write.note();
        assert!(looks(&last_write, answer(7).await).await >= 95, "a standby");
        last_write.begin_leading();
        assert!(looks(&last_write, None).await >= 95, "before the first answer");
        assert!(looks(&last_write, answer(8).await).await >= 95, "another stream has found an event");
        let current = answer(7).await;
        assert!((9..=11).contains(&looks(&last_write, current).await), "an idle leader");

        let began = Instant::now();
        tokio::join!(biased; last_write.next_look(7, current), async { last_write.note() });
        assert_eq!(began.elapsed(), Duration::ZERO, "a write ends the wait");
        assert!(looks(&last_write, current).await >= 95, "the answer is from before the write");
        last_write.stop_leading();
        assert!(looks(&last_write, answer(7).await).await >= 95, "after a handover");
    }

    #[test]
    fn statements_that_their_caller_has_given_up_count_as_a_write() {
        let last_write = LastWrite::default();
        last_write.begin_leading();
        let streams = last_write.0.subscribe();
        assert!(last_write.note_after(std::future::pending::<()>()).now_or_never().is_none());
        assert!(streams.has_changed().unwrap());
    }
}
