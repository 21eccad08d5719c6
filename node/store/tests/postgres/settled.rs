//! The wallet's settled transactions.

use bitcoin::{Txid, hashes::Hash};
use holdfast_model::{Batch, Effect, SettledTransaction, Store, TransactionPlace, TransactionRange};
use holdfast_store::postgres::PgReader;

use crate::server::{Server, open};

fn txid(number: u8) -> Txid {
    Txid::hash(&[number])
}

/// It has lost unless it has a height.
fn row(number: u8, family: u8, height: Option<u32>, parents: &[u8]) -> SettledTransaction {
    SettledTransaction {
        txid: txid(number),
        family: txid(family),
        place: height.map(|height| TransactionPlace::new(Some(height), txid(number))),
        parents: parents.iter().copied().map(txid).collect(),
        raw: vec![number, 0],
        details: vec![1],
        booked: height.map(|_| vec![2]),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_transaction_is_found_with_its_family_and_its_children_until_it_is_recalled() {
    let server = Server::quick().await;
    let (_leadership, store) = open(&server.config()).await;
    let (reader, admin) = (PgReader::of_primary(server.config()), server.admin().await);
    let count = async |sql: &str| admin.query_one(sql, &[]).await.unwrap().get::<_, i64>(0);
    let locks_out = "SELECT count(*) FROM holdfast.schema_version WHERE version > 35";
    assert_eq!(count(locks_out).await, 0);
    let rows =
        [row(1, 1, Some(10), &[9]), row(2, 2, Some(11), &[1, 8]), row(3, 2, None, &[8]), row(4, 4, Some(12), &[2])];
    store.commit(&Batch { effects: rows.clone().map(Effect::Settled).into(), ..Batch::default() }).await.unwrap();
    assert_eq!(count(locks_out).await, 1, "version 0.7 would overlook these");

    let relatives = async |number| {
        let mut found = reader.settled_relatives(&[txid(number)]).await.unwrap();
        found.sort_by_key(|row| row.raw[0]);
        found
    };
    assert_eq!(relatives(9).await, rows[..1]);
    assert_eq!(relatives(1).await, rows[..3]);
    assert_eq!(relatives(3).await, rows[1..3]);
    assert_eq!(reader.settled(&[txid(3), txid(7)]).await.unwrap(), rows[2..3]);
    for (to_height, oldest_first, expected) in [(None, false, [4, 2]), (None, true, [1, 2]), (Some(11), false, [2, 1])]
    {
        let range = TransactionRange { places: TransactionPlace::between(10, to_height), oldest_first, limit: 2 };
        let places = reader.settled_places(&range).await.unwrap();
        assert_eq!(Vec::from_iter(places.iter().map(TransactionPlace::txid)), expected.map(txid));
    }

    let effects = [2, 3].map(|number| Effect::Recalled(txid(number))).into();
    store.commit(&Batch { effects, ..Batch::default() }).await.unwrap();
    assert_eq!(relatives(1).await, rows[..1]);
    assert_eq!(count("SELECT count(*) FROM holdfast.settled_children").await, 2);
}
