//! A command of a release has spent, but could not print its outcome. Today's equal command finds the file with its
//! idempotency key, and does not spend again.
//!
//! The fixture's folder `key-files` is the `XDG_STATE_HOME` of those commands, and lists each with its key.

use std::{
    fs::{self, File},
    io::Write,
    process::Command,
};

use anyhow::{Context, Result, ensure};
use holdfast_ops::exit::Exit;
use holdfast_softhsm_tests::Scene;
use tokio::task::block_in_place;

use super::fixture;

pub const FOLDER: &str = "key-files";
const LIST: &str = "key-files/commands.txt";

/// Runs a command with an output that cannot be written, and returns the key that it leaves behind.
pub fn record(scene: &Scene, line: &str) -> Result<String> {
    let earlier = if scene.folder().join(FOLDER).exists() { unfinished_keys(scene)? } else { Vec::new() };
    let full = File::options().write(true).open("/dev/full")?;
    let output = block_in_place(|| command(scene, line).stdout(full).output())?;
    ensure!(output.status.code() == Some(Exit::Io as i32), "{line}: {output:?}");
    let key = unfinished_keys(scene)?.into_iter().find(|key| !earlier.contains(key)).context("it has left no file")?;
    let mut list = File::options().create(true).append(true).open(scene.folder().join(LIST))?;
    writeln!(list, "{key} {line}")?;
    Ok(key)
}

pub fn each_stops_an_equal_command_until_it_is_finished(scene: &Scene) -> Result<()> {
    for entry in fs::read_to_string(scene.folder().join(LIST))?.lines() {
        let (key, line) = entry.split_once(' ').context("a key and its command")?;
        let stopped = fixture::answer(&mut command(scene, line));
        assert_eq!(stopped["exit"], Exit::TryAgain as i32, "{line}: {stopped}");
        assert_eq!(stopped["printed"][0]["error"]["idempotency_key"], key, "{line}: {stopped}");
        let finished = fixture::answer(&mut command(scene, &format!("{line} --idempotency-key {key}")));
        assert_eq!(finished["exit"], 0, "{line}: {finished}");
    }
    assert_eq!(unfinished_keys(scene)?, [""; 0]);
    Ok(())
}

fn command(scene: &Scene, line: &str) -> Command {
    let mut command = fixture::command(scene, line);
    command.env("XDG_STATE_HOME", scene.folder().join(FOLDER));
    command
}

/// Each file is named `KEY.HASH`.
fn unfinished_keys(scene: &Scene) -> Result<Vec<String>> {
    let files = fs::read_dir(scene.folder().join(FOLDER).join("holdfast/unfinished"))?;
    files.map(|file| Ok(file?.path().file_stem().context("a name")?.display().to_string())).collect()
}
