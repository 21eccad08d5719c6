//! Today's programs continue where those of a release stopped, and answer as they did.

mod compare;
mod fixture;
mod gateway;
mod init;
mod key_files;
mod keys;
mod rolling;
mod stored;
mod vault;
mod withdrawals;
mod write;

use std::{env, path::PathBuf};

/// The folder with the programs of the last release. It is named after the release's commit.
fn release() -> PathBuf {
    env::var_os("HOLDFAST_OLD_PROGRAMS").expect("HOLDFAST_OLD_PROGRAMS names a release's programs").into()
}
