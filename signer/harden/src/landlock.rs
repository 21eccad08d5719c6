//! Limits the process to the files and TCP ports that it needs (Landlock).

use std::path::Path;

use landlock::{
    ABI, Access, AccessFs, AccessNet, BitFlags, CompatLevel, Compatible, NetPort, PathBeneath, PathFd, Ruleset,
    RulesetAttr, RulesetCreatedAttr, RulesetError, Scope,
};

use super::allowed::{Allowed, ConfineError};

/// Linux 6.7 has all rules that are used here. Those for TCP ports came last.
const NEEDED: ABI = ABI::V4;

/// Restricts this thread and those that it will start. Returns an error if the kernel does not support every rule. If
/// the configuration tolerates that, those that it supports apply all the same.
pub(super) fn apply(allowed: &Allowed) -> Result<(), ConfineError> {
    restrict(allowed, CompatLevel::HardRequirement).map_err(|error| {
        // The first failure is reported, and a second one adds nothing.
        let _ = if allowed.require { Ok(()) } else { restrict(allowed, CompatLevel::BestEffort) };
        ConfineError::Landlock(error.to_string())
    })
}

fn restrict(allowed: &Allowed, level: CompatLevel) -> Result<(), RulesetError> {
    let read = AccessFs::ReadFile | AccessFs::ReadDir;
    let mut rules = Ruleset::default()
        .set_compatibility(level)
        .handle_access(AccessFs::from_all(NEEDED))?
        .handle_access(AccessNet::from_all(NEEDED))?
        // No signals to other processes, if Linux is 6.12 or newer.
        .set_compatibility(CompatLevel::BestEffort)
        .scope(Scope::Signal)
        .and_then(Ruleset::create)?
        .set_compatibility(level);
    let paths = [
        (&allowed.read, read),
        (&allowed.write, read | write()),
        (&allowed.execute, read | AccessFs::Execute),
        (&allowed.remove_empty, AccessFs::RemoveDir.into()),
    ];
    for (path, access) in paths.into_iter().flat_map(|(paths, access)| paths.iter().map(move |path| (path, access))) {
        // Configured paths were checked before. Not every machine has all of the system's.
        let Ok(fd) = PathFd::new(path) else { continue };
        rules = rules.add_rule(PathBeneath::new(fd, fitting(path, access)))?;
    }
    let ports = [
        (&allowed.bind_ports, AccessNet::BindTcp),
        (&allowed.connect_ports, AccessNet::ConnectTcp),
        (&allowed.connect_ports_at_start, AccessNet::ConnectTcp),
    ];
    for (port, access) in ports.into_iter().flat_map(|(ports, access)| ports.iter().map(move |port| (port, access))) {
        rules = rules.add_rule(NetPort::new(*port, access))?;
    }
    rules.restrict_self().map(drop)
}

/// Writing, creating and removing files and folders, but no devices, sockets, pipes or links.
fn write() -> BitFlags<AccessFs> {
    AccessFs::WriteFile
        | AccessFs::Truncate
        | AccessFs::MakeReg
        | AccessFs::RemoveFile
        | AccessFs::MakeDir
        | AccessFs::RemoveDir
        | AccessFs::Refer
}

/// Some rights only exist for folders.
fn fitting(path: &Path, access: BitFlags<AccessFs>) -> BitFlags<AccessFs> {
    if path.is_dir() { access } else { access & AccessFs::from_file(NEEDED) }
}
