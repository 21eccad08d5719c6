//! Upgrades a running deployment part by part, as docs/how-to/upgrade.md says, while payments flow in all directions.

use std::{fs, os::unix::fs::symlink, path::Path, time::Instant};

use bitcoin::Amount;
use holdfast_local::{Builder, Deployment, Outcome, Probe, Protection, programs::Programs};
use holdfast_softhsm_tests::{PROMPT, Scene, Stream, add_to_configuration};

use crate::money_on_chain::{many_coins::deposit_many, taproot::taproot_address};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the programs of a release: `make upgrade-test`"]
async fn p7_an_upgrade_and_a_rollback_fail_no_payment() {
    let (old, new) = (Programs::in_folder(&crate::upgrades::release()), Programs::find().unwrap());
    let folder = tempfile::tempdir().unwrap();
    let installed = Programs::in_folder(folder.path());
    install(&old.signer, &installed.signer);
    install_node(&old, &installed);
    let builder = as_released().replicas(2).signers(2).fronts(2).counterparties(&["alice", "bob"]);
    let scene = Scene::install(builder.durable(false), installed.clone()).await.unwrap();
    crate::upgrades::configure_as_released(&scene);
    scene.create_keys().await.unwrap();
    scene.start_holdfast().await.unwrap();
    // The earlier release charges small HTLCs to the allowance after a takeover.
    scene.ok(&["signer", "limits", "set", "--daily-allowance", "default"]);
    let scene = scene.open_channels().await.unwrap();
    let mut load = Load { stream: scene.stream().await.unwrap(), scene: &scene, steps: Vec::new() };
    load.flows_after("the start").await;

    install(&new.signer, &installed.signer);
    for signer in scene.signers() {
        signer.stop().unwrap();
        scene.explain(signer.start().await).unwrap();
        load.flows_after(&format!("the upgrade of {}", signer.name())).await;
    }
    // The signers cannot go back.
    for (programs, what) in [(&new, "upgrade"), (&old, "rollback"), (&new, "second upgrade")] {
        install_node(programs, &installed);
        let (leader, standby) = (scene.leader().await.unwrap().0, scene.standby().await.unwrap());
        standby.stop().unwrap();
        scene.explain(standby.start().await).unwrap();
        load.flows_after(&format!("the {what} of the standby")).await;

        let held = load.stream.load.hold_counterparties().await;
        scene.ok(&["leader", "handover"]);
        tokio::task::block_in_place(|| leader.process().wait_exit(PROMPT)).unwrap();
        assert_eq!(scene.leader().await.unwrap().0.name(), standby.name());
        scene.explain(leader.start().await).unwrap();
        scene.channels_usable(2).await.unwrap();
        drop(held);
        load.flows_after(&format!("the {what} of the leader")).await;

        for front in scene.fronts() {
            let held = load.stream.load.hold_counterparties().await;
            front.stop().unwrap();
            scene.explain(front.start().await).unwrap();
            scene.channels_usable(2).await.unwrap();
            drop(held);
            load.flows_after(&format!("the {what} of {}", front.name())).await;
        }
    }
    // The old release leads again, and may have no ledger.
    scene.skip_last_ledger_check();
    load.none_failed().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the programs of a release: `make upgrade-test`"]
async fn an_upgrade_frees_the_coins_of_a_funding_that_is_too_large() {
    let (old, new) = (Programs::in_folder(&crate::upgrades::release()), Programs::find().unwrap());
    let folder = tempfile::tempdir().unwrap();
    let installed = Programs::in_folder(folder.path());
    install(&old.signer, &installed.signer);
    install_node(&old, &installed);
    let builder = as_released().replicas(1).counterparties(&["alice"]).durable(false);
    let scene = Scene::install(builder, installed.clone()).await.unwrap();
    crate::upgrades::configure_as_released(&scene);
    scene.create_keys().await.unwrap();
    scene.start_holdfast().await.unwrap();
    scene.fund_all(1, Amount::from_sat(100_000)).await.unwrap();
    deposit_many(&scene, 1650, 3000).await.unwrap();
    let peer = format!("{}@{}", scene.alice().node_id(), scene.alice().address());
    // Later releases refuse this.
    scene.cli(&["channel", "open", &peer, "4450000sat", "--fee-rate", "1.1"]);
    println!("the release can spend {} sat", scene.balance().await.unwrap().onchain_spendable_sat);

    install_node(&new, &installed);
    scene.restart_replicas().await.unwrap();
    let is_free = async || {
        let now = scene.balance().await?;
        let figures = [now.onchain_spendable_sat, now.onchain_reserve_sat, now.lightning_sat, now.closing_sat];
        Ok(Probe::when(figures == [5_050_000, 0, 0, 0], (), || format!("{now:?}")))
    };
    scene.wait_for("all coins to be free", PROMPT, is_free).await.unwrap();
    let merged = scene.ok(&["wallet", "consolidate", "--max-coins", "200"]);
    scene.unconfirmed(merged["txid"].as_str().unwrap().parse().unwrap()).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the programs of a release: `make upgrade-test`"]
async fn a_taproot_deposit_during_a_rollback_is_found_after_it() {
    let (old, new) = (Programs::in_folder(&crate::upgrades::release()), Programs::find().unwrap());
    let folder = tempfile::tempdir().unwrap();
    let installed = Programs::in_folder(folder.path());
    install(&new.signer, &installed.signer);
    // The release's `init` writes the configuration, because the release refuses newer keys.
    install_node(&old, &installed);
    let builder = as_released().replicas(1).counterparties(&[]).durable(false);
    let scene = Scene::install(builder, installed.clone()).await.unwrap();
    install_node(&new, &installed);
    crate::upgrades::configure_as_released(&scene);
    scene.create_keys().await.unwrap();
    scene.start_holdfast().await.unwrap();
    let address = taproot_address(&scene).unwrap();
    for (sat, next) in [(100_000, &old), (200_000, &new)] {
        scene.bitcoind().pay(&[(address.clone(), Amount::from_sat(sat))]).await.unwrap();
        scene.mine(6).await.unwrap();
        // Its answer waits for a commit.
        scene.ok(&["address"]);
        install_node(next, &installed);
        scene.restart_replicas().await.unwrap();
    }
    let are_reported = async || {
        let rows = scene.postgres().client().await?.query("SELECT FROM holdfast_public.deposits", &[]).await?.len();
        let seen = (rows, scene.balance().await?.onchain_spendable_sat, scene.entries().await?.balance_msat("wallet"));
        Ok(Probe::when(seen == (2, 300_000, 300_000_000), (), || format!("{seen:?}")))
    };
    scene.wait_for("both deposits", PROMPT, are_reported).await.unwrap();
    assert_eq!(scene.ok(&["wallet", "consolidate"])["coin_count"], 2);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the programs of a release: `make upgrade-test`"]
async fn p8_a_guard_with_a_bound_continues_with_payments_in_flight() {
    let (old, new) = (Programs::in_folder(&crate::upgrades::release()), Programs::find().unwrap());
    let folder = tempfile::tempdir().unwrap();
    let installed = Programs::in_folder(folder.path());
    install(&old.signer, &installed.signer);
    install_node(&old, &installed);
    let builder = as_released().replicas(1).counterparties(&["alice", "bob"]).durable(false);
    let scene = Scene::install(builder, installed.clone()).await.unwrap();
    crate::upgrades::configure_as_released(&scene);
    scene.create_keys().await.unwrap();
    scene.start_holdfast().await.unwrap();
    let scene = scene.open_channels().await.unwrap();
    let (alice, bob) = (scene.alice(), scene.bob());
    let held = [scene.hold_ordered(alice, 50_000).await.unwrap(), scene.hold(bob, alice, 40_000).await.unwrap()];

    install(&new.signer, &installed.signer);
    install_node(&new, &installed);
    // The first releases have no bound, and get it with the upgrade.
    add_to_configuration(scene.signer().configuration(), "rules.max_daily_loss_sat = 25000000").unwrap();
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

/// Describes the standard node, if the release has one.
pub fn as_released() -> Builder {
    if crate::upgrades::is_before("0.4") {
        return Deployment::builder().without(Protection::All, "this release's `init` writes none");
    }
    Deployment::builder()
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
