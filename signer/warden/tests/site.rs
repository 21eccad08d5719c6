//! The operators' files, and machines that boot their release.

use std::{
    fs::{self, File},
    io::Write,
    net::SocketAddr,
    path::{Path, PathBuf},
    process::{Child, Command, Output, Stdio},
    thread,
    time::{Duration, Instant},
};

use holdfast_postgres::server::reserve_address;
use holdfast_proto::quorum::digest;
use serde_json::{Value, json};
use tempfile::TempDir;

/// Any two of them are the quorum, and any two shares restore the seed.
pub const PEOPLE: [&str; 3] = ["ann", "ben", "cat"];
pub const IMAGE: &str = "the image";

pub struct Site {
    folder: TempDir,
    /// The end of each machine's configuration.
    pub more: String,
    sealed: String,
}

pub fn program(name: &str) -> PathBuf {
    let path = Path::new(env!("CARGO_BIN_EXE_holdfast-warden")).with_file_name(name);
    assert!(path.exists(), "{name} is missing: run `make build`");
    path
}

pub fn until<T>(what: &str, mut look: impl FnMut() -> Option<T>) -> T {
    let began = Instant::now();
    loop {
        if let Some(found) = look() {
            return found;
        }
        assert!(began.elapsed() < Duration::from_secs(90), "waited in vain for {what}");
        thread::sleep(Duration::from_millis(100));
    }
}

#[track_caller]
pub fn ok(output: Output) -> String {
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

#[track_caller]
pub fn refused(output: Output, code: i32, why: &str) {
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.code() == Some(code) && said.contains(why), "{output:?}");
}

impl Site {
    pub fn new() -> Self {
        let mut site = Self { folder: TempDir::new().unwrap(), more: String::new(), sealed: String::new() };
        ok(site.run("admin", &["pki", "init", "--dir", "ca", "--domain", "sealed.test"]));
        let (mut keys, mut holders) = (String::new(), String::new());
        for name in PEOPLE.into_iter().chain(["admin"]) {
            ok(site.run(name, &["pki", "issue", "--dir", "ca", "operator", name]));
            let settings = format!(
                "certificate = \"operator-{name}.pem\"\nkey = \"operator-{name}.key\"\n\
                 ca = \"ca.pem\"\napproval_key = \"{name}.approval\"\n"
            );
            fs::write(site.path(&format!("{name}.toml")), settings).unwrap();
            let key = ok(site.run(name, &["policy", "key", "--new"]));
            ok(site.command("age-keygen").args(["-o", &format!("{name}.age")]).output().unwrap());
            let recipient = ok(site.command("age-keygen").args(["-y", &format!("{name}.age")]).output().unwrap());
            if name != "admin" {
                keys += &format!("approval_keys.{name} = \"{}\"\n", key.trim());
                holders += &format!("holders.{name} = \"{}\"\n", recipient.trim());
            }
        }
        site.sealed = format!("[sealed]\napprovals = 2\nthreshold = 2\n{keys}{holders}");
        site.release("release.json", IMAGE, 1);
        site
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    pub fn command(&self, program: impl AsRef<std::ffi::OsStr>) -> Command {
        let mut command = Command::new(program);
        command.current_dir(self.folder.path()).stdin(Stdio::null());
        command
    }

    fn holdfast(&self, who: &str, words: &[&str]) -> Command {
        let mut command = self.command(program("holdfast"));
        command.args(words).env("HOLDFAST_CONFIG", format!("{who}.toml"));
        command
    }

    pub fn run(&self, who: &str, words: &[&str]) -> Output {
        self.holdfast(who, words).output().unwrap()
    }

    pub fn release(&self, file: &str, image: &str, generation: u32) {
        let pcr11 = hex::encode(digest(&[[0; 32], digest(image.as_bytes())].concat()));
        fs::write(self.path(file), json!({ "pcr11": pcr11, "generation": generation }).to_string()).unwrap();
    }

    pub fn approve(&self, who: &[&str], file: &str, more: &[&str]) {
        who.iter().for_each(|name| drop(ok(self.run(name, &[&["sealed", "approve", file, "--yes"], more].concat()))));
    }

    /// What this holder reads in their file of a backup.
    pub fn open_share(&self, folder: &str, holder: &str, key_of: &str) -> Output {
        let files = fs::read_dir(self.path(folder)).unwrap().map(|file| file.unwrap().path());
        let own: Vec<_> = files.filter(|path| path.to_str().unwrap().ends_with(&format!("-{holder}.age"))).collect();
        self.command("age").args(["--decrypt", "--identity", &format!("{key_of}.age")]).args(own).output().unwrap()
    }

    /// A machine with a new disk.
    pub fn machine(&self, name: &str) -> Machine<'_> {
        self.boot(name, IMAGE, &["generation:1", "state:created"])
    }

    /// A machine whose signer runs a new node.
    pub fn node(&self, name: &str) -> (Machine<'_>, String) {
        let machine = self.machine(name);
        let node_id = ok(machine.carry_out(&["init"])).trim().to_owned();
        machine.certify();
        assert_eq!(machine.running_node(), node_id);
        (machine, node_id)
    }

    pub fn configuration(&self, name: &str, signer: SocketAddr) -> String {
        format!(
            "network = \"regtest\"\ndata_dir = \"{name}/node\"\nlisten = \"{signer}\"\noperators = [\"admin\"]\n\
             rules.max_daily_loss_sat = 25000000\n\
             tls = {{ certificate = \"{name}/secrets/pem\", key = \"{name}/secrets/key\", ca = \"ca/ca.pem\" }}\n\
             custody = {{ backend = \"file\", file = {{ path = \"{name}/node/seed\", passphrase_file = \"{name}/secrets/pass\" }} }}\n\
             {}{}",
            self.sealed, self.more
        )
    }

    /// Starts the machine with this name, and keeps its disk and its TPM if it has run before. `events` go into PCR 12.
    pub fn boot(&self, name: &str, image: &str, events: &[&str]) -> Machine<'_> {
        let (at, signer, folder) = (reserve_address(), reserve_address(), self.path(name));
        let (socket, console) = (folder.join("tpm/socket"), folder.join("console"));
        ["tpm", "scratch"].iter().for_each(|part| fs::create_dir_all(folder.join(part)).unwrap());
        let tpm = self
            .command("setpriv")
            .args(["--pdeathsig", "KILL", "swtpm", "socket", "--tpm2"])
            .args(["--flags", "not-need-init,startup-clear", "--tpmstate", &format!("dir={name}/tpm")])
            .args(["--server", &format!("type=unixio,path={}", socket.display())])
            .args(["--ctrl", &format!("type=unixio,path={}.ctrl", socket.display())])
            .spawn()
            .expect("swtpm is missing: run `make system`");
        let tcti = ("TPM2TOOLS_TCTI", format!("swtpm:path={}", socket.display()));
        let extend = |pcr: u8, event: &str| {
            let value = format!("{pcr}:sha256={}", hex::encode(digest(event.as_bytes())));
            self.command("tpm2_pcrextend").arg(value).envs([tcti.clone()]).output().unwrap()
        };
        until("the TPM", || extend(7, "the operators' keys").status.success().then_some(()));
        ok(extend(11, image));
        events.iter().for_each(|event| drop(ok(extend(12, &format!("holdfast:{event}")))));

        let config = format!("{name}.signer.toml");
        fs::write(self.path(&config), self.configuration(name, signer)).unwrap();
        let value = |kind: &str| events.iter().find_map(|event| event.strip_prefix(kind)).unwrap();
        let warden = self
            .command("setpriv")
            .args(["--pdeathsig", "TERM"])
            .arg(program("holdfast-warden"))
            .args(["run", "--config", &config, "--listen", &at.to_string(), "--scratch"])
            .arg(folder.join("scratch"))
            .args(["--generation", value("generation:"), "--disk", value("state:")])
            .envs([tcti])
            .stderr(File::create(&console).unwrap())
            .spawn()
            .unwrap();
        let mut machine =
            Machine { site: self, name: name.into(), at, signer, fingerprint: String::new(), processes: [warden, tpm] };
        machine.fingerprint = until("the fingerprint", || {
            assert!(machine.processes[0].try_wait().unwrap().is_none(), "the warden has ended");
            Some(machine.console().split_once("this machine is ")?.1.get(..64)?.to_owned())
        });
        machine
    }
}

pub struct Machine<'a> {
    site: &'a Site,
    name: String,
    pub at: SocketAddr,
    pub signer: SocketAddr,
    pub fingerprint: String,
    processes: [Child; 2],
}

impl Machine<'_> {
    pub fn console(&self) -> String {
        fs::read_to_string(self.site.path(&self.name).join("console")).unwrap()
    }

    fn command(&self, who: &str, command: &str, words: &[&str]) -> Command {
        let target = ["--at", &self.at.to_string(), "--machine", &self.fingerprint, "--release", "release.json"];
        self.site.holdfast(who, &[&["sealed", command], words, &target].concat())
    }

    pub fn call_as(&self, who: &str, command: &str, words: &[&str]) -> Output {
        self.command(who, command, words).output().unwrap()
    }

    pub fn call(&self, command: &str, words: &[&str]) -> Output {
        self.call_as("admin", command, words)
    }

    pub fn give_share(&self, holder: &str, share: &str) -> Output {
        let mut command = self.command(holder, "give-share", &[]);
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        child.stdin.take().unwrap().write_all(share.as_bytes()).unwrap();
        child.wait_with_output().unwrap()
    }

    /// Writes the file `task`.
    pub fn request(&self, task: &[&str]) {
        let _ = fs::remove_file(self.site.path("task"));
        ok(self.call("request", &[task, &["--out", "task"]].concat()));
    }

    /// With the quorum. Its files go into the folder `out`.
    pub fn carry_out(&self, task: &[&str]) -> Output {
        self.request(task);
        self.site.approve(&["ann", "cat"], "task", &[]);
        self.call("run", &["task", "--out", "out"])
    }

    pub fn certify(&self) {
        ok(self.call("certify", &["--dir", "ca", &self.name]));
    }

    pub fn state(&self) -> Value {
        serde_json::from_str(&ok(self.call("attest", &["--json"]))).unwrap()
    }

    pub fn running_node(&self) -> String {
        until("the signer to run", || self.state()["node_id"].as_str().map(str::to_owned))
    }

    /// A command of `holdfast` that talks to the signer itself.
    pub fn at_signer(&self, words: &[&str]) -> Output {
        self.site.run("admin", &[words, &["--signer", &self.signer.to_string()]].concat())
    }
}

impl Drop for Machine<'_> {
    fn drop(&mut self) {
        for process in &mut self.processes {
            let pid = rustix::process::Pid::from_child(process);
            if process.try_wait().unwrap().is_none() {
                rustix::process::kill_process(pid, rustix::process::Signal::TERM).unwrap();
            }
            process.wait().unwrap();
        }
        if thread::panicking() {
            eprintln!("console of {}:\n{}", self.name, self.console());
        }
    }
}
