//! The permissions of a confined process.

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
};

use serde::Deserialize;

/// `[confinement]`: additional permissions for a vendor's PKCS#11 library.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct ConfinementConfig {
    /// Refuse to start if the kernel cannot fully confine the process.
    pub require: bool,
    /// More files and folders to read.
    pub read_paths: Vec<PathBuf>,
    /// More files and folders to read and write.
    pub write_paths: Vec<PathBuf>,
    /// TCP ports of other machines. If there are any, the process may also open UDP sockets, to look up names.
    pub connect_ports: Vec<u16>,
    /// Allow starting programs from the system's folders and from `read_paths`.
    pub allow_exec: bool,
    /// Allow asking the kernel about devices and addresses (AF_NETLINK), as some USB libraries do.
    pub allow_netlink: bool,
}

impl Default for ConfinementConfig {
    fn default() -> Self {
        Self {
            require: true,
            read_paths: vec![],
            write_paths: vec![],
            connect_ports: vec![],
            allow_exec: false,
            allow_netlink: false,
        }
    }
}

/// Everything that the process may do.
#[derive(Clone, Debug, Default)]
pub struct Allowed {
    pub require: bool,
    pub read: BTreeSet<PathBuf>,
    pub write: BTreeSet<PathBuf>,
    pub execute: BTreeSet<PathBuf>,
    /// Folders in which empty folders may be removed, at any depth.
    pub remove_empty: BTreeSet<PathBuf>,
    pub bind_ports: BTreeSet<u16>,
    pub connect_ports: BTreeSet<u16>,
    /// Only until the process is sealed.
    pub connect_ports_at_start: BTreeSet<u16>,
    /// Whether the sealed process may open UDP sockets, which Landlock does not limit.
    pub looks_up_names: bool,
    pub allow_exec: bool,
    pub allow_netlink: bool,
}

impl Allowed {
    /// The permissions that every signer needs, such as the system's libraries, and those that the configuration adds.
    pub fn new(config: &ConfinementConfig) -> Result<Self, ConfineError> {
        if let Some(absent) = config.read_paths.iter().chain(&config.write_paths).find(|path| !path.exists()) {
            return Err(ConfineError::Absent(absent.clone()));
        }
        let ConfinementConfig { require, allow_exec, allow_netlink, .. } = *config;
        let mut allowed = Self { require, allow_exec, allow_netlink, ..Self::default() };
        config.connect_ports.iter().for_each(|port| allowed.connect(*port));
        allowed.read.extend(SYSTEM.map(PathBuf::from));
        allowed.read.extend(config.read_paths.iter().cloned());
        allowed.write.extend(["/dev/null".into()]);
        allowed.write.extend(config.write_paths.iter().cloned());
        if allowed.allow_exec {
            allowed.execute.extend(SYSTEM_PROGRAMS.map(PathBuf::from));
            allowed.execute.extend(config.read_paths.iter().cloned());
        }
        Ok(allowed)
    }

    /// Allows connections to a TCP port, and looking up host names.
    pub fn connect(&mut self, port: u16) {
        self.connect_by_address(port);
        self.looks_up_names = true;
        self.read.extend(NAME_LOOKUP.map(PathBuf::from));
        // Tools replace these two by a rename, in /etc or wherever a link leads.
        for file in ["/etc/hosts", "/etc/resolv.conf"].map(Path::new) {
            self.read_replaceable(file);
            if let Ok(target) = file.canonicalize() {
                self.read_replaceable(&target);
            }
        }
    }

    /// Allows connections to a TCP port, and nothing else.
    pub fn connect_by_address(&mut self, port: u16) {
        self.connect_ports.insert(port);
    }

    /// Like [`connect`](Self::connect), but only until the process is sealed.
    pub fn connect_at_start(&mut self, port: u16) {
        self.connect_ports_at_start.insert(port);
        self.read.extend(NAME_LOOKUP.map(PathBuf::from));
    }

    /// Allows reading a file that may be replaced while the signer runs, such as a certificate or a PIN. A rule for the
    /// file would not hold for its replacement, so this allows its folder.
    pub fn read_replaceable(&mut self, file: &Path) {
        self.read.insert(enclosing(file));
    }

    /// Adds what `other` needs.
    pub fn and(mut self, other: Self) -> Self {
        self.require |= other.require;
        self.read.extend(other.read);
        self.write.extend(other.write);
        self.execute.extend(other.execute);
        self.remove_empty.extend(other.remove_empty);
        self.bind_ports.extend(other.bind_ports);
        self.connect_ports.extend(other.connect_ports);
        self.connect_ports_at_start.extend(other.connect_ports_at_start);
        self.looks_up_names |= other.looks_up_names;
        self.allow_exec |= other.allow_exec;
        self.allow_netlink |= other.allow_netlink;
        self
    }
}

/// Libraries, the configuration of the dynamic linker and OpenSSL, time zones, randomness, and the process itself.
const SYSTEM: [&str; 13] = [
    "/usr/lib",
    "/usr/lib64",
    "/usr/local/lib",
    "/lib",
    "/lib64",
    "/etc/ld.so.cache",
    "/etc/ssl",
    "/etc/localtime",
    "/usr/share/zoneinfo",
    "/dev/urandom",
    "/dev/random",
    "/proc/self",
    "/sys/fs/cgroup",
];

const SYSTEM_PROGRAMS: [&str; 8] =
    ["/bin", "/sbin", "/usr/bin", "/usr/sbin", "/usr/lib", "/usr/lib64", "/lib", "/lib64"];

/// Files for looking up host names, and the certificates of public CAs.
const NAME_LOOKUP: [&str; 10] = [
    "/etc/resolv.conf",
    "/run/systemd/resolve",
    "/etc/nsswitch.conf",
    "/etc/hosts",
    "/etc/host.conf",
    "/etc/gai.conf",
    "/etc/services",
    "/etc/ca-certificates",
    "/usr/share/ca-certificates",
    "/usr/local/share/ca-certificates",
];

/// The folder that contains `path`, or `path` itself if that folder is the root.
pub fn enclosing(path: &Path) -> PathBuf {
    // A bare name is relative to the working directory, which may have been deleted.
    let path = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
    match path.parent() {
        Some(parent) if parent.parent().is_some() => parent.to_owned(),
        _ => path,
    }
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConfineError {
    #[error(
        "this kernel cannot confine the process ({0}): it needs Linux 6.7 or newer with Landlock among its security \
         modules (`lsm=`); with [confinement] require = false, the signer does what the kernel can"
    )]
    Landlock(String),
    #[error(
        "this kernel cannot filter system calls ({0}): it needs CONFIG_SECCOMP_FILTER; with [confinement] \
         require = false, the signer runs without"
    )]
    Seccomp(String),
    #[error("[confinement] {0}: no such file or folder")]
    Absent(PathBuf),
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Debian's /etc/ssl/certs links to them, and without them each start with AWS logs a warning.
    #[test]
    fn a_process_that_connects_may_read_the_authorities_certificates() {
        let mut allowed = Allowed::new(&ConfinementConfig::default()).unwrap();
        allowed.connect_at_start(443);
        for folder in ["/etc/ssl", "/usr/share/ca-certificates", "/usr/local/share/ca-certificates"] {
            assert!(allowed.read.contains(Path::new(folder)), "{folder}");
        }
    }
}
