//! A job that follows a cursor through the ledger neither misses nor repeats an entry.

use holdfast_model::{
    Account, Batch, Effect, EntryKind, LedgerCursor, LedgerEntry, LedgerRow, LedgerTail, ReadError, Store,
};
use holdfast_store::postgres::{PgReader, migrate};

use crate::server::{Pair, Server, open, until};

const HOUR_MS: u64 = 3_600_000;

async fn after(reader: &PgReader, cursor: LedgerCursor, limit: u32) -> Vec<LedgerRow> {
    match reader.ledger_after(cursor, limit).await.unwrap() {
        LedgerTail::Entries(rows) => rows,
        lost => panic!("{cursor}: {lost:?}"),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_time_finds_its_first_entry_among_gaps_and_times_that_are_out_of_order() {
    let server = Server::quick().await;
    migrate(&server.config()).await.unwrap();
    let reader = PgReader::of_primary(server.config());
    assert_eq!(reader.ledger_cursor_at(5).await.unwrap(), LedgerCursor::BEGINNING);
    assert_eq!(reader.ledger_end().await.unwrap(), (LedgerCursor::BEGINNING, 0));
    assert_eq!(after(&reader, LedgerCursor::BEGINNING, 5).await, []);

    // There is an entry every five hours, dated back by up to 22 hours. The numbers skip as they do after a restore.
    let entries = "INSERT INTO holdfast.ledger OVERRIDING SYSTEM VALUE
        SELECT 3 * n + n / 20 * 6000000000000, to_timestamp(1800000000.0006 + 3600 * (5 * n - n * n * 7 % 23)),
               'deposit', 'outside', 'wallet', n, '', NULL, false
        FROM generate_series(1, 50) AS n";
    server.admin().await.batch_execute(entries).await.unwrap();
    let mut all = reader.ledger(100, None).await.unwrap();
    all.reverse();
    assert!(!all.is_sorted_by_key(|row| row.at_ms));
    assert_eq!(reader.ledger_end().await.unwrap(), (all[49].cursor(), 50 * 51 / 2));

    let times = all.iter().flat_map(|row| [row.at_ms, row.at_ms + 1]).chain([0, all[49].at_ms + 100 * HOUR_MS]);
    for since_ms in times {
        let first = all.iter().position(|row| row.at_ms >= since_ms).unwrap_or(all.len());
        let cursor = reader.ledger_cursor_at(since_ms).await.unwrap();
        assert_eq!(cursor.to_string().parse(), Ok(cursor));
        assert_eq!(after(&reader, cursor, 7).await, all[first..all.len().min(first + 7)], "since {since_ms}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn no_batch_overtakes_a_correction_that_is_not_committed_yet() {
    let server = Server::quick().await;
    let (_leadership, store) = open(&server.config()).await;
    let (reader, operator, admin) = (PgReader::of_primary(server.config()), server.admin().await, server.admin().await);
    // The two entries share no account, whose balance would make one wait for the other.
    operator.batch_execute("BEGIN; SELECT holdfast.book('correction', 'outside', 'channel:x', 1, '')").await.unwrap();
    let deposit = LedgerEntry::new(EntryKind::Deposit, &Account::Outside, &Account::Wallet, 9000, "ab:1");
    let batch = Batch { effects: vec![Effect::Ledger(deposit)], ..Batch::default() };
    let job = async {
        let has_run = "SELECT EXISTS (SELECT FROM pg_locks WHERE locktype = 'transactionid' AND NOT granted)
            OR EXISTS (SELECT FROM holdfast.ledger)";
        until(&admin, has_run).await;
        let seen = after(&reader, LedgerCursor::BEGINNING, 10).await;
        operator.batch_execute("COMMIT").await.unwrap();
        seen
    };
    let (committed, mut seen) = tokio::join!(store.commit(&batch), job);
    committed.unwrap();
    seen.extend(after(&reader, seen.last().map_or(LedgerCursor::BEGINNING, LedgerRow::cursor), 10).await);
    assert_eq!(Vec::from_iter(seen.iter().map(|row| row.entry.kind)), [EntryKind::Correction, EntryKind::Deposit]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_that_lacks_the_entry_of_a_cursor_says_what_it_has_kept() {
    let book = |note: &str| format!("SELECT holdfast.book('correction', 'outside', 'wallet', 1, '{note}')");
    let primary = Server::quick().await;
    migrate(&primary.config()).await.unwrap();
    primary.admin().await.batch_execute(&book("kept")).await.unwrap();
    let pair = Pair::of(primary).await;
    pair.cut().await;
    let admin = pair.primary.admin().await;
    let lost = format!("SET synchronous_commit = local; {}; {}", book("lost"), book("lost"));
    admin.batch_execute(&lost).await.unwrap();
    let seen = after(&PgReader::of_primary(pair.primary.config()), LedgerCursor::BEGINNING, 10).await;
    let (kept, last) = (seen[0].cursor(), seen[2].cursor());

    // A standby may only be late.
    let copy = PgReader::new(pair.standby.config());
    assert!(matches!(copy.ledger_after(last, 10).await, Err(ReadError::Unavailable(_))));
    pair.promote().await;
    assert_eq!(copy.ledger_after(last, 10).await.unwrap(), LedgerTail::Lost { kept });

    // The copy gives the lost numbers to other entries.
    let count_on = format!("SELECT setval(pg_get_serial_sequence('holdfast.ledger', 'sequence'), {})", kept.sequence);
    let new = [count_on, book("new"), book("new"), book("new")].join(";");
    pair.standby.admin().await.batch_execute(&new).await.unwrap();
    assert_eq!(copy.ledger_after(last, 10).await.unwrap(), LedgerTail::Lost { kept });
    let new = after(&copy, kept, 10).await;
    assert_eq!((new.len(), new[1].sequence, new[1].entry.reference.as_str()), (3, last.sequence, "new"));

    let foreign = LedgerCursor { sequence: kept.sequence, at_ms: 1 };
    assert_eq!(copy.ledger_after(foreign, 10).await.unwrap(), LedgerTail::Lost { kept: LedgerCursor::BEGINNING });
}
