//! A network namespace with a cable that a test can pull. Needs root.
//!
//! Its address is in the loopback range, and its own loopback interface stays down. So a program inside reaches all other
//! parts at 127.0.0.1, over the cable, and nothing else.

use std::{
    fs,
    net::Ipv4Addr,
    path::Path,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};

use crate::process::{Launch, Process};

#[derive(Debug)]
pub struct Namespace {
    /// The namespace, its cable and its route end with this process.
    _holder: Process,
    pid: u32,
    ip: Ipv4Addr,
}

impl Namespace {
    /// No other namespace on this machine may have the same `number`.
    pub(crate) fn create(number: u16, logs: &Path) -> Result<Self> {
        let (cable, [high, low]) = (format!("holdfast{number}"), number.to_be_bytes());
        let holder = Process::new(&cable, Launch::new("unshare", ["--net", "sleep", "infinity"]), logs);
        holder.start()?;
        let (pid, ip, started) =
            (holder.pid().context("unshare has ended")?, Ipv4Addr::new(127, 77, high, low), Instant::now());
        while fs::read_link(format!("/proc/{pid}/ns/net"))? == fs::read_link("/proc/self/ns/net")? {
            ensure!(started.elapsed() < Duration::from_secs(30), "no network namespace: {}", holder.log_tail(3));
            thread::sleep(Duration::from_millis(5));
        }
        let up =
            |device: &str| format!("echo 1 >/proc/sys/net/ipv4/conf/{device}/route_localnet; ip link set {device} up");
        let outside = format!(
            "ip link add {cable} type veth peer name eth0 netns {pid}; {}; \
             ip route add {ip} dev {cable} src 127.0.0.1 table local",
            up(&cable)
        );
        Launch::new("sh", ["-ec", &outside]).run()?;
        let namespace = Self { _holder: holder, pid, ip };
        namespace
            .launch("sh", &["-ec", &format!("ip address add {ip}/8 dev eth0 scope link; {}", up("eth0"))])
            .run()?;
        Ok(namespace)
    }

    pub fn ip(&self) -> Ipv4Addr {
        self.ip
    }

    /// From now on, all packets get lost. No connection is closed.
    pub fn cut(&self) -> Result<()> {
        self.launch("ip", &["link", "set", "eth0", "down"]).run().map(drop)
    }

    pub fn mend(&self) -> Result<()> {
        self.launch("ip", &["link", "set", "eth0", "up"]).run().map(drop)
    }

    /// A program inside the namespace.
    pub(crate) fn launch(&self, program: &str, arguments: &[&str]) -> Launch {
        Launch::new("nsenter", [&["--net", "--target", &self.pid.to_string(), "--", program], arguments].concat())
    }
}
