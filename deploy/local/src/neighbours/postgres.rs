//! The deployment's own Postgres servers, on the loopback interface and with a password: one for the node's state, and
//! one for the guard that several signers share, which may have a synchronous standby.

use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use base64::{Engine, prelude::BASE64_STANDARD};
use bitcoin::hashes::{Hash, HashEngine, Hmac, HmacEngine, sha256};
use holdfast_postgres::server::cluster::{Cluster, HAS_SYNCHRONOUS_STANDBY, UNPRIVILEGED, hand_over, program};
use rustix::process::Signal;

use crate::{
    distance::Distance,
    files,
    ports::Port,
    process::{Launch, Process},
    wait::{Probe, wait_for},
};

const ADMINISTRATOR: &str = "postgres";
/// The options of `createdb` in docs/how-to/postgres.md.
const DOCUMENTED: &str = "TEMPLATE template0 ENCODING 'UTF8' LOCALE 'C'";
const START: Duration = Duration::from_secs(60);

#[derive(Debug)]
pub struct Postgres {
    process: Process,
    port: Port,
    distance: Option<Distance>,
    cluster: Cluster,
    database: &'static str,
    user: &'static str,
    password_file: PathBuf,
}

/// A server's purpose.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Contents {
    /// The state of the node. The replicas own the database, and create its tables.
    Node,
    /// The guard of several signers. They do not own the database, so that none of them can rewrite the history.
    Guard,
}

/// Where and how to create a server.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Site<'a> {
    pub folder: &'a Path,
    pub logs: &'a Path,
    /// Turns fsync on, and gives logins their usual cost.
    pub durable: bool,
    /// The round-trip time to the programs that use it.
    pub distance: Option<Duration>,
}

/// A copy of all files of a stopped Postgres.
#[derive(Debug)]
pub struct Backup {
    copy: PathBuf,
}

impl Contents {
    /// The name of the process and of its folder, the database, and the user of the programs.
    const fn names(self) -> [&'static str; 3] {
        match self {
            Self::Node => ["postgres", "holdfast", "holdfast"],
            Self::Guard => ["guard", "holdfast_guard", "holdfast_signer"],
        }
    }
}

impl Postgres {
    /// Creates a cluster, starts it, and creates the database and its user.
    pub(crate) async fn create(purpose: Contents, site: Site<'_>) -> Result<Self> {
        let [name, database, user] = purpose.names();
        let password_file = site.folder.join(format!("{name}-password"));
        let password = files::random_hex();
        files::write_secret(&password_file, &password)?;
        let postgres = Self::new(name, site, (database, user), files::random_hex(), password_file)?;
        postgres.cluster.create().context("creating a Postgres cluster (can the user postgres enter the folder?)")?;
        let owner = if purpose == Contents::Node { user } else { ADMINISTRATOR };
        // The passwords need no quoting: they are hex digits, or Base64 in a verifier.
        let stored = |password: &str| if site.durable { password.to_owned() } else { cheap_verifier(password) };
        let sql = format!(
            "ALTER ROLE {ADMINISTRATOR} PASSWORD '{}'\nCREATE ROLE {user} LOGIN PASSWORD '{}'\n\
             CREATE DATABASE {database} OWNER {owner} {DOCUMENTED}",
            stored(&postgres.cluster.password),
            stored(&password)
        );
        postgres.cluster.secure(&sql).context("creating the database")?;
        postgres.start().await?;
        Ok(postgres)
    }

    /// Creates a durable server for another program, in a new folder.
    pub async fn create_apart(folder: &Path) -> Result<Self> {
        fs::create_dir(folder)?;
        Self::create(Contents::Node, Site { folder, logs: folder, durable: true, distance: None }).await
    }

    /// Creates a standby. From now on, each commit here waits until it is on both servers.
    pub(crate) async fn create_standby(&self, site: Site<'_>) -> Result<Self> {
        let name = format!("{}-standby", self.process.name());
        // The standby copies this setting, and after a promotion it waits for the other one.
        let names = format!("ALTER SYSTEM SET synchronous_standby_names = '\"{}\", \"{name}\"'", self.process.name());
        self.administer(&names).await?;
        self.administer("SELECT pg_reload_conf()").await?;
        let password = self.cluster.password.clone();
        let standby = Self::new(&name, site, (self.database, self.user), password, self.password_file.clone())?;
        standby.follow(self).await?;
        Ok(standby)
    }

    /// Chooses a port, and creates a folder for the cluster.
    fn new(
        name: &str,
        site: Site<'_>,
        (database, user): (&'static str, &'static str),
        password: String,
        password_file: PathBuf,
    ) -> Result<Self> {
        let data = site.folder.join(name);
        fs::create_dir(&data)?;
        hand_over(&data)?;
        let port = Port::lease()?;
        let cluster = Cluster { data: data.join("cluster"), port: port.number(), superuser: ADMINISTRATOR, password };
        let process = Process::new(name, launch(name, &cluster, site.durable)?, site.logs);
        let distance = site.distance.map(|round_trip| Distance::to(port.number(), round_trip)).transpose()?;
        Ok(Self { process, port, distance, cluster, database, user, password_file })
    }

    /// Starts a second server from a backup. This one keeps running.
    pub async fn start_copy(&self, backup: &Backup, logs: &Path) -> Result<Self> {
        let (port, data) = (Port::lease()?, backup.copy.with_extension("running"));
        files::replace(&data, &backup.copy)?;
        let cluster = Cluster { data, port: port.number(), ..self.cluster.clone() };
        let process = Process::new("postgres-copy", launch("postgres-copy", &cluster, false)?, logs);
        let (distance, database, user, password_file) = (None, self.database, self.user, self.password_file.clone());
        let postgres = Self { process, port, distance, cluster, database, user, password_file };
        postgres.start().await?;
        Ok(postgres)
    }

    pub fn port(&self) -> u16 {
        self.port.number()
    }

    /// The port for other machines, behind the distance that [`Builder::distance`](crate::Builder::distance) sets.
    pub fn distant_port(&self) -> u16 {
        self.distance.as_ref().map_or(self.port(), Distance::port)
    }

    pub fn database(&self) -> &'static str {
        self.database
    }

    /// The user of Holdfast's programs.
    pub fn user(&self) -> &'static str {
        self.user
    }

    /// The file with the user's password.
    pub fn password_file(&self) -> &Path {
        &self.password_file
    }

    pub fn process(&self) -> &Process {
        &self.process
    }

    /// Starts it, and waits until it answers. Starts it again if it exits at once: after a kill, processes of the old
    /// server can hold its shared memory for a moment.
    pub async fn start(&self) -> Result<()> {
        wait_for("postgres to answer", START, async || {
            if !self.process.is_running() {
                self.process.start()?;
            }
            match self.cluster.admin("postgres").await {
                Ok(_) => Ok(Probe::Ready(())),
                Err(error) => Ok(Probe::Waiting(format!("{error:?}\n{}", self.process.log_tail(5)))),
            }
        })
        .await
    }

    /// Sends `SIGKILL` to the postmaster. Its children notice that and end.
    pub fn kill(&self) -> Result<()> {
        self.process.kill()
    }

    /// Stops it, copies all its files, and starts it again.
    pub async fn back_up(&self) -> Result<Backup> {
        self.stop()?;
        let copy = self.cluster.data.with_file_name(format!("backup-{}", files::random_hex()));
        files::replace(&copy, &self.cluster.data)?;
        self.start().await?;
        Ok(Backup { copy })
    }

    /// Stops it, replaces all its files with those of the backup, and starts it again. Returns what was replaced.
    pub async fn restore(&self, backup: &Backup) -> Result<Backup> {
        self.stop()?;
        let replaced = self.cluster.data.with_file_name(format!("backup-{}", files::random_hex()));
        fs::rename(&self.cluster.data, &replaced)?;
        files::replace(&self.cluster.data, &backup.copy)?;
        self.start().await?;
        Ok(Backup { copy: replaced })
    }

    /// Stops it, and copies its files and passwords into the folder.
    pub(crate) fn save(&self, folder: &Path) -> Result<()> {
        // The last checkpoint of a large database takes a while.
        self.process.stop(Signal::INT, Duration::from_secs(120))?;
        files::replace(&folder.join("cluster"), &self.cluster.data)?;
        files::replace(&folder.join("password"), &self.password_file)?;
        files::write_secret(&folder.join("administrator-password"), &self.cluster.password)
    }

    pub(crate) async fn restore_saved(&mut self, folder: &Path) -> Result<()> {
        self.stop()?;
        files::replace(&self.cluster.data, &folder.join("cluster"))?;
        files::replace(&self.password_file, &folder.join("password"))?;
        self.cluster.password = fs::read_to_string(folder.join("administrator-password"))?;
        self.start().await?;
        // The saved cluster may have a cheap verifier, which would flatter a benchmark.
        let password = fs::read_to_string(&self.password_file)?;
        self.administer(&format!("ALTER ROLE {} PASSWORD '{password}'", self.user)).await
    }

    /// Replaces all its data with a copy of `primary`'s, and follows it from there. Returns when the commits there wait
    /// for this server.
    pub async fn follow(&self, primary: &Self) -> Result<()> {
        self.stop()?;
        if self.cluster.data.exists() {
            // Processes of a killed server may still write into their folder.
            fs::rename(
                &self.cluster.data,
                self.cluster.data.with_file_name(format!("former-{}", files::random_hex())),
            )?;
        }
        self.cluster.create_standby(primary.distant_port()).context("copying a Postgres cluster")?;
        self.start().await?;
        wait_for("the standby to be synchronous", START, async || {
            let is_synchronous = primary.administrator().await?.query_one(HAS_SYNCHRONOUS_STANDBY, &[]).await?.get(0);
            Ok(Probe::when(is_synchronous, (), || self.process.log_tail(5)))
        })
        .await
    }

    /// Turns a standby into the primary.
    pub async fn promote(&self) -> Result<()> {
        let promoted = self.cluster.promote().await?;
        ensure!(promoted, "{} was not promoted:\n{}", self.process.name(), self.process.log_tail(5));
        Ok(())
    }

    /// Returns the files of an asynchronous standby that receives nothing after this moment.
    pub fn lagging_standby(&self) -> Result<Backup> {
        let copy = self.cluster.data.with_file_name(format!("standby-{}", files::random_hex()));
        let standby = Cluster { data: copy.clone(), ..self.cluster.clone() };
        standby.create_standby(self.port()).context("copying a Postgres cluster")?;
        Ok(Backup { copy })
    }

    /// Crashes the server, and promotes a [lagging standby](Self::lagging_standby) at the same address.
    pub async fn fail_over(&self, standby: &Backup) -> Result<()> {
        self.process.stop(Signal::QUIT, Duration::from_secs(10))?;
        fs::remove_dir_all(&self.cluster.data)?;
        fs::rename(&standby.copy, &self.cluster.data)?;
        self.start().await?;
        self.promote().await
    }

    /// Ends all connections of Holdfast's programs.
    pub async fn cut_connections(&self) -> Result<()> {
        let cut = "SELECT count(pg_terminate_backend(pid)) FROM pg_stat_activity WHERE usename = $1";
        let cut: i64 = self.administrator().await?.query_one(cut, &[&self.user]).await?.get(0);
        ensure!(cut > 0, "there was no connection to cut");
        Ok(())
    }

    /// Runs SQL as the administrator, in the programs' database.
    pub async fn administer(&self, sql: &str) -> Result<()> {
        Ok(self.administrator().await?.batch_execute(sql).await?)
    }

    /// The programs' database as SQL that a client can run.
    pub fn dump(&self) -> Result<String> {
        let server =
            ["--host=127.0.0.1".into(), format!("--port={}", self.port()), format!("--username={}", self.user)];
        let what = ["--inserts", "--no-owner", "--no-privileges", self.database].map(str::to_owned);
        let dump = Launch::new(program("pg_dump")?, server.into_iter().chain(what));
        let dump = dump.env("PGPASSWORD", fs::read_to_string(&self.password_file)?).run()?;
        // Lines that begin with a backslash are for `psql`.
        Ok(dump.split_inclusive('\n').filter(|line| !line.starts_with('\\')).collect())
    }

    /// Drops the node's database and creates an empty one.
    pub async fn lose_database(&self) -> Result<()> {
        let administrator = self.cluster.admin("postgres").await?;
        let (user, database) = (self.user, self.database);
        administrator.batch_execute(&format!("DROP DATABASE {database} WITH (FORCE)")).await?;
        administrator.batch_execute(&format!("CREATE DATABASE {database} OWNER {user}")).await?;
        Ok(())
    }

    pub(crate) fn stop(&self) -> Result<()> {
        self.process.stop(Signal::INT, Duration::from_secs(10))
    }

    /// Connects to the programs' database as their user.
    pub async fn client(&self) -> Result<tokio_postgres::Client> {
        let password = fs::read_to_string(&self.password_file)?;
        Ok(self.cluster.connect(self.user, &password, self.database).await?)
    }

    async fn administrator(&self) -> Result<tokio_postgres::Client> {
        Ok(self.cluster.admin(self.database).await?)
    }
}

/// Returns a SCRAM verifier (RFC 5802) with one iteration. Postgres' own 4,096 make each login of a debug build slow, and a
/// random password needs no stretching.
fn cheap_verifier(password: &str) -> String {
    let hmac = |key: &[u8], message: &[u8]| {
        let mut engine = HmacEngine::<sha256::Hash>::new(key);
        engine.input(message);
        Hmac::<sha256::Hash>::from_engine(engine).to_byte_array()
    };
    let salt = files::random_hex();
    let salted = hmac(password.as_bytes(), &[salt.as_bytes(), &1u32.to_be_bytes()[..]].concat());
    let stored_key = BASE64_STANDARD.encode(sha256::Hash::hash(&hmac(&salted, b"Client Key")).to_byte_array());
    let server_key = BASE64_STANDARD.encode(hmac(&salted, b"Server Key"));
    format!("SCRAM-SHA-256$1:{}${stored_key}:{server_key}", BASE64_STANDARD.encode(salt))
}

fn launch(name: &str, cluster: &Cluster, durable: bool) -> Result<Launch> {
    let on_off = if durable { "on" } else { "off" };
    let settings = [
        // The name under which a standby follows.
        format!("cluster_name={name}"),
        format!("fsync={on_off}"),
        format!("full_page_writes={on_off}"),
        "shared_buffers=64MB".into(),
        "max_connections=60".into(),
        "log_line_prefix=%m [%p] %a ".into(),
        // After a crash, flush the whole disk at once, and not thousands of files one by one.
        "recovery_init_sync_method=syncfs".into(),
    ];
    Ok(Launch::new(program("postgres")?, cluster.arguments(&settings)).unprivileged(UNPRIVILEGED))
}
