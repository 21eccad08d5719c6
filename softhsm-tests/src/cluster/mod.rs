//! Three machines that the scripts of `deploy/postgres` set up, and a node that uses them.

mod machine;

use std::{
    fs,
    net::Ipv4Addr,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    process::{Command, Output},
    time::Duration,
};

use anyhow::{Context, Result, anyhow, ensure};
use holdfast_local::{
    Builder, Deployment, Probe,
    ports::Port,
    programs::Programs,
    wait::{unanswered, wait_for},
};
use serde_json::Value;
use tempfile::TempDir;

pub use self::machine::Machine;
use crate::Scene;

pub const PATIENCE: Duration = Duration::from_secs(180);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Layout {
    Node,
    NodeWithVoter,
    Guard,
}

#[derive(Debug)]
pub struct Cluster {
    pub machines: Vec<Machine>,
    layout: Layout,
    ports: Vec<Port>,
    folder: TempDir,
}

impl Cluster {
    /// Starts a cluster, and a node with two channels that keeps its state or its guard there. Drop the scene first.
    pub async fn with_node(layout: Layout) -> Result<(Self, Scene)> {
        Self::new(layout, false)?.and_node().await
    }

    /// Like [`Self::with_node`], for a cluster that is prepared already.
    pub async fn and_node(self) -> Result<(Self, Scene)> {
        let builder: Builder = Deployment::builder().counterparties(&["alice", "bob"]).durable(false);
        let builder = builder.signers(if self.layout == Layout::Guard { 2 } else { 1 });
        let scene = Scene::install(builder, Programs::find()?).await?;
        // Without a leader, the scene's last check would panic and hide the error.
        let cluster = self.start(&scene).await.inspect_err(|_| scene.skip_last_ledger_check())?;
        let scene = cluster.explain(scene.open_channels().await)?;
        Ok((cluster, scene))
    }

    async fn start(mut self, scene: &Scene) -> Result<Self> {
        if self.layout == Layout::Node {
            self.set_up(&[])?;
        } else {
            self.set_up_slowly().await?;
        }
        self.serve(scene).await?;
        scene.create_keys().await?;
        self.explain(scene.start_holdfast().await)?;
        Ok(self)
    }

    /// Runs `pip install` in the Python environment that all machines share.
    pub fn pip_install(&self, arguments: &[&str]) -> Result<()> {
        let mut pip = Command::new(self.folder.path().join("patroni/bin/python"));
        succeed(pip.args(["-m", "pip", "install", "--quiet", "--no-input"]).args(arguments).output()?).map(drop)
    }

    /// Waits until the cluster is healthy, and makes it the database of a scene that has no keys yet.
    pub async fn serve(&self, scene: &Scene) -> Result<()> {
        let primary = self.healthy().await?;
        if self.layout != Layout::Guard {
            return scene.replicas().iter().try_for_each(|replica| self.configure(replica.configuration()));
        }
        let schema = succeed(Command::new(&scene.programs().signer).args(["guard", "schema"]).output()?)?;
        self.machines[primary].run_with(&["sql"], &schema)?;
        scene.signers().iter().try_for_each(|signer| self.configure(signer.configuration()))
    }

    /// Prepares three machines, which are loopback addresses unless they are `isolated`. [`Self::set_up`] starts them.
    pub fn new(layout: Layout, isolated: bool) -> Result<Self> {
        let folder = tempfile::Builder::new().prefix("db-").tempdir()?;
        fs::set_permissions(folder.path(), fs::Permissions::from_mode(0o711))?;
        // A copy, because the user postgres cannot enter the cache directory.
        let patroni = succeed(script("../local/scripts/patroni.sh").output()?)?;
        copy(Path::new(patroni.trim()), &folder.path().join("patroni"))?;
        let names = match layout {
            Layout::Node => ["db-1", "db-2", "db-3"],
            Layout::NodeWithVoter => ["db-1", "db-2", "voter"],
            Layout::Guard => ["guard-1", "guard-2", "guard-3"],
        };
        let machines = names.iter().zip(2..).map(|(name, last)| match isolated {
            true => Machine::isolated(name, folder.path()),
            false => Ok(Machine::new(name, Ipv4Addr::new(127, 0, 0, last), folder.path())),
        });
        let machines = machines.collect::<Result<_>>()?;
        let ports = (0..4).map(|_| Port::lease()).collect::<Result<_>>()?;
        let cluster = Self { machines, layout, ports, folder };
        fs::create_dir(cluster.archive())?;
        fs::set_permissions(cluster.archive(), fs::Permissions::from_mode(0o777))?;
        cluster.prepare()?;
        Ok(cluster)
    }

    /// Runs `prepare.sh`.
    pub fn prepare(&self) -> Result<()> {
        let ports: Vec<_> = self.ports.iter().map(|port| port.number().to_string()).collect();
        let options: &[&str] = match self.layout {
            Layout::Node => &["--for", "node"],
            Layout::NodeWithVoter => &["--for", "node", "--voter"],
            Layout::Guard => &["--for", "guard"],
        };
        let mut prepare = script("prepare.sh");
        prepare.args(options).args(["--ports", &ports.join(",")]);
        prepare.args(self.machines.iter().map(|machine| machine.ip.to_string()));
        succeed(prepare.arg("--out").arg(self.prepared()).arg("--archive").arg(self.archive()).output()?).map(drop)
    }

    /// Runs `setup.sh` on each machine, and starts it.
    pub fn set_up(&mut self, options: &[&str]) -> Result<()> {
        for machine in &self.machines {
            succeed(machine.set_up(options)?)?;
        }
        self.machines.iter_mut().try_for_each(Machine::start)
    }

    /// Like an operator who goes from machine to machine: the third one joins when etcd already runs on two.
    async fn set_up_slowly(&mut self) -> Result<()> {
        for index in 0..3 {
            if index == 2 {
                // Until it has seen all its members, etcd reports a version that Patroni cannot use.
                let answers =
                    async || Ok(Probe::when(self.machines[0].log()?.contains("Etcd version"), (), String::new));
                self.explain(wait_for("etcd to run on two machines", PATIENCE, answers).await)?;
            }
            succeed(self.machines[index].set_up(&[])?)?;
            self.machines[index].start()?;
        }
        Ok(())
    }

    /// Waits until one data machine leads, and all others are its synchronous standbys. Returns the primary's index.
    pub async fn healthy(&self) -> Result<usize> {
        let standbys = if self.layout == Layout::NodeWithVoter { 1 } else { 2 };
        let look = async || {
            tokio::time::sleep(Duration::from_millis(250)).await;
            let asked = self.machines.iter().find(|machine| machine.is_on()).context("all machines are off")?;
            let list = tokio::task::block_in_place(|| self.members(asked)).map_err(unanswered)?;
            // Without etcd, Patroni answers with a page of text.
            let cluster: Value = serde_json::from_str(&list).unwrap_or_default();
            let Some(members) = cluster["members"].as_array() else { return Ok(Probe::Waiting(list)) };
            let follows = |member: &&Value| member["role"] == "quorum_standby" && member["state"] == "streaming";
            let leader = members.iter().find(|member| member["role"] == "leader" && member["state"] == "running");
            let primary = leader.and_then(|leader| self.machines.iter().position(|one| leader["name"] == one.name));
            Ok(match primary {
                Some(primary) if members.iter().filter(follows).count() == standbys => Probe::Ready(primary),
                _ => Probe::Waiting(list),
            })
        };
        self.explain(wait_for("a primary with all its standbys", PATIENCE, look).await)
    }

    /// Asks Patroni's API. `holdfast-postgres status` would start Python for each look.
    fn members(&self, machine: &Machine) -> Result<String> {
        let mut curl = Command::new("curl");
        curl.current_dir(self.prepared().join(&machine.name));
        curl.args(["--silent", "--show-error", "--noproxy", "*", "--max-time", "5"]);
        curl.args(["--cacert", "ca.pem", "--cert", "./machine.pem", "--key", "machine.key"]);
        succeed(curl.arg(format!("https://{}:{}/cluster", machine.ip, self.ports[1].number())).output()?)
    }

    /// Adds the last lines of every log to an error.
    pub fn explain<T>(&self, result: Result<T>) -> Result<T> {
        result
            .map_err(|error| anyhow!("{error:#}\n{}", self.machines.iter().map(Machine::log_tails).collect::<String>()))
    }

    pub fn archive(&self) -> PathBuf {
        self.folder.path().join("archive")
    }

    pub fn prepared(&self) -> PathBuf {
        self.folder.path().join("prepared")
    }

    /// Replaces the database's table in a program's configuration with the one from `prepare.sh`.
    fn configure(&self, configuration: &Path) -> Result<()> {
        let clients = self.prepared().join("clients");
        for file in ["postgres.password", "postgres-ca.pem"] {
            fs::copy(clients.join(file), configuration.with_file_name(file))?;
        }
        let table = fs::read_to_string(clients.join("postgres.toml"))?;
        let mut text = fs::read_to_string(configuration)?;
        let start = table.lines().next().and_then(|head| text.find(head)).context("there is no such table")?;
        let end = text[start..].find("\n[").map_or(text.len(), |length| start + length);
        text.replace_range(start..end, &table);
        Ok(fs::write(configuration, text)?)
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.folder.disable_cleanup(true);
            eprintln!("the cluster's files are kept in {}", self.folder.path().display());
        }
    }
}

/// A script in `deploy/postgres`.
pub fn script(name: &str) -> Command {
    Command::new(Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy/postgres").join(name))
}

/// The output of a command that must succeed.
pub fn succeed(output: Output) -> Result<String> {
    let [said, complained] = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes).into_owned());
    ensure!(output.status.success(), "{}\n{said}{complained}", output.status);
    Ok(said)
}

#[track_caller]
pub fn assert_refused(output: &Output, code: i32, message: &str) {
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.code() == Some(code) && said.contains(message), "no {code} with {message:?}: {output:?}");
}

pub fn copy(from: &Path, to: &Path) -> Result<()> {
    succeed(Command::new("cp").arg("--archive").args([from, to]).output()?).map(drop)
}
