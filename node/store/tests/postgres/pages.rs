//! A client that reads on from a sequence gets every later row, whatever Postgres' clock did, and a page reads few rows.

use bitcoin::{Txid, hashes::Hash};
use holdfast_model::{
    Direction, ForwardFilter, Page, PaymentFilter, PaymentKind, PaymentOrder, PaymentStatus, TransactionPlace,
    TransactionRange,
};
use holdfast_store::postgres::{PgReader, migrate};
use tokio_postgres::Client;

use crate::server::{Server, until};

/// The second at which each row was written. The clock goes back twice, once from far ahead.
const TIMES: [i32; 8] = [100, 220, 101, 102, 9_000_000, 103, 50, 104];
const PERIODS: [(Option<u64>, Option<u64>); 5] =
    [(None, None), (Some(102), None), (None, Some(103)), (Some(101), Some(104)), (Some(300), Some(400))];

#[tokio::test(flavor = "multi_thread")]
async fn pages_miss_no_row_after_the_clock_is_set_back() {
    let server = Server::quick().await;
    let admin = without_triggers(&server).await;
    for insert in [
        "INSERT INTO holdfast.payments (payment_id, direction, kind, status, created_at)
        SELECT sha256(int4send(s)), 'inbound', 'bolt11', 'pending', to_timestamp(s) FROM unnest($1::integer[]) AS s",
        "INSERT INTO holdfast.forwards (event_id, incoming_channel, outgoing_channel, at)
        SELECT sha256(int4send(s)), sha256('a'), sha256('b'), to_timestamp(s) FROM unnest($1::integer[]) AS s",
    ] {
        admin.execute(insert, &[&&TIMES[..]]).await.unwrap();
    }
    let reader = PgReader::new(server.config());
    let channel = reader.forwards(1, None, ForwardFilter::default()).await.unwrap()[0].outgoing_channel;
    for (since, until) in PERIODS {
        let is_inside = |time: u64| since.is_none_or(|since| time >= since) && until.is_none_or(|until| time < until);
        let inside: Vec<u64> = (1..).zip(TIMES).filter(|(_, time)| is_inside(*time as u64)).map(|(n, _)| n).collect();
        let [since_ms, until_ms] = [since, until].map(|time| time.map(|seconds| seconds * 1000));
        let payments = async |order, cursor| {
            let filter = PaymentFilter { order, since_ms, until_ms, ..Default::default() };
            Vec::from_iter(reader.payments(2, cursor, &filter).await.unwrap().iter().map(|row| row.sequence))
        };
        let forwards = async |from_oldest, cursor, channel| {
            let filter = ForwardFilter { from_oldest, channel, since_ms, until_ms, ..Default::default() };
            Vec::from_iter(reader.forwards(2, cursor, filter).await.unwrap().iter().map(|row| row.sequence))
        };
        for seen in (0..10).chain([u64::MAX]) {
            let case = format!("from {seen}, in {since:?} to {until:?}");
            let later = Vec::from_iter(inside.iter().copied().filter(|n| *n > seen).take(2));
            let earlier = Vec::from_iter(inside.iter().copied().rev().filter(|n| *n < seen).take(2));
            assert_eq!(payments(PaymentOrder::CreatedAfter(seen), None).await, later, "{case}");
            assert_eq!(payments(PaymentOrder::CreatedAfter(0), Some(seen)).await, later, "{case}");
            assert_eq!(payments(PaymentOrder::NewestFirst, Some(seen)).await, earlier, "{case}");
            let rest = Vec::from_iter(inside.iter().copied().skip(seen as usize).take(2));
            for channel in [None, Some(channel)] {
                assert_eq!(forwards(Some(0), Some(seen), channel).await, later, "{case}");
                assert_eq!(forwards(None, Some(seen), channel).await, earlier, "{case}");
                assert_eq!(forwards(Some(seen), None, channel).await, rest, "{case}");
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_page_reads_few_rows_with_any_filter() {
    let server = Server::quick().await;
    let admin = without_triggers(&server).await;
    // One each second. Half are unpaid invoices, and nearly all others were sent.
    let rows = "INSERT INTO holdfast.payments (payment_id, direction, kind, status, label, created_at)
        SELECT sha256(int4send(n)), CASE n % 2 WHEN 0 THEN 'inbound' ELSE 'outbound' END, 'bolt11',
            CASE WHEN n % 2 = 0 OR n = 7 THEN 'pending' WHEN n = 9 THEN 'failed' ELSE 'succeeded' END,
            CASE WHEN n < 100 THEN 'early' END, to_timestamp(n)
        FROM generate_series(1, 20000) AS n";
    admin.batch_execute(rows).await.unwrap();
    admin.batch_execute("VACUUM ANALYZE holdfast.payments").await.unwrap();

    let reader = PgReader::of_primary(server.config());
    let all = PaymentFilter::default;
    let period = PaymentFilter { since_ms: Some(10_000_000), until_ms: Some(10_005_000), ..all() };
    let sent = PaymentFilter { direction: Some(Direction::Outbound), ..all() };
    for (filter, count) in [
        (all(), 10),
        (PaymentFilter { order: PaymentOrder::CreatedAfter(10_000), ..sent.clone() }, 10),
        (PaymentFilter { direction: Some(Direction::Inbound), kind: Some(PaymentKind::Bolt11), ..all() }, 10),
        (PaymentFilter { status: Some(PaymentStatus::Pending), ..sent }, 1),
        (PaymentFilter { status: Some(PaymentStatus::Failed), ..all() }, 1),
        (PaymentFilter { label: Some("early".into()), ..all() }, 10),
        (PaymentFilter { order: PaymentOrder::CreatedAfter(0), ..period.clone() }, 5),
        (period, 5),
    ] {
        assert_eq!(reader.payments(10, None, &filter).await.unwrap().len(), count, "{filter:?}");
    }
    // The server updates its statistics when a session ends.
    drop(reader);
    until(&admin, "SELECT NOT EXISTS (SELECT FROM pg_stat_activity WHERE application_name LIKE 'holdfast-%-own')")
        .await;
    let read = "SELECT seq_tup_read + idx_tup_fetch FROM pg_stat_user_tables WHERE relname = 'payments'";
    let read: i64 = admin.query_one(read, &[]).await.unwrap().get(0);
    assert!((1..1000).contains(&read), "the pages have read {read} rows");
}

#[tokio::test(flavor = "multi_thread")]
async fn old_transactions_and_closed_channels_cost_the_same_pages_at_ten_times_their_number() {
    let server = Server::quick().await;
    let admin = without_triggers(&server).await;
    let txid =
        |number: i32| Txid::from_byte_array(bitcoin::hashes::sha256::Hash::hash(&number.to_be_bytes()).to_byte_array());
    let mut costs = Vec::new();
    for (first, last) in [(1, 5000), (5001, 50_000)] {
        // Each transaction spends from the one before.
        let rows = format!(
            "CREATE TEMPORARY TABLE made AS
                SELECT n, sha256(int4send(n)) AS id, sha256(int4send(n - 1)) AS parent FROM generate_series({first}, {last}) AS n;
            INSERT INTO holdfast.settled_transactions
                SELECT id, id, int4send(2147483647 - n) || id, ARRAY[parent], repeat('x', 200)::bytea, '' FROM made;
            INSERT INTO holdfast.settled_children SELECT parent, id FROM made;
            INSERT INTO holdfast.channels (channel_id, user_channel_id, state) SELECT id, substr(id, 17), 'closed' FROM made;
            DROP TABLE made"
        );
        admin.batch_execute(&rows).await.unwrap();
        admin.batch_execute("VACUUM ANALYZE").await.unwrap();
        admin.batch_execute("SELECT pg_stat_force_next_flush()").await.unwrap();
        let before = pages_read(&admin).await;

        let reader = PgReader::of_primary(server.config());
        for oldest_first in [false, true] {
            let range = TransactionRange { places: TransactionPlace::between(100, None), oldest_first, limit: 10 };
            assert_eq!(reader.settled_places(&range).await.unwrap().len(), 10);
        }
        assert_eq!(reader.settled(&[txid(7)]).await.unwrap().len(), 1);
        assert_eq!(reader.settled_relatives(&[txid(7)]).await.unwrap().len(), 2);
        let page = Page { after: Some([128; 32]), limit: 10 };
        assert_eq!(reader.closed_channels(None, &page).await.unwrap().len(), 10);
        let (among, page) = ([txid(7).to_byte_array()], Page { after: None, limit: 10 });
        assert_eq!(reader.closed_channels(Some(&among), &page).await.unwrap().len(), 1);
        drop(reader);
        until(&admin, "SELECT NOT EXISTS (SELECT FROM pg_stat_activity WHERE application_name LIKE 'holdfast-%-own')")
            .await;
        costs.push(pages_read(&admin).await - before);
    }
    assert!(costs[0] > 0 && costs[1] * 2 <= costs[0] * 3, "pages: {costs:?}");
}

/// The server adds a session's pages when that ends.
async fn pages_read(admin: &Client) -> i64 {
    let sql = "SELECT sum(heap_blks_hit + heap_blks_read + idx_blks_hit + idx_blks_read)::bigint
        FROM pg_statio_user_tables WHERE relname IN ('settled_transactions', 'settled_children', 'channels')";
    admin.query_one(sql, &[]).await.unwrap().get(0)
}

async fn without_triggers(server: &Server) -> Client {
    migrate(&server.config()).await.unwrap();
    let admin = server.admin().await;
    admin.batch_execute("SET session_replication_role = replica").await.unwrap();
    admin
}
