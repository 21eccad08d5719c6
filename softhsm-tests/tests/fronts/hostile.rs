//! Hostile peers share a front with honest ones. `make bench ONLY=fronts` measures what that does to latency.

use std::time::Instant;

use holdfast_local::crowd::{Attack, Crowd};
use holdfast_softhsm_tests::Scene;
use holdfast_wire::bolt8::Keypair;
use tokio::task::JoinSet;

use crate::fronts::two_fronts;

#[tokio::test(flavor = "multi_thread")]
async fn hostile_peers_fail_no_payment_and_keep_nobody_out() {
    let scene = Scene::start(two_fronts().fronts(1)).await.unwrap().open_channels().await.unwrap();
    scene.alone().unwrap();
    let front = &scene.fronts()[0];
    let crowd = Crowd::at(&scene, &front.peer_address()).await.unwrap();
    let (mut stream, began) = (scene.stream().await.unwrap(), Instant::now());
    let endless: JoinSet<_> = [Attack::Floods, Attack::NeverReading].into_iter().map(|how| crowd.attack(how)).collect();
    let slow = tokio::spawn(crowd.attack(Attack::SlowHandshakes));
    // `make bench ONLY=fronts` makes ten times as many.
    let short = tokio::spawn(crowd.attack(Attack::ShortConnections(10_000)));
    while !(slow.is_finished() && short.is_finished()) {
        stream.settles_after(&scene, Instant::now()).await.unwrap();
        scene.explain(crowd.join(1, &Keypair::random()).await).expect("an honest newcomer gets in");
    }
    let (answered, seconds) = (short.await.unwrap(), began.elapsed().as_secs() as usize + 1);
    assert!((1..=250 + 25 * seconds).contains(&answered), "{answered} cost the signer an ECDH in {seconds} s");
    assert_eq!(slow.await.unwrap(), 0, "slow handshakes must be ended");
    assert!(front.metric("gossip_dropped_total").await.unwrap() > 0.0);
    drop(endless);
    assert_eq!(stream.finish(&scene).await.unwrap().1.failed, 0);
    assert!(!front.process().log_tail(1000).contains("lost its leader"));
}
