//! Deposits, their events, and what the next leader loads.

use std::collections::BTreeSet;

use bitcoin::{BlockHash, OutPoint, Txid, hashes::Hash};
use holdfast_model::{Deposit, DepositStanding, Effect, SettledTransaction, Store, TransactionPlace};
use holdfast_store::postgres::PgReader;

use crate::events::batch;
use crate::server::{Server, open, until};

fn deposit(vout: u32, standing: DepositStanding, height: Option<u32>, confirmations: u32) -> Deposit {
    Deposit {
        outpoint: OutPoint { vout, ..OutPoint::null() },
        address: "bcrt1q".into(),
        amount_sat: 5_000,
        label: None,
        standing,
        block: height.map(|height| (height, BlockHash::from_byte_array([height as u8; 32]))),
        confirmations,
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn each_step_of_a_deposit_is_one_event_and_the_next_leader_loads_the_last() {
    use DepositStanding::{Confirmed, Gone, Mined, Unconfirmed};
    let server = Server::quick().await;
    let (_leadership, store) = open(&server.config()).await;
    let reader = PgReader::of_primary(server.config());
    let told = async |after: u64| {
        let events = reader.events(after, 100).await.unwrap().1.into_iter().filter(|event| event.topic == "deposit");
        events.map(|event| (event.event, event.subject["confirmations"].as_u64().unwrap())).collect::<Vec<_>>()
    };
    let newest = async || reader.event_span().await.unwrap().newest;
    let commit = async |deposits: Vec<Deposit>| {
        store.commit(&batch(deposits.into_iter().map(Effect::Deposit))).await.unwrap();
    };
    let before = newest().await;
    let seen = deposit(1, Unconfirmed, None, 0);
    let mined = Deposit { label: Some("rent".into()), ..deposit(1, Mined, Some(7), 1) };
    commit(vec![seen.clone()]).await;
    commit(vec![seen.clone(), mined.clone()]).await;
    // Another leader writes the same again.
    commit(vec![mined.clone()]).await;
    let loaded = store.load().await.unwrap().deposits;
    assert_eq!(loaded, [Deposit { label: None, ..mined.clone() }]);
    let confirmed = deposit(1, Confirmed, Some(7), 6);
    commit(vec![confirmed.clone()]).await;
    commit(vec![deposit(1, Unconfirmed, None, 0), deposit(1, Mined, Some(8), 1)]).await;
    commit(vec![deposit(1, Unconfirmed, None, 0), deposit(1, Gone, Some(9), 0)]).await;
    commit(vec![deposit(1, Unconfirmed, None, 0)]).await;
    let step = |event: &str, confirmations| (event.to_owned(), confirmations);
    let story = [
        step("seen", 0),
        step("mined", 1),
        step("confirmed", 6),
        step("taken-back", 0),
        step("mined", 1),
        step("taken-back", 0),
        step("gone", 0),
        step("seen", 0),
    ];
    assert_eq!(told(before).await, story);
    let (_, events) = reader.events(before, 100).await.unwrap();
    assert_eq!((&events[1].subject["label"], &events[1].subject["block_height"]), (&"rent".into(), &7.into()));
    assert_eq!(events[0].subject.get("label"), None);

    // Old deposits are no longer loaded.
    commit(vec![deposit(2, Confirmed, Some(10), 6), deposit(3, Gone, Some(10), 0)]).await;
    commit(vec![deposit(4, Confirmed, Some(200), 6), deposit(5, Confirmed, Some(400), 6)]).await;
    let mut loaded: Vec<u32> = store.load().await.unwrap().deposits.iter().map(|known| known.outpoint.vout).collect();
    loaded.sort_unstable();
    assert_eq!(loaded, [1, 4, 5]);

    // Nor are the newest ones, once a transaction of their block has settled.
    for (height, expected) in [(199, [1, 4, 5].as_slice()), (200, &[1, 5]), (400, &[1])] {
        let txid = Txid::hash(&u32::to_be_bytes(height));
        let place = Some(TransactionPlace::new(Some(height), txid));
        let row = SettledTransaction {
            txid,
            family: txid,
            place,
            parents: vec![],
            raw: vec![],
            details: vec![],
            booked: None,
        };
        store.commit(&batch([Effect::Settled(row)])).await.unwrap();
        let loaded = store.load().await.unwrap().deposits;
        assert_eq!(BTreeSet::from_iter(loaded.iter().map(|known| &known.outpoint.vout)), expected.iter().collect());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_takeover_reads_only_the_recent_deposits() {
    let server = Server::quick().await;
    let (_leadership, store) = open(&server.config()).await;
    let admin = server.admin().await;
    let one_a_block = "SET session_replication_role = replica;
        INSERT INTO holdfast.deposits (outpoint, address, amount_sat, standing, block_height, block_hash, confirmations)
        SELECT repeat('0', 64) || ':' || n, '', 1, 'confirmed', n, repeat('0', 64), 6 FROM generate_series(1, 20000) AS n;
        ANALYZE holdfast.deposits";
    admin.batch_execute(one_a_block).await.unwrap();
    assert_eq!(store.load().await.unwrap().deposits.len(), 288);

    // The server updates its statistics when the session ends.
    let read = "(SELECT seq_tup_read + idx_tup_fetch FROM pg_stat_user_tables WHERE relname = 'deposits')";
    until(&admin, &format!("SELECT {read} >= 288")).await;
    let read: i64 = admin.query_one(&format!("SELECT {read}"), &[]).await.unwrap().get(0);
    assert!(read < 400, "it has read {read} rows");
}
