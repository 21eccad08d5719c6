//! Today's `holdfast init` continues in the folder of a release, and its `install.sh` on the machine that the release set up.

use std::{fs, path::Path};

use anyhow::{Context, Result};
use holdfast_local::{process::Launch, programs::Programs};
use holdfast_softhsm_tests::Scene;

use super::fixture::{self, ok};

const INIT: &str =
    "init --network regtest --bitcoind-user us --bitcoind-password-file $HERE/init/password --out $HERE/init/out";

pub fn record(scene: &Scene) -> Result<()> {
    fs::create_dir(scene.folder().join("init"))?;
    fs::write(scene.folder().join("init/password"), "for regtest")?;
    ok(scene, INIT);
    Ok(())
}

#[test]
fn p8_the_folder_of_each_release_gets_only_new_certificates() -> Result<()> {
    renew_each_release("renews edits_stay")
}

#[test]
fn p8_the_machine_of_each_release_passes_every_check_of_a_renewal() -> Result<()> {
    renew_each_release("")
}

/// `checks` names those of `test-install.sh` to run. If it is empty, all run.
fn renew_each_release(checks: &str) -> Result<()> {
    let mut renewed = 0;
    for entry in fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/upgrades/fixtures"))? {
        let archive = entry?.file_name().display().to_string();
        let Some(name) = archive.strip_suffix(".tar.gz") else { continue };
        let folder = tempfile::tempdir()?;
        fixture::unpack(name, folder.path())?;
        // The fixtures of the first two releases lack this folder.
        if folder.path().join("init").exists() {
            renews_only_the_certificates(folder.path(), checks).context(archive)?;
            renewed += 1;
        }
    }
    assert!(renewed >= 4, "only {renewed} fixtures have a folder `init`");
    Ok(())
}

fn renews_only_the_certificates(here: &Path, checks: &str) -> Result<()> {
    let [then, now] = ["init/then", "init/out/localhost"].map(|name| here.join(name).display().to_string());
    Launch::new("cp", ["-a", &now, &then]).run()?;
    fs::remove_dir_all(here.join("init/out/authority/issued"))?;
    let cli = Programs::find()?.cli;
    let init =
        || Launch::new(&cli, INIT.split(' ').map(|word| word.replace("$HERE", &here.display().to_string()))).run();
    let mut unchanged = vec!["node/ca.pem", "signer/custody-file-passphrase"];
    if replicas_settings(&then)?.contains_key("operators") {
        init()?;
        assert_eq!(replicas_settings(&then)?, replicas_settings(&now)?);
        unchanged.extend(["signer.toml", "cli.toml"]);
    } else {
        // A node without roles also gets its protections, once it has stated its rights.
        let refusal = format!("{:#}", init().err().context("init has guessed the roles")?);
        let lines = "operators = [\"admin\"]\nnode.operators.unlisted = \"none\"";
        assert!(lines.lines().all(|line| refusal.contains(line)), "{refusal}");
        let description = here.join("init/out/machines.toml");
        fs::write(&description, format!("{lines}\n{}", fs::read_to_string(&description)?))?;
        init()?;
        assert!(replicas_settings(&now)?.contains_key("operators"));
    }
    for file in unchanged {
        assert_eq!(fs::read_to_string(format!("{then}/{file}"))?, fs::read_to_string(format!("{now}/{file}"))?);
    }
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/../node/cli/src/commands/init/test-install.sh");
    Launch::new(script, [then, now]).env("HOLDFAST_CHECKS", checks).run().map(drop)
}

/// Leaves out the tables with the switches that today's replica ignores, and that `init` writes for a rollback.
fn replicas_settings(folder: &str) -> Result<toml::Table> {
    let mut settings: toml::Table = fs::read_to_string(format!("{folder}/node.toml"))?.parse()?;
    settings.retain(|table, _| !["channels", "commits", "wallet"].contains(&table));
    Ok(settings)
}
