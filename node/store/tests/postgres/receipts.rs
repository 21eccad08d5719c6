//! While a gateway demands receipts, a payment gets its index and its event when the leader announces it.

use holdfast_model::{Direction, Effect, PaymentFilter, PaymentOrder, PaymentStatus, Receipt, Store};
use holdfast_store::postgres::{AwaitedReceipt, PgReader, PgStore};

use crate::{
    events::batch,
    server::{NODE, Server, lead, open, until},
    store::payment,
};

async fn receive(store: &PgStore, status: PaymentStatus, hashes: &[u8]) {
    let effects = hashes.iter().map(|hash| Effect::Payment(payment(*hash, Direction::Inbound, status)));
    store.commit(&batch(effects)).await.unwrap();
}

fn receipt(hash: u8) -> Receipt {
    Receipt { payment_hash: [hash; 32], amount_msat: 1000, signature: [hash; 64] }
}

fn keep(stored: &[u8], announced: &[u8]) -> Effect {
    Effect::Receipts {
        receipts: stored.iter().copied().map(receipt).collect(),
        announced: announced.iter().map(|hash| [*hash; 32]).collect(),
    }
}

fn awaited(hash: u8, is_stored: bool) -> AwaitedReceipt {
    AwaitedReceipt { payment_hash: [hash; 32], is_stored }
}

/// A client that resumes both the list and the events where it has left them.
#[derive(Default)]
struct Client {
    index: u64,
    cursor: u64,
}

impl Client {
    /// Returns the first byte of each new payment's hash. The list and the events must agree.
    async fn news(&mut self, reader: &PgReader) -> Vec<u8> {
        let filter = PaymentFilter { order: PaymentOrder::SettledAfter(self.index), ..Default::default() };
        let listed = reader.payments(100, None, &filter).await.unwrap();
        let (span, events) = reader.events(self.cursor, 100).await.unwrap();
        let paid = events.iter().filter(|event| event.subject["status"] == "succeeded");
        let indexes: Vec<_> = paid.map(|event| event.subject["settle_sequence"].as_u64()).collect();
        assert_eq!(indexes, listed.iter().map(|row| row.settle_sequence).collect::<Vec<_>>());
        self.index = indexes.into_iter().flatten().max().unwrap_or(self.index);
        self.cursor = span.newest;
        listed.iter().map(|row| row.payment_id[0]).collect()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_sees_each_payment_once_through_the_demand_a_takeover_and_a_rollback() {
    let server = Server::quick().await;
    let (first, store) = open(&server.config()).await;
    let reader = PgReader::of_primary(server.config());
    let mut client = Client::default();
    receive(&store, PaymentStatus::Pending, &[1, 2, 3, 5]).await;
    receive(&store, PaymentStatus::Succeeded, &[1]).await;
    assert_eq!(client.news(&reader).await, [1]);
    let asked = [[1; 32], [2; 32], [4; 32]];
    let mut rows = reader.payments_in(&asked, Direction::Inbound).await.unwrap();
    rows.sort_by_key(|row| row.payment_id);
    assert_eq!(Vec::from_iter(rows.iter().map(|row| row.status)), [PaymentStatus::Succeeded, PaymentStatus::Pending]);
    assert_eq!(reader.payments_in(&asked, Direction::Outbound).await.unwrap(), []);

    // The fourth payment has no invoice. LDK may repeat its events, and the leader its calls.
    for _ in 0..2 {
        reader.demand_receipts(1).await.unwrap();
        receive(&store, PaymentStatus::Succeeded, &[1, 2, 3, 4]).await;
        store.commit(&batch([keep(&[1, 3], &[1, 3, 5])])).await.unwrap();
    }
    assert_eq!(client.news(&reader).await, [3]);

    first.release().await;
    let _second = lead(&server.config(), "second").await;
    assert!(store.commit(&batch([keep(&[2], &[2])])).await.is_err());
    let store = PgStore::open(&server.config(), 2, NODE).await.unwrap();
    reader.end_receipt_demand(1).await.unwrap();
    assert_eq!(reader.awaited_receipts().await.unwrap(), [awaited(2, false), awaited(4, false)]);
    store.commit(&batch([keep(&[2], &[])])).await.unwrap();
    assert_eq!(reader.awaited_receipts().await.unwrap(), [awaited(2, true), awaited(4, false)]);
    store.commit(&batch([keep(&[], &[2])])).await.unwrap();
    assert_eq!(client.news(&reader).await, [2]);

    reader.end_receipt_demand(2).await.unwrap();
    receive(&store, PaymentStatus::Succeeded, &[5]).await;
    assert_eq!(client.news(&reader).await, [4, 5]);
}

#[tokio::test(flavor = "multi_thread")]
async fn receipts_share_a_batch_and_a_payment_that_they_overtake_stays_awaited() {
    let server = Server::quick().await;
    let (_leadership, store) = open(&server.config()).await;
    let reader = PgReader::of_primary(server.config());
    let mut client = Client::default();
    reader.demand_receipts(1).await.unwrap();
    receive(&store, PaymentStatus::Succeeded, &[1]).await;

    // The collector and a gateway may fetch the same receipt at once.
    let paid = |hash| Effect::Payment(payment(hash, Direction::Inbound, PaymentStatus::Succeeded));
    store.commit(&batch([paid(2), keep(&[1, 2], &[1, 2]), paid(3), keep(&[1], &[1])])).await.unwrap();
    assert_eq!(client.news(&reader).await, [1]);
    assert_eq!(reader.receipts(&[[1; 32], [3; 32]]).await.unwrap(), [receipt(1)]);
    let left = reader.awaited_receipts().await.unwrap();
    assert!(left.len() == 2 && left.contains(&awaited(2, true)) && left.contains(&awaited(3, false)), "{left:?}");

    store.commit(&batch([keep(&[], &[2])])).await.unwrap();
    assert_eq!(client.news(&reader).await, [2]);
}

#[tokio::test(flavor = "multi_thread")]
async fn no_batch_overtakes_an_announcement_and_a_lost_one_keeps_its_number() {
    let server = Server::quick().await;
    let (first, store) = open(&server.config()).await;
    let reader = PgReader::of_primary(server.config());
    reader.demand_receipts(1).await.unwrap();
    receive(&store, PaymentStatus::Succeeded, &[1, 2]).await;

    let admin = server.admin().await;
    admin.batch_execute("BEGIN").await.unwrap();
    admin.execute("SELECT holdfast.announce_payments(1, ARRAY[$1::bytea])", &[&&[1u8; 32][..]]).await.unwrap();
    tokio::join!(receive(&store, PaymentStatus::Pending, &[3]), async {
        until(&server.admin().await, "SELECT EXISTS (SELECT FROM pg_locks WHERE NOT granted)").await;
        let copy = "ROLLBACK; ALTER SEQUENCE holdfast.settle_sequence RESTART;
            UPDATE holdfast.events_pruned SET incarnation = 'another server'";
        admin.batch_execute(copy).await.unwrap();
    });
    first.release().await;
    let _second = lead(&server.config(), "second").await;
    let store = PgStore::open(&server.config(), 2, NODE).await.unwrap();
    store.commit(&batch([keep(&[], &[2])])).await.unwrap();
    assert_eq!(Client { index: 1, cursor: 0 }.news(&reader).await, [2]);
}

#[tokio::test(flavor = "multi_thread")]
async fn p6_no_copy_of_the_database_gives_an_index_below_those_of_another() {
    let server = Server::quick().await;
    let (mut leader, mut store) = open(&server.config()).await;
    let reader = PgReader::of_primary(server.config());
    let deposit = async |store: &PgStore, hash: u8| {
        receive(store, PaymentStatus::Succeeded, &[hash]).await;
        let row = reader.payment([hash; 32]).await.unwrap().unwrap();
        [row.sequence, row.settle_sequence.unwrap()]
    };
    // First a standby lacks the last commit. Then a newer copy replaces one that has led meanwhile, and skipped ahead.
    for (hash, term) in [(1, 2), (2, 4)] {
        if term == 4 {
            store.commit(&batch([Effect::CommitsLost])).await.unwrap();
        }
        let seen = deposit(&store, hash).await;
        leader.release().await;
        let copy = format!(
            "DELETE FROM holdfast.payments; ALTER TABLE holdfast.payments ALTER sequence RESTART;
            ALTER SEQUENCE holdfast.settle_sequence RESTART; UPDATE holdfast.leadership SET term = {term} - 1;
            UPDATE holdfast.events_pruned SET incarnation = 'another server'"
        );
        server.admin().await.batch_execute(&copy).await.unwrap();
        leader = lead(&server.config(), "next").await;
        store = PgStore::open(&server.config(), term, NODE).await.unwrap();
        let next = deposit(&store, hash + 10).await;
        assert!(next[0] > seen[0] && next[1] > seen[1], "{next:?} after {seen:?}");
    }
}
