//! `holdfast-signer qualify`: tells an operator whether a backend will do, before any real key exists.
//!
//! The trial runs in a confined process of its own. This one stays outside, loads no library and reads no secret. So it
//! can report a crash, and ask `strace` what the confinement has denied ([`denials`]).

mod denials;
mod report;

use std::{
    env, fs,
    io::{self, Write},
    os::unix::{fs::DirBuilderExt, process::CommandExt},
    path::{Path, PathBuf},
    process::{Command, Stdio},
    thread::{self, JoinHandle},
};

use holdfast_ops::service::Signals;
use holdfast_signer::{
    config::{CustodyConfig, SignerConfig},
    custody::{
        CustodyError, describe,
        trial::{Check, Findings, Trial},
    },
    harden::confine,
};
use rustix::process::{DumpableBehavior, set_dumpable_behavior};
use serde::{Deserialize, Serialize};

use self::report::Report;
use super::failure::{Exit, Failure};

#[derive(clap::Args)]
#[command(after_help = "\
Example:
  holdfast-signer qualify --config signer.toml

Creates throwaway keys in the configured backend, uses them confined as the service is, and removes them. Touches
no other key, and nothing in data_dir. Tries a wrong PIN once. Needs strace to list what the confinement denies.
Exits with 78 if the backend will not do.")]
pub struct Args {
    /// The signer's configuration
    #[arg(long, value_name = "FILE", default_value = "/etc/holdfast/signer.toml")]
    config: PathBuf,
    /// Print JSON. It contains no secret
    #[arg(long)]
    json: bool,
    /// Be the confined process, with its throwaway keys in this folder
    #[arg(long, value_name = "FOLDER", hide = true)]
    trial: Option<PathBuf>,
    /// The confined process runs under strace
    #[arg(long, hide = true, requires = "trial")]
    traced: bool,
}

/// A line that the confined process prints. The last one counts.
#[derive(Serialize, Deserialize)]
struct Progress {
    findings: Findings,
    is_final: bool,
}

pub fn run(args: &Args) -> Result<(), Failure> {
    let config = SignerConfig::load(&args.config)?;
    config.custody.check_for_making().map_err(|why| Failure::new(Exit::Config, why))?;
    config.allowed_with_keys()?;
    if let Some(folder) = &args.trial {
        return trial(config, folder, args.traced);
    }
    // strace slows calls down, so a second trial measures them. Not after a failure, which may be a wrong PIN.
    let interrupted = defer_signals().map_err(|e| Failure::new(Exit::Software, format!("signals: {e}")))?;
    let scratch = Scratch::make()?;
    let trace = scratch.0.join("trace");
    let traced = watch(args, &config, Some(&trace)).ok();
    let denials = traced.as_ref().and_then(|_| fs::read(&trace).ok());
    let denials = denials.map(|trace| denials::read(&String::from_utf8_lossy(&trace), &config.confinement));
    let findings = match traced {
        Some(findings) if !findings.qualified => findings,
        _ if interrupted.is_finished() => return Err(Failure::new(Exit::TryAgain, "interrupted")),
        _ => watch(args, &config, None)?,
    };
    let backend = describe::backend(&config.custody, &config.data_dir).name;
    let report = Report { version: env!("CARGO_PKG_VERSION"), backend, findings, denials };
    match args.json {
        true => println!("{}", serde_json::json!(report)),
        false => print!("{report}"),
    }
    match report.findings.qualified {
        true => Ok(()),
        false => Err(Failure::new(Exit::Config, "this backend will not do as it is configured")),
    }
}

/// Ctrl-C must not return the prompt while the token has throwaway keys. The thread ends at the first signal.
fn defer_signals() -> io::Result<JoinHandle<()>> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let mut signals = runtime.block_on(async { Signals::new() })?;
    thread::Builder::new().spawn(move || {
        runtime.block_on(signals.next());
        let _ = writeln!(io::stderr(), "holdfast-signer: waiting until the trial has removed its keys");
    })
}

/// Runs one trial. Fails if it has not begun.
fn watch(args: &Args, config: &SignerConfig, trace: Option<&Path>) -> Result<Findings, Failure> {
    let cannot_start = |error| Failure::new(Exit::Software, format!("cannot start the trial: {error}"));
    let (folder, program) = (Scratch::make()?, env::current_exe().map_err(cannot_start)?);
    let mut command = Command::new(if trace.is_some() { Path::new("strace") } else { &program });
    if let Some(trace) = trace {
        command.args(denials::STRACE).arg("-o").args([trace, &program]);
    }
    command.args(["qualify", "--config"]).arg(&args.config).arg("--trial").arg(&folder.0);
    // In a group of its own, it still removes its keys after Ctrl-C.
    command.args(trace.map(|_| "--traced")).stdin(Stdio::null()).process_group(0);
    let output = command.output().map_err(cannot_start)?;
    // A vendor's library may print too.
    let printed = String::from_utf8_lossy(&output.stdout);
    let last = printed.lines().rev().find_map(|line| serde_json::from_str(line).ok());
    let Some(Progress { mut findings, is_final }) = last else {
        let said = String::from_utf8_lossy(&output.stderr);
        return Err(Failure::new(Exit::Unavailable, said.trim().trim_start_matches("holdfast-signer: ")));
    };
    // Its messages may explain a failure. They stay out of the report, because we do not know what is in them.
    let _ = io::stderr().write_all(&output.stderr);
    if !is_final || !output.status.success() {
        findings.qualified = false;
        findings.checks.push(Check { name: "process".into(), passed: false, detail: format!("{}", output.status) });
    }
    let is_clean =
        |check: &Check| (check.name == "removal" && check.passed) || (check.name == "login" && !check.passed);
    if matches!(config.custody, CustodyConfig::Pkcs11(_)) && !findings.checks.iter().any(is_clean) {
        let label = folder.0.file_name().unwrap_or_default().display();
        let detail = format!("remove any keys whose labels begin with {label} from the PKCS#11 token");
        findings.checks.push(Check { name: "leftovers".into(), passed: false, detail });
    }
    Ok(findings)
}

/// The confined process.
fn trial(mut config: SignerConfig, folder: &Path, is_traced: bool) -> Result<(), Failure> {
    // The folder's name becomes the label of the keys that the trial removes.
    if !folder.file_name().is_some_and(|name| name.to_string_lossy().starts_with(Scratch::PREFIX)) {
        return Err(Failure::new(Exit::Usage, "--trial is for `qualify` itself: leave it out"));
    }
    if is_traced {
        // Otherwise only root's strace could read the names of files. Whoever may trace us may read the PIN file too.
        set_dumpable_behavior(DumpableBehavior::Dumpable).map_err(|e| Failure::new(Exit::Software, e))?;
    }
    config.data_dir = folder.to_owned();
    let confined = confine(config.allowed_with_keys()?)?;
    let print = |findings: &Findings, is_final| {
        // The other process may have been killed.
        let _ = writeln!(io::stdout(), "\n{}", serde_json::json!(Progress { findings: findings.clone(), is_final }));
    };
    let progress = |findings: &Findings| print(findings, false);
    progress(&Findings::default());
    let seal = || confined.seal().map_err(|error| CustodyError::Wrong(error.to_string()));
    print(&Trial::new(&config.custody, config.network, folder, &progress).run(!is_traced, seal), true);
    Ok(())
}

/// A private folder with a random name, until it is dropped.
struct Scratch(PathBuf);

impl Scratch {
    const PREFIX: &str = "qualify-";

    fn make() -> Result<Self, Failure> {
        let number = getrandom::u64().map_err(|e| Failure::new(Exit::Software, e))?;
        let path = env::temp_dir().join(format!("{}{number:016x}", Self::PREFIX));
        let made = fs::DirBuilder::new().mode(0o700).create(&path);
        made.map_err(|e| Failure::cannot_write(&path, e).and("set TMPDIR to a folder that you may write to"))?;
        Ok(Self(path))
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        // Nothing in it is of any use.
        let _ = fs::remove_dir_all(&self.0);
    }
}
