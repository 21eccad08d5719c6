//! How much memory this process uses, and how much it may use.
//!
//! A confined signer may read only `/proc/self` and `/sys/fs/cgroup`, and our systemd units hide `/proc/meminfo`.

use std::{fs, path::Path};

/// `None` without `/proc`.
pub fn resident_bytes() -> Option<u64> {
    let status = fs::read_to_string("/proc/self/status").ok()?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"))?;
    let kilobytes: u64 = line.trim().strip_suffix("kB")?.trim().parse().ok()?;
    Some(kilobytes * 1024)
}

/// The lowest limit of the process's cgroups, or the machine's memory if that is less. Others may share either.
pub fn limit_bytes() -> Option<u64> {
    let groups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let of_groups = cgroup_limit(&groups, |file| fs::read_to_string(file).ok());
    of_groups.into_iter().chain(machine_bytes()).min()
}

/// `groups` has a line such as `0::/system.slice/holdfast-node.service` for each hierarchy.
fn cgroup_limit(groups: &str, read: impl Fn(&Path) -> Option<String>) -> Option<u64> {
    let mut files = Vec::new();
    for line in groups.lines() {
        let (mount, names, group): (_, &[_], _) = match line.splitn(3, ':').collect::<Vec<_>>()[..] {
            // Above `memory.high`, the kernel slows the process almost to a halt.
            [_, "", group] => ("/sys/fs/cgroup", &["memory.max", "memory.high"], group),
            [_, "memory", group] => ("/sys/fs/cgroup/memory", &["memory.limit_in_bytes"], group),
            _ => continue,
        };
        // A parent's limit applies too, and a container may see its own group as the root.
        for folder in Path::new(group.trim_start_matches('/')).ancestors() {
            files.extend(names.iter().map(|name| Path::new(mount).join(folder).join(name)));
        }
    }
    // A group without a limit says `max`.
    files.iter().filter_map(|file| read(file)?.trim().parse().ok()).min()
}

#[cfg(target_os = "linux")]
fn machine_bytes() -> Option<u64> {
    let machine = rustix::system::sysinfo();
    u64::try_from(u128::from(machine.totalram) * u128::from(machine.mem_unit)).ok()
}

#[cfg(not(target_os = "linux"))]
fn machine_bytes() -> Option<u64> {
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lowest_memory_limit_of_a_cgroup_and_its_parents_counts() {
        let files = [
            ("free/memory.max", "max\n"),
            ("a/memory.max", "300\n"),
            ("a/loose/memory.max", "400\n"),
            ("a/tight/memory.max", "200\n"),
            ("a/tight/memory.high", "100\n"),
            ("memory/memory.limit_in_bytes", "500\n"),
        ];
        let read = |file: &Path| {
            let found = files.iter().find(|(name, _)| Path::new("/sys/fs/cgroup").join(name) == file);
            found.map(|(_, text)| (*text).to_owned())
        };
        for (groups, limit) in [
            ("", None),
            ("0::/free\n", None),
            ("0::/a/loose\n", Some(300)),
            ("0::/a/tight\n", Some(100)),
            ("5:cpu:/a\n4:memory:/docker/1f\n0::/\n", Some(500)),
        ] {
            assert_eq!(cgroup_limit(groups, read), limit, "{groups}");
        }
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn this_process_is_within_its_memory_limit() {
        assert!((1 << 20..limit_bytes().unwrap()).contains(&resident_bytes().unwrap()));
        assert!(limit_bytes().unwrap() <= machine_bytes().unwrap());
    }
}
