//! One server of the cluster: its process, and its HTTP API.

use std::{
    fs::{self, File},
    net::{IpAddr, SocketAddr},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
};

use anyhow::{Context, Result, ensure};
use holdfast_postgres::server::reserve_address;
use holdfast_proto::pki::Issued;
use parking_lot::Mutex;
use serde_json::{Value, json};

pub struct Member {
    pub address: String,
    home: PathBuf,
    ca: PathBuf,
    process: Mutex<Child>,
}

impl Member {
    /// Starts a server that is not initialised, with its files in the new folder `home`.
    pub fn start(home: &Path, ip: IpAddr, tls: &Issued) -> Result<Self> {
        let [api, cluster] = [(); 2].map(|()| SocketAddr::new(ip, reserve_address().port()));
        let config = json!({
            "disable_mlock": true,
            "api_addr": format!("https://{api}"),
            "cluster_addr": format!("https://{cluster}"),
            // Elections are quicker than by default, and a leader still survives a stall of a busy machine.
            "storage": {"raft": {"path": home, "node_id": api.port().to_string(), "performance_multiplier": "3"}},
            "listener": {"tcp": {
                "address": api, "cluster_address": cluster, "tls_cert_file": tls.certificate, "tls_key_file": tls.key,
            }},
            "reporting": {"license": {"enabled": false}},
        });
        fs::create_dir(home)?;
        fs::write(home.join("config.json"), config.to_string())?;
        let process = Mutex::new(spawn(home)?);
        Ok(Self { address: format!("https://{api}"), home: home.to_owned(), ca: tls.ca.clone(), process })
    }

    /// The new process is sealed.
    pub fn restart(&self) -> Result<()> {
        self.kill()?;
        *self.process.lock() = spawn(&self.home)?;
        Ok(())
    }

    /// Fails unless the status is a success. An answer without a body is `null`.
    pub fn call(&self, token: &str, method: &str, path: &str, body: &Value) -> Result<Value> {
        let mut curl = Command::new("curl");
        curl.args(["--disable", "--silent", "--show-error", "--fail-with-body", "--noproxy", "*", "--max-time", "60"]);
        curl.arg("--cacert").arg(&self.ca).args(["--header", &format!("X-Vault-Token: {token}"), "--request", method]);
        let output = curl.args(["--data", &body.to_string(), &format!("{}/v1/{path}", self.address)]).output()?;
        let [answer, error] = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
        ensure!(output.status.success(), "{method} {path}: {error}{answer}");
        if answer.is_empty() { Ok(Value::Null) } else { Ok(serde_json::from_str(&answer)?) }
    }

    pub fn log(&self) -> String {
        fs::read_to_string(self.home.join("log")).unwrap_or_default()
    }

    fn kill(&self) -> Result<()> {
        let mut process = self.process.lock();
        process.kill()?;
        process.wait()?;
        Ok(())
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        let _ = self.kill();
    }
}

fn spawn(home: &Path) -> Result<Child> {
    let found = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../scripts/vault.sh")).output()?;
    ensure!(found.status.success(), "Vault is missing: run 'make tools'\n{}", String::from_utf8_lossy(&found.stderr));
    let log = File::options().create(true).append(true).open(home.join("log"))?;
    let mut command = Command::new("setpriv");
    command.args(["--pdeathsig", "KILL", String::from_utf8(found.stdout)?.trim(), "server", "-config", "config.json"]);
    command.env_clear().envs(std::env::var_os("PATH").map(|path| ("PATH", path))).env("HOME", home);
    // Autopilot would let a new member wait ten seconds for its vote.
    command.env("CHECKPOINT_DISABLE", "1").env("VAULT_RAFT_AUTOPILOT_DISABLE", "true");
    command.current_dir(home).stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
    command.spawn().context("starting Vault")
}
