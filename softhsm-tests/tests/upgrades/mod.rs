//! Today's programs continue where those of a release stopped, and answer as they did.

mod compare;
mod fixture;
mod gateway;
mod init;
mod rolling;
mod stored;
mod write;

use std::{env, path::PathBuf};

use holdfast_softhsm_tests::Scene;

/// The folder with the programs of a release. It is named after the release's commit.
fn release() -> PathBuf {
    env::var_os("HOLDFAST_OLD_PROGRAMS").expect("HOLDFAST_OLD_PROGRAMS names a release's programs").into()
}

/// The first releases know only one bitcoind, in a plain table.
fn configure_as_released(scene: &Scene) {
    for replica in scene.replicas() {
        replica.use_bitcoinds(&scene.bitcoind().table().replace("[[bitcoind]]", "[bitcoind]")).unwrap();
    }
}
