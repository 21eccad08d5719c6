//! The folder `schema` has every function, trigger and view, and the database of each release arrives at the same ones.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use holdfast_store::postgres::migrate;
use tokio_postgres::Client;

use crate::server::Server;

/// Tables, constraints, indexes, triggers, views and functions.
pub async fn schema(client: &Client) -> Vec<String> {
    let sql = "WITH ours AS (SELECT oid FROM pg_namespace WHERE nspname IN ('holdfast', 'holdfast_public')),
            relations AS (SELECT oid, relkind FROM pg_class WHERE relnamespace IN (TABLE ours))
        SELECT concat_ws(' ', attrelid::regclass, attnum, attname, format_type(atttypid, atttypmod), attnotnull)
            FROM pg_attribute JOIN relations r ON r.oid = attrelid WHERE attnum > 0 AND NOT attisdropped
        UNION ALL SELECT concat_ws(' ', conrelid::regclass, conname, pg_get_constraintdef(oid))
            FROM pg_constraint WHERE connamespace IN (TABLE ours)
        UNION ALL SELECT pg_get_indexdef(indexrelid) || indisvalid FROM pg_index JOIN relations r ON r.oid = indexrelid
        UNION ALL SELECT pg_get_triggerdef(t.oid) FROM pg_trigger t JOIN relations r ON r.oid = tgrelid WHERE NOT tgisinternal
        UNION ALL SELECT oid::regclass || pg_get_viewdef(oid) FROM relations WHERE relkind = 'v'
        UNION ALL SELECT pg_get_functiondef(oid) FROM pg_proc WHERE pronamespace IN (TABLE ours)
        ORDER BY 1";
    client.query(sql, &[]).await.unwrap().iter().map(|row| row.get(0)).collect()
}

/// The files in a folder of this crate, by name.
pub fn files(folder: &str) -> Vec<PathBuf> {
    let entries = fs::read_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join(folder)).unwrap();
    let mut files: Vec<_> = entries.map(|entry| entry.unwrap().path()).collect();
    files.sort();
    files
}

#[tokio::test(flavor = "multi_thread")]
async fn each_function_trigger_and_view_has_one_definition() {
    let server = Server::quick().await;
    migrate(&server.config()).await.unwrap();
    let sql = "WITH ours AS (SELECT oid FROM pg_namespace WHERE nspname IN ('holdfast', 'holdfast_public'))
        SELECT pronamespace::regnamespace || '.' || proname FROM pg_proc WHERE pronamespace IN (TABLE ours)
        UNION ALL SELECT relnamespace::regnamespace || '.' || relname FROM pg_class
            WHERE relkind = 'v' AND relnamespace IN (TABLE ours)
        UNION ALL SELECT tgname::text FROM pg_trigger WHERE NOT tgisinternal";
    let mut installed: Vec<String> =
        server.admin().await.query(sql, &[]).await.unwrap().iter().map(|row| row.get(0)).collect();

    let text: String = files("schema").iter().map(|file| fs::read_to_string(file).unwrap()).collect();
    let created = text
        .lines()
        .filter_map(|line| line.strip_prefix("CREATE OR REPLACE ").or(line.strip_prefix("CREATE CONSTRAINT ")));
    let mut defined: Vec<_> = created.map(|rest| rest.split([' ', '(']).nth(1).unwrap()).collect();
    installed.sort();
    defined.sort();
    assert_eq!(installed, defined);
}

/// A definition reaches a released database only with a new migration, so this fails if you have forgotten to add one.
#[tokio::test(flavor = "multi_thread")]
async fn p8_the_database_of_each_release_becomes_equal_to_a_new_one() {
    let server = Server::quick().await;
    migrate(&server.config()).await.unwrap();
    let admin = server.admin().await;
    let new = schema(&admin).await;

    let mut archives = files("../../softhsm-tests/tests/upgrades/fixtures");
    archives.retain(|file| file.extension().is_some_and(|extension| extension == "gz"));
    assert!(archives.len() >= 9, "{archives:?}");
    for (number, archive) in archives.iter().enumerate() {
        let dump = Command::new("tar").arg("-xzOf").arg(archive).arg("database.sql").output().unwrap();
        assert!(dump.status.success(), "{dump:?}");
        let name = format!("release_{number}");
        admin.batch_execute(&format!("CREATE DATABASE {name}")).await.unwrap();
        server.admin_of(&name).await.batch_execute(str::from_utf8(&dump.stdout).unwrap()).await.unwrap();
        migrate(&server.config_of(&name)).await.unwrap();

        let old = schema(&server.admin_of(&name).await).await;
        let differing: Vec<_> = old.iter().chain(&new).filter(|it| !old.contains(it) || !new.contains(it)).collect();
        assert!(differing.is_empty(), "{}: {differing:#?}", archive.display());
    }
}
