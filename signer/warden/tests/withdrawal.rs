//! The one decision of the boot that rests on a file which anybody can edit.

use std::{fs, process::Command};

use tempfile::TempDir;

use crate::site::{ok, refused};

/// Runs `open` of the image's script. The TPM has the values "old", and the image predicts "new". Of two equal keys,
/// systemd reads the first.
const OPEN: &str = r#"
set -euo pipefail
eval "$(sed -n "/^say()/,/^trap '/p" "$1" | sed '$d')"
plain=. policy=loaded.json generation=2 values='[{"pcr":12,"values":["new"]}]'
attach() { grep -q '"old"' "$policy"; }
publish() { cat > /dev/null; }
write_policy() { echo "the TPM is written"; }
open
"#;

#[test]
fn the_next_generation_never_runs_without_withdrawing_the_last() {
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/../../deploy/sealed/root/usr/lib/holdfast/open-state");
    let boot = |policy: &str| {
        let folder = TempDir::new().unwrap();
        fs::write(folder.path().join("policy.json"), policy).unwrap();
        Command::new("bash").args(["-c", OPEN, "open", script]).current_dir(folder.path()).output().unwrap()
    };
    let (old, new) =
        [r#"{"pcrValues":[{"pcr":12,"values":["old"]}]}"#, r#"{"pcrValues":[{"pcr":12,"values":["new"]}]}"#].into();
    for policy in [old.to_owned(), format!("{old}{new}")] {
        assert!(ok(boot(&policy)).contains("the TPM is written"));
    }
    refused(boot(r#"{"pcrValues":[{"pcr":12,"values":["old"],"values":["new"]}]}"#), 77, "");
}
