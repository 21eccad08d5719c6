//! Parts of payments, idempotency keys, offers, and payments without a hash.

mod rounds;

use std::time::Duration;

use bitcoin::hashes::{Hash, sha256};
use holdfast_model::{
    Batch, CommitError, Direction, Effect, KeyKind, KeyRow, PartHop, PaymentChange, PaymentFilter, PaymentKind,
    PaymentPart, PaymentRow, PaymentStatus, ReadError, Store,
};
use holdfast_proto::{node::v1::OwnedKind, scope::Scope};
use holdfast_store::postgres::PgReader;

use crate::server::{Server, open, until};
use crate::store::{kv_key, payment, put};

fn batch(effects: Vec<Effect>) -> Batch {
    Batch { effects, ..Batch::default() }
}

fn key(name: &str, request: u8, payment: u8) -> Effect {
    Effect::PaymentKey { key: name.into(), request: [request; 32], payment_id: [payment; 32], kind: KeyKind::Attempt }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_batch_that_uses_an_idempotency_key_twice_is_refused() {
    let server = Server::quick().await;
    let (_leadership, store) = open(&server.config()).await;
    let reader = PgReader::new(server.config());
    assert_eq!(reader.payment_key("a").await.unwrap(), None);
    let begun = Effect::Payment(payment(1, Direction::Outbound, PaymentStatus::Pending));
    store.commit(&batch(vec![begun, key("a", 7, 1), key("b", 7, 1)])).await.unwrap();
    // Repeating the same request changes nothing.
    store.commit(&batch(vec![key("a", 7, 1)])).await.unwrap();
    let row = KeyRow { request: [7; 32], payment_id: [1; 32], kind: KeyKind::Attempt };
    assert_eq!(reader.payment_key("a").await.unwrap(), Some(row));
    assert_eq!(reader.payment_key("b").await.unwrap(), Some(row));

    for (request, id) in [(7, 2), (8, 1)] {
        let second = Effect::Payment(payment(2, Direction::Outbound, PaymentStatus::Pending));
        let twice = Batch { kv: vec![put("x", b"1")], ..batch(vec![second, key("a", request, id)]) };
        assert!(matches!(store.commit(&twice).await, Err(CommitError::Refused(_))));
    }
    assert_eq!(reader.payment_in([2; 32], Direction::Outbound).await.unwrap(), None);
    assert!(!store.load().await.unwrap().kv.contains_key(&kv_key("x")), "nothing of such a batch is there");
    assert_eq!(reader.payment_key("a").await.unwrap(), Some(row));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_commit_returns_payments_as_it_has_left_them() {
    let server = Server::quick().await;
    let (_leadership, store) = open(&server.config()).await;
    let reader = PgReader::new(server.config());
    // The first read has to be prepared. Only the second is sent together with its commit.
    for status in [PaymentStatus::Pending, PaymentStatus::Succeeded] {
        let changes = batch([1, 2].map(|id| Effect::Payment(payment(id, Direction::Outbound, status))).into());
        let rows = store.commit_and_read(&changes, &[[1; 32], [3; 32]]).await.unwrap();
        assert_eq!(rows, reader.payments_with_id([1; 32]).await.unwrap());
        assert_eq!(rows[0].status, status);
    }
    let again = batch(vec![Effect::Payment(payment(1, Direction::Outbound, PaymentStatus::Pending))]);
    assert!(matches!(store.commit_and_read(&again, &[[1; 32]]).await, Err(CommitError::Refused(_))));
}

#[tokio::test(flavor = "multi_thread")]
async fn only_recent_successes_count_as_received_or_sent() {
    let server = Server::quick().await;
    let (_leadership, store) = open(&server.config()).await;
    let reader = PgReader::new(server.config());
    let all = [
        (1, Direction::Inbound, PaymentStatus::Succeeded),
        (2, Direction::Inbound, PaymentStatus::Succeeded),
        (4, Direction::Inbound, PaymentStatus::Pending),
        (8, Direction::Outbound, PaymentStatus::Succeeded),
        (16, Direction::Outbound, PaymentStatus::Failed),
        // A rebalance.
        (2, Direction::Outbound, PaymentStatus::Succeeded),
    ];
    let effect = |(id, direction, status): (u8, _, _)| {
        Effect::Payment(PaymentChange { amount_msat: Some(id.into()), ..payment(id, direction, status) })
    };
    store.commit(&batch(all.map(effect).into())).await.unwrap();
    assert_eq!(reader.received_lately_msat(Duration::from_secs(3600)).await.unwrap(), 3);
    assert_eq!(reader.received_lately_msat(Duration::ZERO).await.unwrap(), 0);
    assert_eq!(reader.sent_lately_msat(Duration::from_secs(3600)).await.unwrap(), 8);
    assert_eq!(reader.sent_lately_msat(Duration::ZERO).await.unwrap(), 0);

    let entries = "SELECT holdfast.book('withdrawal', 'wallet', 'outside', 5000, 'payout:0'),
            holdfast.book('withdrawal', 'wallet', 'outside', 7000, 'excess:0'),
            holdfast.book('withdrawal', 'channel:closed', 'outside', 9000, 'closed');
        INSERT INTO holdfast.kv (primary_namespace, secondary_namespace, key, value)
            VALUES ('labels', 'tx', 'payout', 'rent'), ('labels', 'tx', 'excess', 'cold storage')";
    server.admin().await.batch_execute(entries).await.unwrap();
    assert_eq!(reader.largest_withdrawal_sat(Duration::from_secs(3600)).await.unwrap(), 5);
    assert_eq!(reader.largest_withdrawal_sat(Duration::ZERO).await.unwrap(), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn each_key_keeps_the_outcome_of_its_own_attempt() {
    use PaymentStatus::{Failed, Pending, Succeeded};
    let server = Server::quick().await;
    let (_leadership, store) = open(&server.config()).await;
    let reader = PgReader::new(server.config());
    let row = |status, failure: Option<&str>| {
        let preimage = (status == Succeeded).then_some([9; 32]);
        let failure = failure.map(str::to_owned);
        Effect::Payment(PaymentChange { failure, preimage, ..payment(1, Direction::Outbound, status) })
    };
    store.commit(&batch(vec![row(Pending, None), key("a", 7, 1), row(Failed, Some("rejected"))])).await.unwrap();
    let first = reader.attempt("a").await.unwrap().unwrap();
    assert_eq!((first.status, first.failure.as_deref()), (Failed, Some("rejected")));
    for name in ["b", "c"] {
        store.commit(&batch(vec![row(Failed, Some("no-route")), key(name, 7, 1)])).await.unwrap();
    }
    store.commit(&batch(vec![row(Pending, None), key("d", 7, 1), row(Succeeded, None)])).await.unwrap();

    assert_eq!(reader.attempt("a").await.unwrap(), Some(first));
    for name in ["b", "c"] {
        let attempt = reader.attempt(name).await.unwrap().unwrap();
        assert_eq!((attempt.status, attempt.failure.as_deref(), attempt.preimage), (Failed, Some("no-route"), None));
    }
    assert_eq!(reader.attempt("d").await.unwrap().unwrap().status, Succeeded);
    assert_eq!(reader.attempt("e").await.unwrap(), None);

    // The label is that of one invoice. An internal payment begins with its success.
    for (id, invoice, begins, label) in [
        (2, Some("LNBC1"), Pending, Some("order")),
        (3, Some("lnbc2"), Pending, None),
        (4, None, Pending, None),
        (5, Some("lnbc2"), Succeeded, None),
    ] {
        let row = |status, invoice: Option<&str>, label: Option<&str>| {
            let (invoice, label, plain) =
                (invoice.map(String::from), label.map(String::from), payment(id, Direction::Outbound, status));
            Effect::Payment(PaymentChange { amount_msat: Some(1), invoice, label, ..plain })
        };
        store
            .commit(&batch(vec![row(Failed, Some("lnbc1"), Some("order")), key(&id.to_string(), 7, id)]))
            .await
            .unwrap();
        store.commit(&batch(vec![row(begins, invoice, None), row(Succeeded, None, None)])).await.unwrap();
        let paid = reader.payment([id; 32]).await.unwrap().unwrap();
        assert_eq!((paid.status, paid.invoice.as_deref(), paid.label.as_deref()), (Succeeded, invoice, label));
        let first = reader.attempt(&id.to_string()).await.unwrap().unwrap();
        assert_eq!((first.status, first.label.as_deref()), (Failed, Some("order")));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn p5_a_key_finds_its_payment_although_an_invoice_with_that_hash_is_in_the_same_commit() {
    let server = Server::quick().await;
    let (_leadership, store) = open(&server.config()).await;
    let (reader, admin) = (PgReader::new(server.config()), server.admin().await);
    let sent = payment(1, Direction::Outbound, PaymentStatus::Pending);
    let sent = PaymentChange { amount_msat: Some(5000), invoice: Some("lnbc1".into()), ..sent };
    // What a leader hashes for that payment: each part after its length.
    let parts: [&[u8]; 3] = [b"bolt11", &[1; 32], &5000_u64.to_be_bytes()];
    let asked: Vec<u8> = parts.iter().flat_map(|it| [&(it.len() as u64).to_be_bytes(), *it].concat()).collect();
    let request = sha256::Hash::hash(&asked).to_byte_array();
    let effects = vec![
        Effect::Payment(payment(1, Direction::Inbound, PaymentStatus::Pending)),
        Effect::PaymentKey { key: "wants".into(), request: [7; 32], payment_id: [1; 32], kind: KeyKind::Invoice },
        Effect::Payment(sent),
        Effect::PaymentKey { key: "pays".into(), request, payment_id: [1; 32], kind: KeyKind::Attempt },
    ];
    store.commit(&batch(effects)).await.unwrap();

    for written_by in ["this version", "0.9"] {
        let found = reader.attempt("pays").await.unwrap().map(|row| row.amount_msat);
        assert_eq!((found, reader.attempt("wants").await.unwrap()), (Some(Some(5000)), None), "{written_by}");
        let listed =
            admin.query_one("SELECT idempotency_key FROM holdfast_public.payment_attempts", &[]).await.unwrap();
        assert_eq!(listed.get::<_, &str>(0), "pays", "{written_by}");
        let events = crate::events::read(&reader, 0).await;
        let keys: Vec<_> = events.iter().filter_map(|event| event.subject["idempotency_key"].as_str()).collect();
        assert_eq!(keys, ["pays"], "{written_by}");
        admin.batch_execute("UPDATE holdfast.payment_keys SET kind = NULL").await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_key_has_the_same_kind_whether_it_is_stored_or_inferred() {
    let server = Server::quick().await;
    let (_leadership, store) = open(&server.config()).await;
    let (reader, admin) = (PgReader::new(server.config()), server.admin().await);
    let padded = |length: usize| -> [u8; 32] { std::array::from_fn(|index| u8::from(index < length)) };
    let kinds = [
        (KeyKind::Attempt, [1; 32]),
        (KeyKind::Invoice, [2; 32]),
        (KeyKind::Offer, [3; 32]),
        (KeyKind::Transaction, [4; 32]),
        (KeyKind::FailedWithdrawal, [7; 32]),
        (KeyKind::Address, padded(4)),
        (KeyKind::Channel, padded(16)),
    ];
    let mut effects = vec![
        Effect::Payment(payment(1, Direction::Outbound, PaymentStatus::Pending)),
        Effect::Payment(payment(2, Direction::Inbound, PaymentStatus::Pending)),
    ];
    effects.extend(kinds.map(|(kind, payment_id)| Effect::PaymentKey {
        key: format!("{kind:?}"),
        request: [7; 32],
        payment_id,
        kind,
    }));
    store.commit(&batch(effects)).await.unwrap();
    let offer = "INSERT INTO holdfast.offers (offer_id, offer, description) VALUES (decode(repeat('03', 32), 'hex'), 'lno1', '')";
    admin.batch_execute(offer).await.unwrap();

    for written_by in ["this version", "0.9"] {
        for (kind, _) in kinds {
            assert_eq!(reader.payment_key(&format!("{kind:?}")).await.unwrap().unwrap().kind, kind, "{written_by}");
        }
        admin.batch_execute("UPDATE holdfast.payment_keys SET kind = NULL").await.unwrap();
    }
    admin.batch_execute("ALTER TABLE holdfast.payment_keys DROP COLUMN kind CASCADE").await.unwrap();
    assert!(matches!(reader.payment_key("Offer").await, Err(ReadError::Unavailable(_))), "it is still being migrated");
}

#[tokio::test(flavor = "multi_thread")]
async fn p5_a_withdrawals_hashed_key_leads_to_the_payment_that_has_it_unhashed() {
    let server = Server::quick().await;
    let (_leadership, store) = open(&server.config()).await;
    let reader = PgReader::new(server.config());
    let scope: Scope = "shop".parse().unwrap();
    let spellings = |length: usize| {
        let chosen = format!("\u{fc}:\\{}", "k".repeat(length - 4));
        [OwnedKind::Spend, OwnedKind::Transaction].map(|kind| scope.key(kind, &chosen))
    };
    store.commit(&batch((230..245).map(|length| key(&spellings(length)[0], 7, 1)).collect())).await.unwrap();
    for length in 230..245 {
        let [paying, sending] = spellings(length);
        let expected = (234..=239).contains(&length).then_some(paying);
        assert_eq!(reader.unhashed_key(&sending).await.unwrap(), expected, "{length}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_payment_keeps_its_parts_label_and_metadata() {
    let server = Server::quick().await;
    let (_leadership, store) = open(&server.config()).await;
    let reader = PgReader::new(server.config());
    let hop = PartHop { node_id: [3; 33], channel: "1x2x3".into(), fee_msat: 5, failure_code: Some(0x1007) };
    let part = |name: u8, failure: Option<&str>| PaymentPart {
        part_id: [name; 32],
        payment_id: [1; 32],
        direction: Direction::Outbound,
        failure: failure.map(str::to_owned),
        channel: Some("1x2x3".into()),
        hops: vec![hop.clone()],
        amount_msat: 1000,
        fee_msat: 5,
        held_ms: Some(300),
        failed_channel: failure.map(|_| "4x5x6".into()),
    };
    let noted = PaymentChange {
        label: Some("rent".into()),
        metadata: Some(vec![1, 2]),
        cancel_height: Some(800_000),
        ..payment(1, Direction::Outbound, PaymentStatus::Pending)
    };
    let parts = vec![Effect::PaymentPart(part(1, Some("no\0way"))), Effect::PaymentPart(part(2, None))];
    store.commit(&batch(vec![Effect::Payment(noted)])).await.unwrap();
    store.commit(&batch(parts.clone())).await.unwrap();
    let row = reader.payment([1; 32]).await.unwrap().unwrap();
    store.commit(&batch(parts)).await.unwrap();
    let succeeded = Effect::Payment(payment(1, Direction::Outbound, PaymentStatus::Succeeded));
    store.commit(&batch(vec![succeeded])).await.unwrap();
    let after = reader.payment([1; 32]).await.unwrap().unwrap();
    assert_eq!((&after.label, &after.metadata, after.cancel_height), (&row.label, &row.metadata, row.cancel_height));
    assert_eq!((after.label.as_deref(), after.cancel_height), (Some("rent"), Some(800_000)));

    let found = reader.parts([1; 32], Direction::Outbound).await.unwrap();
    let [failed, succeeded] = &found[..] else { panic!("a repeat changed something: {found:?}") };
    assert_eq!((failed.succeeded, failed.failed_channel.as_deref()), (false, Some("4x5x6")));
    assert_eq!(failed.failure.as_deref(), Some("no\u{fffd}way"));
    assert_eq!((succeeded.succeeded, &succeeded.failure, &succeeded.hops), (true, &None, &vec![hop]));
    assert_eq!((succeeded.amount_msat, succeeded.fee_msat, succeeded.held_ms), (1000, 5, Some(300)));
    assert!(reader.parts([1; 32], Direction::Inbound).await.unwrap().is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn an_offer_is_paid_before_its_hash_is_known_and_a_held_payment_waits() {
    use PaymentStatus::{Failed, Held, Pending, Succeeded};
    let server = Server::quick().await;
    let (_leadership, store) = open(&server.config()).await;
    let reader = PgReader::new(server.config());
    let offer = Effect::OfferCreated {
        offer_id: [9; 32],
        offer: "lno1ours".into(),
        amount_msat: None,
        description: "tea".into(),
        label: None,
        expires_at_s: Some(4_000_000_000),
    };
    let begun = PaymentChange {
        offer: Some("lno1theirs".into()),
        ..PaymentChange::new([1; 32], Direction::Outbound, PaymentKind::Offer, Pending)
    };
    store.commit(&batch(vec![offer.clone(), Effect::Payment(begun.clone())])).await.unwrap();
    let row = reader.payment([1; 32]).await.unwrap().expect("found by its id");
    assert_eq!((row.payment_hash, row.kind, row.offer.as_deref()), (None, PaymentKind::Offer, Some("lno1theirs")));
    let invoiced = PaymentChange { payment_hash: Some([2; 32]), invoice: Some("00".into()), offer: None, ..begun };
    store.commit(&batch(vec![Effect::Payment(invoiced)])).await.unwrap();
    let row = reader.payment([1; 32]).await.unwrap().unwrap();
    assert_eq!((row.payment_hash, row.offer.as_deref()), (Some([2; 32]), Some("lno1theirs")));
    assert_eq!(reader.sent_with_hash([2; 32]).await.unwrap().unwrap().payment_id, [1; 32]);

    // The row of a payment for our own offer gets the offer's text.
    let received = PaymentChange {
        offer_id: Some([9; 32]),
        payer_note: Some("for you".into()),
        ..PaymentChange::of_hash([3; 32], Direction::Inbound, PaymentKind::Offer, Succeeded)
    };
    let disabled = Effect::OfferDisabled { offer_id: [9; 32] };
    store.commit(&batch(vec![Effect::Payment(received), disabled.clone()])).await.unwrap();
    let row = reader.payment([3; 32]).await.unwrap().unwrap();
    assert_eq!((row.offer.as_deref(), row.payer_note.as_deref()), (Some("lno1ours"), Some("for you")));
    let before = reader.offers(10, None).await.unwrap();
    store.commit(&batch(vec![offer, disabled])).await.unwrap();
    assert_eq!(reader.offers(10, None).await.unwrap(), before, "changed by a repeat");
    assert_eq!((before[0].expires_ms, before[0].disabled_ms.is_some()), (Some(4_000_000_000_000), true));

    for (status, then) in [(Held, Held), (Failed, Failed), (Succeeded, Succeeded), (Held, Succeeded)] {
        store.commit(&batch(vec![Effect::Payment(payment(5, Direction::Inbound, status))])).await.unwrap();
        assert_eq!(reader.payment([5; 32]).await.unwrap().unwrap().status, then);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn payments_are_filtered_and_paged() {
    use Direction::{Inbound, Outbound};
    use PaymentStatus::{Failed, Held, Pending, Succeeded};
    let server = Server::quick().await;
    let (_leadership, store) = open(&server.config()).await;
    let reader = PgReader::new(server.config());
    let labelled = |name, direction, status, label: &str| {
        Effect::Payment(PaymentChange { label: Some(label.into()), ..payment(name, direction, status) })
    };
    let first = vec![
        Effect::Payment(payment(1, Inbound, Pending)),
        labelled(2, Outbound, Succeeded, "rent"),
        labelled(3, Outbound, Failed, "tea"),
    ];
    store.commit(&batch(first)).await.unwrap();
    // Each batch has a time of its own.
    let second = vec![labelled(4, Outbound, Succeeded, "rent"), Effect::Payment(payment(5, Inbound, Held))];
    store.commit(&batch(second)).await.unwrap();
    let list = async |limit, before, filter: PaymentFilter| {
        let rows = reader.payments(limit, before, &filter).await.unwrap();
        rows.into_iter().map(|row| (row.payment_id[0], row)).collect::<Vec<_>>()
    };
    let ids = |rows: &[(u8, PaymentRow)]| rows.iter().map(|(id, _)| *id).collect::<Vec<_>>();
    let all = list(10, None, PaymentFilter::default()).await;
    assert_eq!(ids(&all), [5, 4, 3, 2, 1]);
    let later = all[0].1.created_ms;
    for (filter, found) in [
        (PaymentFilter { direction: Some(Inbound), ..Default::default() }, vec![5, 1]),
        (PaymentFilter { status: Some(Succeeded), ..Default::default() }, vec![4, 2]),
        (PaymentFilter { status: Some(Failed), ..Default::default() }, vec![3]),
        (PaymentFilter { label: Some("rent".into()), ..Default::default() }, vec![4, 2]),
        (PaymentFilter { kind: Some(PaymentKind::Offer), ..Default::default() }, vec![]),
        (PaymentFilter { since_ms: Some(later + 1), ..Default::default() }, vec![]),
        (PaymentFilter { until_ms: Some(later + 1), status: Some(Pending), ..Default::default() }, vec![1]),
    ] {
        assert_eq!(ids(&list(10, None, filter.clone()).await), found, "{filter:?}");
    }
    let rent = PaymentFilter { label: Some("rent".into()), ..Default::default() };
    let page = list(1, None, rent.clone()).await;
    assert_eq!(ids(&page), [4]);
    assert_eq!(ids(&list(1, Some(page[0].1.sequence), rent).await), [2]);
}

/// Times are stored in microseconds and shown in milliseconds, and clients ask for what came since the last one that they saw.
#[tokio::test(flavor = "multi_thread")]
async fn a_period_begins_with_the_payment_whose_time_it_is() {
    let server = Server::quick().await;
    let (_leadership, store) = open(&server.config()).await;
    let made = Effect::Payment(payment(1, Direction::Outbound, PaymentStatus::Succeeded));
    store.commit(&batch(vec![made])).await.unwrap();
    let (admin, reader) = (server.admin().await, PgReader::new(server.config()));
    for fraction in ["123", "1234", "1235", "1239"] {
        let at = format!("UPDATE holdfast.payments SET created_at = '2023-11-14 22:13:20.{fraction}+00'");
        admin.execute(&at, &[]).await.unwrap();
        let shown = reader.payment([1; 32]).await.unwrap().unwrap().created_ms;
        let since = PaymentFilter { since_ms: Some(shown), ..Default::default() };
        let until = PaymentFilter { until_ms: Some(shown), ..Default::default() };
        assert_eq!(reader.payments(10, None, &since).await.unwrap().len(), 1, "{fraction}");
        assert_eq!(reader.payments(10, None, &until).await.unwrap().len(), 0, "{fraction}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_few_payments_of_one_direction_are_found_without_reading_all_others() {
    let server = Server::quick().await;
    let (_leadership, _store) = open(&server.config()).await;
    let admin = server.admin().await;
    admin
        .batch_execute(
            "SET session_replication_role = replica;
             INSERT INTO holdfast.payments (payment_id, payment_hash, direction, kind, status, amount_msat, created_at)
             SELECT sha256(n::text::bytea), sha256(n::text::bytea),
                    CASE WHEN n % 20000 = 0 THEN 'inbound' ELSE 'outbound' END, 'bolt11', 'succeeded', 1000,
                    now() - make_interval(secs => 100000 - n)
             FROM generate_series(1, 100000) AS n",
        )
        .await
        .unwrap();
    admin.batch_execute("VACUUM ANALYZE holdfast.payments").await.unwrap();
    let reader = PgReader::of_primary(server.config());
    let invoices = PaymentFilter {
        direction: Some(Direction::Inbound),
        kind: Some(PaymentKind::Bolt11),
        ..PaymentFilter::default()
    };
    let found = reader.payments(101, None, &invoices).await.unwrap();
    assert_eq!(found.len(), 5);
    assert_eq!(reader.payments(101, Some(found[1].sequence), &invoices).await.unwrap(), found[2..]);
    // The server updates its statistics when the session ends.
    drop(reader);
    until(&admin, "SELECT idx_scan > 0 FROM pg_stat_user_indexes WHERE indexrelname = 'payments_paged_invoices'").await;
    let read = "SELECT seq_tup_read FROM pg_stat_user_tables WHERE relname = 'payments'";
    assert_eq!(admin.query_one(read, &[]).await.unwrap().get::<_, i64>(0), 0, "rows read one after another");
}

/// A standby may lag and not know yet that a payment was made.
#[tokio::test(flavor = "multi_thread")]
async fn the_leader_never_asks_a_hot_standby_whether_a_payment_was_made() {
    let mut server = Server::quick().await;
    let (leadership, store) = open(&server.config()).await;
    let (anybodys, leaders) = (PgReader::new(server.config()), PgReader::of_primary(server.config()));
    let paid = Effect::Payment(payment(1, Direction::Outbound, PaymentStatus::Succeeded));
    store.commit(&batch(vec![paid, key("a", 7, 1)])).await.unwrap();
    let row = leaders.payment_in([1; 32], Direction::Outbound).await.unwrap().unwrap();
    assert_eq!(row.status, PaymentStatus::Succeeded);
    drop((leadership, store));

    server.crash();
    server.write_for_postgres("data/standby.signal", "");
    server.launch().await;
    let recovers: bool = server.admin().await.query_one("SELECT pg_is_in_recovery()", &[]).await.unwrap().get(0);
    assert!(recovers, "no standby, so this test would show nothing");
    assert_eq!(anybodys.payment_in([1; 32], Direction::Outbound).await.unwrap(), Some(row));
    assert!(matches!(leaders.payment_in([1; 32], Direction::Outbound).await, Err(ReadError::Unavailable(_))));
    assert!(matches!(leaders.payment_key("a").await, Err(ReadError::Unavailable(_))));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_payment_that_ldk_reports_again_keeps_its_parts() {
    let server = Server::quick().await;
    let (_leadership, store) = open(&server.config()).await;
    let part = PaymentPart {
        part_id: [6; 32],
        payment_id: [1; 32],
        direction: Direction::Inbound,
        failure: None,
        channel: None,
        hops: Vec::new(),
        amount_msat: 1000,
        fee_msat: 0,
        held_ms: None,
        failed_channel: None,
    };
    let received = payment(1, Direction::Inbound, PaymentStatus::Succeeded);
    for _ in 0..2 {
        store.commit(&batch(vec![Effect::Payment(received.clone()), Effect::PaymentPart(part.clone())])).await.unwrap();
    }
    let others = [
        payment(2, Direction::Inbound, PaymentStatus::Pending),
        payment(3, Direction::Outbound, PaymentStatus::Succeeded),
    ];
    store.commit(&batch(others.into_iter().map(Effect::Payment).collect())).await.unwrap();
    let reader = PgReader::of_primary(server.config());
    assert_eq!(reader.parts([1; 32], Direction::Inbound).await.unwrap().len(), 1);
    assert!(reader.parts([2; 32], Direction::Inbound).await.unwrap().is_empty());
    let parts = "SELECT count(*) FROM holdfast_public.payment_parts";
    assert_eq!(server.admin().await.query_one(parts, &[]).await.unwrap().get::<_, i64>(0), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_obstacle_stays_with_its_attempt_and_a_released_key_is_free() {
    use PaymentStatus::{Failed, Pending};
    let server = Server::quick().await;
    let (_leadership, store) = open(&server.config()).await;
    let reader = PgReader::new(server.config());
    let row = |status, obstacle: Option<&str>| {
        Effect::Payment(PaymentChange { obstacle: obstacle.map(Into::into), ..payment(1, Direction::Outbound, status) })
    };
    let attempts =
        vec![row(Pending, None), key("a", 7, 1), row(Failed, Some("fees")), row(Pending, None), key("b", 7, 1)];
    store.commit(&batch(attempts)).await.unwrap();
    let obstacle = async |key: &str| reader.attempt(key).await.unwrap().unwrap().obstacle;
    assert_eq!([obstacle("a").await, obstacle("b").await], [Some("fees".into()), None]);
    store
        .commit(&batch(vec![row(Failed, None), Effect::KeyReleased { key: "b".into() }, key("b", 8, 2)]))
        .await
        .unwrap();
    assert_eq!(reader.payment_in([1; 32], Direction::Outbound).await.unwrap().unwrap().obstacle, None);
}

#[tokio::test(flavor = "multi_thread")]
async fn lookups_stay_prepared_for_a_while_and_outlive_migrations_and_connections() {
    let server = Server::quick().await;
    let (_leadership, store) = open(&server.config()).await;
    let begun = Effect::Payment(payment(1, Direction::Outbound, PaymentStatus::Pending));
    store.commit(&batch(vec![begun, key("a", 7, 1)])).await.unwrap();
    let (reader, admin) = (PgReader::new(server.config()), server.admin().await);
    admin.batch_execute("ALTER ROLE ALL SET log_min_duration_statement = 0").await.unwrap();
    let row = reader.attempt("a").await.unwrap().unwrap();
    let is_found = async || assert_eq!(reader.attempt("a").await.unwrap().as_ref(), Some(&row));
    for _ in 0..300 {
        is_found().await;
    }
    let log = server.log();
    assert_eq!(log.lines().filter(|line| line.contains(" parse ") && line.contains("SELECT payment_id")).count(), 2);

    admin.batch_execute("ALTER TABLE holdfast.payments ADD COLUMN later text").await.unwrap();
    is_found().await;
    let end = "SELECT pg_terminate_backend(pid, 10000) FROM pg_stat_activity WHERE application_name = 'holdfast-read'";
    assert_eq!(admin.execute(end, &[]).await.unwrap(), 1);
    is_found().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_lookups_share_a_statement_and_each_gets_its_own_answer() {
    let server = Server::quick().await;
    let (_leadership, store) = open(&server.config()).await;
    let begun = |id: u8| Effect::Payment(payment(id, Direction::Outbound, PaymentStatus::Pending));
    store.commit(&batch(vec![begun(1), key("a", 7, 1), begun(2), key("b", 7, 2)])).await.unwrap();
    let (reader, admin) = (PgReader::new(server.config()), server.admin().await);
    admin.batch_execute("ALTER ROLE ALL SET log_min_duration_statement = 0").await.unwrap();
    assert_eq!(reader.attempt("unused").await.unwrap(), None);
    let ids = async |keys: [&str; 5]| {
        let answers = futures::future::join_all(keys.map(|key| reader.attempt(key))).await;
        Vec::from_iter(answers.into_iter().map(|answer| answer.ok().map(|row| row.map(|row| row.payment_id[0]))))
    };

    let [one, two] = [Some(Some(1)), Some(Some(2))];
    assert_eq!(ids(["a", "b", "unused", "a", "b"]).await, [one, two, Some(None), one, two]);
    // Postgres logs a statement before it takes the next one.
    reader.peers().await.unwrap();
    let log = server.log();
    let statements =
        log.lines().filter(|line| line.contains(" execute ") && line.contains("SELECT payment_id")).count();
    assert!((2..6).contains(&statements), "six lookups took {statements} statements");

    assert_eq!(ids(["a", "b", "\0", "a", "b"]).await, [one, two, None, one, two]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_claimed_payment_shows_no_success_and_its_timeout_is_final() {
    use PaymentStatus::{Failed, Pending, Succeeded};
    let server = Server::quick().await;
    let (_leadership, store) = open(&server.config()).await;
    let (reader, admin) = (PgReader::new(server.config()), server.admin().await);
    let claimed = |status| PaymentChange { preimage: Some([9; 32]), ..payment(1, Direction::Inbound, status) };
    let part = PaymentPart {
        part_id: [6; 32],
        payment_id: [1; 32],
        direction: Direction::Inbound,
        failure: None,
        channel: None,
        hops: Vec::new(),
        amount_msat: 1000,
        fee_msat: 0,
        held_ms: None,
        failed_channel: None,
    };
    store.commit(&batch(vec![Effect::Payment(claimed(Pending)), Effect::PaymentPart(part)])).await.unwrap();
    assert_eq!(reader.claimed_preimages(&[[1; 32]]).await.unwrap(), [[9; 32]], "the watchtower needs it");

    let timed_out = PaymentChange { failure: Some("timeout".into()), ..payment(1, Direction::Inbound, Failed) };
    // A leader of 0.9 writes the second after a rollback.
    for change in [timed_out, claimed(Succeeded)] {
        store.commit(&batch(vec![Effect::Payment(change)])).await.unwrap();
    }
    for (sql, expected) in [
        ("SELECT concat(status, preimage) FROM holdfast_public.payments", "failed"),
        ("SELECT count(*)::text FROM holdfast_public.payment_parts", "0"),
        ("SELECT kind FROM holdfast_public.ledger", "received"),
        (
            "SELECT string_agg(concat(event, subject ->> 'preimage'), ' ' ORDER BY sequence) FROM holdfast.events
            WHERE topic = 'payment'",
            "created failed",
        ),
    ] {
        assert_eq!(admin.query_one(sql, &[]).await.unwrap().get::<_, String>(0), expected, "{sql}");
    }
}
