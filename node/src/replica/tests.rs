//! A replica on the main network, with an empty database.

use std::{
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use bitcoin::{Network, constants::genesis_block};
use holdfast_api::Roles;
use holdfast_chain::{Bitcoind, FeeEstimates};
use holdfast_config::{COMMENTED_DEFAULT, NodeConfig};
use holdfast_fake_bitcoind::{Answer, Blocks, FakeBitcoind};
use holdfast_leader::Warm;
use holdfast_postgres::server::{Server, until};
use holdfast_proto::{identity::Role, pki};
use serde_json::json;
use tokio::time::timeout;

use super::Replica;

/// A migration cannot be undone, and this may be another node's database.
#[tokio::test(flavor = "multi_thread")]
async fn a_replica_migrates_nothing_before_the_signer_and_bitcoind_have_answered() {
    let server = Server::quick().await;
    let folder = tempfile::tempdir().unwrap();
    let replica = Replica::new(config(&server, folder.path())).unwrap();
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

/// Only the main network needs fee estimates, so a mock plays its bitcoind.
#[tokio::test(flavor = "multi_thread")]
async fn p7_a_replica_without_fee_estimates_does_not_want_the_lock() {
    let (server, folder) = (Server::quick().await, tempfile::tempdir().unwrap());
    let has_fees = Arc::new(AtomicBool::new(false));
    let bitcoind = main_network(has_fees.clone()).await;
    let mut config = config(&server, folder.path());
    config.bitcoind[0].url = bitcoind.address.to_string().parse().unwrap();
    std::fs::write(folder.path().join(".cookie"), "user:password").unwrap();
    let replica = Replica::new(config).unwrap();
    tokio::spawn(replica.clone().watch_chain());
    let patience = Duration::from_secs(30);
    timeout(patience, async { while replica.bitcoind.ready().await.is_err() {} }).await.unwrap();

    let away = replica.bitcoind_part(&replica.bitcoind.status()).away;
    assert!(away.as_ref().is_some_and(|why| why.contains("fee estimates")), "{away:?}");
    assert!(timeout(Duration::from_secs(1), replica.until_chain_is_usable()).await.is_err());
    has_fees.store(true, Ordering::Relaxed);
    timeout(patience, replica.until_chain_is_usable()).await.unwrap();
}

/// By default, a newer Bitcoin Core answers with the lower of two estimates. An older one refuses the option against that.
#[tokio::test(flavor = "multi_thread")]
async fn fee_rates_come_from_blocks_with_newer_and_older_bitcoinds() {
    let (server, folder) = (Server::quick().await, tempfile::tempdir().unwrap());
    std::fs::write(folder.path().join(".cookie"), "user:password").unwrap();
    let mut config = config(&server, folder.path());
    for takes_options in [true, false] {
        let bitcoind = FakeBitcoind::start().await.unwrap();
        let genesis = genesis_block(Network::Bitcoin);
        let estimate = |rate: f64| Some(Answer::Result(json!({ "feerate": rate })));
        bitcoind.answer(move |method, params| match (method, params[2]["fee_rate_estimator"].as_str()) {
            ("getmempoolinfo", _) => Some(Answer::Result(json!({ "mempoolminfee": 0.00001 }))),
            ("estimatesmartfee", Some(_)) if !takes_options => Some(Answer::Error(-1, "estimatesmartfee conf_target")),
            ("estimatesmartfee", Some("block_policy")) => estimate(0.0002),
            ("estimatesmartfee", _) => estimate(if takes_options { 0.00002 } else { 0.0002 }),
            _ => Blocks { network: Network::Bitcoin, best: &[genesis.block_hash()], find: &|_| Some(&genesis) }
                .answer(method, params),
        });
        config.bitcoind[0].url = bitcoind.address.to_string().parse().unwrap();
        let client = Bitcoind::start(Network::Bitcoin, &config.bitcoind, &tokio::runtime::Handle::current()).unwrap();
        client.resume(None);
        timeout(Duration::from_secs(30), async { while client.ready().await.is_err() {} }).await.unwrap();
        let fees = FeeEstimates::new(Network::Bitcoin);
        fees.refresh(&client).await.unwrap();
        assert_eq!(fees.usual(), 5000, "takes options: {takes_options}");
    }
}

/// A restore, or the promotion of a server that lags, can take the stored roles away from under a running replica.
#[tokio::test(flavor = "multi_thread")]
async fn p8_a_replica_without_the_table_keeps_roles_that_the_database_has_lost() {
    let (server, folder) = (Server::quick().await, tempfile::tempdir().unwrap());
    let replica = Replica::new(config(&server, folder.path())).unwrap();
    let stored: Roles = serde_json::from_str(r#"{"roles":{"viewer":"read"}}"#).unwrap();
    replica.operators.adopt(stored.clone());

    assert!(timeout(Duration::from_secs(2), replica.follow_roles()).await.is_err());
    assert_eq!(replica.operators.roles().as_ref(), Some(&stored), "as a standby");
    replica.load_roles(&Warm::default()).unwrap();
    assert_eq!(replica.operators.roles(), Some(stored), "as the leader");
}

fn config(server: &Server, folder: &Path) -> NodeConfig {
    pki::init(folder, "example").unwrap();
    pki::issue(folder, Role::Replica, "a", &folder.join("tls"), pki::LEAF_LIFETIME).unwrap();
    let text = COMMENTED_DEFAULT.replace("/etc/holdfast/", "").replace("/var/lib/bitcoind/", "");
    let mut config = NodeConfig::parse(&text, folder).unwrap();
    config.postgres = server.config();
    config.peers.listen = "127.0.0.1:0".parse().unwrap();
    config
}

/// Its chain ends with the first block.
async fn main_network(has_fees: Arc<AtomicBool>) -> FakeBitcoind {
    let bitcoind = FakeBitcoind::start().await.unwrap();
    let genesis = genesis_block(Network::Bitcoin);
    bitcoind.answer(move |method, params| match method {
        "getmempoolinfo" | "estimatesmartfee" if has_fees.load(Ordering::Relaxed) => {
            Some(Answer::Result(json!({ "mempoolminfee": 0.00001, "feerate": 0.0001 })))
        }
        "getmempoolinfo" | "estimatesmartfee" => Some(Answer::Error(-1, "not now")),
        _ => Blocks { network: Network::Bitcoin, best: &[genesis.block_hash()], find: &|_| Some(&genesis) }
            .answer(method, params),
    });
    bitcoind
}
