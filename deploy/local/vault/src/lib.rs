//! A real Vault for tests, with TLS and two Raft members. It has the Transit key [`KEY`], and one login of each kind.
//!
//! Every call blocks. The servers end with the thread that started or sealed them.

mod member;

use std::{
    fs,
    io::Write,
    net::{IpAddr, Ipv4Addr},
    os::unix::fs::OpenOptionsExt,
    path::Path,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use holdfast_proto::{identity::Role, pki};
use serde_json::{Value, json};

use self::member::Member;

/// The name of the first Transit key.
pub const KEY: &str = "holdfast";
/// The name of the policy, of both roles, and the role id.
const SIGNER: &str = "signer";
const PATIENCE: Duration = Duration::from_secs(120);

#[derive(Clone, Copy, Debug)]
pub enum Login {
    Token,
    AppRole,
    Certificate,
}

pub struct Vault {
    members: [Member; 2],
    unseal_key: String,
    root_token: String,
    /// The files that a signer needs.
    folder: tempfile::TempDir,
    _servers: tempfile::TempDir,
}

impl Vault {
    pub fn start() -> Result<Self> {
        Self::start_at(Ipv4Addr::LOCALHOST)
    }

    /// Listens on another address of this machine.
    pub fn start_at(ip: impl Into<IpAddr>) -> Result<Self> {
        let ip = ip.into();
        let folder = tempfile::tempdir()?;
        let servers = tempfile::tempdir()?;
        let home = servers.path();
        pki::init(home, "vault.test")?;
        let tls = pki::issue_for_hosts(home, Role::Signer, "vault", &[ip.to_string()], home, pki::LEAF_LIFETIME)?;
        let client = pki::issue(home, Role::Operator, SIGNER, folder.path(), pki::LEAF_LIFETIME)?;
        fs::rename(client.certificate, folder.path().join("client.pem"))?;
        fs::rename(client.key, folder.path().join("client.key"))?;

        let members = [Member::start(&home.join("0"), ip, &tls)?, Member::start(&home.join("1"), ip, &tls)?];
        let mut vault =
            Self { members, unseal_key: String::new(), root_token: String::new(), folder, _servers: servers };
        let ca = fs::read_to_string(tls.ca)?;
        vault.form_cluster(&ca)?;
        vault.root("POST", "sys/mounts/transit", json!({"type": "transit"}))?;
        vault.create_key(KEY)?;
        vault.create_logins(&ca)?;
        Ok(vault)
    }

    pub fn addresses(&self) -> Vec<String> {
        self.members.iter().map(|member| member.address.clone()).collect()
    }

    /// The address of the member that does not lead now.
    pub fn standby(&self) -> Result<String> {
        Ok(self.members[1 - self.leader()?].address.clone())
    }

    /// The folder has `ca.pem`, `token`, `secret-id`, `client.pem` and `client.key`.
    pub fn folder(&self) -> &Path {
        self.folder.path()
    }

    /// The keys of `[custody.vault]`, for a signer that has the files of [`Self::folder`] in `folder`.
    pub fn settings(&self, login: Login, folder: &Path) -> String {
        let folder = folder.display();
        let login = match login {
            Login::Token => format!("method = 'token', token_file = '{folder}/token'"),
            Login::AppRole => {
                format!("method = 'approle', role_id = '{SIGNER}', secret_id_file = '{folder}/secret-id'")
            }
            Login::Certificate => format!(
                "method = 'certificate', certificate_file = '{folder}/client.pem', key_file = '{folder}/client.key'"
            ),
        };
        format!(
            "addresses = {:?}\nkey = '{KEY}'\nca_file = '{folder}/ca.pem'\nlogin = {{ {login} }}\n",
            self.addresses()
        )
    }

    /// A signer's whole `[custody]`.
    pub fn custody_table(&self, login: Login) -> String {
        format!("[custody]\nbackend = 'vault'\n[custody.vault]\n{}", self.settings(login, self.folder()))
    }

    /// Seals both members.
    pub fn seal(&self) -> Result<()> {
        let leader = self.leader()?;
        self.members[leader].call(&self.root_token, "POST", "sys/seal", &json!({}))?;
        // Only a restart seals a standby.
        self.members[1 - leader].restart()?;
        self.until("both members are sealed", || self.all("sys/seal-status", |status| status["sealed"] == true))
    }

    /// Unseals both members, and waits until they serve.
    pub fn unseal(&self) -> Result<()> {
        self.members.iter().try_for_each(|member| self.unseal_member(member))?;
        self.until_both_serve()
    }

    /// Waits until the other member leads.
    pub fn step_down(&self) -> Result<()> {
        let former = self.leader()?;
        self.root("POST", "sys/step-down", json!({}))?;
        self.until("the other member leads", || Ok(self.leader()? != former))?;
        self.until_both_serve()
    }

    pub fn create_key(&self, name: &str) -> Result<()> {
        self.root("POST", &format!("transit/keys/{name}"), json!({})).map(drop)
    }

    pub fn delete_key(&self, name: &str) -> Result<()> {
        self.root("POST", &format!("transit/keys/{name}/config"), json!({"deletion_allowed": true}))?;
        self.root("DELETE", &format!("transit/keys/{name}"), json!({})).map(drop)
    }

    /// Returns the key's new version.
    pub fn rotate(&self, key: &str) -> Result<u64> {
        let answer = self.root("POST", &format!("transit/keys/{key}/rotate"), json!({}))?;
        answer["data"]["latest_version"].as_u64().context("a rotation has no version")
    }

    /// Forbids the use of older versions.
    pub fn retire_before(&self, key: &str, version: u64) -> Result<()> {
        let minimum = json!({"min_decryption_version": version, "min_encryption_version": version});
        self.root("POST", &format!("transit/keys/{key}/config"), minimum).map(drop)
    }

    /// Destroys older versions.
    pub fn trim(&self, key: &str, version: u64) -> Result<()> {
        self.retire_before(key, version)?;
        self.root("POST", &format!("transit/keys/{key}/trim"), json!({"min_available_version": version})).map(drop)
    }

    /// Lets the logins use only these operations, on every key. At first, they are `decrypt` and `datakey/plaintext`.
    pub fn allow(&self, operations: &[&str]) -> Result<()> {
        let rule = |operation| format!("path \"transit/{operation}/*\" {{ capabilities = [\"update\"] }}\n");
        let rules: String = operations.iter().map(rule).collect();
        // Vault refuses an empty text.
        self.root("PUT", &format!("sys/policies/acl/{SIGNER}"), json!({"policy": format!("#\n{rules}")})).map(drop)
    }

    /// Replaces the file `secret-id`. With 0, the uses are unlimited.
    pub fn new_secret_id(&self, uses: u32) -> Result<()> {
        let made = self.root("POST", &format!("auth/approle/role/{SIGNER}/secret-id"), json!({"num_uses": uses}))?;
        self.save("secret-id", &text(&made["data"]["secret_id"])?)
    }

    /// Calls the leader with the root token.
    pub fn root(&self, method: &str, path: &str, body: Value) -> Result<Value> {
        self.members[self.leader()?].call(&self.root_token, method, path, &body)
    }

    fn form_cluster(&mut self, ca: &str) -> Result<()> {
        self.until("both members listen", || self.all("sys/seal-status", |_| true))?;
        let made = self.members[0].call("", "PUT", "sys/init", &json!({"secret_shares": 1, "secret_threshold": 1}))?;
        self.unseal_key = text(&made["keys"][0])?;
        self.root_token = text(&made["root_token"])?;
        let [first, second] = &self.members;
        self.unseal_member(first)?;
        self.until("the first member leads", || Ok(self.leader()? == 0))?;
        let leader = json!({"leader_api_addr": first.address, "leader_ca_cert": ca});
        second.call("", "PUT", "sys/storage/raft/join", &leader)?;
        self.unseal_member(second)?;
        self.until_both_serve()
    }

    fn create_logins(&self, ca: &str) -> Result<()> {
        self.allow(&["decrypt", "datakey/plaintext"])?;
        let made = self.root("POST", "auth/token/create", json!({"policies": [SIGNER]}))?;
        self.save("token", &text(&made["auth"]["client_token"])?)?;
        self.root("POST", "sys/auth/approle", json!({"type": "approle"}))?;
        let role = json!({"role_id": SIGNER, "token_policies": SIGNER, "token_type": "batch", "token_ttl": "5m"});
        self.root("POST", &format!("auth/approle/role/{SIGNER}"), role)?;
        self.new_secret_id(0)?;
        self.root("POST", "sys/auth/cert", json!({"type": "cert"}))?;
        let role = json!({"certificate": ca, "token_policies": SIGNER});
        self.root("POST", &format!("auth/cert/certs/{SIGNER}"), role).map(drop)
    }

    fn save(&self, name: &str, secret: &str) -> Result<()> {
        let path = self.folder().join(name);
        let mut file = fs::File::options().write(true).create(true).truncate(true).mode(0o600).open(path)?;
        Ok(writeln!(file, "{secret}")?)
    }

    fn unseal_member(&self, member: &Member) -> Result<()> {
        member.call("", "PUT", "sys/unseal", &json!({"key": self.unseal_key})).map(drop)
    }

    /// Only a leader answers this call with a success.
    fn leader(&self) -> Result<usize> {
        let leads = |member: &Member| member.call("", "GET", "sys/health", &json!({})).is_ok();
        self.members.iter().position(leads).context("no member leads")
    }

    /// A standby forwards this call, once it knows the leader.
    fn until_both_serve(&self) -> Result<()> {
        self.until("both members serve", || self.all("auth/token/lookup-self", |token| token["data"].is_object()))
    }

    fn all(&self, path: &str, holds: impl Fn(&Value) -> bool) -> Result<bool> {
        let answers = self.members.iter().map(|member| member.call(&self.root_token, "GET", path, &json!({})));
        Ok(answers.collect::<Result<Vec<_>>>()?.iter().all(holds))
    }

    fn until(&self, what: &str, is_done: impl Fn() -> Result<bool>) -> Result<()> {
        let deadline = Instant::now() + PATIENCE;
        loop {
            let last = is_done();
            if matches!(last, Ok(true)) {
                return Ok(());
            }
            let logs = || self.members.each_ref().map(Member::log).join("\n");
            ensure!(Instant::now() < deadline, "waited in vain until {what}: {last:?}\n{}", logs());
            thread::sleep(Duration::from_millis(200));
        }
    }
}

fn text(value: &Value) -> Result<String> {
    Ok(value.as_str().context("Vault's answer lacks a field")?.to_owned())
}
