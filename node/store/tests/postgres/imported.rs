//! An earlier node's history counts whole, or not at all.

use std::time::Instant;

use bitcoin::hashes::{Hash, sha256};
use holdfast_model::Direction;
use holdfast_proto::node::{
    timestamp,
    v1::{
        self, PaymentDirection,
        PaymentStatus::{self, Failed, Pending, Succeeded},
        find_imported_request::Start,
    },
};
use holdfast_store::postgres::{
    PageOutcome::{self, Gap, OtherNode, Stored},
    PgReader,
};

use crate::server::{Server, open};

fn hash(number: i64) -> [u8; 32] {
    sha256::Hash::hash(&number.to_be_bytes()).to_byte_array()
}

fn payment(number: i64, index: i64, status: PaymentStatus) -> v1::ImportedRecord {
    v1::ImportedRecord {
        direction: PaymentDirection::Outbound.into(),
        payment_hash: hex::encode(hash(number)),
        status: status.into(),
        index,
        create_time: Some(timestamp(1000 * index.unsigned_abs())),
        seal: format!("{index} {status:?}").into(),
        ..Default::default()
    }
}

async fn send(
    reader: &PgReader,
    node: &str,
    sent_count: i64,
    records: Vec<v1::ImportedRecord>,
    last: bool,
) -> PageOutcome {
    reader.import_page(&v1::ImportHistoryRequest { node_id: node.into(), sent_count, records, last }).await.unwrap()
}

async fn listed(reader: &PgReader) -> Vec<(i64, PaymentStatus)> {
    let query = v1::FindImportedRequest { limit: 10, ..Default::default() };
    let found = reader.imported(&query, None).await.unwrap();
    assert_eq!(found.payment_count, found.records.len() as i64);
    found.records.iter().map(|record| (record.index, record.status())).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_whole_import_counts_and_a_later_one_undoes_no_success() {
    let server = Server::quick().await;
    let (_node, reader) = (open(&server.config()).await, PgReader::of_primary(server.config()));
    let first = || vec![payment(1, 1, Succeeded), payment(2, 2, Pending)];
    assert_eq!(send(&reader, "wrong", 0, vec![payment(9, 9, Succeeded)], false).await, Stored);
    assert_eq!(send(&reader, "lnd", 0, first(), false).await, Stored);
    assert_eq!(send(&reader, "lnd", 3, vec![], true).await, Gap);
    assert_eq!(listed(&reader).await, []);
    assert!(!reader.is_imported(hash(1), Direction::Outbound).await.unwrap());

    // Each answer is lost once.
    for (sent_count, records, last) in [(0, first(), false), (2, vec![payment(3, 3, Failed)], false), (3, vec![], true)]
    {
        for _ in 0..2 {
            assert_eq!(send(&reader, "lnd", sent_count, records.clone(), last).await, Stored);
        }
    }
    let whole = [(1, Succeeded), (2, Pending), (3, Failed)];
    assert_eq!(listed(&reader).await, whole);
    for (number, is_taken) in [(1, true), (2, true), (3, false), (9, false)] {
        assert_eq!(reader.is_imported(hash(number), Direction::Outbound).await.unwrap(), is_taken, "{number}");
    }
    assert_eq!(send(&reader, "wrong", 1, vec![], true).await, OtherNode);

    // LND has deleted the first payment and failed to repeat it, has retried the second, and has deleted the third.
    assert_eq!(send(&reader, "lnd", 0, vec![payment(1, 4, Failed), payment(2, 5, Succeeded)], false).await, Stored);
    assert_eq!(listed(&reader).await, whole);
    assert_eq!(send(&reader, "lnd", 2, vec![], true).await, Stored);
    assert_eq!(listed(&reader).await, [(1, Succeeded), (3, Failed), (5, Succeeded)]);
}

#[tokio::test(flavor = "multi_thread")]
async fn only_an_invoice_that_the_client_has_not_seen_at_the_earlier_node_gets_a_new_index() {
    let server = Server::quick().await;
    let (_node, reader) = (open(&server.config()).await, PgReader::of_primary(server.config()));
    let direction = PaymentDirection::Inbound.into();
    let import = async |settle_indexes: &[i64]| {
        let invoice = |(index, &settle_index): (i64, &i64)| {
            let status = if settle_index > 0 { Succeeded } else { Pending };
            v1::ImportedRecord { direction, settle_index, ..payment(index, index, status) }
        };
        assert_eq!(send(&reader, "lnd", 0, (1..).zip(settle_indexes).map(invoice).collect(), true).await, Stored);
    };
    let settled_after = async |index: i64| -> Vec<_> {
        let start = Some(Start::AfterSettleIndex(index));
        let query = v1::FindImportedRequest { direction, start, limit: 10, ..Default::default() };
        reader.imported(&query, None).await.unwrap().records.iter().map(|record| record.index).collect()
    };
    import(&[1, 0, 0, 0]).await;
    import(&[1, 2, 0, 0]).await;
    // The client sees the third at LND, and switches. LND settles the fourth just after the import has read it.
    reader.follow_imported(3).await.unwrap();
    import(&[1, 2, 3, 0, 5]).await;
    for _ in 0..2 {
        import(&[1, 2, 3, 4, 5]).await;
    }
    assert_eq!(settled_after(1).await, [2, 3, 5, 4]);
    assert_eq!(settled_after(1_000_000).await, [5, 4]);
    assert_eq!(settled_after(4).await, [5], "another client has switched later");
    let (_, events) = reader.events(0, 10).await.unwrap();
    assert_eq!(events.iter().filter(|event| event.topic == "import").count(), 2);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a measurement"]
async fn measure_an_import() {
    const PAGE: i64 = 1000;
    for count in [100_000, 1_000_000] {
        let server = Server::on_disk().await;
        let (_node, reader) = (open(&server.config()).await, PgReader::of_primary(server.config()));
        let (began, mut random) = (Instant::now(), fastrand::Rng::with_seed(1));
        for sent in (0..count).step_by(PAGE as usize) {
            let mut body = vec![0; 1000];
            random.fill(&mut body);
            let record = |index| v1::ImportedRecord { body: body.clone(), ..payment(index, index, Succeeded) };
            let records = (sent + 1..=sent + PAGE).map(record).collect();
            assert_eq!(send(&reader, "lnd", sent, records, sent + PAGE == count).await, Stored);
        }
        println!("{count} payments of 1 kB: stored in {:?}", began.elapsed());
        let page =
            v1::FindImportedRequest { limit: 100, start: Some(Start::AfterIndex(count / 2)), ..Default::default() };
        let lately = v1::FindImportedRequest { since: Some(timestamp(1000 * count as u64)), ..page.clone() };
        for (what, query, hash) in
            [("a lookup", &Default::default(), Some(hash(7))), ("a page", &page, None), ("by date", &lately, None)]
        {
            let began = Instant::now();
            let found = reader.imported(&v1::FindImportedRequest { limit: 100, ..query.clone() }, hash).await.unwrap();
            println!("  {what}: {} in {:?}", found.records.len(), began.elapsed());
        }
    }
}
