//! Runs the program behind `make demo KEEP=1`, which checks its own books.

use std::{
    collections::BTreeSet,
    fs::{self, Permissions},
    os::unix::fs::PermissionsExt,
    process::Command,
};

use anyhow::Result;
use holdfast_local::{
    Probe,
    process::{Launch, Process},
    programs::Programs,
};
use holdfast_softhsm_tests::{PROMPT, Turn};
use rustix::process::Signal;

use super::standard::missing_protections;

#[tokio::test(flavor = "multi_thread")]
async fn the_demo_survives_its_kills_and_leaves_the_standard_node_running() -> Result<()> {
    let _turn = Turn::take()?;
    let cli = Programs::find()?.cli;
    // A failure keeps the logs.
    let mut folder = tempfile::Builder::new().disable_cleanup(true).tempdir()?;
    // Postgres may run as another user.
    fs::set_permissions(folder.path(), Permissions::from_mode(0o711))?;
    let home = folder.path().join("demo");
    let arguments = ["--keep", "--seconds", "1", "--folder", &home.display().to_string()];
    let demo = Process::new("demo", Launch::new(cli.with_file_name("holdfast-demo"), arguments), folder.path());
    demo.start()?;
    let has_told_all = async || {
        let said = fs::read_to_string(demo.log())?;
        Ok(Probe::when(said.contains("a program that ends is started again"), (), || said.clone()))
    };
    let told = demo.ready(10 * PROMPT, has_told_all).await;
    let said = fs::read_to_string(demo.log())?;
    assert!(told.is_ok(), "{said}");
    assert_eq!(said.matches("and payments continue").count(), 4, "{said}");
    assert_eq!(said.matches("CKR_ATTRIBUTE_SENSITIVE").count(), 2, "{said}");

    let doctor = Command::new(cli).arg("--config").arg(home.join("cli.toml")).args(["--json", "doctor"]).output()?;
    assert_eq!(missing_protections(&doctor.stdout)?, BTreeSet::new());

    // These are the commands that it suggests, up to the one that ends the leader.
    let suggested = said.lines().filter(|line| line.starts_with("hf")).take_while(|line| !line.contains("handover"));
    let printed = Launch::new("bash", ["-ec", &suggested.collect::<Vec<_>>().join("\n")]).run()?;
    assert!(printed.contains("succeeded"), "{printed}");

    demo.signal(Signal::INT)?;
    assert!(demo.wait_exit(2 * PROMPT)?.success(), "{}", demo.log_tail(20));
    folder.disable_cleanup(false);
    Ok(())
}
