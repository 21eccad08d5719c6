//! Writes the folders. It changes none until it has the contents of all.
//!
//! A machine's folder has `install.sh`, and for each of its programs a configuration and a subfolder with the files that
//! this names. The paths are relative, so the programs can also run from there.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use holdfast_input::file;
use holdfast_ops::exit::Exit;
use holdfast_proto::identity::Role;
use toml::{Table, Value};
use zeroize::Zeroizing;

use super::{
    authority::Authority,
    description::{Cluster, Description, GATEWAY, MONITOR},
    disk::{cannot_read, checksum, entries, put, read, read_optional, remove},
    keys::one_or_many,
    moves,
    settings::visit_files,
    stale,
    steps::{DATABASE_PACKAGE, Step},
};
use crate::failure::Failure;

const INSTALL: &str = include_str!("install.sh");
/// What `install.sh` includes, from its folder `install`.
const PARTS: [(&str, &str); 2] =
    [("install/files.sh", include_str!("install/files.sh")), ("install/signer.sh", include_str!("install/signer.sh"))];
pub const PROGRAMS: [&str; 7] = ["signer", "node", "front", "gateway", "monitor", "cli", "postgres"];

/// Fails if a file that must be copied cannot be read.
pub fn check_files(description: &Description) -> Result<(), Failure> {
    let mut check = |_: &str, path: &mut String| match description.machine_files.contains(path) {
        true => Ok(()),
        false => read(&description.directory.join(&*path)).map(drop),
    };
    let checked = description.tables().into_iter().try_for_each(|(_, keys)| visit_files(&mut keys.clone(), &mut check));
    checked.map_err(|failure| {
        failure.hint("init copies the files that machines.toml names: put this one there, or list it in machine_files")
    })
}

pub struct Folders<'a> {
    description: &'a Description,
    authority: &'a Authority<'a>,
    files: BTreeMap<PathBuf, Zeroizing<String>>,
    steps: Vec<Step>,
    warnings: Vec<String>,
}

impl<'a> Folders<'a> {
    pub fn new(
        description: &'a Description,
        authority: &'a Authority<'a>,
        postgres_scripts: &Path,
    ) -> Result<Self, Failure> {
        let mut this = Self { description, authority, files: BTreeMap::new(), steps: Vec::new(), warnings: Vec::new() };
        let [database, guard] = [("node", &description.database), ("guard", &description.guard)]
            .map(|(purpose, cluster)| cluster.as_ref().map(|cluster| this.cluster(purpose, cluster, postgres_scripts)));
        let (database, guard) = (database.transpose()?, guard.transpose()?);

        for (index, host) in description.installed_on("signer").iter().enumerate() {
            this.signer(host, guard.as_ref())?;
            this.mark(host, "creates-keys", index == 0);
            this.add(host, "creates-pins", "");
        }
        for host in description.installed_on("node") {
            let settings =
                this.server(host, "node", (Role::Replica, host), description.node_settings(host, database.as_ref()))?;
            this.configuration(host, "node", &settings, &["holdfast-node"]);
            this.mark(host, "creates-database", description.has_local_database());
        }
        for host in description.installed_on("front") {
            let settings = this.server(host, "front", (Role::Front, host), description.front_settings(host))?;
            this.configuration(host, "front", &settings, &["holdfast-front"]);
        }
        for host in description.installed_on("gateway") {
            let settings =
                this.server(host, "gateway", (Role::Operator, GATEWAY), description.gateway_settings(host))?;
            this.configuration(host, "gateway", &settings, &["holdfast-gateway"]);
            for file in authority.gateway_files()? {
                this.copy(host, "gateway", &file)?;
            }
        }
        if let Some(platform) = description.platform() {
            let files = platform.files(description, authority)?;
            this.files.extend(files.into_iter().map(|(path, content)| (PathBuf::from(path), content)));
        }
        if let Some(host) = &description.monitor {
            this.operator(host, "monitor", MONITOR, description.operator_settings())?;
            this.add(host, "monitor/prometheus.yml", &description.prometheus_settings());
            for token in ["node", "signer"].into_iter().filter_map(|program| description.monitors_token(program)) {
                this.copy(host, "monitor", &authority.secret(token)?)?;
            }
        }
        for (index, name) in description.operators.iter().enumerate() {
            let host =
                if index == 0 && description.is_local() { "localhost".into() } else { format!("operator-{name}") };
            this.operator(&host, "cli", name, description.operator_settings())?;
        }
        Ok(this)
    }

    /// Returns the steps of the install in their order, and warnings.
    pub fn write(mut self, out: &Path) -> Result<(Vec<Step>, Vec<String>), Failure> {
        let earlier: Vec<_> = entries(out)?.into_iter().filter(|folder| folder.join("install.sh").exists()).collect();
        let (known, rotations) = (self.known(&earlier)?, self.authority.rotations()?);
        let mut steps = std::mem::take(&mut self.steps);
        for step in steps.iter_mut().filter(|step| !step.is_database()) {
            if let Some(settings) = self.files.get(&Path::new(&step.host).join("signer.toml")) {
                step.moves_from = moves::keep_old_custody(&out.join(&step.host), settings)?;
            }
        }
        for Step { host, .. } in &steps {
            let records = [("install/known", known.as_str()), ("install/rotations", rotations.as_str())];
            for (name, content) in records.into_iter().chain(PARTS).chain([("install.sh", INSTALL)]) {
                self.add(host, name, content);
            }
            for file in entries(&self.authority.folder.join("adopted").join(host))? {
                self.copy(host, "install/adopted", &file)?;
            }
            // The pins come from a signer, so `init` could not write them again.
            for program in ["gateway", "cli"] {
                let pins = out.join(host).join(program).join("pins");
                if pins.exists() && self.files.contains_key(&Path::new(host).join(format!("{program}.toml"))) {
                    self.copy(host, program, &pins)?;
                }
            }
        }
        let current: BTreeSet<_> = self.files.keys().map(|file| out.join(file)).collect();
        for folder in &earlier {
            stale::written_files(folder)?
                .iter()
                .filter(|file| !current.contains(*file))
                .try_for_each(|file| remove(file))?;
            stale::remove_empty_folders(folder);
        }
        for (file, content) in &self.files {
            let mode = match file.extension().and_then(|ending| ending.to_str()) {
                Some("sh") => 0o755,
                Some("toml") => 0o644,
                _ => 0o600,
            };
            put(&out.join(file), content, mode)?;
        }
        Ok((steps, self.warnings))
    }

    /// The checksums of the configurations and certificates that a release has written whose `install.sh` kept no records.
    fn known(&self, earlier: &[PathBuf]) -> Result<String, Failure> {
        let record = self.authority.folder.join("known");
        let mut known: BTreeSet<_> = read_optional(&record)?.lines().map(String::from).collect();
        let mut places = Vec::from_iter((!record.exists()).then(|| self.authority.folder.join("issued")));
        for folder in earlier.iter().filter(|folder| !folder.join("install").exists()) {
            places.extend(PROGRAMS.map(|program| folder.join(program)).into_iter().chain([folder.clone()]));
        }
        for place in places {
            for file in entries(&place)? {
                if file.extension().is_some_and(|ending| ending == "toml" || ending == "pem") {
                    known.insert(checksum(&file)?);
                }
            }
        }
        let known: String = known.into_iter().map(|line| line + "\n").collect();
        put(&record, &known, 0o600)?;
        Ok(known)
    }

    fn signer(&mut self, host: &str, guard: Option<&Table>) -> Result<(), Failure> {
        let description = self.description;
        let has_custody = description.own(host, "signer").contains_key("custody");
        let passphrase = (!has_custody).then(|| self.authority.secret("passphrase")).transpose()?;
        let settings = description.signer_settings(host, guard, passphrase.as_deref());
        let mut settings = self.server(host, "signer", (Role::Signer, host), settings)?;
        if description.lacks_bitcoind("signer") {
            let shared = if description.is_local() { self.shared_bitcoind(host)? } else { None };
            match shared {
                Some(bitcoind) => drop(settings.insert("bitcoind".into(), bitcoind.into())),
                None => self.warnings.push(format!(
                    "{host} is no watchtower, so it defends no channel while no replica leads: add [signer.bitcoind]"
                )),
            }
        }
        self.configuration(host, "signer", &settings, &["holdfast-signer"]);
        Ok(())
    }

    /// On one machine, the watchtower uses the replica's first bitcoind. Returns `None` if `init` has no login for it.
    fn shared_bitcoind(&mut self, host: &str) -> Result<Option<Table>, Failure> {
        let Description { directory, machine_files, .. } = self.description;
        let node = self.description.own(host, "node");
        let first = node.get("bitcoind").and_then(|all| one_or_many(all).first());
        let text = |key: &str| first.and_then(|first| first.get(key)?.as_str());
        let password = text("password_file").filter(|path| !machine_files.iter().any(|kept| kept == path));
        let login = match (text("cookie_file"), text("user").zip(password)) {
            (Some(cookie), _) => cookie,
            (_, Some((user, path))) => {
                let path = directory.join(path);
                let password = file::password(&path).map_err(cannot_read(&path))?;
                let login = Zeroizing::new([user, password.as_str()].join(":"));
                self.add(host, "signer/bitcoind-login", &login);
                "signer/bitcoind-login"
            }
            _ => return Ok(None),
        };
        let mut settings = Table::new();
        settings
            .extend(["url", "ca_file"].into_iter().filter_map(|key| Some((key.to_owned(), Value::from(text(key)?)))));
        self.copy_named(host, "signer", &mut settings)?;
        settings.insert("login_file".into(), login.into());
        Ok(Some(settings))
    }

    /// Runs `prepare.sh`, and returns the settings for the cluster's clients.
    fn cluster(&mut self, purpose: &str, cluster: &Cluster, scripts: &Path) -> Result<Table, Failure> {
        let (script, made) = (scripts.join("prepare.sh"), self.authority.folder.join(format!("{purpose}-database")));
        let mut prepare = Command::new(&script);
        prepare.args(["--for", purpose, "--archive", &cluster.archive, "--out"]).arg(&made);
        if let Some(step) = self.authority.step()? {
            prepare.args(["--authority-step", step]);
        }
        let ran =
            prepare.args(cluster.voter.then_some("--voter")).args(&cluster.machines).output().map_err(|error| {
                Failure::new(Exit::NoInput, format!("cannot run {}: {error}", script.display()))
                    .hint("install the package holdfast-postgres on this computer, or pass --postgres-scripts")
            })?;
        if !ran.status.success() {
            let said = String::from_utf8_lossy(&ran.stderr);
            return Err(Failure::new(
                Exit::Config,
                format!("the {purpose}'s database: {}", said.trim_start_matches("error: ").trim()),
            ));
        }
        // The database starts only when all three machines run, so the guard's tables come last, on a machine with data.
        let order = if cluster.voter { [1, 3, 2] } else { [1, 2, 3] };
        for number in order {
            let host = &cluster.machines[number - 1];
            let name = match (number, purpose) {
                (3, _) if cluster.voter => "voter".to_owned(),
                (_, "node") => format!("db-{number}"),
                _ => format!("guard-{number}"),
            };
            for file in entries(&made.join(name))? {
                self.copy(host, "postgres", &file)?;
            }
            let creates_tables = purpose == "guard" && number == order[2];
            self.machine(
                host,
                if creates_tables { &[DATABASE_PACKAGE, "holdfast-signer"] } else { &[DATABASE_PACKAGE] },
            );
            self.mark(host, "creates-guard", creates_tables);
        }
        let clients = made.join("clients");
        let text = fs::read_to_string(clients.join("postgres.toml")).map_err(cannot_read(&clients))?;
        let mut settings: Table =
            text.parse().map_err(|error| Failure::new(Exit::Software, format!("prepare.sh: {error}")))?;
        visit_files(&mut settings, &mut |_, path| {
            *path = clients.join(&*path).display().to_string();
            Ok::<_, Failure>(())
        })?;
        Ok(settings)
    }

    /// Adds the program's files, and returns its settings with their paths.
    fn server(
        &mut self,
        host: &str,
        program: &str,
        identity: (Role, &str),
        mut settings: Table,
    ) -> Result<Table, Failure> {
        self.copy_named(host, program, &mut settings)?;
        settings.insert("tls".into(), self.certificate(host, program, identity)?.into());
        if let Some(token) = self.description.health_token(host, program) {
            self.copy(host, program, &self.authority.secret(token)?)?;
        }
        Ok(settings)
    }

    fn operator(&mut self, host: &str, program: &str, name: &str, mut settings: Table) -> Result<(), Failure> {
        settings.extend(self.description.protections(program));
        settings.extend(self.certificate(host, program, (Role::Operator, name))?);
        // Only `holdfast-signer revoke` shuts out a stolen certificate at once, and people run that on their own computers.
        let packages: &[&str] = if program == "cli" { &["holdfast-signer"] } else { &[] };
        self.configuration(host, program, &settings, packages);
        Ok(())
    }

    fn copy_named(&mut self, host: &str, program: &str, settings: &mut Table) -> Result<(), Failure> {
        let Description { directory, machine_files, .. } = self.description;
        visit_files(settings, &mut |key, path| {
            if !machine_files.contains(path) {
                let content = read(&directory.join(&*path))?;
                *path = name_of_copy(program, key);
                self.add(host, path, &content);
            }
            Ok(())
        })
    }

    /// Returns the keys `certificate`, `key` and `ca`.
    fn certificate(&mut self, host: &str, program: &str, (role, name): (Role, &str)) -> Result<Table, Failure> {
        let [certificate, key] = self.authority.certificate(role, name)?;
        let ca = format!("{program}/ca.pem");
        self.add(host, &ca, &self.authority.trusted()?);
        let paths = [
            ("certificate", self.copy(host, program, &certificate)?),
            ("key", self.copy(host, program, &key)?),
            ("ca", ca),
        ];
        Ok(paths.into_iter().map(|(setting, path)| (setting.to_owned(), Value::from(path))).collect())
    }

    fn configuration(&mut self, host: &str, program: &str, settings: &Table, packages: &[&'static str]) {
        let text = format!("# Written by `holdfast init`. Change its description rather than this file.\n\n{settings}");
        self.add(host, &format!("{program}.toml"), &text);
        // `install.sh` asks `holdfast` whether a later change weakens a protection.
        self.machine(host, &[&["holdfast"], packages].concat());
    }

    fn machine(&mut self, host: &str, packages: &[&'static str]) {
        let is_database = packages.contains(&DATABASE_PACKAGE);
        match self.steps.iter_mut().find(|step| step.host == host && step.is_database() == is_database) {
            Some(step) => {
                step.packages.extend(packages);
                step.packages.sort_unstable();
                step.packages.dedup();
            }
            None => self.steps.push(Step { host: host.to_owned(), packages: packages.to_vec(), moves_from: None }),
        }
    }

    /// An empty file that asks `install.sh` for a step.
    fn mark(&mut self, host: &str, name: &str, is_set: bool) {
        if is_set {
            self.add(host, name, "");
        }
    }

    /// Returns the copy's path in the machine's folder.
    fn copy(&mut self, host: &str, folder: &str, from: &Path) -> Result<String, Failure> {
        let name = format!("{folder}/{}", from.file_name().unwrap_or_default().display());
        self.add(host, &name, &read(from)?);
        Ok(name)
    }

    fn add(&mut self, host: &str, name: &str, content: &str) {
        self.files.insert(Path::new(host).join(name), Zeroizing::new(content.to_owned()));
    }
}

/// Returns the path in a machine's folder for the copy of the file that `key` names.
pub fn name_of_copy(program: &str, key: &str) -> String {
    format!("{program}/{}", key.trim_end_matches("_file").replace('/', "-"))
}
