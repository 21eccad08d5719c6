//! Today's `holdfast init` continues in the folder of a release, and its `install.sh` on the machine that the release set up.

use std::fs;

use anyhow::Result;
use holdfast_local::process::Launch;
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

pub fn renews_only_the_certificates(scene: &Scene) -> Result<()> {
    let [then, now] = ["init/then", "init/out/localhost"].map(|name| scene.folder().join(name).display().to_string());
    Launch::new("cp", ["-a", &now, &then]).run()?;
    fs::remove_dir_all(scene.folder().join("init/out/authority/issued"))?;
    ok(scene, INIT);
    for file in ["signer.toml", "node.toml", "cli.toml", "node/ca.pem", "signer/custody-file-passphrase"] {
        assert_eq!(fs::read_to_string(format!("{then}/{file}"))?, fs::read_to_string(format!("{now}/{file}"))?);
    }
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/../node/cli/src/commands/init/test-install.sh");
    Launch::new(script, [then, now]).run().map(drop)
}
