//! Lists the invoices that can still be paid.

use std::time::Duration;

use bitcoin::{
    hashes::{Hash, sha256},
    secp256k1::{Secp256k1, SecretKey},
};
use holdfast_model::{ExpiredInvoices, PaymentFilter};
use holdfast_store::postgres::PgReader;
use lightning_invoice::{Bolt11Invoice, Currency, InvoiceBuilder, PaymentSecret};

use crate::server::{Server, open, until};

fn invoice(currency: Currency, made_s: u64, lifetime_s: Option<u64>, description: &str) -> Bolt11Invoice {
    let mut builder = InvoiceBuilder::new(currency)
        .amount_milli_satoshis(made_s % 1_000_000 + 1)
        .description(description.to_owned())
        .payment_hash(sha256::Hash::hash(&made_s.to_be_bytes()))
        .payment_secret(PaymentSecret([6; 32]))
        .duration_since_epoch(Duration::from_secs(made_s))
        .min_final_cltv_expiry_delta(42);
    if let Some(lifetime_s) = lifetime_s {
        builder = builder.expiry_time(Duration::from_secs(lifetime_s));
    }
    let key = SecretKey::from_slice(&[1; 32]).unwrap();
    builder.build_signed(|hash| Secp256k1::signing_only().sign_ecdsa_recoverable(hash, &key)).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn postgres_reads_an_invoices_expiry_as_ldk_does_and_fails_on_no_text() {
    let server = Server::quick().await;
    let (_leadership, _store) = open(&server.config()).await;
    let (admin, mut random) = (server.admin().await, fastrand::Rng::with_seed(1));
    let expires_s = async |text: Option<&str>| -> String {
        admin.query_one("SELECT trunc(holdfast.expires_s($1))::text", &[&text]).await.unwrap().get(0)
    };
    let currencies = [Currency::Bitcoin, Currency::BitcoinTestnet, Currency::Regtest, Currency::Signet];
    for currency in currencies.iter().cycle().take(200) {
        let (bits, length) = (random.u32(..40), random.usize(..600));
        let lifetime_s = (random.u8(..4) > 0).then(|| random.u64(..1 << bits));
        let description: String = (0..length).map(|_| random.alphanumeric()).collect();
        let invoice = invoice(currency.clone(), random.u64(..1 << 35), lifetime_s, &description);
        let mut text = invoice.to_string();
        assert_eq!(expires_s(Some(&text)).await, invoice.expires_at().unwrap().as_secs().to_string(), "{text}");
        text.replace_range(random.usize(..text.len() / 2)..text.len() / 2, random.choice(["", "b", "1", "é"]).unwrap());
        expires_s(Some(&text)).await;
    }
    for other in [None, Some(""), Some("lnbc1"), Some(&*format!("lni1{}", "q".repeat(200)))] {
        assert_eq!(expires_s(other).await, (1u128 << 64).to_string(), "{other:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn payable_invoices_are_found_without_reading_the_expired_ones() {
    let server = Server::quick().await;
    let (_leadership, _store) = open(&server.config()).await;
    let admin = server.admin().await;
    admin.batch_execute("SET session_replication_role = replica").await.unwrap();
    let [old, new] = [100, 500].map(|lifetime_s| invoice(Currency::Regtest, 1000, Some(lifetime_s), "").to_string());
    let rows = "INSERT INTO holdfast.payments (payment_id, payment_hash, direction, kind, status, invoice)
        SELECT sha256(int4send(n)), sha256(int4send(n)), 'inbound', 'bolt11', 'pending', CASE n % 1000 WHEN 0 THEN $2 ELSE $1 END
        FROM generate_series(1, 3000) AS n";
    admin.execute(rows, &[&old, &new]).await.unwrap();
    admin.batch_execute("VACUUM ANALYZE holdfast.payments").await.unwrap();

    let reader = PgReader::of_primary(server.config());
    let list = async |before, through_s, earlier| {
        let filter = PaymentFilter { payable: Some(ExpiredInvoices { through_s, earlier }), ..Default::default() };
        Vec::from_iter(reader.payments(2, before, &filter).await.unwrap().iter().map(|row| row.sequence))
    };
    assert_eq!(list(None, 1100, vec![]).await, [3000, 2000]);
    assert_eq!(list(Some(2000), 1499, vec![]).await, [1000]);
    assert_eq!(list(None, 1100, vec![[2000, 1500]]).await, [3000]);
    assert_eq!(list(None, 1500, vec![]).await, [0; 0]);
    let claims = "INSERT INTO holdfast.kv (primary_namespace, secondary_namespace, key, value)
        SELECT 'inbound-claims', '', encode(sha256(int4send(n)), 'hex'), '' FROM generate_series(2999, 3000) AS n";
    admin.batch_execute(claims).await.unwrap();
    assert_eq!(list(None, 1100, vec![]).await, [3000, 2999], "a claimed invoice never expires, and is listed once");
    // The server updates its statistics when the session ends.
    drop(reader);
    until(&admin, "SELECT idx_scan >= 4 FROM pg_stat_user_indexes WHERE indexrelname = 'payments_payable'").await;
    let read = "SELECT seq_tup_read + idx_tup_fetch FROM pg_stat_user_tables WHERE relname = 'payments'";
    assert!(admin.query_one(read, &[]).await.unwrap().get::<_, i64>(0) < 20);
}
