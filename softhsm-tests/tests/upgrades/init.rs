//! Today's `holdfast init` continues in the folder of a release, and its `install.sh` on the machine that the release set up.

use std::{fs, path::Path};

use anyhow::{Context, Result};
use holdfast_local::{process::Launch, programs::Programs};
use holdfast_softhsm_tests::Scene;

use super::fixture::ok;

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
    let mut renewed = 0;
    for entry in fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/upgrades/fixtures"))? {
        let archive = entry?.path().display().to_string();
        if !archive.ends_with(".tar.gz") {
            continue;
        }
        let folder = tempfile::tempdir()?;
        Launch::new("tar", ["-xpzf", &archive, "--no-same-owner", "-C", &folder.path().display().to_string()]).run()?;
        // The fixtures of the first two releases lack this folder.
        if folder.path().join("init").exists() {
            renews_only_the_certificates(folder.path()).context(archive)?;
            renewed += 1;
        }
    }
    assert!(renewed >= 4, "only {renewed} fixtures have a folder `init`");
    Ok(())
}

fn renews_only_the_certificates(here: &Path) -> Result<()> {
    let [then, now] = ["init/then", "init/out/localhost"].map(|name| here.join(name).display().to_string());
    Launch::new("cp", ["-a", &now, &then]).run()?;
    fs::remove_dir_all(here.join("init/out/authority/issued"))?;
    let arguments = INIT.split(' ').map(|word| word.replace("$HERE", &here.display().to_string()));
    Launch::new(Programs::find()?.cli, arguments).run()?;
    for file in ["signer.toml", "cli.toml", "node/ca.pem", "signer/custody-file-passphrase"] {
        assert_eq!(fs::read_to_string(format!("{then}/{file}"))?, fs::read_to_string(format!("{now}/{file}"))?);
    }
    let [before, after] = [&then, &now].map(|folder| replicas_settings(folder));
    assert_eq!(before?, after?);
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/../node/cli/src/commands/init/test-install.sh");
    Launch::new(script, [then, now]).run().map(drop)
}

/// Leaves out the tables with the switches that today's replica ignores, and that `init` writes for a rollback.
fn replicas_settings(folder: &str) -> Result<toml::Table> {
    let mut settings: toml::Table = fs::read_to_string(format!("{folder}/node.toml"))?.parse()?;
    settings.retain(|table, _| !["channels", "commits", "wallet"].contains(&table));
    Ok(settings)
}
