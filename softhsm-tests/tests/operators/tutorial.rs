//! Runs the commands of docs/tutorial/getting-started.md, and compares their output with the page.

use std::{
    fs::{self, Permissions},
    os::unix::fs::PermissionsExt,
};

use anyhow::{Context, Result};
use holdfast_local::process::{Launch, Process};
use holdfast_softhsm_tests::{PROMPT, Turn};

const REPOSITORY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");
/// The shell prints this line before each step.
const SEPARATOR: &str = "=== next step ===";

#[test]
fn the_tutorials_commands_print_what_the_page_shows() -> Result<()> {
    let _turn = Turn::take()?;
    let page = fs::read_to_string(format!("{REPOSITORY}/docs/tutorial/getting-started.md"))?;
    let steps = steps(&page);
    let (first, steps) = steps.split_first().context("the page has no commands")?;
    // `make test` has built the programs already.
    let open_shell = first.commands.strip_prefix("make bitcoind build\n").context("the page builds in another way")?;

    let transcript = run(open_shell, steps)?;
    let outputs: Vec<_> = transcript.split(SEPARATOR).skip(1).collect();
    assert_eq!(outputs.len(), steps.len(), "{transcript}");
    for (step, output) in steps.iter().zip(outputs) {
        for shown in step.shown.lines() {
            assert!(
                output.lines().any(|line| matches(line, shown)),
                "{}does not print `{shown}`:{output}",
                step.commands
            );
        }
    }
    Ok(())
}

/// A block of commands, and the output that the page shows for it.
struct Step<'a> {
    commands: &'a str,
    shown: &'a str,
}

fn steps(page: &str) -> Vec<Step<'_>> {
    let mut steps: Vec<Step<'_>> = Vec::new();
    for block in page.split("```").skip(1).step_by(2) {
        if let Some(commands) = block.strip_prefix("sh\n") {
            steps.push(Step { commands, shown: "" });
        } else if let Some((shown, step)) = block.strip_prefix("text\n").zip(steps.last_mut()) {
            step.shown = shown;
        }
    }
    steps
}

/// Runs the steps in the shell that `open_shell` opens, and returns all output. Stops at the first command that fails.
fn run(open_shell: &str, steps: &[Step<'_>]) -> Result<String> {
    let folder = tempfile::tempdir()?;
    // Postgres runs as another user.
    fs::set_permissions(folder.path(), Permissions::from_mode(0o711))?;
    let mut script = "trap 'tail -n 15 ./*.log; exit 1' ERR\n".to_owned();
    script.extend(steps.iter().map(|step| format!("echo '{SEPARATOR}'\n{}", step.commands)));
    fs::write(folder.path().join("steps"), script)?;

    // The page names fixed ports, so it gets a network of its own. Its programs all end with the namespace, and `setsid`
    // keeps its interactive shell away from your terminal.
    let inside = format!(r#"ip link set lo up; cd "$0"; echo 'source "$TMPDIR/steps"' | {open_shell}"#);
    let arguments =
        ["--net", "--pid", "--ipc", "--mount-proc", "--kill-child", "setsid", "bash", "-ec", &inside, REPOSITORY];
    let launch = Launch::new("unshare", arguments).env("TMPDIR", folder.path().display().to_string());
    let shell = Process::new("tutorial", launch, folder.path());
    shell.start()?;
    let status = shell.wait_exit(6 * PROMPT);
    let transcript = fs::read_to_string(shell.log())?;
    assert!(status.is_ok_and(|status| status.success()), "{transcript}");
    Ok(transcript)
}

/// Compares the words up to the first that differs in each run: an abridged id, or a time.
fn matches(line: &str, shown: &str) -> bool {
    // `holdfast` groups the digits of most amounts only on a terminal.
    let [line, shown] = [line, shown].map(|text| text.replace('_', ""));
    let mut words = line.split_whitespace();
    let mut fixed = shown.split_whitespace().take_while(|word| !word.ends_with(['…', 'Z']));
    fixed.all(|word| words.next() == Some(word))
}
