//! Searches for a text or a number from outside that Postgres refuses (P9).
//!
//! The judge: every batch is committed, every query and view answers, texts come back as they were given, and the next
//! leader loads the node. `HOLDFAST_SEED` is the first seed. With `HOLDFAST_MINUTES`, further seeds run for that long.

mod queries;
mod values;
mod writes;

use std::collections::{HashMap, HashSet};
use std::time::{Duration, Instant};

use holdfast_model::{
    Batch, ChannelState, Direction, Effect, KvKey, KvWrite, Page, PaymentFilter, PaymentStatus, ReadError, Store,
    storable,
};
use holdfast_store::postgres::PgReader;
use tokio::time::timeout;

use crate::encodings::Existing;
use crate::server::{Server, open};
use values::Values;

const BATCHES: usize = 30;
/// The store retries some errors for ever.
const STUCK: Duration = Duration::from_secs(60);

#[tokio::test(flavor = "multi_thread")]
async fn p9_nothing_from_outside_stops_the_store() {
    let setting = |name, usual: u64| std::env::var(name).map_or(usual, |value| value.parse().unwrap());
    let end = Instant::now() + Duration::from_secs(60 * setting("HOLDFAST_MINUTES", 0));
    let existing = Existing::start().await;
    let encodings = existing.encodings().await;
    for seed in setting("HOLDFAST_SEED", 1)..u64::MAX {
        let other = &encodings[usize::try_from(seed % encodings.len() as u64).unwrap()];
        for encoding in ["UTF8", "LATIN1", other] {
            println!("HOLDFAST_SEED={seed} in {encoding}");
            search(&existing, encoding, seed).await;
        }
        if Instant::now() >= end {
            break;
        }
    }
}

async fn search(existing: &Existing, encoding: &str, seed: u64) {
    let config = existing.database(encoding).await;
    let (leadership, store) = open(&config).await;
    let mut values = Values(fastrand::Rng::with_seed(seed));
    let mut node = Node::new(PgReader::new(config.clone()));
    for _ in 0..BATCHES {
        let batch = node.batch(&mut values).await;
        timeout(STUCK, store.commit(&batch)).await.unwrap().unwrap();
        node.assert_texts_of(&batch).await;
        queries::ask(&node.reader, &mut values).await.unwrap();
    }
    queries::list(&node.reader).await.unwrap();
    queries::report(&existing.0.admin_of(&config.database).await).await.unwrap();
    drop((leadership, store));
    let (_leadership, store) = open(&config).await;
    assert!(store.load().await.unwrap().kv == node.records, "the next leader has other records");
}

/// Makes the checks that the node makes before it queues a write, and no others.
struct Node {
    reader: PgReader,
    /// The outbound payments that have succeeded.
    paid: HashSet<[u8; 32]>,
    /// The idempotency keys in use, and all that were ever looked up.
    keys: HashSet<String>,
    tried: HashSet<String>,
    records: HashMap<KvKey, Vec<u8>>,
    /// The payments and offers whose texts a later write may leave as they are.
    written: HashSet<[u8; 32]>,
}

impl Node {
    fn new(reader: PgReader) -> Self {
        Self {
            reader,
            paid: HashSet::new(),
            keys: HashSet::new(),
            tried: HashSet::new(),
            records: HashMap::new(),
            written: HashSet::new(),
        }
    }

    /// Has each variant of [`Effect`] that passes the checks, and ends with a repetition, as after a restart of LDK.
    async fn batch(&mut self, values: &mut Values) -> Batch {
        let mut effects = vec![values.effect_after(&Effect::CommitsLost)];
        while let Some(last) = effects.last().filter(|last| **last != Effect::CommitsLost) {
            effects.push(values.effect_after(last));
        }
        effects.push(effects[values.0.usize(..effects.len())].clone());
        let mut batch = Batch { kv: (0..3).map(|_| values.record()).collect(), ..Batch::default() };
        for effect in effects {
            if self.admits(&effect).await {
                batch.effects.push(effect);
            }
        }
        for write in batch.kv.clone() {
            match write {
                KvWrite::Put { key, value } => self.records.insert(key, value),
                KvWrite::Remove { key } => self.records.remove(&key),
            };
        }
        batch
    }

    async fn admits(&mut self, effect: &Effect) -> bool {
        match effect {
            _ if storable(effect).is_err() => false,
            Effect::Payment(change) if change.direction == Direction::Outbound => {
                if change.status == PaymentStatus::Succeeded {
                    self.paid.insert(change.payment_id);
                }
                change.status != PaymentStatus::Pending || !self.paid.contains(&change.payment_id)
            }
            Effect::PaymentKey { key, .. } => match self.reader.payment_key(key).await {
                Err(ReadError::KeyEncoding { .. }) => false,
                found => {
                    let is_stored = found.unwrap().is_some();
                    let is_new = self.tried.insert(key.clone());
                    assert!(!(is_stored && is_new), "the new key {key:?} has found another one");
                    !is_stored && self.keys.insert(key.clone())
                }
            },
            Effect::KeyReleased { key } => self.keys.remove(key),
            _ => true,
        }
    }

    async fn assert_texts_of(&mut self, batch: &Batch) {
        let without_nul = |text: &String| text.replace('\0', "\u{fffd}");
        for effect in &batch.effects {
            match effect {
                Effect::Payment(change) if self.written.insert(change.payment_id) => {
                    let row = self.reader.payment_in(change.payment_id, change.direction).await.unwrap().unwrap();
                    assert_eq!(row.payer_note, change.payer_note.as_ref().map(without_nul));
                    assert_eq!(row.label, change.label);
                    if change.label.is_some() {
                        let filter = PaymentFilter { label: row.label.clone(), ..PaymentFilter::default() };
                        let found = self.reader.payments(u32::MAX, None, &filter).await.unwrap();
                        assert!(found.contains(&row) && found.iter().all(|it| it.label == row.label), "{filter:?}");
                    }
                }
                Effect::OfferCreated { offer_id, description, label, .. } if self.written.insert(*offer_id) => {
                    let row = self.reader.offer(*offer_id).await.unwrap().unwrap();
                    assert_eq!((row.description, &row.label), (without_nul(description), label));
                }
                Effect::PaymentKey { key, request, .. } => {
                    let found = self.reader.payment_key(key).await.unwrap();
                    assert_eq!(found.is_some(), self.keys.contains(key), "{key:?}");
                    assert!(found.is_none_or(|row| row.request == *request), "{key:?}");
                }
                _ => {}
            }
        }
    }
}

fn closed(channel_id: [u8; 32], peer: u8, reason: String) -> Effect {
    Effect::ChannelClosed { channel_id, user_channel_id: peer.into(), counterparty: Some([peer; 33]), reason }
}

#[tokio::test(flavor = "multi_thread")]
async fn p9_a_peer_cannot_close_the_row_of_another_peers_channel() {
    let server = Server::quick().await;
    let (_leadership, store) = open(&server.config()).await;
    let reader = PgReader::new(server.config());
    let (channel_id, funding) = ([1; 32], bitcoin::OutPoint { vout: 0, ..bitcoin::OutPoint::null() });
    let pending = Effect::ChannelPending { channel_id, user_channel_id: 2, counterparty: [2; 33], funding };
    for (peer, state) in [(3, ChannelState::Pending), (2, ChannelState::Closed)] {
        let effects = vec![pending.clone(), closed(channel_id, peer, "bye".into())];
        store.commit(&Batch { effects, ..Batch::default() }).await.unwrap();
        assert_eq!(reader.channel(&channel_id).await.unwrap().unwrap().state, state);
    }
}

/// Together, the reasons exceed the 256 MiB that a jsonb value can have.
#[tokio::test(flavor = "multi_thread")]
async fn p9_the_errors_of_many_channels_fit_into_one_commit() {
    let server = Server::quick().await;
    let (_leadership, store) = open(&server.config()).await;
    let mut values = Values(fastrand::Rng::with_seed(1));
    // LDK replaces each control character of a peer's error by this one, which takes three bytes.
    let reason = "\u{fffd}".repeat(65_000);
    let effects = (0..1400).map(|_| closed(values.fresh_id(), 2, reason.clone())).collect();
    store.commit(&Batch { effects, ..Batch::default() }).await.unwrap();
    let rows =
        PgReader::new(server.config()).closed_channels(None, &Page { after: None, limit: usize::MAX }).await.unwrap();
    assert_eq!(rows.len(), 1400);
    assert_eq!(rows[0].close_reason, Some("\u{fffd}".repeat(341) + "..."));
}
