//! One database machine: a folder in place of its disk, a loopback address, and the commands of its systemd units.

use std::{
    fs,
    net::Ipv4Addr,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
    process::{Command, Output, Stdio},
};

use anyhow::{Context, Result, ensure};
use holdfast_local::{
    Host,
    process::{Launch, Process},
};
use rustix::process::{Pid, Signal, geteuid, kill_process};

use super::{script, succeed};

#[derive(Debug)]
pub struct Machine {
    pub name: String,
    pub ip: Ipv4Addr,
    folder: PathBuf,
    pub root: PathBuf,
    /// etcd, and then Patroni unless this is the voter.
    services: Vec<Process>,
    pub host: Host,
}

impl Machine {
    /// `folder` is the cluster's.
    pub(super) fn new(name: &str, ip: Ipv4Addr, folder: &Path) -> Self {
        let (root, host) = (folder.join(name), Host::default());
        Self { name: name.to_owned(), ip, folder: folder.to_owned(), root, services: Vec::new(), host }
    }

    /// A machine with a network and a disk of its own.
    pub(super) fn isolated(name: &str, folder: &Path) -> Result<Self> {
        let host = Host::new(true, folder)?;
        let mut machine = Self::new(name, host.ip(), folder);
        host.mount_disk(&machine.disk())?;
        machine.host = host;
        Ok(machine)
    }

    /// The folder with the data of Postgres and etcd.
    pub fn disk(&self) -> PathBuf {
        self.root.join("var/lib/holdfast-postgres")
    }

    pub fn services(&self) -> &[Process] {
        &self.services
    }

    /// Runs `setup.sh`, after installing Patroni, which `--root` leaves out.
    pub fn set_up(&self, options: &[&str]) -> Result<Output> {
        let (opt, settings) =
            (self.root.join("opt/holdfast-postgres"), self.root.join("etc/holdfast-postgres/patroni"));
        if !opt.exists() {
            fs::create_dir_all(&opt)?;
            symlink(self.folder.join("patroni"), opt.join("patroni"))?;
            fs::create_dir_all(&settings)?;
            // A killed server would leave files in /dev/shm. System V memory ends with the machine's namespace.
            let own = "postgresql: {parameters: {dynamic_shared_memory_type: sysv, shared_buffers: 32MB}}\n";
            fs::write(settings.join("50-test.yml"), own)?;
        }
        let given = self.folder.join("prepared").join(&self.name);
        let Launch { program, arguments, .. } =
            self.host.launch(Launch::new(script("setup.sh").get_program(), [""; 0]));
        Ok(Command::new(program).args(arguments).arg("--root").arg(&self.root).args(options).arg(given).output()?)
    }

    /// Starts the services that `setup.sh` has installed.
    pub fn start(&mut self) -> Result<()> {
        self.services.clear();
        let units = self.root.join("etc/systemd/system");
        let unit = |service: &str| units.join(format!("holdfast-{service}.service"));
        for (service, companion) in [("etcd", None), ("patroni", Some(unit("disk-watch")))] {
            if unit(service).exists() {
                let launch = self.host.launch(launch(&unit(service), companion.as_deref())?);
                let process = Process::new(&format!("{}-{service}", self.name), launch, &self.folder);
                process.start()?;
                self.services.push(process);
            }
        }
        Ok(())
    }

    /// Runs `holdfast-postgres` here.
    pub fn run(&self, arguments: &[&str]) -> Result<String> {
        self.run_with(arguments, "")
    }

    pub fn run_with(&self, arguments: &[&str], input: &str) -> Result<String> {
        let file = self.folder.join("input");
        fs::write(&file, input)?;
        let mut command = Command::new(self.root.join("usr/local/sbin/holdfast-postgres"));
        succeed(command.args(arguments).stdin(Stdio::from(fs::File::open(file)?)).output()?)
    }

    /// Starts a client of this standby that waits for its promotion, commits once, and ends. The last line of its log is
    /// the time of that commit, in seconds since 1970.
    pub fn write_when_promoted(&self) -> Result<Process> {
        let file = self.folder.join(format!("{}-first-write.sql", self.name));
        // The division by zero ends the `\watch`.
        let script = format!(
            "\\connect -reuse-previous=on 'host={} target_session_attrs=any'
             \\set ON_ERROR_STOP off
             SELECT 1 / pg_is_in_recovery()::int \\watch 0.02
             \\set ON_ERROR_STOP on
             SELECT pg_logical_emit_message(true, '', '');
             SELECT extract(epoch FROM clock_timestamp());",
            self.ip
        );
        fs::write(&file, script)?;
        let arguments = ["sql", "-qAtf", &file.display().to_string()];
        let launch = Launch::new(self.root.join("usr/local/sbin/holdfast-postgres"), arguments);
        let client = Process::new(&format!("{}-first-write", self.name), launch, &self.folder);
        fs::write(client.log(), "")?;
        client.start()?;
        Ok(client)
    }

    /// `kill -9` of Postgres. Patroni and etcd go on.
    pub fn kill_postgres(&self) -> Result<()> {
        let all = self.processes();
        let postgres: Vec<_> = all.iter().filter(|process| process.name == "postgres").collect();
        ensure!(!postgres.is_empty(), "{} runs no Postgres", self.name);
        postgres.into_iter().for_each(|process| process.signal(Signal::KILL));
        Ok(())
    }

    /// Like `systemctl restart holdfast-patroni`, whose signal reaches only Patroni. Does not wait.
    pub fn restart_patroni(&self) -> Result<()> {
        let is_patroni = |process: &&Running| {
            fs::read_to_string(format!("/proc/{}/cmdline", process.id))
                .is_ok_and(|line| line.contains("\0-m\0patroni\0"))
        };
        let all = self.processes();
        let patroni = all.iter().filter(|process| process.name.starts_with("python")).find(is_patroni);
        patroni.context("Patroni does not run")?.signal(Signal::TERM);
        Ok(())
    }

    pub fn pids(&self) -> Vec<u32> {
        self.processes().iter().map(|process| process.id).collect()
    }

    /// Sends a signal to every process of the machine.
    pub fn signal(&self, signal: Signal) {
        self.processes().iter().for_each(|process| process.signal(signal));
    }

    /// Kills everything at once, and returns when it has ended. The disk stays.
    pub fn power_off(&mut self) {
        for service in &self.services {
            // `unshare` ends after its child, and that ends after all other processes of its namespace.
            let children = Running::all().into_iter().filter(|process| Some(process.parent) == service.pid());
            children.for_each(|child| child.signal(Signal::KILL));
        }
        for service in self.services.drain(..) {
            // Dropping it kills what is left.
            let _ = service.wait_exit(std::time::Duration::from_secs(10));
        }
    }

    /// The machine is lost with its disk.
    pub fn lose(&mut self) -> Result<()> {
        self.power_off();
        Ok(fs::remove_dir_all(&self.root)?)
    }

    pub fn is_on(&self) -> bool {
        !self.services.is_empty()
    }

    /// All that Patroni, Postgres and the disk watch have logged.
    pub fn log(&self) -> Result<String> {
        Ok(fs::read_to_string(self.services.get(1).context("Patroni does not run")?.log())?)
    }

    pub fn log_tails(&self) -> String {
        self.services.iter().map(|one| format!("--- {}\n{}\n", one.log().display(), one.log_tail(12))).collect()
    }

    /// The arguments and the environment of its processes, and its logs.
    pub fn visible(&self) -> String {
        let of_process = |id| ["cmdline", "environ"].map(|file| PathBuf::from(format!("/proc/{id}/{file}")));
        let files = self.processes().into_iter().flat_map(|process| of_process(process.id));
        let files = files.chain(self.services.iter().map(|service| service.log().to_owned()));
        files.flat_map(fs::read).map(|bytes| String::from_utf8_lossy(&bytes).into_owned()).collect()
    }

    /// The descendants of its services, parents first.
    fn processes(&self) -> Vec<Running> {
        let (mut rest, mut found) = (Running::all(), Vec::new());
        let mut parents: Vec<u32> = self.services.iter().filter_map(Process::pid).collect();
        while !parents.is_empty() {
            let children: Vec<Running>;
            (children, rest) = rest.into_iter().partition(|process| parents.contains(&process.parent));
            parents = children.iter().map(|process| process.id).collect();
            found.extend(children);
        }
        found
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        self.power_off();
    }
}

/// A unit's command, as its user. Patroni detaches Postgres, so only a PID namespace makes both end with the test.
/// The unit `companion` runs in the same namespace, so that it can send signals to them.
fn launch(unit: &Path, companion: Option<&Path>) -> Result<Launch> {
    let user = setting(unit, "User=")?;
    let command = setting(unit, "ExecStart=")?;
    let background = match companion {
        Some(companion) => setting(companion, "ExecStart=")? + " & ",
        None => String::new(),
    };
    // Only a restart ends the command without an error.
    let init = format!("{background}while \"$@\"; do :; done; exit 1");
    let mut arguments = vec!["--pid", "--ipc", "--mount-proc", "--kill-child"];
    if geteuid().is_root() {
        let user = user.as_str();
        arguments.extend(["setpriv", "--pdeathsig", "SIGKILL", "--reuid", user, "--regid", user]);
        arguments.extend(["--init-groups", "--reset-env"]);
    } else {
        arguments.push("--map-current-user");
    }
    // The shell is the namespace's first process, and reaps orphans as systemd would.
    arguments.extend(["sh", "-c", init.as_str(), "init"]);
    arguments.extend(command.split(' '));
    Ok(Launch::new("unshare", arguments))
}

fn setting(unit: &Path, key: &str) -> Result<String> {
    let text = fs::read_to_string(unit)?;
    let value = text.lines().find_map(|line| line.strip_prefix(key)).with_context(|| format!("no {key}"))?;
    Ok(value.to_owned())
}

struct Running {
    id: u32,
    parent: u32,
    name: String,
}

impl Running {
    fn all() -> Vec<Self> {
        let read = |entry: fs::DirEntry| {
            let stat = fs::read_to_string(entry.path().join("stat")).ok()?;
            let (id, rest) = stat.split_once(" (")?;
            let (name, rest) = rest.rsplit_once(") ")?;
            Some(Self { id: id.parse().ok()?, parent: rest.split(' ').nth(1)?.parse().ok()?, name: name.to_owned() })
        };
        fs::read_dir("/proc").into_iter().flatten().flatten().filter_map(read).collect()
    }

    fn signal(&self, signal: Signal) {
        if let Some(pid) = i32::try_from(self.id).ok().and_then(Pid::from_raw) {
            // An error means that it has ended already.
            let _ = kill_process(pid, signal);
        }
    }
}
