//! The lead goes to a replica that sees the chain, and no replica follows a chain with less work.

use bitcoin::Amount;
use holdfast_local::{Deployment, Probe, Replica};
use holdfast_softhsm_tests::{PROMPT, Scene};

use crate::bitcoinds::losses::shows;

#[tokio::test(flavor = "multi_thread")]
async fn p7_a_bitcoind_that_lacks_the_funding_closes_no_channel_and_shuts_out_no_standby() {
    let builder = Deployment::builder().replicas(2).bitcoinds(2).counterparties(&["alice"]).durable(false);
    let scene = Scene::start(builder).await.unwrap();
    let ([synced, behind], [first, second]) = (scene.bitcoinds(), scene.replicas()) else { panic!() };
    scene.fund_all(1, Amount::from_sat(5_000_000)).await.unwrap();
    let before = scene.bitcoind().height().await.unwrap();
    scene.open_channel_to(scene.alice(), 2_000_000).await.unwrap();
    behind.caught_up_with(scene.bitcoind()).await.unwrap();
    scene.stop_replicas().unwrap();
    first.use_bitcoinds(&behind.table()).unwrap();
    second.use_bitcoinds(&synced.table()).unwrap();
    first.start().await.unwrap();
    let term = scene.info().await.unwrap().term;

    // While it leads, its bitcoind goes back to before the funding, and keeps all headers.
    behind.disconnect().await.unwrap();
    let funding = behind.rpc("getblockhash", &[(before + 1).into()]).await.unwrap();
    behind.rpc("invalidateblock", std::slice::from_ref(&funding)).await.unwrap();
    let waits = format!("is behind: it has blocks up to {before}");
    shows(&scene, first, "/readyz", &waits).await;
    scene.pay(&scene.alice().invoice(1_000_000, "without blocks").await.unwrap()).await.unwrap();
    second.start().await.unwrap();
    leads(&scene, second, term + 1).await;
    assert_eq!(first.process().wait_exit(PROMPT).unwrap().code(), Some(69), "it must hand over in good order");

    // It starts beside that bitcoind, and the lock is free.
    second.stop().unwrap();
    first.process().start().unwrap();
    shows(&scene, first, "/readyz", &waits).await;
    second.start().await.unwrap();
    leads(&scene, second, term + 2).await;

    // The database of an earlier version does not say how far the node has come, so it wins the lock.
    scene.stop_replicas().unwrap();
    let database = scene.postgres().client().await.unwrap();
    assert_eq!(database.execute("DELETE FROM holdfast.kv WHERE primary_namespace = 'chain'", &[]).await.unwrap(), 1);
    first.process().start().unwrap();
    shows(&scene, first, "/readyz", &waits).await;
    second.start().await.unwrap();
    leads(&scene, second, term + 4).await;

    // Once its bitcoind has caught up, it leads like any other.
    behind.rpc("reconsiderblock", &[funding]).await.unwrap();
    first.process().wait_exit(PROMPT).unwrap();
    first.start().await.unwrap();
    // The leader's bitcoind is cut off from the network, and looks well.
    behind.connect().await.unwrap();
    synced.disconnect().await.unwrap();
    scene.bitcoind().mine(2).await.unwrap();
    leads(&scene, first, term + 5).await;
    scene.channels_usable(1).await.unwrap();
    scene.pay(&scene.alice().invoice(1_000_000, "the channel is open").await.unwrap()).await.unwrap();
    assert_eq!(scene.alice().closed(), [""; 0]);
}

async fn leads(scene: &Scene, replica: &Replica, term: i64) {
    let leads = async || Ok(Probe::when(replica.leads().await?, (), || "it stands by".into()));
    scene.wait_for(&format!("{} to lead", replica.name()), PROMPT, leads).await.unwrap();
    assert_eq!(scene.info().await.unwrap().term, term);
}
