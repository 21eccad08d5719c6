//! Asks the kernel what it can do.

use std::{process::Command, sync::LazyLock};

/// Whether the kernel has the Landlock that a signer needs to confine itself.
pub fn has_landlock() -> bool {
    const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/scripts/has.sh");
    // If the script gives no answer, the signer keeps its default and reports what it lacks.
    static IS_MISSING: LazyLock<bool> =
        LazyLock::new(|| Command::new(SCRIPT).arg("landlock").status().is_ok_and(|status| status.code() == Some(1)));
    !*IS_MISSING
}
