//! The import takes invoices that only LND makes. A second node plays LND, and lists them from its own imported history.

use std::{fs, time::UNIX_EPOCH};

use anyhow::Result;
use holdfast_local::Deployment;
use holdfast_proto::{Message, node::v1};
use holdfast_softhsm_tests::{
    Scene,
    rest::{Rest, number, text, until_state},
};
use serde_json::{Value, json};

use super::tracking::hash;

#[tokio::test(flavor = "multi_thread")]
async fn amp_payments_are_streamed_in_order_and_an_odd_invoice_is_named() -> Result<()> {
    let builder = || Deployment::builder().replicas(1).counterparties(&[]).durable(false);
    // It plays LND, and pins would hide its unsealed records.
    let old = Scene::start(builder().configured_by_hand()).await?;
    let new = builder().start().await?;
    let now_s = UNIX_EPOCH.elapsed()?.as_secs();
    let invoices = [
        // Nobody has paid this one in time.
        [bytes(R_HASH, &[1; 32]), integer(EXPIRY, 60)].concat(),
        [bytes(R_HASH, &[2; 32]), integer(EXPIRY, 86_400), amp_payment(2, 3100), amp_payment(4, 3200)].concat(),
        [bytes(R_HASH, &[3; 32]), integer(STATE, SETTLED), integer(SETTLE_INDEX, 3)].concat(),
        // A spontaneous payment has no hash.
        amp_payment(5, 1),
        bytes(R_HASH, &[5; 2]),
    ];
    let record = |(index, fields): (u8, Vec<u8>)| v1::ImportedRecord {
        direction: v1::PaymentDirection::Inbound.into(),
        status: v1::PaymentStatus::Pending.into(),
        payment_hash: hex::encode([index; 32]),
        index: index.into(),
        body: [fields, integer(ADD_INDEX, index.into()), integer(CREATION_DATE, now_s - 600)].concat(),
        ..Default::default()
    };
    let node_id = new.node_id().await?.to_string();
    let add_to_lnd = async |records| {
        let request = v1::ImportHistoryRequest { node_id: node_id.clone(), sent_count: 0, records, last: true };
        anyhow::Ok(old.leader().await?.1.import_history(request).await?)
    };
    add_to_lnd((1..).zip(invoices).map(record).collect()).await?;

    let from = old.start_gateway("old", "").await?;
    let lnd = Rest::with_role(&from, "read", &[])?;
    // No import has seen this invoice unpaid after its expiry, so it may have been paid.
    let expired = format!("/v1/invoice/{}", hex::encode([1; 32]));
    assert_eq!(lnd.get(&expired).await?["state"], "OPEN");

    let to = new.start_gateway("new", "").await?;
    let macaroon = old.folder().join("readonly.macaroon");
    fs::write(&macaroon, from.token("read", &[])?)?;
    let [certificate, macaroon] = [from.certificate(), macaroon].map(|file| file.display().to_string());
    let address = from.address();
    let line = ["import-lnd", "--address", &address, "--tls-cert", &certificate, "--macaroon", &macaroon];
    let import = |flags: &[&str]| tokio::task::block_in_place(|| to.command(&[&line[..], flags].concat()).run());
    let said = import(&[])?;
    assert!(said.contains("with the hash 0505") && said.contains(&hex::encode([2; 32])), "{said}");
    let report: Value = serde_json::from_str(&import(&["--json"])?)?;
    assert_eq!(report["invoices"], 4);
    assert_eq!(report["payable_invoice_hashes"], json!([hex::encode([2; 32])]));
    let skipped = json!({ "list": "invoices", "index": 5, "hash": "0505", "reason": "its hash is not 32 bytes long" });
    assert_eq!(report["skipped"], json!([skipped]));

    let ours = Rest::with_role(&to, "spend", &[])?;
    assert_eq!(ours.get(&expired).await?["state"], "CANCELED");
    let pending = ours.get("/v1/invoices?pending_only=true&num_max_invoices=1").await?;
    assert_eq!(number(&pending["first_index_offset"]), 2);
    let mut listed = lnd.get("/v1/invoices?num_max_invoices=4").await?;
    listed["invoices"][0]["state"] = json!("CANCELED");
    for list in ["/v1/invoices", "/v1/invoices?reversed=true"] {
        assert_eq!(ours.get(list).await?, listed, "{list}");
    }
    let settlements = [(2, vec![3_100_000]), (3, vec![]), (4, vec![3_200_000]), (5, vec![1000])];
    for after in [1, 2] {
        let mut stream = ours.open(&format!("GET /v1/invoices/subscribe?settle_index={after}"), Value::Null).await?;
        for (index, paid_msat) in &settlements[after - 1..] {
            let invoice = stream.result().await?;
            assert_eq!(number(&invoice["settle_index"]), *index);
            let sets = invoice["amp_invoice_state"].as_object().into_iter().flatten();
            assert_eq!(sets.map(|(_, set)| number(&set["amt_paid_msat"])).collect::<Vec<_>>(), *paid_msat);
            let htlcs = invoice["htlcs"].as_array().into_iter().flatten();
            assert_eq!(htlcs.map(|htlc| number(&htlc["amt_msat"])).collect::<Vec<_>>(), *paid_msat);
        }
    }

    // After the switch, LND settles two more, each after a deposit at the new node.
    let resume =
        async |after: i64| ours.open(&format!("GET /v1/invoices/subscribe?settle_index={after}"), Value::Null).await;
    let mut live = resume(4).await?;
    let mut seen = vec![live.result().await?];
    let plain = [bytes(R_HASH, &[6; 32]), integer(STATE, SETTLED), integer(SETTLE_INDEX, 6)].concat();
    for (add_index, fields) in [(6, plain), (7, amp_payment(7, 3300))] {
        let own = ours.ok("POST /v1/invoices", json!({ "value": 5 })).await?;
        let pay = json!({ "invoice": own["payment_request"], "allow_internal": true });
        ours.ok("POST /holdfast/v1/payments/invoice", pay).await?;
        // A payment gets its index with its receipt, for which a lookup waits.
        let lookup = format!("/v1/invoice/{}", hash(text(&own["payment_request"])));
        assert_eq!(ours.get(&lookup).await?["state"], "SETTLED");
        add_to_lnd(vec![record((add_index, fields))]).await?;
        import(&[])?;
        for expected in [number(&own["add_index"]), add_index.into()] {
            let invoice = until_state(&mut live, "SETTLED").await?;
            assert_eq!(number(&invoice["add_index"]), expected);
            seen.push(invoice);
        }
    }
    assert_eq!(ours.get(&format!("/v1/invoice/{}", hex::encode([6; 32]))).await?, seen[2]);
    assert_eq!(seen[4]["amp_invoice_state"][hex::encode([7; 32])]["settle_index"], seen[4]["settle_index"]);
    for at in 1..seen.len() {
        let mut stream = resume(number(&seen[at - 1]["settle_index"])).await?;
        for expected in &seen[at..] {
            assert_eq!(stream.result().await?, *expected);
        }
    }
    Ok(())
}

// The numbers of the fields in LND's `Invoice`.
const R_HASH: u64 = 4;
const CREATION_DATE: u64 = 7;
const EXPIRY: u64 = 11;
const ADD_INDEX: u64 = 16;
const SETTLE_INDEX: u64 = 17;
const STATE: u64 = 21;
const HTLCS: u64 = 22;
const IS_AMP: u64 = 27;
const AMP_INVOICE_STATE: u64 = 28;

const SETTLED: u64 = 1;

/// Encodes the fields that a settled AMP payment adds to its invoice.
fn amp_payment(settle_index: u8, sat: u64) -> Vec<u8> {
    let set_id = [settle_index; 32];
    let htlc = [integer(3, sat * 1000), integer(8, SETTLED), bytes(11, &bytes(2, &set_id))].concat();
    let set = [integer(1, SETTLED), integer(2, settle_index.into()), integer(5, sat * 1000)].concat();
    let entry = [bytes(1, hex::encode(set_id).as_bytes()), bytes(2, &set)].concat();
    [integer(IS_AMP, 1), integer(STATE, SETTLED), bytes(HTLCS, &htlc), bytes(AMP_INVOICE_STATE, &entry)].concat()
}

fn integer(field: u64, value: u64) -> Vec<u8> {
    [varint(field * 8), varint(value)].concat()
}

fn bytes(field: u64, value: &[u8]) -> Vec<u8> {
    [varint(field * 8 + 2), varint(value.len() as u64), value.to_vec()].concat()
}

/// Prost encodes a number other than zero as a key of one byte and a varint.
fn varint(value: u64) -> Vec<u8> {
    value.encode_to_vec().split_off(1)
}
