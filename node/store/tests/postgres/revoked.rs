//! The revoked commitments that snapshots move out of the monitors.

use std::{ops::Range, pin::pin};

use futures::{FutureExt, poll};
use holdfast_model::{Batch, Folded, MonitorKey, MonitorWrite, MovedCommitments, Reader, Recalled, Snapshot, Store};
use holdfast_store::postgres::{PgReader, PgStore, damaged_histories, migrate};
use tokio_postgres::Client;

use crate::server::{Server, open, until};

const CHANNEL: MonitorKey = MonitorKey([1; 32]);
/// The newest schema that version 0.7 knows. It refuses a database that requires a newer one.
const SCHEMA_OF_0_7: i32 = 34;

async fn write_whole(store: &PgStore, key: MonitorKey) {
    let monitors = vec![MonitorWrite::Full { key, update_id: 0, bytes: b"whole".into() }];
    store.commit(&Batch { manager: Some(vec![1]), monitors, ..Batch::default() }).await.unwrap();
}

/// Its row has one byte for each number, and its monitor names the range.
fn snapshot(key: MonitorKey, numbers: Range<u64>) -> Snapshot {
    let fold = move |_| {
        let bytes: Vec<u8> = numbers.clone().map(|number| number as u8).collect();
        let moved = MovedCommitments { numbers: numbers.clone(), htlcs: bytes.len() as u64, bytes };
        Some(Folded { monitor: format!("{numbers:?}").into(), moved: (!numbers.is_empty()).then_some(moved) })
    };
    Snapshot { key, update_id: 0, fold: Box::new(fold) }
}

async fn trim(store: &PgStore, admin: &Client, numbers: Range<u64>) {
    store.compact(snapshot(CHANNEL, numbers.clone())).await;
    until(admin, &format!("SELECT bool_or(bytes = '{numbers:?}') FROM holdfast.monitors")).await;
}

async fn required_schema(admin: &Client) -> i32 {
    admin.query_one("SELECT max(version) FROM holdfast.schema_version", &[]).await.unwrap().get(0)
}

#[tokio::test(flavor = "multi_thread")]
async fn the_first_trim_locks_out_version_0_7_and_a_plain_fold_does_not() {
    let server = Server::quick().await;
    let (_leadership, store) = open(&server.config()).await;
    let admin = server.admin().await;
    write_whole(&store, CHANNEL).await;
    trim(&store, &admin, 0..0).await;
    assert!(required_schema(&admin).await <= SCHEMA_OF_0_7);
    trim(&store, &admin, 0..3).await;
    assert!(required_schema(&admin).await > SCHEMA_OF_0_7);
    migrate(&server.config()).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_trim_writes_its_monitor_its_row_and_its_count_together_or_not_at_all() {
    let server = Server::quick().await;
    let (_leadership, store) = open(&server.config()).await;
    let (admin, blocker) = (server.admin().await, server.admin().await);
    let [refused, overtaken] = [2, 3].map(|byte| MonitorKey([byte; 32]));
    for key in [CHANNEL, refused, overtaken] {
        write_whole(&store, key).await;
    }
    admin.batch_execute("ALTER TABLE holdfast.revoked_commitments ADD CHECK (count <> 7)").await.unwrap();
    // Another write changes the row after the snapshot has read it.
    let change = "BEGIN; UPDATE holdfast.monitors SET bytes = 'whole' WHERE get_byte(channel_id, 0) = 3";
    blocker.batch_execute(change).await.unwrap();
    store.compact(snapshot(overtaken, 0..5)).await;
    until(&admin, "SELECT count(*) > 0 FROM pg_locks WHERE NOT granted").await;
    blocker.batch_execute("COMMIT").await.unwrap();
    store.compact(snapshot(refused, 0..7)).await;
    trim(&store, &admin, 0..3).await;

    let sql = "SELECT concat_ws(' ', encode(m.bytes, 'escape'), moved_commitments, r.count)
        FROM holdfast.monitors m LEFT JOIN holdfast.revoked_commitments r USING (channel_id) ORDER BY channel_id";
    let stored: Vec<String> = admin.query(sql, &[]).await.unwrap().iter().map(|row| row.get(0)).collect();
    assert_eq!(stored, ["0..3 3 3", "whole 0", "whole 0"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn p8_a_missing_or_damaged_row_is_reported_and_never_taken_for_absence() {
    let server = Server::quick().await;
    let (_leadership, store) = open(&server.config()).await;
    let (admin, reader) = (server.admin().await, PgReader::of_primary(server.config()));
    write_whole(&store, CHANNEL).await;
    for numbers in [0..3, 3..5, 5..9] {
        trim(&store, &admin, numbers).await;
    }
    for (number, row) in [(0, vec![0, 1, 2]), (2, vec![0, 1, 2]), (3, vec![3, 4]), (8, vec![5, 6, 7, 8])] {
        assert_eq!(reader.revoked_commitment(CHANNEL, number).await, Recalled::Rows(vec![row]));
    }
    assert_eq!(reader.revoked_commitment(CHANNEL, 9).await, Recalled::NotMoved);
    assert_eq!(damaged_histories(&server.config()).await.unwrap(), []);

    admin.batch_execute("CREATE TEMP TABLE intact AS TABLE holdfast.revoked_commitments").await.unwrap();
    for (number, damage) in [
        (0, "DELETE FROM holdfast.revoked_commitments WHERE first = 0"),
        (4, "DELETE FROM holdfast.revoked_commitments WHERE first = 3"),
        (8, "DELETE FROM holdfast.revoked_commitments WHERE first = 5"),
        (3, "UPDATE holdfast.revoked_commitments SET bytes = set_byte(bytes, 1, 9) WHERE first = 3"),
        (3, "UPDATE holdfast.revoked_commitments SET count = 3 WHERE first = 3"),
        // What the server says about a damaged page.
        (
            3,
            "CREATE OR REPLACE FUNCTION holdfast.revoked_checksum(p_channel bytea, p_first bigint, p_count bigint, p_bytes bytea)
            RETURNS bytea LANGUAGE plpgsql AS 'BEGIN RAISE data_corrupted; END'",
        ),
    ] {
        admin.batch_execute(damage).await.unwrap();
        assert_eq!(reader.revoked_commitment(CHANNEL, number).await, Recalled::Lost, "{damage}");
        assert_eq!(damaged_histories(&server.config()).await.unwrap(), [CHANNEL], "{damage}");
        let repair = "DELETE FROM holdfast.revoked_commitments; INSERT INTO holdfast.revoked_commitments TABLE intact";
        admin.batch_execute(repair).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_check_reads_a_long_history_to_its_end() {
    let server = Server::quick().await;
    let (_leadership, store) = open(&server.config()).await;
    let admin = server.admin().await;
    write_whole(&store, CHANNEL).await;
    let rows = "UPDATE holdfast.monitors SET moved_commitments = 250;
        INSERT INTO holdfast.revoked_commitments SELECT channel_id, n, 1, holdfast.revoked_checksum(channel_id, n, 1, ''), ''
        FROM holdfast.monitors, generate_series(0, 249) AS n";
    admin.batch_execute(rows).await.unwrap();
    assert_eq!(damaged_histories(&server.config()).await.unwrap(), []);
    admin.batch_execute("UPDATE holdfast.revoked_commitments SET bytes = 'x' WHERE first = 249").await.unwrap();
    assert_eq!(damaged_histories(&server.config()).await.unwrap(), [CHANNEL]);
}

#[tokio::test(flavor = "multi_thread")]
async fn p7_a_recall_waits_for_postgres() {
    let mut server = Server::on_disk().await;
    let (_leadership, store) = open(&server.config()).await;
    write_whole(&store, CHANNEL).await;
    trim(&store, &server.admin().await, 0..2).await;
    // The snapshot may be visible before it is durable, but this commit is not.
    write_whole(&store, MonitorKey([2; 32])).await;
    let reader = PgReader::of_primary(server.config());
    server.crash();
    let mut recall = pin!(reader.revoked_commitment(CHANNEL, 1));
    tokio::select! {
        biased;
        early = &mut recall => panic!("it has not waited: {early:?}"),
        failed = reader.peers() => assert!(failed.is_err()),
    }
    assert!(poll!(&mut recall).is_pending());
    let (recalled, ()) = tokio::join!(recall, server.launch());
    assert_eq!(recalled, Recalled::Rows(vec![vec![0, 1]]));
}

#[tokio::test(flavor = "multi_thread")]
async fn commitments_that_a_full_write_has_brought_back_count_once() {
    let server = Server::quick().await;
    let (_leadership, store) = open(&server.config()).await;
    let (admin, reader) = (server.admin().await, PgReader::of_primary(server.config()));
    write_whole(&store, CHANNEL).await;
    trim(&store, &admin, 0..3).await;
    trim(&store, &admin, 3..5).await;
    for _ in 0..2 {
        write_whole(&store, CHANNEL).await;
        trim(&store, &admin, 0..6).await;
    }
    // The writer counts a row before it begins the next snapshot.
    trim(&store, &admin, 6..6).await;
    assert!(store.until_moved(6).now_or_never().is_some());
    assert!(store.until_moved(7).now_or_never().is_none());
    assert_eq!(damaged_histories(&server.config()).await.unwrap(), []);
    let Recalled::Rows(rows) = reader.revoked_commitment(CHANNEL, 4).await else { panic!("no row") };
    assert_eq!(rows.len(), 2);
    assert_eq!(reader.large_histories(u64::MAX, 6).await.unwrap().len(), 1);
    assert_eq!(reader.large_histories(u64::MAX, 12).await.unwrap(), []);
}
