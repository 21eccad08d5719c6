//! Postgres servers for tests, each on a free port and with a temporary folder.
//!
//! - [`cluster`]: a server's files and logins, also for the demo and the benchmarks;
//! - [`Server`]: one server; [`Pair`]: a primary whose commits wait for its standby;
//! - [`Proxy`]: cuts connections at the worst moment.

pub mod cluster;
mod pair;
mod port;
mod proxy;

use std::path::Path;
use std::process::{Child, ChildStdin, Command, Stdio};
use std::time::{Duration, Instant};

use tokio_postgres::Client;

use cluster::{Cluster, hand_over};
pub use pair::{Pair, set};
pub use port::reserve_address;
pub use proxy::Proxy;

use crate::{NewestTimeline, PgConfig, PgServer, PgTls};

const MEMORY: &str = "/dev/shm";

/// It ends with the thread that started it.
pub struct Server {
    folder: tempfile::TempDir,
    cluster: Cluster,
    pub port: u16,
    options: Vec<String>,
    process: Option<Child>,
}

impl Server {
    /// Keeps its files in memory if there is room. They outlast its processes there too, and fsync costs nothing.
    pub async fn start(options: &[&str]) -> Self {
        let has_room = rustix::fs::statvfs(MEMORY).is_ok_and(|memory| memory.f_bavail * memory.f_frsize > 2 << 30);
        let home = if has_room { MEMORY.into() } else { std::env::temp_dir() };
        Self::made_by(&home, options, Cluster::create).await
    }

    /// With Postgres' own settings, for measurements.
    pub async fn on_disk() -> Self {
        Self::made_by(&std::env::temp_dir(), &[], Cluster::create).await
    }

    /// A hot standby that streams from `primary`, with the same options.
    pub async fn standby_of(primary: &Self) -> Self {
        let options: Vec<_> = primary.options.iter().map(String::as_str).collect();
        Self::made_by(primary.folder().parent().unwrap(), &options, |new| new.create_standby(primary.port)).await
    }

    /// An empty server with the same options and another `system_identifier`. All others share one run of `initdb`.
    pub async fn unrelated_to(other: &Self) -> Self {
        let options: Vec<_> = other.options.iter().map(String::as_str).collect();
        let no_cache = other.folder().join("no-cache");
        Self::made_by(other.folder().parent().unwrap(), &options, |new| new.create_with(&no_cache)).await
    }

    /// Replaces the tables of `other` with ours. Like logical replication, it copies the rows, and leaves each sequence
    /// at its start.
    pub fn copy_rows_to(&self, other: &Self) {
        let run = |server: &Self, program: &str, arguments: &[&str]| {
            let url = format!("postgres://holdfast@127.0.0.1:{}/postgres", server.port);
            let ended = server.command(program).args(arguments).arg(url).output().unwrap();
            assert!(ended.status.success(), "{program}: {}", String::from_utf8_lossy(&ended.stderr));
            String::from_utf8(ended.stdout).unwrap()
        };
        let dump = run(self, "pg_dump", &["--clean", "--if-exists"]);
        let lines: Vec<_> = dump.lines().filter(|line| !line.starts_with("SELECT pg_catalog.setval")).collect();
        other.write_for_postgres("copy.sql", &lines.join("\n"));
        run(other, "psql", &["-qX1", "--set=ON_ERROR_STOP=1", "--file=copy.sql"]);
    }

    async fn made_by(home: &Path, options: &[&str], create: impl FnOnce(&Cluster) -> std::io::Result<()>) -> Self {
        let folder = tempfile::Builder::new().prefix("holdfast-postgres-").tempdir_in(home).unwrap();
        hand_over(folder.path()).unwrap();
        let data = folder.path().join("data");
        let mut cluster = Cluster { data, port: 0, superuser: "holdfast", password: String::new() };
        create(&cluster).unwrap();
        cluster.port = reserve_address().port();
        let options = options.iter().map(|option| option.to_string()).collect();
        let mut server = Self { folder, port: cluster.port, cluster, options, process: None };
        server.launch().await;
        server
    }

    /// Without fsync, which only matters for power failures.
    pub async fn quick() -> Self {
        Self::start(&["fsync=off", "autovacuum=off"]).await
    }

    pub async fn launch(&mut self) {
        let log = std::fs::OpenOptions::new().create(true).append(true).open(self.folder.path().join("log")).unwrap();
        let deadline = Instant::now() + Duration::from_secs(60);
        loop {
            let mut command = self.command("postgres");
            command.args(self.cluster.arguments(&self.options));
            command.stdin(Stdio::null()).stdout(log.try_clone().unwrap()).stderr(log.try_clone().unwrap());
            let mut process = command.spawn().unwrap();
            while process.try_wait().unwrap().is_none() {
                if self.cluster.admin("postgres").await.is_ok() {
                    self.process = Some(process);
                    return;
                }
                assert!(Instant::now() < deadline, "postgres does not start: {}", self.log());
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
            // The shared memory of a killed server may still exist for a moment.
            assert!(Instant::now() < deadline, "postgres does not start: {}", self.log());
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    /// Kills the server; the next start recovers from the write-ahead log.
    pub fn crash(&mut self) {
        if let Some(mut process) = self.process.take() {
            signal("QUIT", process.id());
            process.wait().unwrap();
        }
    }

    /// Stops all of the server's processes, like a machine that hangs. Its kernel still accepts connections.
    pub fn freeze(&self) -> Frozen {
        let main = self.process.as_ref().unwrap().id();
        signal("STOP", main);
        // Each has a process group of its own.
        let children = std::fs::read_to_string(format!("/proc/{main}/task/{main}/children")).unwrap();
        let frozen = Frozen(children.split_whitespace().map(str::to_owned).chain([main.to_string()]).collect());
        frozen.signal("-STOP");
        frozen
    }

    pub fn config(&self) -> PgConfig {
        self.config_of("postgres")
    }

    pub fn config_of(&self, database: &str) -> PgConfig {
        PgConfig {
            table: "postgres",
            servers: vec![PgServer { host: "127.0.0.1".into(), port: self.port }],
            database: database.into(),
            user: "holdfast".into(),
            password_file: None,
            url_file: None,
            tls: PgTls::Disable,
            certificate: None,
            copies: None,
            timeline: NewestTimeline::default(),
        }
    }

    /// A superuser's connection.
    pub async fn admin(&self) -> Client {
        self.cluster.admin("postgres").await.unwrap()
    }

    pub async fn admin_of(&self, database: &str) -> Client {
        self.cluster.admin(database).await.unwrap()
    }

    /// A client in its own process, which you can freeze.
    pub fn psql(&self) -> Psql {
        let mut process = self
            .command("psql")
            .args(["-qAtX", "-h", "127.0.0.1", "-p", &self.port.to_string(), "-U", "holdfast", "postgres"])
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .spawn()
            .unwrap();
        let input = process.stdin.take().unwrap();
        Psql { process, input }
    }

    pub fn folder(&self) -> &Path {
        self.folder.path()
    }

    /// Writes a file that only the server's user may read, as Postgres requires for keys.
    pub fn write_for_postgres(&self, name: &str, text: &str) {
        let path = self.folder().join(name);
        std::fs::write(&path, text).unwrap();
        hand_over(&path).unwrap();
    }

    pub fn log(&self) -> String {
        std::fs::read_to_string(self.folder.path().join("log")).unwrap_or_default()
    }

    /// Runs as an unprivileged user, as Postgres requires, and ends when the test ends. `program` is one of Postgres',
    /// or an absolute path.
    pub fn command(&self, program: &str) -> Command {
        let mut command = cluster::command(cluster::program(program).unwrap());
        command.current_dir(self.folder.path());
        command
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.crash();
    }
}

/// The processes continue when this is dropped.
pub struct Frozen(Vec<String>);

impl Frozen {
    fn signal(&self, name: &str) {
        // One of them may just have ended.
        Command::new("kill").arg(name).args(&self.0).stderr(Stdio::null()).status().unwrap();
    }
}

impl Drop for Frozen {
    fn drop(&mut self) {
        self.signal("-CONT");
    }
}

pub struct Psql {
    process: Child,
    input: ChildStdin,
}

impl Psql {
    pub fn say(&mut self, sql: &str) {
        use std::io::Write;
        writeln!(self.input, "{sql}").unwrap();
        self.input.flush().unwrap();
    }

    pub fn freeze(&self) {
        signal("STOP", self.process.id());
    }
}

impl Drop for Psql {
    fn drop(&mut self) {
        signal("KILL", self.process.id());
        let _ = self.process.wait();
    }
}

/// Waits until a query returns true.
pub async fn until(client: &Client, sql: &str) {
    let deadline = Instant::now() + Duration::from_secs(20);
    while !client.query_one(sql, &[]).await.unwrap().get::<_, bool>(0) {
        assert!(Instant::now() < deadline, "never became true: {sql}");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

fn signal(name: &str, pid: u32) {
    let status = Command::new("kill").args([&format!("-{name}"), &pid.to_string()]).status().unwrap();
    assert!(status.success(), "kill -{name} {pid}");
}
