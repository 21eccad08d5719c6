//! Lists have a connection of their own.

use bitcoin::{Txid, hashes::Hash};
use futures::{FutureExt, future::LocalBoxFuture};
use holdfast_model::{ForwardFilter, Page, PaymentFilter, ReadError, TransactionPlace, TransactionRange};
use holdfast_proto::node::v1::FindImportedRequest;
use holdfast_store::postgres::{PgReader, migrate};

use crate::server::{Pair, Server, until};

#[tokio::test(flavor = "multi_thread")]
async fn a_slow_list_delays_no_lookup_and_no_health_check() {
    fn boxed<'a, T>(list: impl Future<Output = Result<T, ReadError>> + 'a) -> LocalBoxFuture<'a, ()> {
        async move { drop(list.await.unwrap()) }.boxed_local()
    }
    let server = Server::quick().await;
    migrate(&server.config()).await.unwrap();
    let (admin, locker) = (server.admin().await, server.admin().await);
    let scoped = PaymentFilter { scope: Some("shop".parse().unwrap()), ..Default::default() };
    let recent = ForwardFilter { since_ms: Some(1), ..Default::default() };
    let imported = FindImportedRequest { limit: 10, ..Default::default() };
    let first = Page { after: None, limit: 10 };
    let range = TransactionRange { places: TransactionPlace::between(0, None), oldest_first: false, limit: 10 };
    let of_block = [Txid::all_zeros(); 100];
    for reader in [PgReader::new(server.config()), PgReader::of_primary(server.config())] {
        // A lock on a table that only the list reads makes it slow.
        for (table, list) in [
            ("scoped_payments", boxed(reader.payments(10, None, &scoped))),
            ("scoped_payments", boxed(reader.payment_count(&scoped))),
            ("offers", boxed(reader.offers(10, None))),
            ("payment_parts", boxed(reader.parts_of_all(&[[1; 32]]))),
            ("forwards", boxed(reader.forwards(10, None, recent))),
            ("forwards", boxed(reader.forwards(10, None, ForwardFilter::default()))),
            ("forwards", boxed(reader.forward_totals(recent))),
            ("ledger", boxed(reader.ledger(10, None))),
            ("channels", boxed(reader.closed_channels(None, &first))),
            ("settled_transactions", boxed(reader.settled_places(&range))),
            ("settled_transactions", boxed(reader.settled_relatives(&of_block))),
            ("imported_versions", boxed(reader.imported(&imported, None))),
        ] {
            locker.batch_execute(&format!("BEGIN; LOCK holdfast.{table}")).await.unwrap();
            let others = async {
                let waiting = format!("pg_locks WHERE NOT granted AND relation = 'holdfast.{table}'::regclass");
                until(&admin, &format!("SELECT EXISTS (SELECT FROM {waiting})")).await;
                let waiters = format!("SELECT ARRAY(SELECT pid FROM {waiting})");
                let before: Vec<i32> = admin.query_one(&waiters, &[]).await.unwrap().get(0);
                assert_eq!(reader.payment([1; 32]).await.unwrap(), None);
                assert_eq!(reader.payment_key("a").await.unwrap(), None);
                assert_eq!(reader.leadership(0).await.unwrap().term, 0);
                assert!(reader.payments(12, None, &PaymentFilter::default()).await.unwrap().is_empty());
                let after: Vec<i32> = admin.query_one(&waiters, &[]).await.unwrap().get(0);
                assert_eq!(before, after, "the others have waited until the list of {table} timed out");
                locker.batch_execute("COMMIT").await.unwrap();
            };
            tokio::join!(list, others);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn lists_leave_a_standby_when_the_primary_is_back() {
    let primary = Server::quick().await;
    migrate(&primary.config()).await.unwrap();
    let mut pair = Pair::of(primary).await;
    pair.cut().await;
    pair.primary.crash();
    let reader = PgReader::new(pair.config());
    assert!(reader.peers().await.unwrap().is_empty());
    assert!(reader.forwards(10, None, ForwardFilter::default()).await.unwrap().is_empty());

    pair.primary.launch().await;
    let forward = "SET synchronous_commit = local; SET session_replication_role = replica;
        INSERT INTO holdfast.forwards (event_id, incoming_channel, outgoing_channel) VALUES (sha256(''), sha256('a'), sha256('b'))";
    pair.primary.admin().await.batch_execute(forward).await.unwrap();
    // Each replica's health check does this every second.
    reader.durability().await.unwrap();
    assert_eq!(reader.forwards(10, None, ForwardFilter::default()).await.unwrap().len(), 1);
}
