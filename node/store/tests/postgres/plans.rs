//! The work for one payment must not depend on what Postgres' statistics say about the earlier ones.

use holdfast_model::{Batch, Direction, Effect, PaymentChange, PaymentStatus, Store};
use holdfast_store::postgres::{PgReader, Reach};

use crate::server::{Server, open, until};
use crate::store::payment;

const PAYMENTS: u8 = 200;

#[tokio::test(flavor = "multi_thread")]
async fn a_payment_reads_few_rows_even_if_no_earlier_one_had_its_direction_or_status() {
    for (earlier, direction) in [("inbound", Direction::Outbound), ("outbound", Direction::Inbound)] {
        let server = Server::quick().await;
        let (_leadership, store) = open(&server.config()).await;
        let admin = server.admin().await;
        let history = format!(
            "ALTER TABLE holdfast.payments SET (autovacuum_enabled = false); SET session_replication_role = replica;
            INSERT INTO holdfast.payments (payment_id, payment_hash, direction, kind, status)
            SELECT sha256(int4send(n)), sha256(int4send(n)), '{earlier}', 'bolt11', 'succeeded' FROM generate_series(1, 3000) AS n;
            ANALYZE holdfast.payments"
        );
        admin.batch_execute(&history).await.unwrap();

        let reader = PgReader::of_primary(server.config());
        for id in 0..PAYMENTS {
            let outcome = if id.is_multiple_of(2) { PaymentStatus::Succeeded } else { PaymentStatus::Failed };
            let begun = PaymentChange { heights: Some([100, 140]), ..payment(id, direction, PaymentStatus::Pending) };
            let effects = [begun, payment(id, direction, outcome)].map(Effect::Payment).into();
            store.commit(&Batch { effects, ..Batch::default() }).await.unwrap();
            assert_eq!(reader.payment_in([id; 32], direction).await.unwrap().unwrap().status, outcome);
        }

        // The server updates its statistics when a session ends.
        drop((store, reader));
        let sessions = "pg_stat_activity WHERE application_name IN ('holdfast-write', 'holdfast-read-own')";
        until(&admin, &format!("SELECT NOT EXISTS (SELECT FROM {sessions})")).await;
        let read = "SELECT seq_tup_read + idx_tup_fetch FROM pg_stat_user_tables WHERE relname = 'payments'";
        let each = admin.query_one(read, &[]).await.unwrap().get::<_, i64>(0) / i64::from(PAYMENTS);
        assert!((1..=10).contains(&each), "each payment has read {each} rows after {earlier} ones");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn frequent_queries_are_not_planned_each_time() {
    const ROUNDS: usize = 100;
    let server = Server::quick().await;
    let (_leadership, _store) = open(&server.config()).await;
    let admin = server.admin().await;
    let history = "INSERT INTO holdfast.events (topic, event, subject)
        SELECT 'payment', 'created', '{}' FROM generate_series(1, 20000);
        ANALYZE; ALTER ROLE ALL SET log_planner_stats = on";
    admin.batch_execute(history).await.unwrap();

    let reader = PgReader::of_primary(server.config());
    let newest = reader.event_span().await.unwrap().newest;
    for _ in 0..ROUNDS {
        for after in [0, newest - 2] {
            assert_eq!(reader.events(after, 2).await.unwrap().1.len(), 2);
        }
        reader.activity("a").await.unwrap();
        reader.show_reach(Reach { chain: Some(7), ..Reach::default() }).await.unwrap();
        reader.candidates().await.unwrap();
        reader.leadership(0).await.unwrap();
        reader.durability().await.unwrap();
        reader.node().await.unwrap();
        reader.records("revoked-tokens").await.unwrap();
    }
    let plans = server.log().matches("PLANNER STATISTICS").count();
    assert!((1..ROUNDS).contains(&plans), "{ROUNDS} rounds took {plans} plans");

    drop(reader);
    until(&admin, "SELECT NOT EXISTS (SELECT FROM pg_stat_activity WHERE application_name = 'holdfast-read-own')")
        .await;
    let read = "SELECT seq_tup_read + idx_tup_fetch FROM pg_stat_user_tables WHERE relname = 'events'";
    let read: i64 = admin.query_one(read, &[]).await.unwrap().get(0);
    assert!((1..2000).contains(&read), "the pages have read {read} events");
}
