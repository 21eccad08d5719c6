//! Fronts and leaders die, freeze and lose their network while payments flow.

use std::time::{Duration, Instant};

use holdfast_local::{Front, Probe};
use holdfast_softhsm_tests::{PROMPT, Scene, may_skip};
use tokio::time::sleep;

use crate::two_fronts;

#[tokio::test(flavor = "multi_thread")]
async fn p7_the_peers_of_a_killed_or_drained_front_continue_through_another() {
    let scene = Scene::start(two_fronts()).await.unwrap().open_channels().await.unwrap();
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

#[derive(Clone, Copy, Debug)]
enum Fault {
    KillFront,
    DrainFront,
    FreezeFront,
    CutNetwork,
    KillLeader,
    FreezeLeader,
    HandOver,
}

/// `HOLDFAST_FAULT_SECONDS` sets how long it goes on, and `HOLDFAST_FAULT_SEED` repeats the order of the faults.
#[tokio::test(flavor = "multi_thread")]
async fn p2_p7_random_faults_of_fronts_and_leaders_close_no_channel_and_lose_no_payment() {
    use Fault::*;
    let setting = |name| std::env::var(name).ok().map(|value| value.parse().unwrap());
    let seed = setting("HOLDFAST_FAULT_SEED").unwrap_or_else(|| fastrand::u64(..1_000_000));
    println!("HOLDFAST_FAULT_SEED={seed}");
    let mut faults = vec![KillFront, DrainFront, FreezeFront, KillLeader, FreezeLeader, HandOver];
    let mut builder = two_fronts();
    if rustix::process::geteuid().is_root() {
        faults.push(CutNetwork);
        builder = builder.isolated_fronts();
    } else {
        may_skip("cut the network of a front", "needs root");
    }
    let scene = Scene::start(builder).await.unwrap().open_channels().await.unwrap();
    let (mut random, began) = (fastrand::Rng::with_seed(seed), Instant::now());
    while began.elapsed().as_secs() < setting("HOLDFAST_FAULT_SECONDS").unwrap_or(45) {
        let mut stream = scene.stream().await.unwrap();
        random.shuffle(&mut faults);
        for fault in &faults {
            sleep(Duration::from_millis(random.u64(..1500))).await;
            let front = scene.front_of(scene.counterparties()[random.usize(..2)].node_id()).await.unwrap();
            let lasts = Duration::from_millis(random.u64(100..4000));
            println!("{:.0?}: {fault:?} ({}, {lasts:?})", began.elapsed(), front.name());
            scene.explain(strike(&scene, *fault, front, lasts).await).unwrap();
            stream.settles_after(&scene, Instant::now()).await.unwrap();
        }
        println!("{:?}", stream.finish(&scene).await.unwrap().1);
        scene.channels_usable(2).await.unwrap();
    }
}

/// Breaks something, and repairs it after the time that the fault `lasts`.
async fn strike(scene: &Scene, fault: Fault, front: &Front, lasts: Duration) -> anyhow::Result<()> {
    let (leader, _) = scene.leader().await?;
    match fault {
        Fault::KillFront => front.kill()?,
        Fault::DrainFront => front.stop()?,
        Fault::FreezeFront => front.process().freeze()?,
        Fault::CutNetwork => front.network().unwrap().cut()?,
        Fault::KillLeader => leader.kill()?,
        Fault::FreezeLeader => leader.freeze()?,
        Fault::HandOver => leader.stop()?,
    }
    sleep(lasts).await;
    match fault {
        Fault::KillFront | Fault::DrainFront => front.start().await,
        Fault::FreezeFront => front.process().thaw(),
        Fault::CutNetwork => front.network().unwrap().mend(),
        Fault::KillLeader | Fault::HandOver => leader.start().await,
        Fault::FreezeLeader => {
            let standby = scene.replicas().iter().find(|replica| replica.name() != leader.name()).unwrap();
            let leads = async || Ok(Probe::when(standby.leads().await?, (), || "it stands by".into()));
            scene.wait_for("the standby to lead", PROMPT, leads).await?;
            leader.thaw()?;
            leader.process().wait_exit(PROMPT)?;
            leader.start().await
        }
    }
}
