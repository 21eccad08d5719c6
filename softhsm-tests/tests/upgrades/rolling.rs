//! Upgrades a running deployment part by part, as docs/how-to/upgrade.md says, while payments flow in all directions.

use std::{fs, os::unix::fs::symlink, path::Path, time::Instant};

use anyhow::Result;
use holdfast_local::{Builder, Deployment, Outcome, programs::Programs};
use holdfast_softhsm_tests::{PROMPT, Scene, Stream};
use tempfile::TempDir;

use super::release;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the programs of a release: `make upgrade-test`"]
async fn p7_an_upgrade_and_a_rollback_fail_no_payment() {
    let builder = Deployment::builder().replicas(2).signers(2).fronts(2).counterparties(&["alice", "bob"]);
    let (_folder, scene) = install_release(builder.default_allowance()).await.unwrap();
    scene.start_holdfast().await.unwrap();
    let scene = scene.open_channels().await.unwrap();
    let mut load = Load { stream: scene.stream().await.unwrap(), scene: &scene, steps: Vec::new() };
    load.flows_after("the start").await;

    let (old, new) = (Programs::in_folder(&release()), Programs::find().unwrap());
    load.replace_signers(&new, "upgrade").await;
    load.replace_the_rest(&new, "upgrade").await;
    load.replace_the_rest(&old, "rollback").await;
    load.replace_signers(&old, "rollback").await;
    load.replace_signers(&new, "second upgrade").await;
    load.replace_the_rest(&new, "second upgrade").await;
    load.none_failed().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the programs of a release: `make upgrade-test`"]
async fn p8_payments_in_flight_outlast_an_upgrade() {
    let builder = Deployment::builder().replicas(1).counterparties(&["alice", "bob"]);
    let (_folder, scene) = install_release(builder).await.unwrap();
    scene.start_holdfast().await.unwrap();
    let scene = scene.open_channels().await.unwrap();
    let (alice, bob) = (scene.alice(), scene.bob());
    let held = [scene.hold_ordered(alice, 50_000).await.unwrap(), scene.hold(bob, alice, 40_000).await.unwrap()];

    install_all(&Programs::find().unwrap(), scene.programs());
    scene.signer().stop().unwrap();
    scene.explain(scene.signer().start().await).unwrap();
    scene.replicas()[0].stop().unwrap();
    scene.explain(scene.replicas()[0].start().await).unwrap();
    scene.channels_usable(2).await.unwrap();
    let counted = || {
        let limits = scene.ok(&["signer", "limits", "show"]);
        ["at_risk_sat", "lost_today_sat"].map(|key| limits[key].as_u64().unwrap())
    };
    let [_, lost_sat] = counted();
    for held in held {
        alice.claim(held.preimage, held.amount_sat * 1000).await.unwrap();
    }
    scene.in_flight(0).await.unwrap();
    scene.whole_payment(&held[0].hash.to_string()).await.unwrap();
    assert!(matches!(bob.outcome(held[1].hash, PROMPT).await.unwrap(), Outcome::Succeeded { .. }));
    scene.pay(&alice.invoice(3_000_000, "after the upgrade").await.unwrap()).await.unwrap();
    assert_eq!(scene.signer().run(&["journal", "tail", "--refused", "--json"]).unwrap().trim(), "");
    assert!(matches!(counted(), [..5_000, sat] if sat == lost_sat), "{:?}, after {lost_sat}sat", counted());
}

/// Returns a node of the release that has keys but does not run yet, and the folder of its programs.
pub async fn install_release(builder: Builder) -> Result<(TempDir, Scene)> {
    let folder = tempfile::tempdir()?;
    let installed = Programs::in_folder(folder.path());
    install_all(&Programs::in_folder(&release()), &installed);
    let scene = Scene::install(builder.durable(false), installed).await?;
    scene.create_keys().await?;
    Ok((folder, scene))
}

pub fn install_all(programs: &Programs, installed: &Programs) {
    install(&programs.signer, &installed.signer);
    install(&programs.gateway, &installed.gateway);
    install_node(programs, installed);
}

pub fn install_node(programs: &Programs, installed: &Programs) {
    install(&programs.node, &installed.node);
    install(&programs.front, &installed.front);
    install(&programs.cli, &installed.cli);
}

/// Processes that run keep their program until they are restarted.
pub fn install(program: &Path, place: &Path) {
    let link = place.with_extension("new");
    symlink(program.canonicalize().unwrap_or_else(|error| panic!("{}: {error}", program.display())), &link).unwrap();
    fs::rename(link, place).unwrap();
}

struct Load<'a> {
    scene: &'a Scene,
    stream: Stream,
    /// When each step was over.
    steps: Vec<(Instant, String)>,
}

impl Load<'_> {
    async fn replace_signers(&mut self, programs: &Programs, what: &str) {
        let scene = self.scene;
        install(&programs.signer, &scene.programs().signer);
        for signer in scene.signers() {
            signer.stop().unwrap();
            scene.explain(signer.start().await).unwrap();
            self.flows_after(&format!("the {what} of {}", signer.name())).await;
        }
    }

    /// Replaces the standby, the leader and the fronts.
    async fn replace_the_rest(&mut self, programs: &Programs, what: &str) {
        let scene = self.scene;
        install_node(programs, scene.programs());
        let (leader, standby) = (scene.leader().await.unwrap().0, scene.standby().await.unwrap());
        standby.stop().unwrap();
        scene.explain(standby.start().await).unwrap();
        self.flows_after(&format!("the {what} of the standby")).await;

        let held = self.stream.load.hold_counterparties().await;
        scene.ok(&["leader", "handover"]);
        tokio::task::block_in_place(|| leader.process().wait_exit(PROMPT)).unwrap();
        assert_eq!(scene.leader().await.unwrap().0.name(), standby.name());
        scene.explain(leader.start().await).unwrap();
        scene.channels_usable(2).await.unwrap();
        drop(held);
        self.flows_after(&format!("the {what} of the leader")).await;

        for front in scene.fronts() {
            let held = self.stream.load.hold_counterparties().await;
            front.stop().unwrap();
            scene.explain(front.start().await).unwrap();
            scene.channels_usable(2).await.unwrap();
            drop(held);
            self.flows_after(&format!("the {what} of {}", front.name())).await;
        }
    }

    async fn flows_after(&mut self, step: &str) {
        self.scene.channels_usable(2).await.unwrap();
        for _ in 0..5 {
            self.stream.settles_after(self.scene, Instant::now()).await.unwrap();
        }
        println!("payments flow after {step}");
        self.steps.push((Instant::now(), step.to_owned()));
    }

    async fn none_failed(self) {
        let (sent, summary) = self.stream.finish(self.scene).await.unwrap();
        println!("{summary:?}");
        let failed = sent.iter().filter(|sent| matches!(sent.outcome, Outcome::Failed { .. })).map(|sent| {
            let step = self.steps.iter().find(|(over, _)| *over > sent.ended).map_or("the end", |(_, step)| step);
            format!("during {step}: {} to {}: {:?}", sent.from, sent.to, sent.outcome)
        });
        let failed: Vec<_> = failed.collect();
        assert!(failed.is_empty(), "payments failed:\n{}", failed.join("\n"));
    }
}
