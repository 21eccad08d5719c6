//! The entries that the database books by itself, and the leader's.

use holdfast_model::{
    Account, Batch, Direction, Effect, EntryDetails, EntryKind, KeyKind, KvKey, KvWrite, LedgerEntry, PartHop,
    PaymentChange, PaymentPart, PaymentStatus, Store,
};
use holdfast_store::postgres::PgReader;

use crate::server::{Server, open};
use crate::store::payment;

pub fn part(id: [u8; 32], payment_id: [u8; 32], direction: Direction, channel: &str, amount_msat: u64) -> PaymentPart {
    PaymentPart {
        part_id: id,
        payment_id,
        direction,
        failure: None,
        channel: Some(channel.into()),
        hops: Vec::new(),
        amount_msat,
        fee_msat: 0,
        held_ms: None,
        failed_channel: None,
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn each_movement_is_booked_once_and_never_changes() {
    let server = Server::quick().await;
    let (_leadership, store) = open(&server.config()).await;
    let (reader, admin) = (PgReader::of_primary(server.config()), server.admin().await);
    let (a, b) = (Account::Channel([0xaa; 32]), Account::Channel([0xbb; 32]));
    let key = KvKey { primary: "ledger-short-ids".into(), secondary: String::new(), key: "1x2x3".into() };
    let sent = |id, channel| PaymentPart { fee_msat: 7, ..part([id; 32], [2; 32], Direction::Outbound, channel, 300) };
    let forward = |event, fee_msat| Effect::Forward {
        event_id: [event; 32],
        incoming_channel: [0xaa; 32],
        outgoing_channel: [0xbb; 32],
        amount_msat: Some(20_000),
        fee_msat,
    };
    let effects = vec![
        Effect::PaymentPart(part([1; 32], [1; 32], Direction::Inbound, &"aa".repeat(32), 5000)),
        Effect::PaymentPart(sent(2, "1x2x3")),
        Effect::PaymentPart(PaymentPart { failure: Some("rejected".into()), ..sent(3, "1x2x3") }),
        Effect::PaymentPart(sent(4, "9x9x9")),
        forward(1, Some(11)),
        forward(2, None),
    ];
    let payments = Batch { effects, kv: vec![KvWrite::Put { key, value: vec![0xbb; 32] }], ..Batch::default() };
    // LDK reports payments again after a takeover.
    for _ in 0..2 {
        store.commit(&payments).await.unwrap();
    }
    let deposit = LedgerEntry::new(EntryKind::Deposit, &Account::Outside, &Account::Wallet, 9000, "ab:1");
    let details = EntryDetails {
        idempotency_key: Some("order-17".into()),
        label: Some("rent\x7f".into()),
        is_rebalance: false,
        txid: "ab".repeat(32).parse().ok(),
    };
    let deposit = LedgerEntry { block_height: Some(7), details, ..deposit };
    let own = [deposit.clone(), deposit.reversed()];
    store.commit(&Batch { effects: own.clone().map(Effect::Ledger).into(), ..Batch::default() }).await.unwrap();

    let (one, other) = ("aa".repeat(32), "bb".repeat(32));
    let totals = async || std::collections::BTreeMap::from_iter(reader.channel_totals(&[&one, &other]).await.unwrap());
    let expected = [(one.clone(), [0, 25_011]), (other.clone(), [20_307, 0])].into();
    assert_eq!(totals().await, expected);
    // As if most entries were older than the sums.
    let (_, catch_up) = include_str!("../../migrations/0029_channel_totals.sql").split_once("--@ long").unwrap();
    let forget = "UPDATE holdfast.ledger_balances SET sent_msat = LEAST(sent_msat, 7), received_msat = 0";
    admin.batch_execute(&format!("{forget}; {catch_up}")).await.unwrap();
    assert_eq!(totals().await, expected);

    let balances = [(a, 25_011), (b, -20_307), (Account::Other("channel:9x9x9".into()), -307)];
    assert_eq!(reader.ledger_balances().await.unwrap().msat, balances.into());
    let newest = reader.ledger(2, None).await.unwrap();
    assert_eq!([newest[1].entry.clone(), newest[0].entry.clone()], own);
    let older = reader.ledger(100, Some(newest[1].sequence)).await.unwrap();
    let kinds: Vec<_> = older.iter().rev().map(|row| row.entry.kind).collect();
    use EntryKind::{Forward, ForwardFee, Received, RoutingFee, Sent};
    assert_eq!(kinds, [Received, Sent, RoutingFee, Sent, RoutingFee, Forward, ForwardFee]);
    let sum = admin.query_one("SELECT sum(change_msat)::bigint FROM holdfast_public.ledger", &[]).await.unwrap();
    assert_eq!(sum.get::<_, i64>(0), 25_011 - 20_307 - 307);

    for sql in ["UPDATE holdfast.ledger SET amount_msat = 1", "DELETE FROM holdfast.ledger", "TRUNCATE holdfast.ledger"]
    {
        let error = admin.batch_execute(sql).await.unwrap_err();
        assert!(error.as_db_error().unwrap().message().contains("never change"), "{sql}: {error}");
    }
    // No amount makes the ledger refuse a commit.
    let huge = |id| Effect::PaymentPart(part([id; 32], [id; 32], Direction::Inbound, "x", i64::MAX as u64));
    store.commit(&Batch { effects: vec![huge(8), huge(9)], ..Batch::default() }).await.unwrap();
    reader.ledger_balances().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn entries_have_the_successful_key_and_only_a_route_to_ourselves_is_a_rebalance() {
    let server = Server::quick().await;
    let (_leadership, store) = open(&server.config()).await;
    let (reader, admin) = (PgReader::of_primary(server.config()), server.admin().await);
    let ours: Vec<u8> = admin.query_one("SELECT node_id FROM holdfast.node", &[]).await.unwrap().get(0);
    let ours: [u8; 33] = ours.try_into().unwrap();
    // The first payment pays our own invoice, and the second one that of a service which wraps ours.
    for (id, paid_invoice, payee) in [(1, "LNBC1OURS", ours), (2, "lnbc1wrapper", [0xee; 33])] {
        let row = |direction, status, invoice: &str| {
            let (invoice, label) = (Some(invoice.into()), Some(format!("{direction:?}")));
            Effect::Payment(PaymentChange { amount_msat: Some(300), invoice, label, ..payment(id, direction, status) })
        };
        let key = |name: &str, kind| Effect::PaymentKey {
            key: format!("{name}-{id}"),
            request: [0; 32],
            payment_id: [id; 32],
            kind,
        };
        let attempt = |status| row(Direction::Outbound, status, paid_invoice);
        let hops = vec![PartHop { node_id: payee, channel: "1x2x3".into(), fee_msat: 0, failure_code: None }];
        let sent = PaymentPart { hops, fee_msat: 7, ..part([id; 32], [id; 32], Direction::Outbound, "aa", 300) };
        for effects in [
            vec![row(Direction::Inbound, PaymentStatus::Pending, "lnbc1ours"), key("invoice", KeyKind::Invoice)],
            vec![attempt(PaymentStatus::Pending), key("unlucky", KeyKind::Attempt), attempt(PaymentStatus::Failed)],
            vec![attempt(PaymentStatus::Pending), key("retry", KeyKind::Attempt)],
            vec![Effect::PaymentPart(part([id + 10; 32], [id; 32], Direction::Inbound, "bb", 300))],
            vec![attempt(PaymentStatus::Succeeded), Effect::PaymentPart(sent)],
        ] {
            store.commit(&Batch { effects, ..Batch::default() }).await.unwrap();
        }
        let rows = reader.ledger(3, None).await.unwrap();
        let details = |key: &str, label: &str| EntryDetails {
            idempotency_key: Some(format!("{key}-{id}")),
            label: Some(label.into()),
            is_rebalance: payee == ours,
            txid: None,
        };
        let expected = [details("retry", "Outbound"), details("retry", "Outbound"), details("invoice", "Inbound")];
        assert_eq!(Vec::from_iter(rows.into_iter().map(|row| row.entry.details)), expected);
    }
    let listed = "SELECT concat_ws(' ', idempotency_key, from_channel_ids, to_channel_ids, amount_msat, fee_msat)
        FROM holdfast_public.rebalances";
    assert_eq!(admin.query_one(listed, &[]).await.unwrap().get::<_, &str>(0), "retry-1 {aa} {bb} 300 7");
}

#[tokio::test(flavor = "multi_thread")]
async fn invoices_that_were_paid_twice_are_listed_whether_before_or_after_the_migration() {
    let server = Server::quick().await;
    let (_leadership, store) = open(&server.config()).await;
    let (reader, admin) = (PgReader::of_primary(server.config()), server.admin().await);
    let paid = |hash: u8, parts: &[u64]| {
        let row = payment(hash, Direction::Inbound, PaymentStatus::Succeeded);
        let mut effects = vec![Effect::Payment(PaymentChange { amount_msat: Some(50_000), ..row })];
        let part = |(number, msat): (u8, &u64)| part([number; 32], [hash; 32], Direction::Inbound, "aa", *msat);
        effects.extend((hash * 10..).zip(parts).map(part).map(Effect::PaymentPart));
        Batch { effects, ..Batch::default() }
    };
    store.commit(&paid(1, &[20_000, 30_000])).await.unwrap();
    store.commit(&paid(2, &[50_000; 3])).await.unwrap();
    let (_, search) = include_str!("../../migrations/0017_ledger.sql").split_once("--@ long").unwrap();
    for sql in ["SELECT".to_owned(), format!("DELETE FROM holdfast.paid_twice; {search}")] {
        admin.batch_execute(&sql).await.unwrap();
        let listed = "SELECT concat_ws(' ', payment_hash, amount_msat, received_msat) FROM holdfast_public.paid_twice";
        let listed: String = admin.query_one(listed, &[]).await.unwrap().get(0);
        assert_eq!(listed, format!("{} 50000 150000", "02".repeat(32)));
        assert_eq!(reader.ledger_balances().await.unwrap().paid_twice, 1);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_found_payment_lacks_only_what_neither_its_parts_nor_our_own_invoice_explain() {
    let server = Server::quick().await;
    let (_leadership, store) = open(&server.config()).await;
    let paid = |id, status| {
        let row = payment(id, Direction::Outbound, status);
        Effect::Payment(PaymentChange { amount_msat: Some(500), fee_msat: Some(9), ..row })
    };
    let effects = vec![
        paid(1, PaymentStatus::Succeeded),
        paid(2, PaymentStatus::Succeeded),
        Effect::PaymentPart(PaymentPart { fee_msat: 4, ..part([2; 32], [2; 32], Direction::Outbound, "aa", 200) }),
        paid(3, PaymentStatus::Succeeded),
        Effect::Payment(payment(3, Direction::Inbound, PaymentStatus::Pending)),
        paid(4, PaymentStatus::Pending),
    ];
    store.commit(&Batch { effects, ..Batch::default() }).await.unwrap();
    let reader = PgReader::of_primary(server.config());
    let unbooked = reader.unbooked_payments(Direction::Outbound, &[1, 2, 3, 4].map(|id| [id; 32])).await.unwrap();
    let amounts = Vec::from_iter(unbooked.iter().map(|it| (it.payment_id[0], it.amount_msat, it.fee_msat)));
    assert_eq!(amounts, [(1, 500, 9), (2, 300, 5), (3, 0, 9)]);
}
