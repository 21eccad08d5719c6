//! The client of [`crate::gateways::keys`] pays through the programs of a release.

use anyhow::Result;
use holdfast_local::{Gateway, programs::Programs};
use holdfast_softhsm_tests::Scene;

use super::{
    release,
    rolling::{install, install_all, install_node, install_release},
};
use crate::gateways::keys::{
    builder, play,
    player::{Player, Victim},
    requests::Inputs,
    seeds,
};

/// Shows what the judge finds by itself. With 0.9, it fails, and lists each way in which that release mishandles keys.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the programs of a release: `make keys-test FROM=commit`"]
async fn a_release_is_judged_alone() {
    let (_folder, scene) = install_release(builder()).await.unwrap();
    scene.start_holdfast().await.unwrap();
    play(&scene, &seeds(1)).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the programs of a release: `make upgrade-test`"]
async fn p2_a_key_pays_once_across_an_upgrade_and_its_rollback() {
    for seed in seeds(2) {
        let (_folder, scene) = install_release(builder()).await.unwrap();
        scene.start_holdfast().await.unwrap();
        let mut player = Player::start(&scene).await.unwrap();
        player.begin(seed);
        let played = Box::pin(upgrade_twice(&scene, &mut player)).await;
        player.must_have_found_nothing(played);
    }
}

/// Takes the steps of docs/how-to/upgrade.md. A leader is killed amid the calls, so the other version ends them.
async fn upgrade_twice(scene: &Scene, player: &mut Player<'_>) -> Result<()> {
    let (old, new, installed) = (Programs::in_folder(&release()), Programs::find()?, scene.programs());
    for inputs in [Inputs::Inherited, Inputs::Inherited, Inputs::Plain] {
        player.round(inputs, Victim::Nobody).await?;
    }

    install(&new.signer, &installed.signer);
    scene.signer().stop()?;
    scene.signer().start().await?;
    replace_replicas(scene, player, &new).await?;
    install(&new.gateway, &installed.gateway);
    player.round(Inputs::Plain, Victim::Gateway).await?;
    restart(player.gateways()).await?;
    use_every_input(player).await?;

    install(&old.gateway, &installed.gateway);
    restart(player.gateways()).await?;
    replace_replicas(scene, player, &old).await?;
    player.round(Inputs::Plain, Victim::Gateway).await?;

    install_all(&new, installed);
    scene.restart_replicas().await?;
    restart(player.gateways()).await?;
    use_every_input(player).await
}

async fn replace_replicas(scene: &Scene, player: &mut Player<'_>, programs: &Programs) -> Result<()> {
    install_node(programs, scene.programs());
    let standby = scene.standby().await?;
    standby.stop()?;
    standby.start().await?;
    player.round(Inputs::Plain, Victim::Leader).await
}

/// Call it only while no program of the release runs.
async fn use_every_input(player: &mut Player<'_>) -> Result<()> {
    player.repeat_inherited().await?;
    player.round(Inputs::All, Victim::Nobody).await?;
    player.conclude().await
}

async fn restart(gateways: &[Gateway]) -> Result<()> {
    for gateway in gateways {
        gateway.stop()?;
        gateway.start().await?;
    }
    Ok(())
}
