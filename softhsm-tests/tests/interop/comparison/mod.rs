//! Holdfast beside other nodes, for `make bench ONLY=others`: payments a second, and the pause after `kill -9` of the active
//! process. All but `ldk-node` keep their state in Postgres. Nothing here judges a figure.

mod calls;
mod contest;
mod light;
mod node;
mod pair;
mod steady;
mod sums;
mod throughput;
mod trace;
mod trips;

use std::time::{Duration, Instant};

use holdfast_local::{Probe, wait::wait_for};
use tokio::time::sleep;

use self::node::{Node, PAUSE, PEERS, database, start};
use crate::peer::{self, Kind};

/// `HOLDFAST_MINUTES` shortens the long runs, and `HOLDFAST_OTHERS_MINUTES` those of the other nodes.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "a benchmark: run `make bench ONLY=others`"]
async fn payments_a_second() {
    let minutes = |name| std::env::var(name).ok().map(|minutes| minutes.parse::<u32>().unwrap());
    let ours = minutes("HOLDFAST_MINUTES").unwrap_or(10);
    let others = minutes("HOLDFAST_OTHERS_MINUTES").unwrap_or(ours);
    Kind::Lnd.program().unwrap();
    for (round_trip, ours, others) in [(Duration::ZERO, ours, others), (Duration::from_millis(1), 1, 1)] {
        println!("\n{round_trip:?} added to each round trip to Postgres and to the signer");
        let scene = start(round_trip, PEERS.len()).await.unwrap();
        let node = Node::ours(&scene).await.unwrap();
        throughput::measure(&node, ours).await.unwrap();
        if round_trip.is_zero() {
            throughput::overload(&node).await.unwrap();
        }
        drop(scene);
        let scene = start(round_trip, PEERS.len()).await.unwrap();
        throughput::measure(&Node::lnd(&scene).await.unwrap(), others).await.unwrap();
        drop(scene);
        if round_trip.is_zero() {
            let scene = start(round_trip, PEERS.len()).await.unwrap();
            throughput::measure(&Node::ldk(&scene).await.unwrap(), others).await.unwrap();
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a benchmark: run `make bench ONLY=others`"]
async fn holdfast_and_lnd_after_a_kill() {
    let scene = start(Duration::ZERO, 1).await.unwrap();
    Node::ours(&scene).await.unwrap().pause().await.unwrap();
    Node::lnd_cluster(&scene).await.unwrap().pause().await.unwrap();
}

/// A second instance would exit because of the lease, so a service manager has to start it again and again.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "a benchmark: run `make bench ONLY=others`"]
async fn eclair_after_a_kill() {
    let scene = start(Duration::ZERO, 0).await.unwrap();
    let (eclair, password) =
        (Kind::Eclair.create(&scene, "eclair").await.unwrap(), database(scene.postgres()).await.unwrap());
    let (postgres, process) = (scene.postgres(), &eclair.daemon().process);
    let settings = format!(
        "eclair.db.driver = postgres\neclair.db.postgres {{ database = other, host = \"127.0.0.1\", port = {}, \
         username = {}, password = \"{password}\" }}\n",
        postgres.port(),
        postgres.user(),
    );
    eclair.daemon().configure(&settings).unwrap();
    peer::start(&*eclair).await.unwrap();
    process.kill().unwrap();
    let killed = Instant::now();
    let answers = async || {
        sleep(Duration::from_secs(1)).await;
        if !process.is_running() {
            process.start()?;
        }
        eclair.info().map(Probe::Ready)
    };
    wait_for("Eclair to answer", PAUSE, answers).await.unwrap();
    println!("Eclair: {:.1?} from the kill until it answers", killed.elapsed());
}
