//! The first start of a replica, with an empty database.

use std::time::{Duration, Instant};

use holdfast_config::{COMMENTED_DEFAULT, NodeConfig};
use holdfast_postgres::server::{Server, until};
use holdfast_proto::{identity::Role, pki};

use super::Replica;

/// A migration cannot be undone, and this may be another node's database.
#[tokio::test(flavor = "multi_thread")]
async fn a_replica_migrates_nothing_before_the_signer_and_bitcoind_have_answered() {
    let server = Server::quick().await;
    let folder = tempfile::tempdir().unwrap();
    pki::init(folder.path(), "example").unwrap();
    pki::issue(folder.path(), Role::Replica, "a", &folder.path().join("tls"), pki::LEAF_LIFETIME).unwrap();
    let mut config = NodeConfig::parse(&COMMENTED_DEFAULT.replace("/etc/holdfast/", ""), folder.path()).unwrap();
    config.postgres = server.config();
    config.peers.listen = "127.0.0.1:0".parse().unwrap();
    let replica = Replica::new(config).unwrap();
    let running = tokio::spawn(async move { replica.run().await.map(|_| ()) });
    let admin = server.admin().await;
    until(&admin, "SELECT EXISTS (SELECT FROM pg_stat_activity WHERE application_name = 'holdfast-read')").await;
    // Much longer than the migration of an empty database takes.
    let end = Instant::now() + Duration::from_secs(2);
    while Instant::now() < end {
        let there = admin.query_one("SELECT to_regnamespace('holdfast') IS NOT NULL", &[]).await.unwrap();
        assert!(!there.get::<_, bool>(0), "the schema was changed by a replica that may never lead");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    assert!(!running.is_finished());
    running.abort();
}
