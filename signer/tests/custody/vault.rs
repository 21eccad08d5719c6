//! Tests the backend `vault` against a real cluster. A cluster takes seconds to start, so each test tells several stories.

use std::{fs, net::TcpListener, rc::Rc};

use bitcoin::secp256k1::PublicKey;
use holdfast_signer::config::SignerConfig;
use holdfast_test_vault::{KEY, Login, Vault};
use serde_json::{Value, json};

use super::suite::{Subject, conforms};
use crate::support::{Site, free_port, stderr, succeeds};

const UNAVAILABLE: i32 = 69;
const REFUSED: i32 = 77;
const RUN: [&str; 3] = ["run", "--config", "vault.toml"];

#[test]
fn the_vault_backend_conforms() {
    let vault = Rc::new(Vault::start().unwrap());
    let site = Site::new();
    configure(&site, &settings(&vault, Login::Token));
    let config = SignerConfig::load(&site.path("vault.toml")).unwrap();
    fs::create_dir(&config.data_dir).unwrap();
    let sealing = vault.clone();
    let subject = Subject {
        config: config.custody,
        sealed: Some(config.data_dir.join("seed.sealed")),
        data_dir: config.data_dir,
        lose: Box::new(move || sealing.seal().unwrap()),
        restore: Box::new(move || vault.unseal().unwrap()),
    };
    conforms(&subject, 100);
}

#[test]
fn a_confined_signer_starts_with_each_login_at_any_server_that_serves() {
    let node = Node::start();
    node.each_login_works_at_a_standby();
    node.unavailable_addresses_are_passed_over();
    node.only_a_trusted_server_is_asked();
    node.a_rotation_in_the_documented_order_works();
    node.vault.step_down().unwrap();
    node.starts();
}

#[test]
fn each_failure_has_its_own_message_and_a_running_signer_continues() {
    let node = Node::start();
    let _running = node.site.run("vault");
    // A second process of the signer. It opens the seed as a start does.
    let check = ["check", "--config", "vault.toml"];
    node.vault.allow(&[]).unwrap();
    node.site.refuses(&check, REFUSED, "give the login \"update\" on transit/decrypt/holdfast");
    node.vault.trim(KEY, node.vault.rotate(KEY).unwrap()).unwrap();
    node.vault.allow(&["decrypt"]).unwrap();
    node.site.refuses(&check, REFUSED, "is retired or trimmed");
    node.vault.delete_key(KEY).unwrap();
    node.site.refuses(&check, REFUSED, "Vault has no key holdfast at transit");
    node.vault.create_key(KEY).unwrap();
    node.site.refuses(&check, REFUSED, "key holdfast did not seal this seed");
    node.vault.seal().unwrap();
    let sealed = node.vault.addresses().into_iter().map(|address| format!("Vault at {address} is sealed: unseal it"));
    node.site.refuses(&check, UNAVAILABLE, &sealed.collect::<Vec<_>>().join("; "));

    assert_eq!(node.site.announce("vault", 7).unwrap(), 7);
    assert_eq!(node.site.get("vault", "test", "/readyz").unwrap().0, 200);
}

#[test]
fn refused_logins_end_with_77_and_lock_nothing() {
    let node = Node::start();
    node.a_spent_secret_id_is_tried_once();
    node.a_role_for_another_network_is_named();
    node.other_logins_are_refused();
    node.a_refused_init_leaves_nothing();
}

/// A signer whose seed is behind Vault, with the configuration `vault.toml`.
struct Node {
    vault: Vault,
    site: Site,
    id: PublicKey,
}

impl Node {
    fn start() -> Self {
        let vault = Vault::start().unwrap();
        let site = Site::new();
        configure(&site, &settings(&vault, Login::AppRole));
        let id = site.init("vault");
        Self { vault, site, id }
    }

    #[track_caller]
    fn starts(&self) {
        self.site.run("vault").stop();
        self.site.is_node("vault", &self.id);
    }

    fn use_addresses(&self, login: Login, addresses: &[String]) {
        let settings = settings(&self.vault, login);
        let all = format!("{:?}", self.vault.addresses());
        configure(&self.site, &settings.replace(&all, &format!("{addresses:?}")));
    }

    fn each_login_works_at_a_standby(&self) {
        self.vault.allow(&["decrypt"]).unwrap();
        for login in [Login::Token, Login::Certificate, Login::AppRole] {
            self.use_addresses(login, &[self.vault.standby().unwrap()]);
            self.starts();
        }
        self.vault.allow(&["decrypt", "datakey/plaintext"]).unwrap();
    }

    fn unavailable_addresses_are_passed_over(&self) {
        let silent = TcpListener::bind("127.0.0.1:0").unwrap();
        let [closed, silent] =
            [free_port(), silent.local_addr().unwrap().port()].map(|p| format!("https://127.0.0.1:{p}"));
        let impatient = settings(&self.vault, Login::Token).replace(&self.vault.addresses()[0], &silent);
        configure(&self.site, &format!("{}timeout_ms = 200", impatient.replace(&self.vault.addresses()[1], &closed)));
        self.site.fails(
            &RUN,
            UNAVAILABLE,
            &format!("Vault at {silent} gave no answer within 200 ms; Vault at {closed} "),
        );
        self.use_addresses(Login::AppRole, &[closed, self.vault.addresses().remove(1)]);
        self.starts();
    }

    fn only_a_trusted_server_is_asked(&self) {
        let settings = settings(&self.vault, Login::AppRole);
        let ca = self.vault.folder().join("ca.pem").display().to_string();
        configure(&self.site, &settings.replace(&ca, "ca.pem"));
        self.site.fails(&RUN, UNAVAILABLE, "cannot be reached");
        // Without `ca_file`, the system's CAs count.
        configure(&self.site, &settings.replace("ca_file", "#ca_file"));
        let mut check = self.site.command(&["check", "--config", "vault.toml"]);
        succeeds(check.env("SSL_CERT_FILE", &ca));
        configure(&self.site, &settings);
    }

    fn a_rotation_in_the_documented_order_works(&self) {
        let version = self.vault.rotate(KEY).unwrap();
        self.vault.retire_before(KEY, version).unwrap();
        self.site.fails(&RUN, REFUSED, "lower the key's min_decryption_version");
        self.vault.retire_before(KEY, 1).unwrap();
        self.site.ok(&["rewrap", "--in-place", "--from", "vault.toml", "--to", "vault.toml"]);
        let listed = self.site.ok(&["list", "--config", "vault.toml"]);
        assert!(listed.lines().any(|line| line.contains("key version") && line.ends_with(" 2")), "{listed}");
        self.vault.trim(KEY, version).unwrap();
        self.starts();
    }

    /// Five refusals would lock the role. There are more addresses than that, and more starts.
    fn a_spent_secret_id_is_tried_once(&self) {
        self.use_addresses(Login::AppRole, &vec![self.vault.addresses(); 3].concat());
        self.vault.new_secret_id(1).unwrap();
        self.site.run("vault").stop();
        self.site.refuses(&RUN, REFUSED, "it is spent, expired or revoked");
        for _ in 0..6 {
            self.site.fails(&RUN, REFUSED, "further attempts would lock the role");
        }
        let new = Site::new();
        configure(&new, &settings(&self.vault, Login::AppRole));
        new.refuses(&["init", "--config", "vault.toml"], REFUSED, "it is spent, expired or revoked");
        new.fails(&["init", "--config", "vault.toml"], REFUSED, "further attempts would lock the role");
        self.vault.new_secret_id(0).unwrap();
        new.init("vault");
        self.starts();
    }

    fn a_role_for_another_network_is_named(&self) {
        for setting in ["token_bound_cidrs", "secret_id_bound_cidrs"] {
            let bind =
                |network: &str| self.vault.root("POST", "auth/approle/role/signer", json!({ setting: [network] }));
            bind("192.0.2.0/24").unwrap();
            self.site.refuses(&RUN, REFUSED, setting);
            bind("0.0.0.0/0").unwrap();
        }
        // The signer would hold the refused one back for an hour.
        self.vault.new_secret_id(0).unwrap();
    }

    fn other_logins_are_refused(&self) {
        configure(&self.site, &settings(&self.vault, Login::Token));
        let token = fs::read_to_string(self.vault.folder().join("token")).unwrap();
        self.vault.root("POST", "auth/token/revoke", json!({"token": token.trim()})).unwrap();
        let output = self.site.fails(&RUN, UNAVAILABLE, "has expired or is revoked");
        assert!(!stderr(&output).contains(token.trim()));
        for lost in ["", "\0\0\0\0"] {
            fs::write(self.vault.folder().join("token"), lost).unwrap();
            self.site.fails(&RUN, UNAVAILABLE, "is empty");
        }
        fs::write(self.vault.folder().join("token"), &token).unwrap();

        let certificate = settings(&self.vault, Login::Certificate);
        configure(&self.site, &certificate.replace("method =", "mount = 'absent', method ="));
        self.site.fails(&RUN, REFUSED, "check `login.mount` and `namespace`");
        configure(&self.site, &certificate.replace("client.key", "token"));
        self.site.fails(&RUN, REFUSED, "has no unencrypted private key");
        let key = rcgen::KeyPair::generate().unwrap();
        let mut expired = rcgen::CertificateParams::default();
        expired.not_after = rcgen::date_time_ymd(2001, 1, 1);
        self.site.secret("client.pem", expired.self_signed(&key).unwrap().pem().as_bytes());
        self.site.secret("client.key", key.serialize_pem().as_bytes());
        configure(&self.site, &certificate.replace(&format!("{}/client", self.vault.folder().display()), "client"));
        self.site.fails(&RUN, REFUSED, "check its expiry");
        configure(&self.site, &certificate);
        self.vault.root("DELETE", "auth/cert/certs/signer", json!({})).unwrap();
        self.site.fails(&RUN, REFUSED, "Vault refuses the certificate");
    }

    /// A key that could not open the seed again must not seal it, and a missing key must not come into being.
    fn a_refused_init_leaves_nothing(&self) {
        let site = Site::new();
        let init = ["init", "--config", "vault.toml"];
        let settings = settings(&self.vault, Login::AppRole);
        configure(&site, &settings.replace(&format!("'{KEY}'"), "'absent'"));
        site.fails(&init, REFUSED, "Vault has no key absent");
        assert_eq!(self.vault.root("LIST", "transit/keys", Value::Null).unwrap()["data"]["keys"], json!([KEY]));
        configure(&site, &settings);
        self.vault.allow(&["datakey/plaintext"]).unwrap();
        site.fails(&init, REFUSED, "\"update\" on transit/decrypt/holdfast");
    }
}

fn settings(vault: &Vault, login: Login) -> String {
    vault.settings(login, vault.folder())
}

fn configure(site: &Site, settings: &str) {
    site.configure("vault", "data", "regtest", &format!("backend = 'vault'\n[custody.vault]\n{settings}"));
}
