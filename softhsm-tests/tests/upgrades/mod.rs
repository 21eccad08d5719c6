//! Today's programs continue where those of a release stopped, and answer as they did.

mod compare;
mod fixture;
mod gateway;
mod init;
mod rolling;
mod stored;
mod withdrawals;
mod write;

use std::{env, path::PathBuf};

use holdfast_softhsm_tests::Scene;

/// The folder with the programs of a release. It is named after the release's commit.
fn release() -> PathBuf {
    env::var_os("HOLDFAST_OLD_PROGRAMS").expect("HOLDFAST_OLD_PROGRAMS names a release's programs").into()
}

/// Whether that release is older than this version.
fn is_before(version: &str) -> bool {
    let releases = [("0.1", "88b5f24"), ("0.2", "a27aec8"), ("0.3", "d57b3a5"), ("0.4", "059c37d"), ("0.5", "67d0f5f")];
    releases.iter().take_while(|(name, _)| *name != version).any(|(_, commit)| release().ends_with(commit))
}

/// The first releases know only one bitcoind, in a plain table.
fn configure_as_released(scene: &Scene) {
    for replica in scene.replicas() {
        replica.use_bitcoinds(&scene.bitcoind().table().replace("[[bitcoind]]", "[bitcoind]")).unwrap();
    }
}
