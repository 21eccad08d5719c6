//! Reads what the confinement has denied from the output of `strace`. The kernel tells only its audit log, which needs
//! root and Linux 6.15.

use std::{
    collections::BTreeSet,
    ffi::OsString,
    os::unix::ffi::OsStringExt,
    path::{Path, PathBuf},
};

use holdfast_signer::harden::{ConfinementConfig, enclosing};
use rustix::fs::{Access, access};
use serde::Serialize;

/// Only failed calls, of all threads. No content of buffers. Paths in hexadecimal, also those of open folders.
pub const STRACE: [&str; 9] = ["-f", "-qq", "-Z", "-s", "0", "-xx", "-y", "-e", "signal=none"];

/// The C library and the runtime try these in every process, and do without them.
const OPTIONAL_CALLS: [&str; 1] = ["clone3"];
const OPTIONAL_PATHS: [&str; 2] = ["/sys/devices/system/cpu/online", "/proc/sys/vm/overcommit_memory"];

#[derive(Debug, PartialEq, Eq, Serialize)]
pub struct Denial {
    pub what: String,
    /// The line for `[confinement]`. It also has the values that are there already, and those of the other denials.
    pub allow: Option<String>,
    /// What to do if no line allows it.
    pub remedy: Option<&'static str>,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Denied {
    Read(PathBuf),
    Write(PathBuf),
    /// By the file's own permissions.
    File(PathBuf),
    Port(u16),
    Netlink,
    Program,
    Call(String),
}

pub fn read(trace: &str, config: &ConfinementConfig) -> Vec<Denial> {
    let all: BTreeSet<_> = trace.lines().filter_map(Denied::of).collect();
    let mut wider = config.clone();
    for denied in &all {
        match denied {
            Denied::Read(path) => wider.read_paths.push(path.clone()),
            Denied::Write(path) => wider.write_paths.push(path.clone()),
            Denied::Port(port) => wider.connect_ports.push(*port),
            _ => {}
        }
    }
    all.iter().map(|denied| denied.explain(&wider)).collect()
}

impl Denied {
    /// A line is `<thread> <call>(<arguments>) = -1 <error> (<text>)`.
    fn of(line: &str) -> Option<Self> {
        let (call, rest) = line.trim_start_matches(|c: char| c.is_ascii_digit() || c == ' ').split_once('(')?;
        let (arguments, result) = rest.rsplit_once(" = -1 ")?;
        let port = arguments.split_once("_port=htons(").and_then(|(_, port)| port.split(')').next()?.parse().ok());
        match (call, result.split(' ').next()?) {
            (call, _) if OPTIONAL_CALLS.contains(&call) => None,
            // The signer's own attempt to confine itself, on a kernel without Landlock.
            ("landlock_create_ruleset", _) => None,
            ("connect", "EACCES") if port.is_some() => port.map(Self::Port),
            ("socket", "ENOSYS") if arguments.starts_with("AF_NETLINK") => Some(Self::Netlink),
            ("clone" | "fork" | "vfork" | "execve" | "execveat", "ENOSYS") => Some(Self::Program),
            (_, "ENOSYS") | ("socket" | "mmap" | "mprotect", "EPERM") => Some(Self::Call(call.into())),
            ("bind", "EACCES") => Some(Self::Call(call.into())),
            (_, "EACCES") => Self::of_path(call, arguments),
            _ => None,
        }
    }

    fn of_path(call: &str, arguments: &str) -> Option<Self> {
        let (before, name) = arguments.split_once('"')?;
        let folder = before.split(['<', '>']).nth(1).and_then(unescape).unwrap_or_default();
        let path = std::path::absolute(folder.join(unescape(name.split('"').next()?)?)).ok()?;
        let path = path.canonicalize().unwrap_or(path);
        let has = |flags: &[&str]| flags.iter().any(|flag| arguments.contains(flag));
        let changes_folder = ["mkdir", "rmdir", "unlink", "rename", "creat"].iter().any(|name| call.starts_with(name));
        let may = |path: &Path, mode| access(path, mode).is_ok();
        if changes_folder || (has(&["O_CREAT"]) && !path.exists()) {
            let folder = enclosing(&path);
            Some(if may(&folder, Access::WRITE_OK) { Self::Write(folder) } else { Self::File(folder) })
        } else if has(&["O_WRONLY", "O_RDWR"]) || call == "truncate" {
            Some(if may(&path, Access::WRITE_OK) { Self::Write(path) } else { Self::File(path) })
        } else if OPTIONAL_PATHS.iter().any(|optional| path == Path::new(optional)) {
            None
        } else if (call.starts_with("open") || call.starts_with("exec")) && may(&path, Access::READ_OK) {
            Some(Self::Read(path))
        } else {
            Some(Self::File(path))
        }
    }

    fn explain(&self, wider: &ConfinementConfig) -> Denial {
        let paths = |key: &str, paths: &[PathBuf]| {
            let absolute = paths.iter().map(|path| std::path::absolute(path).unwrap_or_else(|_| path.clone()));
            let all: BTreeSet<_> = absolute.collect();
            let outermost = all.iter().filter(|path| !path.ancestors().skip(1).any(|folder| all.contains(folder)));
            format!("{key} = {}", toml::Value::from(Vec::from_iter(outermost.map(|path| path.display().to_string()))))
        };
        let (what, answer) = match self {
            Self::Read(path) => (format!("reading {}", path.display()), Ok(paths("read_paths", &wider.read_paths))),
            Self::Write(path) => (format!("writing {}", path.display()), Ok(paths("write_paths", &wider.write_paths))),
            Self::File(path) => (path.display().to_string(), Err("give this user access to it")),
            Self::Port(port) => (format!("TCP port {port}"), Ok(format!("connect_ports = {:?}", wider.connect_ports))),
            Self::Netlink => ("a netlink socket".into(), Ok("allow_netlink = true".into())),
            Self::Program => ("starting a program".into(), Ok("allow_exec = true".into())),
            Self::Call(call) => {
                (format!("the system call {call}"), Err("if the library needs it, run it behind `p11-kit server`"))
            }
        };
        Denial { what, remedy: answer.as_ref().err().copied(), allow: answer.ok() }
    }
}

fn unescape(text: &str) -> Option<PathBuf> {
    Some(OsString::from_vec(hex::decode(text.replace("\\x", "")).ok()?).into())
}
