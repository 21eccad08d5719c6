//! Machines come from images of different ages, and a failover picks any of them.

use std::{fs, path::Path};

use anyhow::Result;
use holdfast_local::{Deployment, Probe};
use holdfast_proto::{identity::Role, pki};
use holdfast_softhsm_tests::{PROMPT, Scene, add_to_configuration};

#[tokio::test(flavor = "multi_thread")]
async fn a_replica_without_roles_uses_the_stored_ones_and_the_doctor_names_machines_that_differ() -> Result<()> {
    let builder = Deployment::builder().replicas(2).fronts(2).durable(false);
    let with_viewer = "operators = ['operator', 'viewer']\nnode.operators.roles.viewer = 'read'";
    let scene = Scene::start(builder.settings(with_viewer)).await?;
    let authority = scene.folder().join("pki-authority");
    let viewer = pki::issue(&authority, Role::Operator, "viewer", &scene.folder().join("viewer"), pki::LEAF_LIFETIME)?;
    let [certificate, key] = [viewer.certificate, viewer.key].map(|file| file.display().to_string());

    let (standby, front) = (scene.standby().await?, &scene.fronts()[1]);
    standby.kill()?;
    remove_table(standby.configuration(), "operators")?;
    add_to_configuration(standby.configuration(), "wallet.deposit_confirmations = 3")?;
    standby.start().await?;
    front.kill()?;
    add_to_configuration(front.configuration(), "replicas.timeout_ms = 5000")?;
    front.start().await?;
    let _gateways = [
        scene.start_gateway("gateway-1", "").await?,
        scene
            .start_gateway("gateway-2", "api = { certificate = 'b/cert', key = 'b/key', token_key = 'b/token' }")
            .await?,
    ];
    let differing = [
        ("replica-differs", " in wallet.deposit_confirmations"),
        ("front-differs", " in replicas.timeout_ms"),
        ("gateway-differs", " in api.certificate, api.token_key"),
    ];
    doctor_finds(&scene, &differing).await?;

    scene.take_over().await?;
    assert!(standby.leads().await?);
    for (command, exit) in [(&["balance"][..], 0), (&["forward", "disable"], 77)] {
        let output = scene.cli(&[command, &["--cert", &certificate, "--key", &key]].concat());
        assert_eq!(output.status.code(), Some(exit), "{command:?}: {output:?}");
    }
    scene.ok(&["forward", "disable"]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn p8_a_replica_without_roles_grants_only_reading_after_its_database_is_lost() -> Result<()> {
    let scene = Scene::start(Deployment::builder().replicas(1).durable(false)).await?;
    let (replica, _) = scene.leader().await?;
    let with_roles = fs::read_to_string(replica.configuration())?;
    let leads = async || Ok(Probe::when(replica.leads().await?, (), String::new));
    replica.kill()?;
    remove_table(replica.configuration(), "operators")?;
    scene.postgres().lose_database().await?;

    // At the second start, the database is no longer empty.
    for _ in 0..2 {
        replica.start().await?;
        scene.wait_for("the replica to lead", PROMPT, &leads).await?;
        scene.ok(&["balance"]);
        let refused = scene.cli(&["database", "accept-loss", "--yes"]);
        assert_eq!(refused.status.code(), Some(77), "{refused:?}");
        assert!(String::from_utf8_lossy(&refused.stderr).contains("add the table `[operators]`"), "{refused:?}");
        replica.kill()?;
    }
    fs::write(replica.configuration(), with_roles)?;
    replica.start().await?;
    scene.wait_for("the replica to lead", PROMPT, &leads).await?;
    scene.ok(&["database", "accept-loss", "--yes"]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn p8_a_node_without_roles_grants_only_reading_once_it_turns_out_to_be_an_old_copy() -> Result<()> {
    an_old_copy_grants_only_reading(false).await
}

/// An admin may have lost that role since the copy was made.
#[tokio::test(flavor = "multi_thread")]
async fn p8_the_stored_roles_of_an_old_copy_grant_only_reading() -> Result<()> {
    an_old_copy_grants_only_reading(true).await
}

async fn an_old_copy_grants_only_reading(has_stored_roles: bool) -> Result<()> {
    let scene = Scene::start(Deployment::builder().replicas(1).durable(false)).await?;
    let (replica, _) = scene.leader().await?;
    replica.kill()?;
    remove_table(replica.configuration(), "operators")?;
    if !has_stored_roles {
        let database = scene.postgres().client().await?;
        assert_eq!(database.execute("DELETE FROM holdfast.kv WHERE primary_namespace = 'operators'", &[]).await?, 1);
    }
    scene.start_replicas().await?;
    scene.ok(&["forward", "disable"]);

    scene.signer().kill()?;
    scene.signer().run(&["guard", "mark-restored", "--yes"])?;
    scene.signer().process().start()?;
    let is_refused = async || {
        let said = String::from_utf8_lossy(&scene.cli(&["forward", "disable"]).stderr).into_owned();
        Ok(Probe::when(said.contains("add the table `[operators]`"), (), || said.clone()))
    };
    scene.wait_for("the admins to lose their role", PROMPT, is_refused).await?;
    scene.skip_last_ledger_check();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_of_a_replica_leads_while_its_original_is_down_and_then_hands_over() -> Result<()> {
    let scene = Scene::start(Deployment::builder().replicas(2).durable(false)).await?;
    let (original, copy) = (scene.leader().await?.0, scene.standby().await?);
    copy.kill()?;
    let (certificate, key) = (&original.identity().certificate, &original.identity().key);
    let keys =
        format!("tls = {{ certificate = {certificate:?}, key = {key:?} }}\napi.advertise = '{}'", original.api());
    add_to_configuration(copy.configuration(), &keys)?;
    copy.start().await?;
    let mut addresses = [original.api(), copy.api()];
    addresses.sort();
    doctor_finds(&scene, &[("replica-twin", &format!("{} have this name", addresses.join(" and ")))]).await?;

    original.kill()?;
    let copy_leads = async || Ok(Probe::when(copy.leads().await?, (), String::new));
    scene.wait_for("the copy to lead", PROMPT, copy_leads).await?;
    original.start().await?;
    let original_leads = async || Ok(Probe::when(original.leads().await?, (), String::new));
    scene.wait_for("the original to lead again", PROMPT, original_leads).await?;
    scene.ok(&["balance"]);
    Ok(())
}

/// Waits for a finding of each check whose text ends in these words.
async fn doctor_finds(scene: &Scene, wanted: &[(&str, &str)]) -> Result<()> {
    let is_found = async || {
        let report = super::report(&scene.cli(&["doctor"]))?;
        let findings = || report["findings"].as_array().into_iter().flatten();
        let has = |(check, end): &(&str, &str)| {
            findings().any(|it| it["check"] == *check && it["finding"].as_str().is_some_and(|text| text.ends_with(end)))
        };
        Ok(Probe::when(wanted.iter().all(has), (), || format!("{report:#}")))
    };
    scene.wait_for(&format!("the doctor to find {wanted:?}"), PROMPT, is_found).await
}

fn remove_table(file: &Path, name: &str) -> Result<()> {
    let mut configuration: toml::Table = fs::read_to_string(file)?.parse()?;
    assert!(configuration.remove(name).is_some(), "{} has no table {name}", file.display());
    Ok(fs::write(file, configuration.to_string())?)
}
