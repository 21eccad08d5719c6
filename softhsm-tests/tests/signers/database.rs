//! The database of the guard loses its connections, restarts, is unavailable for a while, and moves to its standby.
//! Payments pause, and no channel is closed.

use std::time::{Duration, Instant};

use holdfast_local::{Deployment, Outcome};
use holdfast_softhsm_tests::Scene;

/// Longer than a call waits for the database.
const AWAY: Duration = Duration::from_secs(4);

#[tokio::test(flavor = "multi_thread")]
async fn p7_an_outage_of_the_guards_database_is_a_pause() {
    let names = ["alice", "bob"];
    let builder = Deployment::builder().replicas(2).signers(2).guard_standby().counterparties(&names).durable(false);
    let scene = Scene::start(builder).await.unwrap().open_channels().await.unwrap();
    let (primary, standby) = (scene.guard(), scene.guard_standby());
    let mut stream = scene.stream().await.unwrap();
    stream.settles_after(&scene, Instant::now()).await.unwrap();

    for _ in 0..5 {
        scene.explain(primary.cut_connections().await).unwrap();
        let gap = stream.settles_after(&scene, Instant::now()).await.unwrap();
        println!("all connections were cut: the next payment settled {gap:?} later");
    }

    let mut outages = Vec::new();
    for away in [Duration::ZERO, AWAY] {
        primary.kill().unwrap();
        let begin = Instant::now();
        tokio::time::sleep(away).await;
        outages.push(begin..Instant::now());
        scene.explain(primary.start().await).unwrap();
        let gap = stream.settles_after(&scene, Instant::now()).await.unwrap();
        println!("the database was unavailable for {away:?}: the next payment settled {gap:?} after its start");
    }

    primary.kill().unwrap();
    let begin = Instant::now();
    scene.explain(standby.promote().await).unwrap();
    // Until it has a standby of its own, it commits nothing, because nothing may depend on a single copy.
    outages.push(begin..Instant::now());
    scene.explain(primary.follow(standby).await).unwrap();
    let gap = stream.settles_after(&scene, begin).await.unwrap();
    println!("the standby was promoted: the next payment settled {gap:?} after the primary's death");

    let (sent, summary) = stream.finish(&scene).await.unwrap();
    println!("{summary:?}");
    let within = |outage: &std::ops::Range<Instant>| {
        let succeeded = sent.iter().filter(|sent| matches!(sent.outcome, Outcome::Succeeded { .. }));
        succeeded.filter(|sent| outage.contains(&sent.began) && outage.contains(&sent.ended)).count()
    };
    assert_eq!(outages.iter().map(within).sum::<usize>(), 0, "payments settled without a record");
    scene.check_journal(&[]).unwrap();
}
