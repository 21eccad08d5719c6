//! Databases that are not in UTF8: a new node refuses them, and an existing one keeps working until it is converted.

use std::process::Command;

use holdfast_model::{
    Batch, Direction, Effect, KeyKind, PaymentChange, PaymentFilter, PaymentRow, PaymentStatus, ReadError, Store,
};
use holdfast_store::postgres::{PgConfig, PgReader, ServerFacts, StoreError, migrate};

use crate::server::{Server, open, until};
use crate::store::payment;

/// Pairs of these become one in some encoding, or look like each other's escapes.
const LABELS: [&str; 12] =
    ["5 €", "5 ?", "5 \x7fe282ac", "5 \x7f€", "5 \x7f\x7fe282ac", "é", "¦", "￤", "か\u{309a}", "Ж", "😀", "\u{80}"];

/// Makes databases of existing nodes.
pub struct Existing(pub Server);

impl Existing {
    pub async fn start() -> Self {
        let server = Server::quick().await;
        let admin = server.admin().await;
        admin.batch_execute("CREATE DATABASE origin").await.unwrap();
        drop(open(&server.config_of("origin")).await);
        until(&admin, "SELECT NOT EXISTS (SELECT FROM pg_stat_activity WHERE datname = 'origin')").await;
        Self(server)
    }

    /// Replaces the database `holdfast`. The copy contains only ASCII, which is the same in every encoding.
    pub async fn database(&self, encoding: &str) -> PgConfig {
        let admin = self.0.admin().await;
        admin.batch_execute("DROP DATABASE IF EXISTS holdfast WITH (FORCE)").await.unwrap();
        admin.batch_execute("CREATE DATABASE holdfast TEMPLATE origin").await.unwrap();
        let relabel = "UPDATE pg_database SET encoding = pg_char_to_encoding($1) WHERE datname = 'holdfast'";
        admin.execute(relabel, &[&encoding]).await.unwrap();
        self.0.config_of("holdfast")
    }

    /// All that a database can have, and that a client in UTF8 can connect to.
    pub async fn encodings(&self) -> Vec<String> {
        let sql = "SELECT name::text FROM generate_series(0, pg_char_to_encoding('KOI8U')) AS number,
            pg_encoding_to_char(number) AS name WHERE name NOT IN ('MULE_INTERNAL', '')";
        self.0.admin().await.query(sql, &[]).await.unwrap().iter().map(|row| row.get(0)).collect()
    }
}

fn labelled() -> Batch {
    let effect = |(id, label): (u8, &str)| {
        let change = payment(id, Direction::Inbound, PaymentStatus::Succeeded);
        Effect::Payment(PaymentChange { label: Some(label.into()), payer_note: Some(label.into()), ..change })
    };
    Batch { effects: (0..).zip(LABELS).map(effect).collect(), ..Batch::default() }
}

async fn assert_each_label_finds_its_payment(reader: &PgReader, encoding: &str) {
    for (id, label) in (0..).zip(LABELS) {
        let filter = PaymentFilter { label: Some(label.into()), ..PaymentFilter::default() };
        let rows = reader.payments(10, None, &filter).await.unwrap();
        let texts = |row: PaymentRow| (row.payment_id, row.label.unwrap(), row.payer_note.unwrap());
        let found: Vec<_> = rows.into_iter().map(texts).collect();
        assert_eq!(found, [([id; 32], label.to_owned(), label.to_owned())], "{encoding}");
    }
}

fn key(key: &str, id: u8) -> Batch {
    let effect =
        Effect::PaymentKey { key: key.into(), request: [id; 32], payment_id: [id; 32], kind: KeyKind::Attempt };
    Batch { effects: vec![effect], ..Batch::default() }
}

#[tokio::test(flavor = "multi_thread")]
async fn p9_a_new_node_refuses_a_database_that_is_not_in_utf8() {
    let server = Server::quick().await;
    for encoding in ["LATIN1", "SQL_ASCII", "EUC_JP"] {
        let create = format!("CREATE DATABASE \"{encoding}\" TEMPLATE template0 ENCODING '{encoding}'");
        server.admin().await.batch_execute(&create).await.unwrap();
        let config = server.config_of(encoding);
        let error = migrate(&config).await.unwrap_err();
        assert!(matches!(&error, StoreError::Encoding { encoding: found } if found == encoding), "{error}");
        assert!(error.to_string().contains("--encoding=UTF8"), "{error}");
        until(&server.admin_of(encoding).await, "SELECT to_regnamespace('holdfast') IS NULL").await;
        assert_eq!(ServerFacts::of(&config.servers[0], &config).await.unwrap().encoding, encoding);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn p9_in_every_encoding_texts_come_back_unchanged_and_stay_apart() {
    let existing = Existing::start().await;
    let encodings = existing.encodings().await;
    assert!(encodings.len() > 30, "{encodings:?}");
    for encoding in &encodings {
        let config = existing.database(encoding).await;
        let (_leadership, store) = open(&config).await;
        let reader = PgReader::new(config);
        store.commit(&labelled()).await.unwrap();
        assert_each_label_finds_its_payment(&reader, encoding).await;
        for (id, text) in (0..).zip(LABELS) {
            match reader.payment_key(text).await {
                Ok(None) => {
                    store.commit(&key(text, id)).await.unwrap();
                    assert_eq!(reader.payment_key(text).await.unwrap().unwrap().payment_id, [id; 32]);
                }
                Err(ReadError::KeyEncoding { .. }) if !text.is_ascii() && encoding != "UTF8" => {}
                other => panic!("the key {text:?} in {encoding}: {other:?}"),
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn p9_the_documented_commands_convert_a_database() {
    let page = include_str!("../../../../CHANGELOG.md");
    let (_, section) = page.split_once("## Convert the database to UTF8").unwrap();
    let blocks: Vec<&str> = section.split("```").collect();
    let (script, output) = (blocks[1].strip_prefix("sh").unwrap(), blocks[3].strip_prefix("text").unwrap());
    let existing = Existing::start().await;
    let server = &existing.0;
    let admin = server.admin().await;
    for encoding in ["LATIN1", "SQL_ASCII", "EUC_JP"] {
        let config = existing.database(encoding).await;
        let (leadership, store) = open(&config).await;
        store.commit(&Batch { manager: Some(vec![1, 2, 255]), ..labelled() }).await.unwrap();
        store.commit(&key("é", 1)).await.unwrap();
        // Characters that the database has stay text.
        let plain = "SELECT count(*) = 1 FROM holdfast_public.payments WHERE label = 'é'";
        until(&server.admin_of("holdfast").await, plain).await;
        drop((leadership, store));
        until(&admin, "SELECT NOT EXISTS (SELECT FROM pg_stat_activity WHERE datname = 'holdfast')").await;

        let mut shell = Command::new("bash");
        shell.args(["-c", script]).env("PGHOST", "127.0.0.1").env("PGPORT", server.port.to_string());
        let ended = shell.env("PGUSER", "holdfast").output().unwrap();
        assert!(ended.status.success(), "{encoding}: {}", String::from_utf8_lossy(&ended.stderr));
        assert!(String::from_utf8_lossy(&ended.stdout).split_whitespace().eq(output.split_whitespace()), "{ended:?}");
        admin.batch_execute("DROP DATABASE holdfast_old").await.unwrap();

        let (_leadership, store) = open(&config).await;
        assert_eq!(store.load().await.unwrap().manager, Some(vec![1, 2, 255]));
        let reader = PgReader::new(config);
        assert_each_label_finds_its_payment(&reader, encoding).await;
        assert!(reader.payment_key("é").await.unwrap().is_some());
        assert_eq!(reader.payment_key("€").await, Ok(None));
    }
}
