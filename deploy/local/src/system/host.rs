//! The machine that a part runs on: this one, or an isolated one whose cable, disk and clock a test can break.
//!
//! An isolated host is a network and a mount namespace, and needs root. Its address is in the loopback range, and this
//! machine routes its packets. It reaches the other hosts, and this machine at 127.0.0.1, and nothing else.

use std::{
    fs,
    net::Ipv4Addr,
    path::{Path, PathBuf},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};

use crate::{
    ports::Port,
    process::{Launch, Process},
};

/// The hardware addresses of the cable's two ends, and one that nobody has.
const OUTSIDE: &str = "02:00:00:00:00:01";
const INSIDE: &str = "02:00:00:00:00:02";
const NOBODY: &str = "02:00:00:00:00:03";
/// The routers that a host knows. The second one loses every packet, without an error.
const ROUTER: &str = "169.254.0.1";
const VOID: &str = "169.254.0.2";

#[derive(Debug, Default)]
pub struct Host {
    namespace: Option<Namespace>,
}

#[derive(Debug)]
struct Namespace {
    /// The namespace, its cable, its route and its disks end with this process.
    holder: Process,
    pid: String,
    ip: Ipv4Addr,
    /// Makes the address and the cable's name unique on this machine.
    _number: Port,
}

impl Host {
    /// The addresses of all isolated hosts.
    pub const NETWORK: &str = "127.77.0.0/16";

    pub fn new(isolated: bool, logs: &Path) -> Result<Self> {
        Ok(Self { namespace: isolated.then(|| Namespace::create(logs)).transpose()? })
    }

    pub fn ip(&self) -> Ipv4Addr {
        self.namespace.as_ref().map_or(Ipv4Addr::LOCALHOST, |namespace| namespace.ip)
    }

    pub(crate) fn port(&self) -> Result<Port> {
        Ok(Port::lease()?.on(self.ip()))
    }

    /// The same program, on this host.
    pub fn launch(&self, launch: Launch) -> Launch {
        match &self.namespace {
            Some(namespace) => namespace.enter(launch),
            None => launch,
        }
    }

    /// Like [`Self::launch`]. On an isolated host, [`shift_clock`] with the same `folder` sets the program's time.
    pub fn launch_with_clock(&self, launch: Launch, folder: &Path) -> Launch {
        if self.namespace.is_none() {
            return launch;
        }
        let file = format!("FAKETIME_TIMESTAMP_FILE={}", clock(folder).display());
        let library = "LD_PRELOAD=/usr/$LIB/faketime/libfaketimeMT.so.1";
        let only_the_date = ["FAKETIME_DONT_FAKE_MONOTONIC=1", "NO_FAKE_STAT=1"];
        self.launch(
            launch.behind("env", [library, &file, "FAKETIME_CACHE_DURATION=1"].into_iter().chain(only_the_date)),
        )
    }

    /// From now on, its packets to these addresses get lost. It still receives theirs.
    pub fn mute_towards(&self, others: &[Ipv4Addr]) -> Result<()> {
        let namespace = self.isolated()?;
        others.iter().try_for_each(|ip| namespace.run(&format!("ip route replace {ip} via {VOID} dev eth0 onlink")))
    }

    /// From now on, all its packets get lost.
    pub fn mute(&self) -> Result<()> {
        self.isolated()?.run(&format!("ip route replace 127.0.0.0/9 via {VOID} dev eth0 onlink"))
    }

    /// From now on, all packets to it get lost.
    pub fn deafen(&self) -> Result<()> {
        self.isolated()?.deliver_to(NOBODY)
    }

    /// Ends all losses and delays of packets.
    pub fn mend_network(&self) -> Result<()> {
        let namespace = self.isolated()?;
        namespace.run(&format!("ip route flush via {VOID}"))?;
        namespace.run("if tc qdisc show dev eth0 | grep -q ingress; then tc qdisc delete dev eth0 ingress; fi")?;
        namespace.deliver_to(INSIDE)
    }

    /// Makes this address its only name server.
    pub fn use_resolver(&self, ip: Ipv4Addr) -> Result<()> {
        let file = "/dev/shm/resolv.conf";
        self.isolated()?.run(&format!("echo 'nameserver {ip}' >{file}; mount --bind {file} /etc/resolv.conf"))
    }

    /// Gives it an empty disk at this folder. Only programs on this host see the files.
    pub fn mount_disk(&self, folder: &Path) -> Result<()> {
        fs::create_dir_all(folder)?;
        self.isolated()?.run(&format!("mount -t tmpfs -o mode=755 disk '{}'", folder.display()))
    }

    /// Leaves no room on a disk of [`Self::mount_disk`].
    pub fn fill_disk(&self, folder: &Path) -> Result<()> {
        // Shrinking it first spares the memory. A disk cannot shrink below its contents, which may still grow.
        let shrink = "mount -o remount,size=$(($(df -k --output=used . | tail -n 1) + 65536))k \"$PWD\"";
        self.isolated()?.run(&format!("cd '{}'; {shrink}; ! cat /dev/zero >filler", folder.display()))
    }

    pub fn free_disk(&self, folder: &Path) -> Result<()> {
        self.isolated()?.run(&format!("cd '{}'; rm filler; mount -o remount,size=50% \"$PWD\"", folder.display()))
    }

    fn isolated(&self) -> Result<&Namespace> {
        self.namespace.as_ref().context("this part has no host of its own: start it with Builder::isolated")
    }
}

/// Within a second, the clock of the isolated program whose configuration is in `folder` is this far ahead.
pub fn shift_clock(folder: &Path, seconds: i64) -> Result<()> {
    let new = clock(folder).with_extension("new");
    fs::write(&new, format!("{seconds:+}\n"))?;
    Ok(fs::rename(new, clock(folder))?)
}

fn clock(folder: &Path) -> PathBuf {
    folder.join("clock")
}

impl Namespace {
    fn create(logs: &Path) -> Result<Self> {
        let number = Port::lease()?;
        let (cable, [high, low]) = (format!("holdfast{}", number.number()), number.number().to_be_bytes());
        let holder = Process::new(&cable, Launch::new("unshare", ["--net", "--mount", "sleep", "infinity"]), logs);
        holder.start()?;
        let (pid, started) = (holder.pid().context("unshare has ended")?.to_string(), Instant::now());
        // Until then, a mount would reach this machine.
        while fs::read_to_string(format!("/proc/{pid}/comm"))? != "sleep\n" {
            let may_come = holder.is_running() && started.elapsed() < Duration::from_secs(30);
            ensure!(may_come, "cannot create a namespace, which needs root: {}", holder.log_tail(3));
            thread::sleep(Duration::from_millis(5));
        }
        let ip = Ipv4Addr::new(127, 77, high, low);
        let outside = format!(
            "ip link add {cable} address {OUTSIDE} type veth peer name eth0 address {INSIDE} netns {pid}
             for setting in route_localnet forwarding; do echo 1 >/proc/sys/net/ipv4/conf/{cable}/$setting; done
             ip link set {cable} up
             ip route add {ip} dev {cable} src 127.0.0.1 table local"
        );
        Launch::new("sh", ["-ec", &outside]).run()?;
        let namespace = Self { holder, pid, ip, _number: number };
        namespace.deliver_to(INSIDE)?;
        // Killed programs leave files in /dev/shm.
        namespace.run(&format!(
            "ip link set lo up; ip address flush dev lo
             echo 1 >/proc/sys/net/ipv4/conf/eth0/route_localnet
             ip address add {ip}/32 dev eth0 scope global; ip link set eth0 up
             ip neighbour add {ROUTER} lladdr {OUTSIDE} dev eth0; ip neighbour add {VOID} lladdr {NOBODY} dev eth0
             ip route add 127.0.0.0/8 via {ROUTER} dev eth0 onlink
             mount -t tmpfs shm /dev/shm"
        ))?;
        Ok(namespace)
    }

    fn deliver_to(&self, hardware: &str) -> Result<()> {
        let (ip, cable) = (self.ip.to_string(), self.holder.name());
        Launch::new("ip", ["neighbour", "replace", &ip, "lladdr", hardware, "dev", cable]).run().map(drop)
    }

    fn run(&self, script: &str) -> Result<()> {
        self.enter(Launch::new("sh", ["-ec", script])).run().map(drop)
    }

    fn enter(&self, launch: Launch) -> Launch {
        launch.behind("nsenter", ["--net", "--mount", "--target", &self.pid, "--"])
    }
}
