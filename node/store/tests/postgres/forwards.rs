use holdfast_model::{Batch, Effect, ForwardFilter, Store};
use holdfast_store::postgres::PgReader;

use crate::server::{Server, open, until};

#[tokio::test(flavor = "multi_thread")]
async fn forwards_are_found_by_time_and_channel_and_summed_up() {
    let server = Server::quick().await;
    let (_leadership, store) = open(&server.config()).await;
    let reader = PgReader::of_primary(server.config());
    let forward = |event: u8, incoming: u8, outgoing: u8, fee_msat| Effect::Forward {
        event_id: [event; 32],
        incoming_channel: [incoming; 32],
        outgoing_channel: [outgoing; 32],
        amount_msat: Some(1_000_000),
        fee_msat,
    };
    // LDK reports the third again without its fee, because its incoming channel has closed.
    let all = [forward(1, 1, 2, Some(10)), forward(2, 2, 3, None), forward(3, 3, 1, Some(7)), forward(3, 3, 1, None)];
    store.commit(&Batch { effects: all.to_vec(), ..Batch::default() }).await.unwrap();
    // One each hour, the newest now.
    let aged = "UPDATE holdfast.forwards SET at = now() - make_interval(hours => 3 - sequence::integer)";
    server.admin().await.execute(aged, &[]).await.unwrap();

    let everything = ForwardFilter::default();
    let list = async |filter| reader.forwards(10, None, filter).await.unwrap();
    let rows = list(everything).await;
    assert_eq!(rows.iter().map(|row| row.fee_msat).collect::<Vec<_>>(), [Some(7), None, Some(10)]);
    let sums = async |filter| {
        let sums = reader.forward_totals(filter).await.unwrap();
        (sums.count, sums.amount_msat, sums.fee_msat)
    };
    assert_eq!(sums(everything).await, (3, 3_000_000, 17));
    let middle = rows[1].at_ms;
    let since = ForwardFilter { since_ms: Some(middle - 60_000), ..everything };
    let until = ForwardFilter { until_ms: Some(middle - 60_000), ..everything };
    assert_eq!((sums(since).await, sums(until).await), ((2, 2_000_000, 7), (1, 1_000_000, 10)));
    assert_eq!((list(since).await, list(until).await), (rows[..2].to_vec(), rows[2..].to_vec()));
    let channel = |channel: u8| ForwardFilter { channel: Some([channel; 32]), ..everything };
    assert_eq!((sums(channel(1)).await, sums(channel(2)).await), ((2, 2_000_000, 17), (2, 2_000_000, 10)));
    assert_eq!(sums(channel(9)).await, (0, 0, 0));
    let page = reader.forwards(1, Some(rows[0].sequence), channel(1)).await.unwrap();
    assert_eq!(page, rows[2..]);

    let from = |skipped, filter| ForwardFilter { from_oldest: Some(skipped), ..filter };
    assert_eq!(list(from(0, everything)).await, Vec::from_iter(rows.iter().rev().cloned()));
    assert_eq!(reader.forwards(1, None, from(1, everything)).await.unwrap(), rows[1..2]);
    assert_eq!(reader.forwards(1, Some(rows[1].sequence), from(1, everything)).await.unwrap(), rows[..1]);
    assert_eq!(reader.forwards(1, None, from(1, channel(1))).await.unwrap(), rows[..1]);

    let from_two = ForwardFilter { incoming: &[[1; 32], [3; 32]], ..everything };
    let across = ForwardFilter { outgoing: &[[2; 32], [3; 32]], ..from_two };
    assert_eq!((sums(from_two).await, sums(across).await), ((2, 2_000_000, 17), (1, 1_000_000, 10)));
    assert_eq!((list(from(1, from_two)).await, list(across).await), (rows[..1].to_vec(), rows[2..].to_vec()));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_period_and_a_channel_are_found_without_reading_all_forwards() {
    let server = Server::quick().await;
    let (_leadership, _store) = open(&server.config()).await;
    let admin = server.admin().await;
    // One each minute, in and out through 200 channels.
    admin
        .batch_execute(
            "SET session_replication_role = replica;
             INSERT INTO holdfast.forwards (event_id, incoming_channel, outgoing_channel, amount_msat, fee_msat, at)
             SELECT sha256(n::text::bytea), sha256((n % 200)::text::bytea), sha256((n / 7 % 200)::text::bytea), 1000, 1,
                    now() - make_interval(mins => 100000 - n)
             FROM generate_series(1, 100000) AS n",
        )
        .await
        .unwrap();
    admin.batch_execute("VACUUM ANALYZE holdfast.forwards").await.unwrap();
    let reader = PgReader::of_primary(server.config());
    let channel = reader.forwards(1, None, ForwardFilter::default()).await.unwrap()[0].incoming_channel;
    let now_ms = reader.forwards(1, None, ForwardFilter::default()).await.unwrap()[0].at_ms;
    let day = ForwardFilter { since_ms: Some(now_ms - 86_401_000), ..ForwardFilter::default() };
    assert_eq!(reader.forward_totals(day).await.unwrap().count, 1441);
    let of_channel = ForwardFilter { channel: Some(channel), ..day };
    assert_eq!(reader.forward_totals(of_channel).await.unwrap().count, 14);
    let long_ago = ForwardFilter { until_ms: Some(now_ms - 50 * 86_400_000), ..ForwardFilter::default() };
    for filter in [long_ago, ForwardFilter { channel: Some(channel), ..long_ago }] {
        let first = reader.forwards(3, None, filter).await.unwrap();
        let next = reader.forwards(3, Some(first[2].sequence), filter).await.unwrap();
        assert!(first.iter().chain(&next).is_sorted_by(|a, b| a.sequence > b.sequence));
    }
    // The server updates its statistics when the session ends.
    drop(reader);
    until(&admin, "SELECT idx_scan > 0 FROM pg_stat_user_tables WHERE relname = 'forwards'").await;
    let read = "SELECT seq_tup_read FROM pg_stat_user_tables WHERE relname = 'forwards'";
    assert_eq!(admin.query_one(read, &[]).await.unwrap().get::<_, i64>(0), 0, "rows read one after another");
}

/// LDK reports a forward without its fee, and again after each restart, once the incoming channel has closed.
#[tokio::test(flavor = "multi_thread")]
async fn a_forward_without_its_fee_is_kept_once() {
    let server = Server::quick().await;
    let (_leadership, store) = open(&server.config()).await;
    let reader = PgReader::of_primary(server.config());
    let event = std::sync::atomic::AtomicU8::new(0);
    let forward = |incoming: u8, amount_msat, fee_msat| Effect::Forward {
        event_id: [event.fetch_add(1, std::sync::atomic::Ordering::SeqCst); 32],
        incoming_channel: [incoming; 32],
        outgoing_channel: [9; 32],
        amount_msat: Some(amount_msat),
        fee_msat,
    };
    // An HTLC that was claimed on chain is reported in whole satoshi.
    for amount_msat in [5_199, 5_000] {
        let told = vec![forward(1, amount_msat, None), forward(1, 6_000, None), forward(2, amount_msat, None)];
        store.commit(&Batch { effects: told, ..Batch::default() }).await.unwrap();
    }
    // LDK reports a forward with its fee only once, so two equal reports are two forwards. The third repeats one of
    // them without its fee.
    let told = vec![forward(3, 5, Some(1)), forward(3, 5, Some(1)), forward(3, 5, None)];
    store.commit(&Batch { effects: told, ..Batch::default() }).await.unwrap();
    let count = reader.forward_totals(ForwardFilter::default()).await.unwrap().count;
    assert_eq!(count, 5);
}
