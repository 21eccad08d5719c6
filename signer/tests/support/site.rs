//! A directory with configurations, and the program run in it.

use std::{
    fs,
    io::{Read, Write},
    net::TcpStream,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    process::{Child, Command, Output, Stdio},
    thread,
    time::{Duration, Instant},
};

use bitcoin::secp256k1::PublicKey;
use holdfast_proto::{
    error::Error,
    identity::Role,
    pki,
    signer::v1::{AnnounceTermRequest, signer_client::SignerClient},
    tls::{self, Credentials},
};
use memchr::memmem;
use tokio::runtime;
use tonic::{Response, Status, transport::Channel};

use super::{MODULE, PIN, configure_softhsm, free_port, init_token, isolate, stderr, succeeds, write_private};

pub struct Site {
    directory: tempfile::TempDir,
    /// The program's environment variables.
    pub environment: Vec<(String, String)>,
}

impl Site {
    /// With `file.toml`, a configuration of the file backend without keys.
    pub fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let site = Self { directory, environment: vec![] };
        let ca = site.path("ca");
        pki::init(&ca, "holdfast.test").unwrap();
        for (role, name) in [(Role::Signer, "s"), (Role::Operator, "alice"), (Role::Replica, "r")] {
            pki::issue(&ca, role, name, site.directory.path(), Duration::from_secs(3600)).unwrap();
        }
        site.file("file", "file", "file");
        site
    }

    /// Like [`new`](Self::new), with SoftHSM and one empty token for each label.
    pub fn with_tokens(labels: &[&str]) -> Self {
        Self::with_tokens_in("", labels)
    }

    /// A confined signer may write to all of SoftHSM's folder.
    pub fn with_tokens_in(folder: &str, labels: &[&str]) -> Self {
        let mut site = Self::new();
        let conf = configure_softhsm(&site.path(folder));
        labels.iter().for_each(|label| init_token(&conf, label));
        site.secret("pin", PIN.as_bytes());
        site.environment.push(("SOFTHSM2_CONF".into(), conf.display().to_string()));
        site
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// A file that only its owner may read.
    pub fn secret(&self, name: &str, content: &[u8]) {
        write_private(&self.path(name), content);
    }

    pub fn mode(&self, name: &str, mode: u32) {
        fs::set_permissions(self.path(name), fs::Permissions::from_mode(mode)).unwrap();
    }

    /// `<name>.toml`: a file with a passphrase of its own, `<name>.pass`, in `data_dir`.
    pub fn file(&self, name: &str, data_dir: &str, sealed: &str) {
        self.secret(&format!("{name}.pass"), format!("the passphrase of {name}\n").as_bytes());
        let custody = format!(
            "backend = \"file\"\n[custody.file]\npath = \"{data_dir}/{sealed}.sealed\"\npassphrase_file = \"{name}.pass\"\n"
        );
        self.configure(name, data_dir, "regtest", &custody);
    }

    /// `<name>.toml`: a token.
    pub fn token(&self, name: &str, label: &str) {
        let custody = format!(
            "backend = \"pkcs11\"\n[custody.pkcs11]\nmodule = \"{MODULE}\"\n\
             token = \"pkcs11:token={label}\"\npin_file = \"pin\"\n"
        );
        self.configure(name, name, "regtest", &custody);
    }

    pub fn configure(&self, name: &str, data_dir: &str, network: &str, custody: &str) {
        let text = format!(
            "network = \"{network}\"\ndata_dir = \"{data_dir}\"\nlisten = \"127.0.0.1:{}\"\nhealth_listen = \"127.0.0.1:{}\"\n\
             [tls]\ncertificate = \"signer-s.pem\"\nkey = \"signer-s.key\"\nca = \"ca.pem\"\n[custody]\n{custody}",
            free_port(),
            free_port(),
        );
        fs::write(self.path(&format!("{name}.toml")), text).unwrap();
    }

    pub fn command(&self, args: &[&str]) -> Command {
        self.program(env!("CARGO_BIN_EXE_holdfast-signer"), args)
    }

    /// Any program, in the signer's directory and environment.
    pub fn program(&self, program: &str, args: &[&str]) -> Command {
        let mut command = Command::new(program);
        isolate(&mut command, self.directory.path());
        command.args(args).current_dir(self.directory.path()).env("SOFTHSM2_CONF", self.path("softhsm2.conf"));
        command.envs(self.environment.iter().cloned());
        command
    }

    pub fn output(&self, args: &[&str]) -> Output {
        self.command(args).output().unwrap()
    }

    /// Runs a command that must succeed, and returns its trimmed output.
    #[track_caller]
    pub fn ok(&self, args: &[&str]) -> String {
        succeeds(&mut self.command(args))
    }

    /// Runs a command that must fail with `code`, say `says`, and change no file.
    #[track_caller]
    pub fn fails(&self, args: &[&str], code: i32, says: &str) -> Output {
        let before = self.files();
        let output = self.refuses(args, code, says);
        assert!(before == self.files(), "{args:?} made or changed a file");
        output
    }

    /// Like [`fails`](Self::fails), but the command may change files.
    #[track_caller]
    pub fn refuses(&self, args: &[&str], code: i32, says: &str) -> Output {
        let output = self.output(args);
        let stderr = stderr(&output);
        assert_eq!(output.status.code(), Some(code), "{args:?}: {stderr}");
        assert!(stderr.contains(says), "{args:?} does not say {says:?}: {stderr}");
        assert!(!stderr.contains("panicked"), "{stderr}");
        output
    }

    #[track_caller]
    pub fn init(&self, name: &str) -> PublicKey {
        self.ok(&["init", "--config", &format!("{name}.toml")]).parse().unwrap()
    }

    /// `check` proves the configured custody to be this node's.
    #[track_caller]
    pub fn is_node(&self, name: &str, node_id: &PublicKey) {
        let report: serde_json::Value =
            serde_json::from_str(&self.ok(&["check", "--config", &format!("{name}.toml"), "--json"])).unwrap();
        assert_eq!(report["node_id"], node_id.to_string());
        assert_eq!(report["custody"], "proved");
        assert!(report["guard"]["channels"].is_u64(), "{report}");
        assert!(report["guard"]["channels"].is_u64(), "{report}");
    }

    /// Every file but SoftHSM's, by name, with its content.
    pub fn files(&self) -> Vec<(PathBuf, Vec<u8>)> {
        let mut files = vec![];
        collect(self.directory.path(), &mut files);
        files.retain(|(path, _)| !path.starts_with(self.path("tokens")));
        files.sort();
        files
    }

    /// The names of files that hold any of the secrets, as they are or in hexadecimal.
    pub fn files_with(&self, secrets: &[&[u8]]) -> Vec<String> {
        let needles: Vec<Vec<u8>> = secrets
            .iter()
            .flat_map(|secret| {
                [secret.to_vec(), hex::encode(secret).into_bytes(), hex::encode_upper(secret).into_bytes()]
            })
            .collect();
        let mut files = vec![];
        collect(self.directory.path(), &mut files);
        files
            .into_iter()
            .filter(|(_, content)| needles.iter().any(|needle| memmem::find(content, needle).is_some()))
            .map(|(path, _)| path.strip_prefix(self.directory.path()).unwrap().display().to_string())
            .collect()
    }

    /// Runs the signer and waits until it is ready.
    pub fn run(&self, name: &str) -> Running {
        self.run_until(name, 200)
    }

    /// Runs the signer and waits until `/readyz` answers with this status.
    pub fn run_until(&self, name: &str, status: u16) -> Running {
        let mut running = Running::start(&mut self.command(&["run", "--config", &format!("{name}.toml")]));
        self.wait_until(name, &mut running, status, "");
        running
    }

    /// Waits until `/readyz` answers with this status, and a text that begins with `says`.
    pub fn wait_until(&self, name: &str, running: &mut Running, status: u16, says: &str) {
        let (deadline, ask) = (Instant::now() + Duration::from_secs(120), || self.get(name, "test", "/readyz"));
        while !ask().is_some_and(|(code, body)| code == status && body.starts_with(says)) {
            assert!(running.0.try_wait().unwrap().is_none(), "the signer ended: {}", running.log());
            assert!(Instant::now() < deadline, "the signer says {:?}: {}", ask(), running.log());
            thread::sleep(Duration::from_millis(25));
        }
    }

    /// The status and the body of the health listener's answer.
    pub fn get(&self, name: &str, host: &str, path: &str) -> Option<(u16, String)> {
        let mut stream = TcpStream::connect(self.address(name, "health_listen")).ok()?;
        write!(stream, "GET {path} HTTP/1.1\r\nhost: {host}\r\nconnection: close\r\n\r\n").ok()?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer).ok()?;
        let (head, body) = answer.split_once("\r\n\r\n")?;
        Some((head.split(' ').nth(1)?.parse().ok()?, body.to_owned()))
    }

    pub fn address(&self, name: &str, key: &str) -> String {
        let text = fs::read_to_string(self.path(&format!("{name}.toml"))).unwrap();
        let value = text.lines().find_map(|line| line.strip_prefix(&format!("{key} = ")));
        value.unwrap().trim_matches('"').to_owned()
    }

    /// Runs a command against running signers, as operator alice.
    pub fn operate(&self, names: &[&str], command: &[&str]) -> Output {
        let endpoints: Vec<_> = names.iter().map(|name| self.address(name, "listen")).collect();
        let endpoints = endpoints.iter().flat_map(|endpoint| ["--signer", endpoint]);
        let alice = ["--cert", "operator-alice.pem", "--key", "operator-alice.key", "--ca", "ca.pem"];
        self.output(&command.iter().copied().chain(endpoints).chain(alice).collect::<Vec<_>>())
    }

    /// Announces a term to a running signer, as a replica.
    pub fn announce(&self, name: &str, term: u64) -> Result<u64, Error> {
        Ok(self.ask(name, async |mut signer| signer.announce_term(AnnounceTermRequest { term }).await)?.newest_term)
    }

    /// Calls a running signer, as a replica.
    pub fn ask<T>(
        &self,
        name: &str,
        call: impl AsyncFnOnce(SignerClient<Channel>) -> Result<Response<T>, Status>,
    ) -> Result<T, Error> {
        let [certificate, key, ca] = ["replica-r.pem", "replica-r.key", "ca.pem"].map(|file| self.path(file));
        let replica = Credentials::load(&certificate, &key, &ca).unwrap();
        runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
            let endpoint = self.address(name, "listen");
            let channel = tls::connect(&endpoint, &replica, Role::Signer, Duration::from_secs(10)).await?;
            Ok(call(SignerClient::new(channel)).await?.into_inner())
        })
    }
}

pub struct Running(pub Child);

impl Running {
    pub fn start(command: &mut Command) -> Self {
        Self(command.stderr(Stdio::piped()).spawn().unwrap())
    }

    /// A file in the process's folder of `/proc`.
    pub fn proc(&self, file: &str) -> String {
        fs::read_to_string(format!("/proc/{}/{file}", self.0.id())).unwrap()
    }

    /// Ends the signer if it still runs.
    pub fn log(&mut self) -> String {
        self.kill();
        let mut log = String::new();
        self.0.stderr.take().unwrap().read_to_string(&mut log).unwrap();
        log
    }

    /// Ends the signer as a service manager does.
    pub fn stop(&mut self) {
        rustix::process::kill_process(rustix::process::Pid::from_child(&self.0), rustix::process::Signal::TERM)
            .unwrap();
        assert!(self.0.wait().unwrap().success());
    }

    /// Ends the signer without warning, as a power loss would.
    pub fn kill(&mut self) {
        self.0.kill().unwrap();
        self.0.wait().unwrap();
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        // It may have ended already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn collect(directory: &Path, files: &mut Vec<(PathBuf, Vec<u8>)>) {
    for entry in fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        match path.is_dir() {
            true => collect(&path, files),
            false => files.push((path.clone(), fs::read(&path).unwrap())),
        }
    }
}
