//! Fronts die and drain while payments flow.

use std::time::{Duration, Instant};

use holdfast_local::Probe;
use holdfast_softhsm_tests::Scene;

use crate::fronts::two_fronts;

#[tokio::test(flavor = "multi_thread")]
async fn p7_the_peers_of_a_killed_or_drained_front_continue_through_another() {
    let scene = Scene::start(two_fronts()).await.unwrap().open_channels().await.unwrap();
    scene.alone().unwrap();
    let mut stream = scene.stream().await.unwrap();
    for round in 0..8 {
        let front = scene.front_of(scene.alice().node_id()).await.unwrap();
        let began = Instant::now();
        if round % 4 == 3 {
            front.stop().unwrap();
            assert!(front.process().log_tail(3).contains("drained"));
        } else {
            front.kill().unwrap();
        }
        let moved = async || {
            let now = scene.front_of(scene.alice().node_id()).await?.name();
            Ok(Probe::when(now != front.name(), (), || format!("still {now}")))
        };
        // Without the reset of its pauses, the dialer would need 13 seconds or more in the last round.
        scene.wait_for("alice to move", Duration::from_secs(5), moved).await.unwrap();
        println!("round {round}: alice had moved after {:?}", began.elapsed());
        stream.settles_after(&scene, Instant::now()).await.unwrap();
        front.start().await.unwrap();
    }
    println!("{:?}", stream.finish(&scene).await.unwrap().1);
}
