//! What several groups of tests share: a [`Site`] for the real program, tokens, and child processes.

pub mod libraries;
mod site;

use std::{
    env, fs,
    io::Write,
    os::unix::fs::OpenOptionsExt,
    path::{Path, PathBuf},
    process::{Command, Output},
    thread,
};

pub use self::site::{Running, Site};

pub const MODULE: &str = env!("HOLDFAST_SOFTHSM");
/// Long enough to search for in memory.
pub const PIN: &str = "648219 and the rest of a PIN";

/// Runs the calling test again. `program` must start this program.
pub fn run_again(program: &mut Command) {
    let thread = thread::current();
    let test = thread.name().expect("a test's thread has its name");
    let child = program.args(["--exact", test, "--nocapture"]).output().unwrap();
    let (stdout, stderr) = (stdout(&child), stderr(&child));
    assert!(child.status.success() && stdout.contains("1 passed"), "{}\n{stdout}\n{stderr}", child.status);
}

/// Gives SoftHSM a folder without tokens, and returns the path for `SOFTHSM2_CONF`.
pub fn configure_softhsm(folder: &Path) -> PathBuf {
    let (tokens, conf) = (folder.join("tokens"), folder.join("softhsm2.conf"));
    fs::create_dir_all(&tokens).unwrap();
    fs::write(&conf, format!("directories.tokendir = {}\nobjectstore.backend = file\n", tokens.display())).unwrap();
    conf
}

pub fn init_token(conf: &Path, label: &str) {
    let args = ["--init-token", "--free", "--label", label, "--pin", PIN, "--so-pin", "so-pin-1"];
    succeeds(Command::new("softhsm2-util").args(args).env("SOFTHSM2_CONF", conf));
}

/// Builds a shared library from a C file below `tests`.
pub fn compile(source: &str, library: &Path) {
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests").join(source);
    let softhsm = format!("-DSOFTHSM={MODULE:?}");
    succeeds(Command::new("cc").args(["-shared", "-fPIC", &softhsm, "-o"]).arg(library).arg(source));
}

/// Removes the AWS settings of this machine and its user, and disables instance metadata.
pub fn isolate(command: &mut Command, home: &Path) {
    for (name, _) in env::vars_os() {
        let text = name.to_string_lossy().to_uppercase();
        if text.starts_with("AWS_") || text.ends_with("_PROXY") {
            command.env_remove(name);
        }
    }
    command.env("HOME", home).env("AWS_EC2_METADATA_DISABLED", "true");
}

/// Creates or replaces a file that only its owner may read.
pub fn write_private(path: &Path, content: &(impl AsRef<[u8]> + ?Sized)) {
    let mut file = fs::OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(path).unwrap();
    file.write_all(content.as_ref()).unwrap();
}

/// Runs a command that must succeed, and returns its trimmed output.
#[track_caller]
pub fn succeeds(command: &mut Command) -> String {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{command:?}: {}", stderr(&output));
    stdout(&output)
}

pub fn stdout(output: &Output) -> String {
    String::from_utf8_lossy(&output.stdout).trim().to_owned()
}

pub fn stderr(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

pub fn free_port() -> u16 {
    holdfast_postgres::server::reserve_address().port()
}
