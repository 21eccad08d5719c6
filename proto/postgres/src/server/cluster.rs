//! Creates, copies and reaches a cluster. Its owner runs the server's process.

use std::fs::{self, File, Permissions};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io::{self, Seek, Write};
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use rustix::process::geteuid;
use tokio_postgres::{Client, Error, NoTls};

/// Postgres refuses to run as root. Debian's packages create this user for it.
pub const UNPRIVILEGED: &str = "postgres";
/// Asks a primary whether its commits wait for a standby that is connected.
pub const HAS_SYNCHRONOUS_STANDBY: &str = "SELECT EXISTS (SELECT FROM pg_stat_replication WHERE sync_state = 'sync')";

/// The files of a server on the loopback interface.
#[derive(Clone, Debug)]
pub struct Cluster {
    /// The folder above it must have been [handed over](hand_over).
    pub data: PathBuf,
    pub port: u16,
    pub superuser: &'static str,
    pub password: String,
}

impl Cluster {
    /// Creates a cluster that asks for no password. Unpacks an earlier result of `initdb` if there is one.
    pub fn create(&self) -> io::Result<()> {
        self.create_with(&std::env::temp_dir())
    }

    pub(super) fn create_with(&self, cache: &Path) -> io::Result<()> {
        let options = ["--no-sync", "--auth=trust", "--encoding=UTF8", "--locale=C", "--username", self.superuser];
        let (server, user, mut key) = (program("postgres")?, geteuid().as_raw(), DefaultHasher::new());
        (&server, server.metadata()?.ctime(), options, user).hash(&mut key);
        // One file, so that it appears at once, and no cleaner of old files can remove a part of it.
        let archive = cache.join(format!("holdfast-initdb-{:x}.tar", key.finish()));
        let tar = |mode| {
            let mut tar = command("tar");
            tar.args([mode, "--file=-", "--directory"]).arg(&self.data).arg(".");
            tar
        };
        if archive.symlink_metadata().is_ok_and(|file| file.is_file() && file.uid() == user) {
            fs::create_dir(&self.data)?;
            hand_over(&self.data)?;
            match File::open(&archive).and_then(|archive| run(tar("--extract").stdin(archive))) {
                Ok(()) => return Ok(()),
                Err(_) => fs::remove_dir_all(&self.data)?,
            }
        }
        run(command(program("initdb")?).args(options).arg(&self.data))?;
        // If this fails, the next cluster only takes longer.
        let _ = tempfile::NamedTempFile::new_in(cache).and_then(|new| {
            run(tar("--create").stdout(new.reopen()?))?;
            new.as_file().sync_all()?;
            Ok(new.persist(&archive)?)
        });
        Ok(())
    }

    /// Before the first start: makes every login need a password, and runs `sql`, which has one statement in each line.
    pub fn secure(&self, sql: &str) -> io::Result<()> {
        // Isolated hosts have other loopback addresses.
        let clients = ["all", "replication"].map(|database| format!("host {database} all 127.0.0.0/8 scram-sha-256\n"));
        fs::write(self.data.join("pg_hba.conf"), clients.concat())?;
        let mut input = tempfile::tempfile()?;
        writeln!(input, "ALTER ROLE {} PASSWORD '{}'\n{sql}", self.superuser, self.password)?;
        input.rewind()?;
        let options = ["--single", "--fsync=off", "--exit_on_error=on", "-D"];
        run(command(program("postgres")?).args(options).arg(&self.data).arg("postgres").stdin(input))
    }

    /// Creates a hot standby of the server at this port.
    pub fn create_standby(&self, primary: u16) -> io::Result<()> {
        let mut copy = command(program("pg_basebackup")?);
        copy.args(["--no-sync", "--no-manifest", "--checkpoint=fast", "--write-recovery-conf", "--host=127.0.0.1"]);
        copy.args(["--port", &primary.to_string(), "--username", self.superuser, "--pgdata"]).arg(&self.data);
        run(copy.env("PGPASSWORD", &self.password))
    }

    /// The arguments of the program `postgres`, with these settings of the form `name=value`.
    pub fn arguments(&self, settings: &[String]) -> Vec<String> {
        let port = format!("port={}", self.port);
        // The last one says how soon a standby connects again.
        let all = [
            port.as_str(),
            "listen_addresses=127.0.0.1",
            "unix_socket_directories=",
            "wal_retrieve_retry_interval=200ms",
        ];
        let all = all.into_iter().chain(settings.iter().map(String::as_str)).map(|setting| format!("--{setting}"));
        ["-D".into(), self.data.display().to_string()].into_iter().chain(all).collect()
    }

    /// Turns a standby into the primary, and returns whether that has worked.
    pub async fn promote(&self) -> Result<bool, Error> {
        self.admin("postgres").await?.query_one("SELECT pg_promote()", &[]).await?.try_get(0)
    }

    pub async fn admin(&self, database: &str) -> Result<Client, Error> {
        self.connect(self.superuser, &self.password, database).await
    }

    pub async fn connect(&self, user: &str, password: &str, database: &str) -> Result<Client, Error> {
        let mut config = tokio_postgres::Config::new();
        config.host("127.0.0.1").port(self.port).user(user).password(password).dbname(database);
        let (client, connection) = config.connect_timeout(Duration::from_secs(5)).connect(NoTls).await?;
        // Ends with the client. The client's next call reports its error.
        tokio::spawn(connection);
        Ok(client)
    }
}

/// One of the newest Postgres' programs. Debian has a folder for each version, none of them in PATH.
pub fn program(name: &str) -> io::Result<PathBuf> {
    let has_server = |bin: &PathBuf| bin.join("initdb").exists() && bin.join("postgres").exists();
    let versions = fs::read_dir("/usr/lib/postgresql").into_iter().flatten().flatten();
    let versions =
        versions.filter_map(|at| Some((at.file_name().to_str()?.parse::<u32>().ok()?, at.path().join("bin"))));
    let newest = versions.filter(|(_, bin)| has_server(bin)).max().map(|(_, bin)| bin);
    let bin = newest.or_else(|| std::env::split_paths(&std::env::var_os("PATH")?).find(has_server));
    Ok(bin.ok_or_else(|| io::Error::other("no Postgres server found: run 'make system' to install it"))?.join(name))
}

/// Gives a file or a folder to the user that Postgres runs as, and closes it to all others.
pub fn hand_over(path: &Path) -> io::Result<()> {
    if geteuid().is_root() {
        let ids = fs::read_to_string("/etc/passwd")?.lines().find_map(|line| {
            let mut fields = line.strip_prefix(UNPRIVILEGED)?.strip_prefix(':')?.split(':');
            Some((fields.nth(1)?.parse().ok()?, fields.next()?.parse().ok()?))
        });
        let (user, group) = ids.ok_or_else(|| io::Error::other("there is no user postgres: run 'make system'"))?;
        chown(path, Some(user), Some(group))?;
    }
    fs::set_permissions(path, Permissions::from_mode(if path.is_dir() { 0o700 } else { 0o600 }))
}

/// Runs as Postgres' user, and ends with the thread that starts it.
pub(super) fn command(program: impl AsRef<Path>) -> Command {
    let mut command = Command::new("setpriv");
    if geteuid().is_root() {
        command.args(["--reuid", UNPRIVILEGED, "--regid", UNPRIVILEGED, "--clear-groups"]);
    }
    command.args(["--pdeathsig", "QUIT"]).arg(program.as_ref()).current_dir("/");
    command
}

fn run(command: &mut Command) -> io::Result<()> {
    let ended = command.output()?;
    let failed = || io::Error::other(format!("{}: {}", ended.status, String::from_utf8_lossy(&ended.stderr).trim()));
    ended.status.success().then_some(()).ok_or_else(failed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cache_is_used_unless_it_is_damaged_or_missing() {
        let [folder, cache] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        hand_over(folder.path()).unwrap();
        // Each run of `initdb` writes another identifier into this file.
        let create = |name, cache: &Path| {
            let cluster = Cluster { data: folder.path().join(name), port: 0, superuser: "a", password: String::new() };
            cluster.create_with(cache).unwrap();
            fs::read(cluster.data.join("global/pg_control")).unwrap()
        };
        let first = create("first", cache.path());
        assert!(create("cached", cache.path()) == first);
        fs::write(fs::read_dir(&cache).unwrap().next().unwrap().unwrap().path(), "damaged").unwrap();
        assert!(create("damaged", cache.path()) != first);
        assert!(create("missing", &cache.path().join("missing")) != first);
    }
}
