//! Moves and recovers the seed of two signers from each backend to each, and to another key of the same backend. The
//! operator removes exactly what `rewrap` says, and every signer must still start.

use std::{cell::OnceCell, collections::BTreeSet, fs};

use cryptoki::object::Attribute;
use holdfast_test_vault::{KEY, Login, Vault};

use self::Backend::{File, Kms, Secret, Token, Transit};
use super::several::{Database, patiently};
use crate::{
    custody::{
        aws::moto::{ACCOUNT, Moto, REGION},
        softhsm::{self, SoftHsm, in_its_own_process},
    },
    support::{MODULE, PIN, Site, stderr},
};

const SIGNERS: [&str; 2] = ["first", "second"];

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Backend {
    File,
    Token,
    Kms,
    Secret,
    Transit,
}

/// In this order, each backend follows each backend once. Vault has a tour of its own, because it runs on fewer machines.
fn tour() -> [Backend; 17] {
    let tour =
        [File, File, Token, Token, Kms, Kms, Secret, Secret, File, Kms, File, Secret, Token, Secret, Kms, Token, File];
    assert_eq!(tour.windows(2).collect::<BTreeSet<_>>().len(), 16);
    tour
}

#[test]
fn rewrap_moves_the_seed_from_each_backend_to_each() {
    rewrap_along(&tour());
}

#[test]
fn rewrap_moves_the_seed_between_vault_and_each_backend() {
    rewrap_along(&[Transit, Transit, File, Transit, Token, Transit, Kms, Transit, Secret, Transit]);
}

#[test]
fn recover_restores_the_seed_from_each_backend_to_each() {
    recover_along(&tour());
}

#[test]
fn recover_restores_the_seed_between_vault_and_a_file() {
    recover_along(&[Transit, Transit, File, Transit]);
}

fn rewrap_along(tour: &[Backend]) {
    in_its_own_process(|hsm| {
        let (mut node, mut old) = Node::start(hsm, tour[0]);
        for &backend in &tour[1..] {
            let new = node.key(backend);
            assert_eq!(node.rewrap("first", &new), Some(old.name.clone()));
            node.site.ok(&["check", "--config", "second.toml"]);
            let unused = node.rewrap("second", &new).unwrap();
            assert_eq!(unused, old.name);
            node.destroy(old.backend, &unused);
            node.every_signer_starts();
            let files = node.site.files();
            let sealed = files.iter().filter(|(path, _)| path.to_string_lossy().contains("seed.sealed")).count();
            assert_eq!(sealed, if backend == Secret { 0 } else { 2 }, "an old sealed seed is left");
            old = new;
        }
    });
}

fn recover_along(tour: &[Backend]) {
    in_its_own_process(|hsm| {
        let (mut node, mut old) = Node::start(hsm, tour[0]);
        let shares =
            node.site.ok(&["backup", "--config", "first.toml", "--shares", "2", "--threshold", "2", "--out", "shares"]);
        for &backend in &tour[1..] {
            node.destroy(old.backend, &old.name);
            let mut new = node.key(backend);
            // moto still decrypts with a deleted key, which an alias would not contradict.
            new.table = new.table.replace("alias/holdfast", &new.name);
            node.site.secret("second/secret.pinned", b"damaged");
            for signer in SIGNERS {
                node.configure(signer, signer, &new);
                let config = format!("{signer}.toml");
                let recover: Vec<_> =
                    ["recover", "--yes", "--config", &config].into_iter().chain(shares.lines()).collect();
                let said = node.site.ok(&recover);
                assert!(said.contains("can continue"), "{said}");
            }
            node.every_signer_starts();
            old = new;
        }
    });
}

#[test]
fn rewrap_never_lists_a_key_that_the_target_needs_under_another_name() {
    in_its_own_process(|hsm| {
        let (mut node, mut token) = Node::start(hsm, Token);
        token.table = token.table.replace("token=one", "token=one;model=SoftHSM%20v2");
        assert_eq!(node.rewrap("first", &token), None);

        let mut kms = node.key(Kms);
        assert_eq!(node.rewrap("first", &kms), Some(token.name));
        kms.table = kms.table.replace("alias/holdfast", &kms.name);
        assert_eq!(node.rewrap("first", &kms), None);

        let request = node.moto.secrets_manager().create_secret().name("encrypted").kms_key_id(&kms.name);
        let arn = node.moto.block_on(request.send()).unwrap().arn.unwrap();
        for name in ["encrypted", &arn] {
            let table = node.aws("aws-secretsmanager", &format!("secret = '{name}'"));
            assert_eq!(node.rewrap("first", &Key { backend: Secret, name: arn.clone(), table }), None);
        }
        node.every_signer_starts();
    });
}

#[test]
fn the_draft_of_an_abandoned_move_does_not_choose_the_key() {
    in_its_own_process(|hsm| {
        let (mut node, old) = Node::start(hsm, Kms);
        fs::create_dir(node.site.path("first/resealing")).unwrap();
        fs::copy(node.site.path("first/seed.sealed"), node.site.path("first/resealing/seed.sealed")).unwrap();
        let new = node.key(Kms);
        assert_eq!(node.rewrap("first", &new), Some(old.name));
        assert!(node.site.ok(&["list", "--config", "first.toml"]).contains(&new.name));
    });
}

#[test]
fn a_sealed_seed_that_signers_share_stays_until_the_last_has_moved() {
    in_its_own_process(|hsm| {
        let (mut node, mut shared) = Node::start(hsm, File);
        fs::rename(node.site.path("first/seed.sealed"), node.site.path("shared.sealed")).unwrap();
        shared.table = shared.table.replace("DATA/seed", "shared");
        SIGNERS.iter().for_each(|signer| node.configure(signer, signer, &shared));
        let new = node.key(Token);
        node.configure("new", "first", &new);
        let said = stderr(&node.site.output(&["rewrap", "--in-place", "--from", "first.toml", "--to", "new.toml"]));
        let (at_once, later) = said.split_once("until no signer uses it").unwrap();
        assert!(!at_once.contains("shared.sealed") && later.contains("shared.sealed"), "{said}");
    });
}

/// A passphrase, key or secret that both signers use.
struct Key {
    backend: Backend,
    /// Its file name, label or ARN.
    name: String,
    /// The content of `[custody]`, with `DATA` for the signer's data directory.
    table: String,
}

struct Node {
    site: Site,
    moto: Moto,
    vault: OnceCell<Vault>,
    token: softhsm::Token,
    guard: String,
    keys_made: usize,
    destroyed: Vec<String>,
    _database: Database,
}

impl Node {
    fn start(hsm: &SoftHsm, backend: Backend) -> (Self, Key) {
        let mut site = Site::new();
        site.secret("pin", PIN.as_bytes());
        site.environment = vec![
            ("SOFTHSM2_CONF".into(), std::env::var("SOFTHSM2_CONF").unwrap()),
            ("AWS_ACCESS_KEY_ID".into(), "administrator".into()),
            ("AWS_SECRET_ACCESS_KEY".into(), "secret".into()),
        ];
        let moto = Moto::start();
        moto.block_on(moto.kms().create_alias().alias_name("alias/holdfast").target_key_id(moto.key()).send()).unwrap();
        let database = Database::start();
        let guard = database.guard(&site, "node");
        let mut node = Self {
            site,
            moto,
            vault: OnceCell::new(),
            token: hsm.token("one"),
            guard,
            keys_made: 0,
            destroyed: vec![],
            _database: database,
        };
        let key = node.key(backend);
        SIGNERS.iter().for_each(|signer| node.configure(signer, signer, &key));
        let site = &node.site;
        site.ok(&["init", "--config", "first.toml", "--identity", "sealed"]);
        fs::create_dir(site.path("second")).unwrap();
        fs::copy(site.path("first/seed.sealed"), site.path("second/seed.sealed")).unwrap();
        site.ok(&["join", "--config", "second.toml"]);
        node.every_signer_starts();
        (node, key)
    }

    /// Prepares a new key. With KMS, it moves the one alias to it, as AWS advises for a manual rotation.
    fn key(&mut self, backend: Backend) -> Key {
        self.keys_made += 1;
        let name = format!("number-{:02}", self.keys_made);
        println!("{name} is for {backend:?}");
        match backend {
            File => {
                self.site.secret(&name, name.as_bytes());
                let table =
                    format!("backend = 'file'\n[custody.file]\npath = 'DATA/seed.sealed'\npassphrase_file = '{name}'");
                Key { backend, name, table }
            }
            Token => {
                let token = format!("module = '{MODULE}'\ntoken = 'pkcs11:token=one'\npin_file = 'pin'");
                let table = format!("backend = 'pkcs11'\n[custody.pkcs11]\n{token}\nlabel = '{name}'");
                Key { backend, name: format!("{name}-seal"), table }
            }
            Kms => {
                let arn = self.moto.key();
                let request = self.moto.kms().update_alias().alias_name("alias/holdfast").target_key_id(&arn);
                self.moto.block_on(request.send()).unwrap();
                Key { backend, name: arn, table: self.aws("aws-kms", "key = 'alias/holdfast'") }
            }
            Secret => {
                let made = self.moto.block_on(self.moto.secrets_manager().create_secret().name(&name).send()).unwrap();
                let table = self.aws("aws-secretsmanager", &format!("secret = '{name}'"));
                Key { backend, name: made.arn.unwrap(), table }
            }
            Transit => {
                let vault = self.vault();
                vault.create_key(&name).unwrap();
                let settings = vault.settings(Login::AppRole, vault.folder());
                let settings = settings.replace(&format!("key = '{KEY}'"), &format!("key = '{name}'"));
                Key { backend, name, table: format!("backend = 'vault'\n[custody.vault]\n{settings}") }
            }
        }
    }

    fn vault(&self) -> &Vault {
        self.vault.get_or_init(|| Vault::start().unwrap())
    }

    fn aws(&self, backend: &str, resource: &str) -> String {
        let access = format!("account = '{ACCOUNT}'\nregion = '{REGION}'\nendpoint = '{}'", self.moto.url());
        format!("backend = '{backend}'\n[custody.{backend}]\n{resource}\n{access}")
    }

    fn configure(&self, file: &str, signer: &str, key: &Key) {
        let custody = format!("{}\n{}", key.table.replace("'DATA/", &format!("'{signer}/")), self.guard);
        self.site.configure(file, signer, "regtest", &custody);
    }

    /// Moves one signer, and removes the files that may go at once. Returns the key to remove when all have moved.
    fn rewrap(&self, signer: &str, to: &Key) -> Option<String> {
        let config = format!("{signer}.toml");
        self.configure("new", signer, to);
        let output = self.site.output(&["rewrap", "--in-place", "--from", &config, "--to", "new.toml"]);
        let said = stderr(&output);
        assert!(output.status.success(), "{said}");
        fs::rename(self.site.path("new.toml"), self.site.path(&config)).unwrap();
        let mut later = None;
        for sentence in said.lines().last().unwrap().split(". But ") {
            let Some((condition, list)) = sentence.split_once("remove ") else { continue };
            for item in list.split("; ") {
                if condition.contains("until no signer uses it") {
                    let kinds = ["its passphrase in ", "key ", "KMS key ", "secret "];
                    let name = kinds.iter().find_map(|kind| item.strip_prefix(kind)?.split([' ', ',']).next());
                    assert_eq!(later.replace(name.unwrap().to_owned()), None, "{said}");
                } else {
                    fs::remove_file(self.site.path(item)).unwrap_or_else(|e| panic!("{e}: {said}"));
                }
            }
        }
        later
    }

    fn destroy(&mut self, backend: Backend, name: &str) {
        match backend {
            File => fs::remove_file(self.site.path(name)).unwrap(),
            Token => {
                let session = self.token.session();
                let found = session.find_objects(&[Attribute::Label(name.into())]).unwrap();
                assert_eq!(found.len(), 1, "{name}");
                session.destroy_object(found[0]).unwrap();
            }
            Kms => {
                // moto takes no ARN here.
                let id = name.rsplit('/').next().unwrap();
                let request = self.moto.kms().schedule_key_deletion().key_id(id).pending_window_in_days(7);
                self.moto.block_on(request.send()).unwrap();
            }
            Secret => {
                let request = self.moto.secrets_manager().delete_secret().secret_id(name);
                self.moto.block_on(request.force_delete_without_recovery(true).send()).unwrap();
            }
            Transit => self.vault().delete_key(name).unwrap(),
        }
        self.destroyed.push(name.to_owned());
    }

    fn every_signer_starts(&self) {
        for signer in SIGNERS {
            let _running = self.site.run(signer);
            patiently(|| self.site.announce(signer, 7)).unwrap();
            // moto still decrypts with a deleted key, so a start alone would not show that it is missed.
            let uses = self.site.ok(&["list", "--config", &format!("{signer}.toml")]);
            assert!(!self.destroyed.iter().any(|name| uses.contains(name)), "{uses}");
        }
    }
}
